//! The journal of a job with checkpoints: its changes of files since each of them, so that they can be taken back.
//!
//! Each checkpoint begins a *generation*, a file beside its parts. Away, the shepherd writes entries before the changes of which they
//! tell. At home, the node's watcher writes a generation of its own, a moment after the changes.
//!
//! ```text
//! length of the entry (u32) | length of its bytes (u32) | CRC-32C of both | signature (16) | entry | bytes
//! ```
//!
//! The first entry has the format. From format 2 on, the `header` follows it.
//!
//! The file is its user's, and a shepherd is root. So a shepherd believes only entries with its own signature. A
//! restore on its own has the rights of its caller, and needs none.
//!
//! | file | what |
//! |---|---|
//! | this one | the format, and its writer |
//! | `header` | what tells that entries are missing |
//! | `read` | reads generations |
//! | `overlap` | names that both the watcher and shepherds have noted |
//! | `review`, `scan` | decide whether the files can be as they were |
//! | `undo` | takes their changes back |

mod header;
mod overlap;
mod read;
mod review;
mod scan;
#[cfg(test)]
mod tests;
mod undo;

pub use header::now;
pub use read::{Journal, Passed, PipeLog};
pub use review::{Review, Running};
pub use undo::Undone;

pub use super::disk::parse_name;
use super::disk::{self, ENDING};
pub use super::store::remove_journals as remove;
use crate::image::codec;
use header::Live;
use linux::recorder::Label;
use nix::sys::stat::FileStat;
use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

const FORMAT: u32 = 2;
const HEADER: usize = 28;
/// Most bytes of one entry.
pub const MOST_BYTES: u64 = 1 << 20;
/// How often the watcher looks for files that a job has opened for writing.
pub const OPEN_FILES_EVERY: Duration = Duration::from_millis(800);

/// Device and inode number.
pub type FileId = (u64, u64);
/// A user and a group.
pub type UserIds = (u32, u32);

/// The attributes of a file (stat(2)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Attributes {
    pub id: FileId,
    pub mode: u32,
    pub links: u64,
    pub owner: UserIds,
    pub device: u64,
    pub size: u64,
    pub read: (i64, i64),
    pub written: (i64, i64),
}

impl From<FileStat> for Attributes {
    fn from(found: FileStat) -> Attributes {
        Attributes {
            id: (found.st_dev, found.st_ino),
            mode: found.st_mode,
            links: found.st_nlink,
            owner: (found.st_uid, found.st_gid),
            device: found.st_rdev,
            size: found.st_size as u64,
            read: (found.st_atime, found.st_atime_nsec),
            written: (found.st_mtime, found.st_mtime_nsec),
        }
    }
}

impl Attributes {
    /// The attributes of an open file.
    pub fn of(file: impl AsFd) -> io::Result<Attributes> {
        Ok(nix::sys::stat::fstat(file)?.into())
    }

    /// The file's type, such as `S_IFREG`.
    pub fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    /// The version that the file has.
    pub fn version(&self) -> Version {
        Version::Is(self.size, self.written)
    }
}

/// The state in which the job has left a file. Changes of others show by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Version {
    /// Length and time of the last write.
    Is(u64, (i64, i64)),
    /// The job is changing the file.
    Any,
    /// Others have changed the file too.
    OfOthers,
}

/// The contents of a file that has been removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Contents {
    /// The entry's bytes: those of a regular file, or the target of a link.
    Bytes,
    /// The file is large or has other names. The writer keeps this descriptor of it (`O_PATH`).
    Place(RawFd),
}

/// How to take one change back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Undo {
    /// Remove this file. `None`: it is just being made.
    Remove(Option<FileId>),
    /// Make a file again.
    Make(Attributes, Contents),
    /// Take a file from this name. The flag: both names are exchanged.
    Rename(OsString, bool),
    /// Set length, mode, owner and times of the touched file with this number.
    Attributes(usize, Attributes),
    /// Write the entry's bytes to the touched file with this number, at this offset.
    Write(usize, u64),
    /// The change cannot be taken back, for this reason.
    Impossible(String),
    /// Remove this name, and all that is below it.
    Discard,
    /// Give this name a folder, or a regular file with the entry's bytes.
    Restore(Attributes),
    /// Cut the file back, if it still begins with bytes of this CRC-32C.
    Shorten(Attributes, u32),
    /// The file was written. Only a checkpoint that has it open knows how it was.
    Changed,
}

/// One change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// The file's path at that time, which it has again when the note's turn comes.
    pub path: OsString,
    /// The folder, if a name in it is changed.
    pub folder: Option<FileId>,
    /// The user and group that have made the change.
    pub person: UserIds,
    /// The way back.
    pub undo: Undo,
}

impl Note {
    /// A note of the watcher's, which only its user takes back.
    pub fn at_home(path: &Path, undo: Undo) -> Note {
        Note { path: path.into(), folder: None, person: (0, 0), undo }
    }
}

/// The writer of a generation, and the time of its beginning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    boot_id: Vec<u8>,
    /// See [`now`].
    begun: i64,
    /// Each entry is written before its change.
    is_ahead: bool,
    /// The standard streams that a restore has given to the job.
    streams: Vec<FileId>,
}

impl Origin {
    /// The origin of a generation that begins here and now.
    pub fn now(is_ahead: bool) -> Origin {
        Origin { boot_id: linux::kernel::boot_id(), begun: now(), is_ahead, streams: Vec::new() }
    }
}

/// A file whose contents or attributes the job has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Touched {
    /// The file's identity.
    pub id: FileId,
    /// The file's version after the job's last change.
    pub version: Version,
    /// The writer's descriptor of the file (`O_PATH`), if its path may not lead its user there.
    pub place: Option<RawFd>,
    /// The job was given the file open for writing, whatever its user's rights are.
    pub is_given: bool,
}

/// An entry of the journal. The order of the variants is part of the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// The first entry, with the format.
    Begins(u32),
    /// The last entry, with the mark of the next generation and the writer's descriptor of that.
    Next(u64, RawFd),
    /// This entry of format 1 only renews the time of the journal's file.
    Beat,
    /// The state of the touched file with this number. Numbers rise from 0.
    Touched(usize, Touched),
    /// A note that holds.
    Note(Note),
    /// A note that holds if the change succeeds.
    Pending(Note),
    /// The change takes this name from this file. That tells of its success if `Done` is missing.
    Takes(OsString, FileId),
    /// A read or write of a pipe begins, for which there is no [`linux::recorder`].
    Passes,
    /// The entry's bytes were read from this pipe.
    Read(FileId),
    /// The entry's bytes were written to this pipe.
    Written(FileId),
    /// The change is over, with or without success.
    Done(bool),
    /// The entry that follows the header.
    Origin(Origin),
    /// The last entry: the job changes nothing more.
    Ends,
    /// The next generation is in this folder.
    NextFolder(OsString),
    /// The job leaves home, and has this generation there.
    Stay(OsString),
    /// Changes are not seen on the file systems at these mount points, or on any.
    Unwatched(Option<Vec<OsString>>),
    /// The job has written in these folders before.
    Folders(Vec<OsString>),
    /// The time of the next notes on home's monotonic clock. It orders the changes of processes that are away side by side.
    Time(Duration),
}

impl Entry {
    /// The [`Entry::Time`] of this moment.
    pub fn now() -> Entry {
        Entry::Time(clock_gettime(ClockId::CLOCK_MONOTONIC).map(Duration::from).unwrap_or_default())
    }
}

/// The key of one shepherd's signatures. It also gives its journals their names.
#[derive(Clone, Copy, Default)]
pub struct Secret(pub [u8; 32]);

impl Secret {
    /// The name of the generation with this mark.
    pub fn name(&self, mark: u64) -> String {
        format!("{}-{mark}{ENDING}", &blake3::hash(&self.0).to_hex()[..16])
    }

    /// An entry as it stands at an offset of a generation.
    fn frame(&self, mark: u64, at: u64, entry: &Entry, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let entry = codec::encode(entry).map_err(io::Error::other)?;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&entry), bytes);
        let header = [entry.len() as u32, bytes.len() as u32, crc].map(u32::to_le_bytes);
        let header = header.as_flattened();
        Ok([header, &self.sign(mark, at, header, &entry), &entry, bytes].concat())
    }

    fn sign(&self, mark: u64, at: u64, header: &[u8], entry: &[u8]) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        for part in [&mark.to_le_bytes(), &at.to_le_bytes(), &header[..8], entry] {
            hasher.update(part);
        }
        let hash = hasher.finalize();
        std::array::from_fn(|at| hash.as_bytes()[at])
    }
}

/// Goes on with the CRC-32C of a file, through these bytes.
pub fn crc_of(path: &Path, mut bytes: std::ops::Range<u64>, mut crc: u32) -> io::Result<u32> {
    let file = crate::inspect::marks::open_quietly(path.as_os_str().as_encoded_bytes())?;
    let mut buffer = vec![0; MOST_BYTES as usize];
    while !bytes.is_empty() {
        let piece = &mut buffer[..(bytes.end - bytes.start).min(MOST_BYTES) as usize];
        file.read_exact_at(piece, bytes.start)?;
        (crc, bytes.start) = (crc32c::crc32c_append(crc, piece), bytes.start + piece.len() as u64);
    }
    Ok(crc)
}

/// Writes one generation. Dropping it says that the job changes nothing more.
pub struct Writer {
    live: Arc<Live>,
    path: PathBuf,
    secret: Secret,
    mark: u64,
    length: u64,
    /// Entries that are not written yet.
    waiting: Vec<u8>,
    /// The generations of later checkpoints, which a restored job holds as long as this one.
    later: Vec<Writer>,
}

impl Writer {
    /// Begins the generation with this mark in a folder. Marks must rise. A thread puts the entries on the disk.
    pub fn begin(folder: &Path, secret: Secret, mark: u64, origin: Origin) -> io::Result<Writer> {
        disk::make_folder(folder)?;
        let writer = Writer::new(folder.join(secret.name(mark)), secret, mark, origin)?;
        let live = Arc::downgrade(&writer.live);
        linux::next_pid::thread("journal", move || Live::beat(&live)).map(|()| writer)
    }

    /// Begins a generation in the place of another one. No shepherd believes it.
    pub fn at(path: &Path, origin: Origin) -> io::Result<Writer> {
        Writer::new(path.into(), Secret::default(), 0, origin)
    }

    fn new(path: PathBuf, secret: Secret, mark: u64, origin: Origin) -> io::Result<Writer> {
        let file = disk::create(&path)?;
        // The lock tells a restore that the job still runs. Some file systems have none.
        let _ = linux::file_lock::whole(file.as_fd(), libc::LOCK_EX);
        let mut waiting = secret.frame(mark, 0, &Entry::Begins(FORMAT), &[])?;
        let live = Live::new(file, waiting.len() as u64);
        waiting.extend([0; header::LENGTH]);
        let mut writer = Writer { live, path, secret, mark, length: 0, waiting, later: Vec::new() };
        writer.add(&Entry::Origin(origin), &[]).and_then(|()| writer.flush())?;
        Ok(writer)
    }

    /// The generation's file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The generation's mark.
    pub fn mark(&self) -> u64 {
        self.mark
    }

    /// The number of the generation's descriptor.
    pub fn descriptor(&self) -> RawFd {
        self.live.file.as_raw_fd()
    }

    /// The generation's length, bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Adds an entry with up to [`MOST_BYTES`]. It counts after [`Writer::flush`].
    pub fn add(&mut self, entry: &Entry, bytes: &[u8]) -> io::Result<()> {
        let at = self.length + self.waiting.len() as u64;
        self.waiting.extend(self.secret.frame(self.mark, at, entry, bytes)?);
        if self.waiting.len() as u64 >= MOST_BYTES { self.flush() } else { Ok(()) }
    }

    /// Writes the entries that were added.
    pub fn flush(&mut self) -> io::Result<()> {
        let entries = std::mem::take(&mut self.waiting);
        if entries.is_empty() {
            return Ok(());
        }
        self.live.file.write_all_at(&entries, self.length)?;
        self.length += entries.len() as u64;
        self.live.set_length(self.length)
    }

    /// The label under which a recorder is to keep the bytes that pass next, until they have their entry.
    pub fn label(&self, pipe: FileId, is_written: bool) -> Label {
        [self.mark, self.length, pipe.0, pipe.1, is_written.into()]
    }

    /// Ends the generation, and names the next one.
    pub fn lead_to(&mut self, next: &Writer) -> io::Result<()> {
        if let Some(folder) = next.path.parent().filter(|folder| Some(*folder) != self.path.parent()) {
            self.add(&Entry::NextFolder(folder.into()), &[])?;
        }
        self.add(&Entry::Next(next.mark, next.descriptor()), &[]).and_then(|()| self.flush())?;
        self.live.is_over.store(true, SeqCst);
        Ok(())
    }

    /// Empties the generation, as it lacks a change.
    pub fn discard(&self) {
        self.live.is_over.store(true, SeqCst);
        if let Err(error) = self.live.file.set_len(0) {
            tracing::error!(%error, "a journal that must not be used stays");
        }
    }

    /// Reads this generation and the later ones, of which `last` is the last.
    pub fn read_back(&self, last: &Writer) -> io::Result<Journal> {
        let journal = Journal::of_writer(self.descriptor(), self.secret, self.mark)?;
        match journal.end == (last.mark, last.length) {
            true => Ok(journal),
            false => Err(io::Error::other("its journal is damaged")),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if !self.live.is_over.swap(true, SeqCst) {
            // Without this entry, a reader takes the writer for killed.
            let _ = self.add(&Entry::Ends, &[]).and_then(|()| self.flush());
        }
    }
}

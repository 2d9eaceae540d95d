//! The journal of a job that is away: its changes of home's files since a checkpoint, so that they can be taken back.
//!
//! Each checkpoint begins a *generation*, a file beside its parts. Entries are written before the changes of which they
//! tell, so the journal is right whenever its writer is killed.
//!
//! ```text
//! length of the entry (u32) | length of its bytes (u32) | CRC-32C of both | signature (16) | entry | bytes
//! ```
//!
//! The file is its user's, and a shepherd is root. So a shepherd believes only entries with its own signature. A
//! restore on its own has the rights of its caller, and needs none.
//!
//! | file | what |
//! |---|---|
//! | this one | the format, and its writer |
//! | `read` | reads generations |
//! | `undo` | takes their changes back |

mod read;
#[cfg(test)]
mod tests;
mod undo;

pub use read::{Journal, Passed, PipeLog};
pub use undo::{Undone, put_back};

use super::store;
use crate::image::codec;
use linux::recorder::Label;
use nix::sys::stat::FileStat;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const FORMAT: u32 = 1;
const HEADER: usize = 28;
const ENDING: &str = ".journal";
/// Most bytes of one entry.
pub const MOST_BYTES: u64 = 1 << 20;
/// The file is written at least so often while the job changes files. Its time then tells which changes are those of
/// others.
const BEAT: Duration = Duration::from_secs(1);

/// Device and inode number.
pub type FileId = (u64, u64);
/// A user and a group.
pub type Person = (u32, u32);

/// The attributes of a file (stat(2)).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct Attributes {
    pub id: FileId,
    pub mode: u32,
    pub links: u64,
    pub owner: Person,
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
}

/// One change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// The file's path at that time, which it has again when the note's turn comes.
    pub path: OsString,
    /// The folder, if a name in it is changed.
    pub folder: Option<FileId>,
    /// The user and group that have made the change.
    pub person: Person,
    /// The way back.
    pub undo: Undo,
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
    /// This entry only renews the time of the journal's file.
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
}

/// The key of one shepherd's signatures. It also gives its journals their names.
#[derive(Clone, Copy, Default)]
pub struct Secret(pub [u8; 32]);

impl Secret {
    /// The name of the generation with this mark.
    pub fn name(&self, mark: u64) -> String {
        format!("{}-{mark}{ENDING}", &blake3::hash(&self.0).to_hex()[..16])
    }

    fn sign(&self, mark: u64, at: u64, header: &[u8], entry: &[u8]) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        for part in [&mark.to_le_bytes(), &at.to_le_bytes(), &header[..8], entry] {
            hasher.update(part);
        }
        let hash = hasher.finalize();
        std::array::from_fn(|at| hash.as_bytes()[at])
    }

    /// Removes the generations before this mark from a folder, and the folder if it is empty then.
    pub fn remove_before(&self, folder: &Path, mark: u64) {
        let own = self.name(0);
        remove(folder, |writer, found| Some(writer) == parse_name(&own).map(|(own, _)| own) && found < mark);
        let _ = fs::remove_dir(folder);
    }
}

/// The writer and the mark of a generation, by its name.
pub(super) fn parse_name(name: &str) -> Option<(&str, u64)> {
    let (writer, mark) = name.strip_suffix(ENDING)?.split_once('-')?;
    let is_writer = writer.len() == 16 && writer.bytes().all(|digit| digit.is_ascii_hexdigit());
    Some((writer, mark.parse().ok().filter(|_| is_writer)?))
}

/// Removes the generations in a folder that `is_meant` chooses by writer and mark.
pub(super) fn remove(folder: &Path, is_meant: impl Fn(&str, u64) -> bool) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry
            .file_name()
            .to_str()
            .and_then(parse_name)
            .is_some_and(|(writer, mark)| is_meant(writer, mark))
        {
            // A file that stays is removed with the last checkpoint.
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Writes one generation.
pub struct Writer {
    file: File,
    secret: Secret,
    mark: u64,
    length: u64,
    /// Entries that are not written yet.
    waiting: Vec<u8>,
    written: Instant,
}

impl Writer {
    /// Begins the generation with this mark in a folder. Marks must rise.
    pub fn begin(folder: &Path, secret: Secret, mark: u64) -> io::Result<Writer> {
        store::make_folder(folder)?;
        let file = store::create(&folder.join(secret.name(mark)))?;
        // The lock tells a restore that the job still runs. Some file systems have none.
        let _ = linux::file_lock::whole(file.as_fd(), libc::LOCK_EX);
        let mut writer =
            Writer { file, secret, mark, length: 0, waiting: Vec::new(), written: Instant::now() };
        writer.add(&Entry::Begins(FORMAT), &[]).and_then(|()| writer.flush())?;
        Ok(writer)
    }

    /// The generation's mark.
    pub fn mark(&self) -> u64 {
        self.mark
    }

    /// The number of the generation's descriptor.
    pub fn descriptor(&self) -> RawFd {
        self.file.as_raw_fd()
    }

    /// The generation's length, bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Adds an entry with up to [`MOST_BYTES`]. It counts after [`Writer::flush`].
    pub fn add(&mut self, entry: &Entry, bytes: &[u8]) -> io::Result<()> {
        let entry = codec::encode(entry).map_err(io::Error::other)?;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&entry), bytes);
        let header = [entry.len() as u32, bytes.len() as u32, crc].map(u32::to_le_bytes);
        let (header, at) = (header.as_flattened(), self.length + self.waiting.len() as u64);
        for part in [header, &self.secret.sign(self.mark, at, header, &entry), &entry, bytes] {
            self.waiting.extend_from_slice(part);
        }
        if self.waiting.len() as u64 >= MOST_BYTES { self.flush() } else { Ok(()) }
    }

    /// Writes the entries that were added. To be called before and after each change, also if it needs no entry.
    pub fn flush(&mut self) -> io::Result<()> {
        if self.waiting.is_empty() {
            if self.written.elapsed() < BEAT {
                return Ok(());
            }
            self.add(&Entry::Beat, &[])?;
        }
        let entries = std::mem::take(&mut self.waiting);
        self.file.write_all_at(&entries, self.length)?;
        (self.length, self.written) = (self.length + entries.len() as u64, Instant::now());
        Ok(())
    }

    /// The label under which a recorder is to keep the bytes that pass next, until they have their entry.
    pub fn label(&self, pipe: FileId, is_written: bool) -> Label {
        [self.mark, self.length, pipe.0, pipe.1, is_written.into()]
    }

    /// Ends the generation, and names the next one.
    pub fn lead_to(&mut self, next: &Writer) -> io::Result<()> {
        self.add(&Entry::Next(next.mark, next.descriptor()), &[]).and_then(|()| self.flush())
    }

    /// Empties the generation, as it lacks a change.
    pub fn discard(&self) {
        if let Err(error) = self.file.set_len(0) {
            tracing::error!(%error, "a journal that must not be used stays");
        }
    }

    /// Reads this generation and the later ones, of which `last` is the last.
    pub fn read_back(&self, last: &Writer) -> io::Result<Journal> {
        let journal = Journal::of_writer(self.descriptor(), self.secret, self.mark)?;
        match journal.end() == (last.mark, last.length) {
            true => Ok(journal),
            false => Err(io::Error::other("its journal is damaged")),
        }
    }
}

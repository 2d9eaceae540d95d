//! Reads the generations of a journal. Each ends at its first entry that is not whole.

use super::header::{self, Header};
use super::{Contents, Entry, FORMAT, FileId, HEADER, MOST_BYTES, Note, Origin, Secret, Touched, Undo};
use crate::bytes::u32_at;
use crate::image::codec;
use crate::series::disk::Place;
use linux::recorder::Label;
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::fd::RawFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Bytes in the file of a generation: their place and their number.
#[derive(Debug, Clone)]
pub(super) struct Stored(Arc<File>, u64, usize);

impl Stored {
    pub fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.2];
        self.0.read_exact_at(&mut bytes, self.1).map(|()| bytes)
    }
}

/// The bytes and the time of a note.
#[derive(Debug, Clone)]
pub(super) struct Kept {
    pub bytes: Stored,
    /// See [`Entry::Time`].
    pub time: Duration,
}

/// Bytes that have passed through one end of a pipe.
#[derive(Debug, Clone, Default)]
pub struct Passed(Vec<Stored>);

impl Passed {
    /// Their number.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|stored| stored.2 as u64).sum()
    }

    /// Writes them.
    pub fn copy_to(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.iter().try_for_each(|stored| out.write_all(&stored.read()?))
    }
}

/// The bytes that a job has read from a pipe, and written to it.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct PipeLog {
    pub read: Passed,
    pub written: Passed,
}

#[derive(Default)]
pub(super) struct Generation {
    pub notes: Vec<(Note, Kept)>,
    pub touched: Vec<Touched>,
    /// The notes of a change whose end is missing, and the name that it takes from a file.
    pub pending: Vec<(Note, Kept)>,
    pub takes: Option<(OsString, FileId)>,
    pub path: PathBuf,
    /// `None`: the generation has format 1, and no header.
    pub origin: Option<Origin>,
    pub header: Header,
    /// The end of the last whole entry.
    pub length: u64,
    /// The last entry is there.
    pub is_ended: bool,
    /// Mark, descriptor and folder of the next generation.
    pub next: Option<(u64, RawFd)>,
    pub next_folder: Option<PathBuf>,
    /// See the [`Entry`] of each name.
    pub stays: Vec<PathBuf>,
    pub unwatched: Vec<Option<Vec<OsString>>>,
    pub folders: Vec<PathBuf>,
}

impl Generation {
    /// Whether a shepherd has written it.
    pub fn is_of_stay(&self) -> bool {
        self.origin.as_ref().is_some_and(|origin| origin.is_ahead)
    }

    /// Whether shepherds of one home have written both, perhaps at the same time.
    pub fn is_beside(&self, other: &Generation) -> bool {
        let [ours, theirs] = [self, other].map(|one| one.origin.as_ref().map(|origin| &origin.boot_id));
        self.is_of_stay() && other.is_of_stay() && ours == theirs
    }
}

/// The changes of a job since a checkpoint.
#[derive(Default)]
pub struct Journal {
    /// Oldest first.
    pub(super) generations: Vec<Generation>,
    pub(super) pipes: HashMap<FileId, PipeLog>,
    /// When the journal was last written, in seconds of Unix time, unless this process has the writer's descriptors.
    pub(super) left_at: Option<i64>,
    /// Mark and length of the last generation.
    pub(super) end: (u64, u64),
    is_passing: bool,
}

impl Journal {
    /// Reads a journal by the descriptors of its writer, which this process has. `first` is that of the generation
    /// `mark`.
    pub fn of_writer(first: RawFd, secret: Secret, mark: u64) -> io::Result<Journal> {
        let (mut journal, mut next) = (Journal::default(), Some((mark, first)));
        while let Some((mark, descriptor)) = next {
            let generation = journal.read(linux::fd::copy(descriptor)?.into(), mark, Some(secret))?;
            next = generation.next;
            journal.generations.push(generation);
        }
        if journal.is_passing {
            return Err(io::Error::other(
                "it is not known whether its last bytes have passed through a pipe",
            ));
        }
        Ok(journal)
    }

    /// Adds the last bytes that a killed writer's recorder has, unless they have their entry
    /// ([`super::Writer::label`]).
    pub fn add_recorded(
        &mut self,
        [mark, length, device, inode, is_written]: Label,
        bytes: &[u8],
    ) -> io::Result<()> {
        if (mark, length) == self.end && !bytes.is_empty() {
            let mut file = File::from(memfd_create("passed", MFdFlags::MFD_CLOEXEC)?);
            file.write_all(bytes)?;
            let PipeLog { read, written } = self.pipes.entry((device, inode)).or_default();
            if is_written == 1 { written } else { read }.0.push(Stored(Arc::new(file), 0, bytes.len()));
        }
        Ok(())
    }

    /// The notes of all generations, pending ones too.
    pub(super) fn notes(&self) -> impl Iterator<Item = &Note> {
        self.generations.iter().flat_map(|one| one.notes.iter().chain(&one.pending)).map(|(note, _)| note)
    }

    /// The writer's descriptors that have to stay open until the changes are taken back.
    pub fn descriptors(&self) -> BTreeSet<RawFd> {
        let of_notes = self.notes().filter_map(|note| match note.undo {
            Undo::Make(_, Contents::Place(place)) => Some(place),
            _ => None,
        });
        let touched = self.generations.iter().flat_map(|one| &one.touched);
        of_notes.chain(touched.filter_map(|one| one.place)).collect()
    }

    /// Reads a generation, and takes in its pipes.
    pub(super) fn read(&mut self, file: File, mark: u64, secret: Option<Secret>) -> io::Result<Generation> {
        let lacking = || io::Error::other("its changes of files were not kept");
        // A descriptor of a generation that was given up may lead to anything by now.
        if !file.metadata()?.is_file() {
            return Err(lacking());
        }
        let file = Arc::new(file);
        let mut entries =
            Entries { input: Place { file: Arc::clone(&file), at: 0 }.buffered(), at: 0, mark, secret };
        let mut generation = Generation::default();
        match entries.next()? {
            Some((Entry::Begins(1), _)) => {}
            Some((Entry::Begins(FORMAT), _)) => {
                generation.header = Header::parse(&entries.take(header::LENGTH)?.ok_or_else(lacking)?);
                entries.at += header::LENGTH as u64;
                let Some((Entry::Origin(origin), _)) = entries.next()? else { return Err(lacking()) };
                generation.origin = Some(origin);
            }
            Some((Entry::Begins(other), _)) => {
                return Err(io::Error::other(format!("its journal has format {other}, and not {FORMAT}")));
            }
            _ => return Err(lacking()),
        }

        let mut time = Duration::ZERO;
        while let Some((entry, length)) = entries.next()? {
            let stored = Stored(Arc::clone(&file), entries.at - length as u64, length);
            self.is_passing = entry == Entry::Passes;
            match entry {
                Entry::Begins(_) | Entry::Origin(_) | Entry::Beat | Entry::Passes => {}
                Entry::Next(mark, descriptor) => {
                    (generation.next, generation.is_ended) = (Some((mark, descriptor)), true)
                }
                Entry::Ends => generation.is_ended = true,
                Entry::NextFolder(folder) => generation.next_folder = Some(folder.into()),
                Entry::Stay(path) => generation.stays.push(path.into()),
                Entry::Unwatched(points) => generation.unwatched.push(points),
                Entry::Folders(folders) => generation.folders.extend(folders.into_iter().map(PathBuf::from)),
                Entry::Touched(number, touched) => match generation.touched.get_mut(number) {
                    Some(known) => *known = touched,
                    None => generation.touched.push(touched),
                },
                Entry::Time(now) => time = now,
                Entry::Note(note) => generation.notes.push((note, Kept { bytes: stored, time })),
                Entry::Pending(note) => generation.pending.push((note, Kept { bytes: stored, time })),
                Entry::Takes(path, id) => generation.takes = Some((path, id)),
                Entry::Read(pipe) => self.pipes.entry(pipe).or_default().read.0.push(stored),
                Entry::Written(pipe) => self.pipes.entry(pipe).or_default().written.0.push(stored),
                Entry::Done(has_succeeded) => {
                    generation.notes.extend(generation.pending.drain(..).filter(|_| has_succeeded));
                    generation.takes = None;
                }
            }
        }
        self.end = (mark, entries.at);
        Ok(Generation { length: entries.at, ..generation })
    }
}

struct Entries {
    input: BufReader<Place>,
    /// The end of the last whole entry.
    at: u64,
    mark: u64,
    secret: Option<Secret>,
}

impl Entries {
    /// The next entry, and the number of its bytes.
    fn next(&mut self) -> io::Result<Option<(Entry, usize)>> {
        let Some(header) = self.take(HEADER)? else { return Ok(None) };
        let word = |at: usize| u32_at(&header, at);
        let (length, bytes) = (word(0) as usize, word(4) as usize);
        if length.max(bytes) as u64 > MOST_BYTES {
            return Ok(None);
        }
        let Some(all) = self.take(length + bytes)? else { return Ok(None) };
        let is_signed =
            |secret: Secret| secret.sign(self.mark, self.at, &header, &all[..length]) == header[12..];
        if crc32c::crc32c(&all) != word(8) || !self.secret.is_none_or(is_signed) {
            return Ok(None);
        }
        let Ok(entry) = codec::decode(&all[..length]) else { return Ok(None) };
        self.at += (HEADER + all.len()) as u64;
        Ok(Some((entry, bytes)))
    }

    fn take(&mut self, count: usize) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = vec![0; count];
        match self.input.read_exact(&mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| Some(bytes)),
        }
    }
}

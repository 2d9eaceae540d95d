//! The journal: what guests have changed at home since a checkpoint, so that it can be taken back.
//!
//! A mark begins a *generation* while the guests are frozen for a checkpoint. Before a request changes a file or a name,
//! the generation notes how it was (`noting`). It also keeps the bytes that pass through pipes. When the job starts again
//! from the checkpoint, the notes are undone from the last to the first (`undo`).
//!
//! Old contents are read and put back with the rights of the user who has changed them.

mod noting;
mod undo;

pub(super) use noting::before;

use super::{HomeView, Shared};
use crate::abi::Answer;
use checkpoint::ranges::Ranges;
use nix::errno::Errno;
use nix::sys::stat::FileStat;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Most notes of one generation, and most generations. They grow for as long as checkpoints fail.
const MOST_NOTES: usize = 1 << 20;
const MOST_GENERATIONS: usize = 64;
/// Most bytes that are copied at once.
const STEP: u64 = 1 << 20;

/// Device and inode number.
pub type FileId = (u64, u64);

fn id_of(found: &FileStat) -> FileId {
    (found.st_dev, found.st_ino)
}

/// Length and time of the last write, by which changes of others show.
fn version_of(found: &FileStat) -> (i64, i64, i64) {
    (found.st_size, found.st_mtime, found.st_mtime_nsec)
}

/// Bytes in the file of a generation.
#[derive(Debug, Clone)]
struct Stored(Arc<File>, Range<u64>);

impl Stored {
    /// Calls `each` with the bytes, piece by piece, and their offsets.
    fn read(&self, mut each: impl FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<()> {
        let Stored(file, range) = self;
        let mut buffer = vec![0; (range.end - range.start).min(STEP) as usize];
        for at in range.clone().step_by(STEP as usize) {
            let piece = &mut buffer[..(range.end - at).min(STEP) as usize];
            file.read_exact_at(piece, at)?;
            each(at - range.start, piece)?;
        }
        Ok(())
    }
}

/// Bytes that have passed through one end of a pipe.
#[derive(Debug, Clone, Default)]
pub struct Passed(Vec<Stored>);

impl Passed {
    /// Their number.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|Stored(_, range)| range.end - range.start).sum()
    }

    /// Writes them.
    pub fn copy_to(&self, out: &mut dyn Write) -> io::Result<()> {
        self.0.iter().try_for_each(|stored| stored.read(|_, bytes| out.write_all(bytes)))
    }
}

/// The bytes that guests have read from a pipe, and written to it.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct PipeLog {
    pub read: Passed,
    pub written: Passed,
}

/// The result of [`HomeView::undo_since`].
#[derive(Debug, Default)]
pub struct Undone {
    /// Files that are not as they were, each with the reason.
    pub left: BTreeMap<PathBuf, String>,
    /// The bytes that have passed through pipes since the mark.
    pub pipes: HashMap<FileId, PipeLog>,
    /// Regular files that stand for removed ones (`O_PATH`), as far as they are wanted.
    pub made_again: HashMap<FileId, OwnedFd>,
}

/// A file whose contents or attributes guests have changed.
struct Touched {
    /// The file's length when the generation began. Nothing behind that needs to be kept.
    length: u64,
    kept: Ranges,
    /// The file's version after the guests' last change. `None`: others have changed it too.
    version: Option<(i64, i64, i64)>,
    /// The file itself, if its path may not lead its user there.
    place: Option<OwnedFd>,
    /// The guests were given the file open for writing, whatever their user's rights are.
    is_given: bool,
}

/// The contents of a file that has been removed.
enum Contents {
    Nothing,
    Stored(Stored),
    /// The file itself, as it is large or has other names.
    Place(OwnedFd),
    Target(PathBuf),
}

/// How to take one change back.
enum Undo {
    Remove(FileId),
    Make(Box<FileStat>, Contents),
    Rename {
        from: PathBuf,
        exchanges: bool,
    },
    /// Length, mode, owner and times of the touched file with this number.
    Attributes(usize, Box<FileStat>),
    /// Bytes at an offset of the touched file with this number.
    Write(usize, u64, Stored),
    /// The change cannot be taken back, for this reason.
    Impossible(String),
}

struct Note {
    /// The file's path at that time, which it has again when the note's turn comes.
    path: PathBuf,
    /// The user and group that have made the change.
    person: (u32, u32),
    undo: Undo,
}

struct Generation {
    mark: u64,
    store: Arc<File>,
    stored: u64,
    notes: Vec<Note>,
    touched: Vec<Touched>,
    /// Numbers of touched files. `None`: the file was made in this generation, and needs no notes.
    numbers: HashMap<FileId, Option<usize>>,
    pipes: HashMap<FileId, PipeLog>,
    /// Number of pieces in `pipes`.
    pieces: usize,
}

impl Generation {
    fn store(&mut self, bytes: &[u8]) -> io::Result<Stored> {
        if self.notes.len() + self.pieces >= MOST_NOTES {
            return Err(io::Error::other("it has changed too many files"));
        }
        self.store.write_all_at(bytes, self.stored)?;
        let start = self.stored;
        self.stored += bytes.len() as u64;
        Ok(Stored(Arc::clone(&self.store), start..self.stored))
    }
}

#[derive(Default)]
struct State {
    /// Oldest first.
    generations: Vec<Generation>,
    /// Why older generations were given up.
    broken: Option<String>,
    /// The guests are given up, and may change nothing any more.
    is_closed: bool,
}

impl State {
    fn give_up(&mut self, why: &io::Error) {
        tracing::warn!(%why, "changes of files cannot be taken back until the next checkpoint");
        (self.generations, self.broken) = (Vec::new(), Some(why.to_string()));
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Journal {
    is_kept: AtomicBool,
    /// Held for the whole of a change, so that notes are in the order of their changes.
    state: Mutex<State>,
}

impl Journal {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a change. `None`: no journal is kept.
    fn enter(&self) -> Answer<Option<MutexGuard<'_, State>>> {
        match self.is_kept.load(Ordering::Acquire).then(|| self.lock()) {
            Some(state) if state.is_closed => Err(Errno::EIO),
            state => Ok(state),
        }
    }
}

/// A read or write of a pipe that is under way.
pub(super) struct Passing<'a>(Option<(MutexGuard<'a, State>, FileId)>);

impl Shared {
    /// Begins a read or write that does not wait. `pipe`: the stream, if it is a pipe.
    pub(super) fn passing(&self, pipe: Option<FileId>) -> Answer<Passing<'_>> {
        let Some(pipe) = pipe else { return Ok(Passing(None)) };
        Ok(Passing(self.journal.enter()?.map(|state| (state, pipe))))
    }
}

impl Passing<'_> {
    pub fn read(self, bytes: &[u8]) {
        self.keep(bytes, |log| &mut log.read);
    }

    pub fn written(self, bytes: &[u8]) {
        self.keep(bytes, |log| &mut log.written);
    }

    fn keep(self, bytes: &[u8], end: fn(&mut PipeLog) -> &mut Passed) {
        let Some((mut state, pipe)) = self.0.filter(|_| !bytes.is_empty()) else { return };
        let Some(generation) = state.generations.last_mut() else { return };
        let stored = match generation.store(bytes) {
            Ok(stored) => stored,
            Err(error) => return state.give_up(&error),
        };
        let Passed(pieces) = end(generation.pipes.entry(pipe).or_default());
        match pieces.last_mut() {
            Some(Stored(_, last)) if last.end == stored.1.start => last.end = stored.1.end,
            _ => {
                pieces.push(stored);
                generation.pieces += 1;
            }
        }
    }
}

impl HomeView {
    /// Marks the present state of home's files. Numbers of marks must rise. `store` is an empty file for old contents.
    pub fn mark(&self, mark: u64, store: File) {
        let mut state = self.shared.journal.lock();
        if state.generations.len() == MOST_GENERATIONS {
            state.give_up(&io::Error::other("too many checkpoints have failed since"));
        }
        state.generations.push(Generation {
            mark,
            store: Arc::new(store),
            stored: 0,
            notes: Vec::new(),
            touched: Vec::new(),
            numbers: HashMap::new(),
            pipes: HashMap::new(),
            pieces: 0,
        });
        self.shared.journal.is_kept.store(true, Ordering::Release);
    }

    /// Forgets how files were before this mark.
    pub fn forget_before(&self, mark: u64) {
        let older: Vec<_> =
            self.shared.journal.lock().generations.extract_if(.., |one| one.mark < mark).collect();
        // Closing large files takes its time, in which guests need not wait.
        drop(older);
    }

    /// Bytes that have been kept since the last mark.
    pub fn kept_bytes(&self) -> u64 {
        let state = self.shared.journal.state.try_lock();
        state.ok().and_then(|state| Some(state.generations.last()?.stored)).unwrap_or(0)
    }

    /// Takes back what guests have changed since a mark. They can change nothing from here on. If this fails, no file has
    /// been touched. `wanted`: files that are to be in [`Undone::made_again`] if they were removed.
    pub fn undo_since(&self, mark: u64, wanted: HashSet<FileId>) -> io::Result<Undone> {
        let mut state = self.shared.journal.lock();
        state.is_closed = true;
        let Some(first) = state.generations.iter().position(|one| one.mark == mark) else {
            let why = state.broken.as_deref().unwrap_or("there is no journal");
            return Err(io::Error::other(format!("its changes of files were not kept: {why}")));
        };
        let generations = state.generations.split_off(first);
        drop(state);
        undo::all(&self.shared, generations, wanted)
    }
}

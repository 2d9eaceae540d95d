//! Keeps the [journal](checkpoint::series::journal) of what guests change at home.
//!
//! A mark begins a generation while the guests are frozen for a checkpoint. Before a request changes a file or a name,
//! the generation notes how it was (`noting`). It also keeps the bytes that pass through pipes.
//!
//! Old contents are read and put back with the rights of the user who has changed them.

mod noting;

pub(super) use noting::before;

use crate::proto::fuse::Answer;
use checkpoint::ranges::Ranges;
use checkpoint::series::journal::{Entry, FileId, Journal, MOST_BYTES, Touched, Writer};
use linux::recorder::Recorder;

use linux::rw_flags;
use nix::errno::Errno;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Most generations. They grow for as long as checkpoints fail.
const MOST_GENERATIONS: usize = 64;

/// A file whose contents or attributes guests have changed.
struct Changed {
    touched: Touched,
    /// The file's length when the generation began. Nothing behind that needs to be kept.
    length: u64,
    kept: Ranges,
}

struct Generation {
    /// The file comes first, and so is closed before the descriptors that its entries name.
    writer: Writer,
    places: Vec<OwnedFd>,
    /// The files of which the checkpoint or the generation holds descriptors.
    held: HashSet<FileId>,
    notes: usize,
    changed: Vec<Changed>,
    /// Numbers of changed files. `None`: the file was made in this generation, and needs no notes.
    numbers: HashMap<FileId, Option<usize>>,
}

#[derive(Default)]
struct State {
    /// Oldest first.
    generations: Vec<Generation>,
    /// Why older generations were given up.
    broken: Option<String>,
    /// The guests are given up, and may change nothing any more.
    is_closed: bool,
    recorder: Option<Arc<Mutex<Recorder>>>,
}

impl State {
    fn give_up(&mut self, why: &io::Error) {
        tracing::warn!(%why, "changes of files cannot be taken back until the next checkpoint");
        self.generations.iter().for_each(|one| one.writer.discard());
        (self.generations, self.broken) = (Vec::new(), Some(why.to_string()));
    }

    /// Writes to the last generation, if there is one.
    fn write(&mut self, add: impl FnOnce(&mut Writer) -> io::Result<()>) {
        let Some(Generation { writer, .. }) = self.generations.last_mut() else { return };
        if let Err(error) = add(writer).and_then(|()| writer.flush()) {
            self.give_up(&error);
        }
    }
}

/// The generations of the journal, if one is kept.
#[derive(Default)]
pub struct Journaling {
    is_kept: AtomicBool,
    keeps_pipes: AtomicBool,
    /// Held for the whole of a change, so that notes are in the order of their changes.
    state: Mutex<State>,
}

impl Journaling {
    /// Begins a change. `None`: no journal is kept.
    fn enter(&self) -> Answer<Option<MutexGuard<'_, State>>> {
        match self.is_kept.load(Ordering::Acquire).then(|| self.state.lock()) {
            Some(state) if state.is_closed => Err(Errno::EIO),
            state => Ok(state),
        }
    }
}

/// A call on a stream.
pub enum Pass<'a> {
    Read(&'a mut [u8]),
    Write(&'a [u8]),
}

impl Pass<'_> {
    fn make(&mut self, file: BorrowedFd<'_>, flags: i32) -> io::Result<usize> {
        match self {
            Pass::Read(room) => rw_flags::read(file, room, -1, flags),
            Pass::Write(data) => rw_flags::write(file, data, -1, flags),
        }
    }
}

impl Journaling {
    /// Reads or writes a stream without waiting. `pipe`: the stream, if it is a pipe. Its bytes are kept then.
    pub fn pass(
        &self,
        pipe: Option<FileId>,
        file: BorrowedFd<'_>,
        mut pass: Pass<'_>,
        flags: i32,
    ) -> io::Result<usize> {
        let Some(pipe) = pipe.filter(|_| self.keeps_pipes.load(Ordering::Acquire)) else {
            return pass.make(file, flags);
        };
        let Some(mut state) = self.enter()? else { return pass.make(file, flags) };
        let recorder = state.recorder.as_ref().filter(|_| flags == rw_flags::NOWAIT);
        let recorded = recorder.zip(state.generations.last()).map(|(recorder, last)| {
            let mut recorder = recorder.lock();
            match &mut pass {
                Pass::Read(room) => recorder.read(last.writer.label(pipe, false), file, room),
                Pass::Write(data) => recorder.write(last.writer.label(pipe, true), file, data),
            }
        });
        let recorded = recorded
            .filter(|done| !done.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EOPNOTSUPP)));
        let is_announced = recorded.is_none();
        let done = recorded.unwrap_or_else(|| {
            state.write(|writer| writer.add(&Entry::Passes, &[]));
            pass.make(file, flags)
        });
        let count = *done.as_ref().unwrap_or(&0);
        let (entry, bytes) = match &pass {
            Pass::Read(room) => (Entry::Read(pipe), &room[..count]),
            Pass::Write(data) => (Entry::Written(pipe), &data[..count]),
        };
        if count > 0 {
            state.write(|writer| {
                bytes.chunks(MOST_BYTES as usize).try_for_each(|piece| writer.add(&entry, piece))
            });
        } else if is_announced {
            state.write(|writer| writer.add(&Entry::Done(false), &[]));
        }
        done
    }

    /// Has bytes pass through pipes by way of a recorder, so that none is missing if this process is killed.
    pub fn record_pipes(&self, recorder: Arc<Mutex<Recorder>>) {
        self.state.lock().recorder = Some(recorder);
    }

    /// Marks the present state of home's files: changes go to this new generation from now on. `held`: the files that the
    /// checkpoint holds. `keeps_pipes`: the job is to start again with its pipes.
    pub fn mark(&self, writer: Writer, held: HashSet<FileId>, keeps_pipes: bool) {
        let mut state = self.state.lock();
        if state.generations.len() == MOST_GENERATIONS {
            state.give_up(&io::Error::other("too many checkpoints have failed since"));
        }
        state.write(|last| last.lead_to(&writer));
        let (places, changed, numbers) = Default::default();
        state.generations.push(Generation { writer, places, held, notes: 0, changed, numbers });
        self.keeps_pipes.store(keeps_pipes, Ordering::Release);
        self.is_kept.store(true, Ordering::Release);
    }

    /// Ends the journal of guests that change nothing more.
    pub fn end(&self) {
        self.state.lock().generations.clear();
    }

    /// Discards the journal.
    pub fn give_up(&self, why: &str) {
        self.state.lock().give_up(&io::Error::other(why));
    }

    /// Forgets how files were before this mark.
    pub fn forget_before(&self, mark: u64) {
        let older: Vec<_> =
            self.state.lock().generations.extract_if(.., |one| one.writer.mark() < mark).collect();
        // Closing large files takes its time, in which guests need not wait.
        drop(older);
    }

    /// Bytes that have been kept since the last mark.
    pub fn kept_bytes(&self) -> u64 {
        let state = self.state.try_lock();
        state.and_then(|state| Some(state.generations.last()?.writer.length())).unwrap_or(0)
    }

    /// Reads what guests have changed since a mark. They can change nothing from here on.
    pub fn changes_since(&self, mark: u64) -> io::Result<Journal> {
        let mut state = self.state.lock();
        state.is_closed = true;
        let first = state.generations.iter().find(|one| one.writer.mark() == mark);
        let Some((first, last)) = first.zip(state.generations.last()) else {
            let why = state.broken.as_deref().unwrap_or("there is no journal");
            return Err(io::Error::other(format!("its changes of files were not kept: {why}")));
        };
        first.writer.read_back(&last.writer)
    }
}

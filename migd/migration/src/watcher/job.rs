//! The thread that keeps the journal of one job, with the rights of its owner. A disk that hangs holds up no other job.

use super::events::{Batch, Inode};
use super::following::{self, Folders, Processes, Thread};
use super::input::Pipe;
use super::mounts::Mounts;
use super::names::Names;
use super::{Marked, Question};
use crate::keeper::ledger::Ledger;
use checkpoint::cli::handover::restorers;
use checkpoint::image::streams::Input;
use checkpoint::series::journal::{self, Entry, Origin, Secret, Writer};
use checkpoint::series::store::{self, Checkpoint};
use linux::rights::with_capabilities;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::Instant;
use std::{fs, io};
use wire::control::Destination;

/// Most names of a generation. Further changes count as unseen.
const MOST_NAMES: usize = 1 << 20;

/// Most written files that are named for one checkpoint.
const MOST_WRITTEN: usize = 4096;

pub enum Message {
    Events(Arc<Batch>),
    Question(Box<Question>, UnixStream),
}

/// Keeps the journal of the job that begins with a process. `is_taken_over`: that is a `migckpt` which brings the job from another home.
pub fn start(
    pid: i32,
    destination: Destination,
    is_taken_over: bool,
    mounts: Arc<Mounts>,
) -> io::Result<Thread<Message>> {
    let (processes, pipe) = (Processes::of(pid), Pipe::of(pid));
    Thread::start("job", move |told, has_lost| {
        let job = Job {
            processes,
            shepherds: HashSet::new(),
            is_taken_over,
            restorers: Vec::new(),
            pipe,
            destination,
            secret: Secret(rand::random()),
            marks: 0,
            generation: None,
            marked: None,
            written: BTreeSet::new(),
            names: Names::default(),
            folders: Folders::new(Arc::clone(&mounts)),
            mounts,
            has_lost,
            looked: Instant::now(),
        };
        job.run(&told)
    })
}

/// A generation, and what it has been told of file systems that are not watched.
struct Generation {
    writer: Writer,
    unwatched: Option<BTreeSet<OsString>>,
}

struct Job {
    processes: Processes,
    /// The processes that change files for those that are away, and keep journals of their own.
    shepherds: HashSet<i32>,
    is_taken_over: bool,
    /// The processes of a restore that waited for the job at its last mark. They hold the journal of an earlier series, which is no
    /// file of the job's.
    restorers: Vec<i32>,
    pipe: Option<Pipe>,
    destination: Destination,
    secret: Secret,
    marks: u64,
    generation: Option<Generation>,
    /// The name of the generation of the last mark, and the state of the pipe then.
    marked: Option<(String, Input)>,
    /// The files that were written since the last checkpoint.
    written: BTreeSet<PathBuf>,
    names: Names,
    folders: Folders,
    mounts: Arc<Mounts>,
    has_lost: Arc<AtomicBool>,
    /// When the job's open files were last looked at.
    looked: Instant,
}

impl Job {
    fn run(mut self, told: &mpsc::Receiver<Message>) {
        if self.assume(self.destination.clone()).is_err() {
            return;
        }
        if !self.is_taken_over {
            self.distrust_earlier();
        }
        for message in told {
            match message {
                Message::Events(batch) => {
                    self.take(&batch);
                    if !self.processes.go_on_after(&batch) {
                        break;
                    }
                }
                Message::Question(question, stream) => {
                    if let Err(error) = self.answer(*question, &stream) {
                        tracing::warn!(pid = self.processes.first, %error, "its changes of files are not kept");
                    }
                }
            }
        }
        self.generation = None;
        if store::manifests(&self.destination.folder).is_ok_and(|all| all.is_empty()) {
            journal::remove(&self.destination.folder, |_| true);
            // Other files stay, and their folder with them.
            let _ = fs::remove_dir(&self.destination.folder);
        }
    }

    fn assume(&mut self, destination: Destination) -> io::Result<()> {
        following::assume(&destination.owner)?;
        self.destination = destination;
        Ok(())
    }

    /// Removes the generation of a watcher that was killed. The job has run unseen since.
    fn distrust_earlier(&self) {
        let newest = store::manifests(&self.destination.folder)
            .ok()
            .and_then(|all| Checkpoint::at(all.concat().last()?).ok());
        let name = newest.map(|newest| newest.manifest.home_journal).unwrap_or_default();
        journal::remove(&self.destination.folder, |entry| entry.file_name() == *name);
    }

    fn answer(&mut self, question: Question, stream: &UnixStream) -> io::Result<()> {
        if !matches!(question, Question::Follow(_) | Question::GoOn(..)) {
            self.shepherds.insert(getsockopt(stream, PeerCredentials)?.pid());
        }
        let answer = match question {
            Question::Follow(_) => serde_json::to_vec(&()),
            Question::GoOn(_, secret) => {
                self.secret = Secret(secret);
                self.mark(true)?;
                serde_json::to_vec(&())
            }
            Question::Prepare(destination) => {
                self.assume(destination)?;
                self.names.saved.prepare(&with_capabilities(|| self.processes.open_files(&self.restorers)));
                serde_json::to_vec(&())
            }
            Question::Mark { destination, is_away } => {
                self.assume(destination).and_then(|()| self.mark(is_away))?;
                serde_json::to_vec(&())
            }
            Question::Marked => {
                let (journal, input) = self.marked.take().ok_or(io::ErrorKind::NotFound)?;
                let input =
                    if self.pipe.as_ref().is_some_and(Pipe::is_begun) { input } else { Input::Untouched };
                let written = std::mem::take(&mut self.written).into_iter().map(Into::into).collect();
                serde_json::to_vec(&Marked { journal, input, written })
            }
            Question::Leave(name) => {
                self.write([Entry::Stay(self.destination.folder.join(name).into())]);
                serde_json::to_vec(&Some((&self.destination.folder, &self.destination.owner)))
            }
            Question::Detached(_)
            | Question::HasJournal
            | Question::Ties
            | Question::Launcher(..)
            | Question::TiesOfRun(_) => {
                return Err(io::ErrorKind::InvalidInput.into());
            }
        };
        io::Write::write_all(&mut &*stream, &answer?)
    }

    fn mark(&mut self, is_away: bool) -> io::Result<()> {
        self.restorers = with_capabilities(|| restorers(self.processes.first).collect());
        let open = self.note_open_files();
        open.keys().for_each(|path| self.note_written(path));
        self.write([]);
        (self.marks, self.marked) = (self.marks + 1, None);
        let next = Writer::begin(&self.destination.folder, self.secret, self.marks, Origin::now(false));
        if let Some(Generation { mut writer, .. }) = self.generation.take()
            && !next.as_ref().is_ok_and(|next| writer.lead_to(next).is_ok())
        {
            writer.discard();
        }
        self.generation = Some(Generation { writer: next?, unwatched: Some(BTreeSet::new()) });
        self.names.begin_anew();
        self.names.saved.unmark();
        let sums = if is_away { Vec::new() } else { self.names.saved.mark(&open) };
        let folders: BTreeSet<_> =
            self.names.saved.recent().filter_map(|path| Some(path.parent()?.into())).collect();
        let sums = sums.into_iter().map(|(path, undo)| Entry::Note(journal::Note::at_home(&path, undo)));
        self.write(sums.chain([Entry::Folders(folders.into_iter().collect())]));
        let pids = Vec::from_iter(self.processes.all());
        let input = self.pipe.as_ref().map(|pipe| with_capabilities(|| pipe.state(&pids)));
        let journal = self.secret.name(self.marks);
        with_capabilities(|| Ledger::of_job(self.processes.first).map(|ledger| ledger.note_mark(&journal)));
        self.marked = Some((journal, input.unwrap_or_default()));
        Ok(())
    }

    fn note_written(&mut self, path: &Path) {
        self.names.saved.note_changed(path);
        if self.written.len() < MOST_WRITTEN {
            self.written.insert(path.into());
        }
    }

    fn take(&mut self, batch: &Batch) {
        self.processes.take_forks(batch);
        let is_full = self.names.count() > MOST_NAMES;
        self.has_lost.fetch_or(batch.has_lost || is_full, SeqCst);
        let mut paths = HashMap::new();
        // The process that takes the job over renames the offer, which is no file of the job's.
        let restorers = if self.is_taken_over && !batch.events.is_empty() {
            Vec::from_iter(restorers(self.processes.first))
        } else {
            self.restorers.clone()
        };
        for event in batch.events.iter().filter(|event| !is_full && !restorers.contains(&event.pid)) {
            let (is_own, is_shepherds) = (self.processes.has(event.pid), self.shepherds.contains(&event.pid));
            let is_near = |(folder, _): &(Inode, _)| self.folders.has(folder) || self.names.has_made(folder);
            if !is_own && !is_shepherds && !event.entry.as_ref().is_some_and(is_near) {
                continue;
            }
            let path = self.folders.path_of(event, &mut paths);
            let changed = path.as_deref().filter(|path| !path.starts_with(&self.destination.folder));
            match changed {
                _ if is_own => self.names.own(event, path.as_deref()),
                _ if is_shepherds && changed == path.as_deref() => self.names.of_shepherd(event, changed),
                Some(path) => self.names.foreign(event, path),
                None => {}
            }
            changed.filter(|_| is_own || is_shepherds).inspect(|path| self.note_written(path));
        }
        batch.forks.iter().for_each(|fork| _ = self.shepherds.remove(&fork.child));
        if self.generation.is_some() && self.looked.elapsed() >= journal::OPEN_FILES_EVERY {
            self.note_open_files();
        }
        self.write([]);
    }

    /// Notes the files that the job writes and has not closed. They make no event, and will make none if the node dies.
    fn note_open_files(&mut self) -> BTreeMap<PathBuf, bool> {
        self.looked = Instant::now();
        let mut open = with_capabilities(|| self.processes.open_files(&self.restorers));
        // The process that takes the job over writes its memory there.
        open.retain(|path, _| !(self.is_taken_over && path.starts_with("/proc")));
        open.keys().for_each(|path| self.names.written(path));
        open
    }

    /// Writes the notes so far, these entries, and what is not watched. A generation that lacks any of it is discarded.
    fn write(&mut self, entries: impl IntoIterator<Item = Entry>) {
        let (notes, has_lost) = (std::mem::take(&mut self.names.notes), self.has_lost.swap(false, SeqCst));
        let Some(Generation { writer, unwatched }) = &mut self.generation else { return };
        let news = unwatched.as_mut().and_then(|told| {
            let points: Vec<_> =
                self.mounts.unwatched().into_iter().filter(|it| told.insert(it.clone())).collect();
            (has_lost || !points.is_empty()).then(|| Entry::Unwatched((!has_lost).then_some(points)))
        });
        unwatched.take_if(|_| has_lost);
        let notes = notes.into_iter().map(|(note, bytes)| (Entry::Note(note), bytes));
        let mut all = notes.chain(entries.into_iter().chain(news).map(|entry| (entry, Vec::new())));
        if let Err(error) =
            all.try_for_each(|(entry, bytes)| writer.add(&entry, &bytes)).and_then(|()| writer.flush())
        {
            tracing::warn!(%error, path = %writer.path().display(), "changes of files are not kept until the next checkpoint");
            writer.discard();
            self.generation = None;
        }
    }
}

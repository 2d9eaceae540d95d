//! The thread that keeps the journal of one job, with the rights of its owner. A disk that hangs holds up no other job.

use super::events::{Batch, Event, Inode};
use super::input::Pipe;
use super::mounts::Mounts;
use super::names::Names;
use super::{Marked, Question};
use checkpoint::image::streams::Input;
use checkpoint::inspect::tree;
use checkpoint::series::journal::{self, Entry, Origin, Secret, Writer};
use checkpoint::series::store::{self, Checkpoint};
use linux::as_user::UserIds;
use linux::next_pid::is_in_use;
use linux::rights::{Rights, with_capabilities};
use lru::LruCache;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::num::NonZero;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, io};
use wire::control::Destination;

/// Most batches that wait for a job.
const BACKLOG: usize = 1024;

/// How often a job's processes are looked for.
const LOOK_EVERY: Duration = Duration::from_millis(150);

/// Most names of a generation. Further changes count as unseen.
const MOST_NAMES: usize = 1 << 20;

/// Most folders whose paths are remembered.
const MOST_FOLDERS: NonZero<usize> = NonZero::new(4096).expect("not zero");

/// Most written files that are named for one checkpoint.
const MOST_WRITTEN: usize = 4096;

pub enum Message {
    Events(Arc<Batch>),
    Question(Question, UnixStream),
}

/// The way to a job's thread.
pub struct Thread {
    messages: mpsc::SyncSender<Message>,
    has_lost: Arc<AtomicBool>,
}

impl Thread {
    pub fn start(pid: i32, destination: Destination, mounts: Arc<Mounts>) -> io::Result<Thread> {
        let ((messages, told), has_lost) = (mpsc::sync_channel(BACKLOG), Arc::<AtomicBool>::default());
        let processes =
            Processes { first: pid, all: HashSet::from_iter(tree::descendants(pid)), ended: None };
        let job = Job {
            processes,
            shepherd: None,
            pipe: Pipe::of(pid),
            destination,
            secret: Secret(rand::random()),
            marks: 0,
            generation: None,
            marked: None,
            written: BTreeSet::new(),
            names: Names::default(),
            folders: LruCache::new(MOST_FOLDERS),
            mounts,
            has_lost: Arc::clone(&has_lost),
            looked: Instant::now(),
        };
        linux::next_pid::thread("job", move || job.run(&told)).map(|()| Thread { messages, has_lost })
    }

    /// Returns whether the job lives.
    pub fn tell(&self, message: Message) -> bool {
        let told = self.messages.try_send(message);
        self.has_lost.fetch_or(told.is_err(), SeqCst);
        !matches!(told, Err(mpsc::TrySendError::Disconnected(_)))
    }
}

/// The processes of a job.
struct Processes {
    first: i32,
    all: HashSet<i32>,
    /// Those that had ended at a look. Their last events may come with the next batch.
    ended: Option<(Instant, HashSet<i32>)>,
}

impl Processes {
    fn take_forks(&mut self, batch: &Batch) {
        for fork in &batch.forks {
            self.ended.iter_mut().for_each(|(_, ended)| _ = ended.remove(&fork.child));
            _ = if self.all.contains(&fork.parent) {
                self.all.insert(fork.child)
            } else {
                self.all.remove(&fork.child)
            };
        }
        if batch.has_lost {
            self.all.extend(tree::descendants(self.first));
        }
    }

    /// Forgets those whose events have all come. Returns whether any is left.
    fn go_on_after(&mut self, batch: &Batch) -> bool {
        if self.ended.as_ref().is_none_or(|(looked, _)| batch.at > *looked + LOOK_EVERY) {
            self.ended
                .take()
                .into_iter()
                .flat_map(|(_, ended)| ended)
                .for_each(|pid| _ = self.all.remove(&pid));
            let any_lives = self.all.iter().any(|pid| tree::lives(*pid));
            let ended = self.all.iter().copied().filter(|pid| !any_lives || !is_in_use(*pid)).collect();
            self.ended = Some((Instant::now(), ended));
        }
        !self.all.is_empty()
    }

    /// The regular files that they have open for writing, and whether for reading too. A mapping outlives its descriptor.
    fn open_files(&self) -> BTreeMap<PathBuf, bool> {
        let mut open = BTreeMap::new();
        let lists =
            self.all.iter().flat_map(|pid| ["fd", "map_files"].map(|list| format!("/proc/{pid}/{list}")));
        for link in lists.flat_map(fs::read_dir).flatten().flatten() {
            // The link has the rights of the descriptor (proc_pid_fd(5)).
            let mode = link.metadata().map_or(0, |found| found.mode());
            let is_named =
                || fs::metadata(link.path()).is_ok_and(|found| found.is_file() && found.nlink() > 0);
            if let Some(Ok(path)) =
                (mode & libc::S_IWUSR != 0 && is_named()).then(|| fs::read_link(link.path()))
            {
                *open.entry(path).or_default() |= mode & libc::S_IRUSR != 0;
            }
        }
        open
    }
}

/// A generation, and what it has been told of file systems that are not watched.
struct Generation {
    writer: Writer,
    unwatched: Option<BTreeSet<OsString>>,
}

struct Job {
    processes: Processes,
    /// The process that changes files for those that are away, and keeps a journal of its own.
    shepherd: Option<i32>,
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
    /// The folders in which the job has changed something, with their last paths.
    folders: LruCache<Inode, PathBuf>,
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
        self.distrust_earlier();
        for message in told {
            match message {
                Message::Events(batch) => {
                    self.take(&batch);
                    if !self.processes.go_on_after(&batch) {
                        break;
                    }
                }
                Message::Question(question, stream) => {
                    if let Err(error) = self.answer(question, &stream) {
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
        let (person, groups) = (
            UserIds { uid: destination.owner.uid, gid: destination.owner.gid },
            destination.owner.groups.clone(),
        );
        Arc::new(Rights { person, groups, capabilities: if person.uid == 0 { u64::MAX } else { 0 } })
            .assume()?;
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
        if !matches!(question, Question::Follow(_)) {
            self.shepherd = Some(getsockopt(stream, PeerCredentials)?.pid());
        }
        let answer = match question {
            Question::Follow(_) => serde_json::to_vec(&()),
            Question::Prepare(destination) => {
                self.assume(destination)?;
                self.names.saved.prepare(&with_capabilities(|| self.processes.open_files()));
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
        };
        io::Write::write_all(&mut &*stream, &answer?)
    }

    fn mark(&mut self, is_away: bool) -> io::Result<()> {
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
        let pids = Vec::from_iter(self.processes.all.iter().copied());
        let input = self.pipe.as_ref().map(|pipe| with_capabilities(|| pipe.state(&pids)));
        self.marked = Some((self.secret.name(self.marks), input.unwrap_or_default()));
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
        for event in batch.events.iter().filter(|_| !is_full) {
            let (is_own, is_shepherds) =
                (self.processes.all.contains(&event.pid), self.shepherd == Some(event.pid));
            let is_near =
                |(folder, _): &(Inode, _)| self.folders.contains(folder) || self.names.has_made(folder);
            if !is_own && !is_shepherds && !event.entry.as_ref().is_some_and(is_near) {
                continue;
            }
            let path = self.path_of(event, &mut paths);
            let changed = path.as_deref().filter(|path| !path.starts_with(&self.destination.folder));
            match changed {
                _ if is_own => self.names.own(event, path.as_deref()),
                Some(path) if is_shepherds => drop(self.names.saved.take(path)),
                Some(path) => self.names.foreign(event, path),
                None => {}
            }
            changed.filter(|_| is_own || is_shepherds).inspect(|path| self.note_written(path));
        }
        if self.generation.is_some() && self.looked.elapsed() >= journal::OPEN_FILES_EVERY {
            self.note_open_files();
        }
        self.write([]);
    }

    /// Notes the files that the job writes and has not closed. They make no event, and will make none if the node dies.
    fn note_open_files(&mut self) -> BTreeMap<PathBuf, bool> {
        self.looked = Instant::now();
        let open = with_capabilities(|| self.processes.open_files());
        open.keys().for_each(|path| self.names.written(path));
        open
    }

    /// The path of an event's entry. `paths`: those of the folders of this batch.
    fn path_of(&mut self, event: &Event, paths: &mut HashMap<Inode, PathBuf>) -> Option<PathBuf> {
        let (folder, name) = event.entry.as_ref()?;
        let above = paths.entry(folder.clone()).or_insert_with(|| {
            let found = with_capabilities(|| self.mounts.path_of(folder));
            let path =
                found.or_else(|| self.folders.peek(folder).cloned()).unwrap_or("/(a removed folder)".into());
            self.folders.put(folder.clone(), path.clone());
            path
        });
        let path = if name == "." { above.clone() } else { above.join(name) };
        // A new folder may be gone before its events are read.
        if let Some(made) = event.file.as_ref().filter(|_| event.has(libc::FAN_ONDIR) && name != ".") {
            self.folders.put(made.clone(), path.clone());
            paths.insert(made.clone(), path.clone());
        }
        Some(path)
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

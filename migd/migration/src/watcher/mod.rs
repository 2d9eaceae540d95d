//! The watcher: one process for a node, which keeps the [journals](checkpoint::series::journal) of jobs with checkpoints while they
//! run at home, and notes what detached jobs and those of the queue leave on the node.
//!
//! The jobs are neither traced nor filtered. fanotify(7) tells of each name that changes and of each file that a writer closes, with
//! the PID, and the kernel's record of forks tells whose PID that is. So the watcher hears of a change a moment after it. It can undo
//! what has made a name, and what has changed a file that it has copied at the checkpoint. It names all else.
//!
//! The daemon starts it, and it ends with the last such job. It outlives daemons and shepherds, which ask it through a socket.
//!
//! | file | what |
//! |---|---|
//! | this one | the questions, and the thread that reads the kernel's events |
//! | `events`, `mounts` | those events, and the file systems that make them |
//! | `job`, `footprint` | the thread of a job's journal; that of a detached job |
//! | `launched` | the thread of the queue's jobs |
//! | `following` | what these need: the job's processes, and paths |
//! | `names` | what the events mean for the job's files |
//! | `saved` | the files that the job is likely to change again, as they were |
//! | `input` | how far it has read its standard input |

pub(crate) mod events;
mod following;
mod footprint;
mod input;
mod job;
mod launched;
mod mounts;
mod names;
mod saved;
mod unwatched;

pub use footprint::Scope;

use checkpoint::image::streams::Input;
use checkpoint::series::journal::Secret;
use events::Batch;
use following::Thread;
use job::Message;
use linux::proc::status::Stat;
use linux::task_events::TaskEvents;
use machine::process;
use mounts::Mounts;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::hash_map::{Entry, HashMap};
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::control::{Destination, Owner};

/// How often the threads of jobs hear of the kernel's events at least, and at most.
const TICK_MS: u8 = 200;

const PAUSE_MS: u8 = 5;

/// How long the watcher waits for its first job.
const IDLE_LIMIT: Duration = Duration::from_secs(2);

/// How long a question may take for which a job waits, and one that reads its files.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

const READ_LIMIT: Duration = Duration::from_secs(30);

/// `migd shepherd watcher`.
#[derive(Debug, Clone, clap::Args)]
pub struct WatcherArgs {
    /// Where to listen.
    #[arg(long)]
    pub control: PathBuf,
}

/// A question about the job that begins with a process. Each connection has one line, and one answer.
#[derive(Debug, Serialize, Deserialize)]
enum Question {
    Follow(Destination),
    /// The process is about to take the job over from another home, whose journal names the generations of this secret.
    GoOn(Destination, [u8; 32]),
    Prepare(Destination),
    Mark {
        #[serde(rename = "shelf")]
        destination: Destination,
        is_away: bool,
    },
    Marked,
    HasJournal,
    Leave(PathBuf),
    Detached(Scope),
    Ties,
    /// The process is the queue's launcher.
    Launcher(Vec<PathBuf>, PathBuf),
    /// The process is a child of that one.
    TiesOfRun(Owner),
}

/// What a manifest needs of the watcher.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Marked {
    /// The name of the generation that has begun.
    pub journal: String,
    /// How far the job has read its standard input.
    pub input: Input,
    /// The files that the job has written before the mark. A loss of power must not take them from the checkpoint.
    pub written: Vec<OsString>,
}

/// The way to the watcher of this node.
#[derive(Debug, Clone, Default)]
pub struct Watcher(PathBuf);

impl Watcher {
    /// The watcher whose socket is in the folder of the shepherds' ones.
    pub fn in_folder(folder: &Path) -> Watcher {
        Watcher(folder.join("watcher-1"))
    }

    pub fn socket(&self) -> &Path {
        &self.0
    }

    fn ask<T: DeserializeOwned>(&self, pid: i32, question: Question, limit: Duration) -> io::Result<T> {
        let mut stream = UnixStream::connect(&self.0)?;
        stream.write_all(&[serde_json::to_vec(&(pid, question))?, vec![b'\n']].concat())?;
        stream.set_read_timeout(Some(limit))?;
        Ok(serde_json::from_reader(BufReader::new(stream))?)
    }

    /// Has a process and all that it starts watched from now on.
    pub fn follow(&self, pid: i32, destination: Destination) -> io::Result<()> {
        self.ask(pid, Question::Follow(destination), ANSWER_LIMIT)
    }

    /// Like [`Watcher::follow`], for the `migckpt` that is about to take a job over. The job's first generation here begins at once.
    /// The old home names it by [`Watcher::leave_for_good`], so the journals of earlier checkpoints have no gap.
    pub fn go_on(&self, pid: i32, destination: Destination, secret: [u8; 32]) -> io::Result<()> {
        self.ask(pid, Question::GoOn(destination, secret), ANSWER_LIMIT)
    }

    /// Notes that a frozen job with this series may go on at the home that has this secret. Returns whether that is in its journal.
    pub fn leave_for_good(&self, pid: i32, series: &Path, secret: [u8; 32]) -> bool {
        self.leave(pid, series.join(Secret(secret).name(1))).is_some()
    }

    /// Has noted from now on what a process and all that it starts leave on this node.
    pub fn follow_detached(&self, pid: i32, scope: Scope) -> io::Result<()> {
        self.ask(pid, Question::Detached(scope), ANSWER_LIMIT)
    }

    /// The ties of such a job, beside the files that its processes have open.
    pub fn ties(&self, pid: i32) -> io::Result<Vec<String>> {
        self.ask(pid, Question::Ties, READ_LIMIT)
    }

    /// Has noted from now on what the jobs of the queue's launcher leave on this node, outside of the `ignored` folders and of the
    /// paths that begin like `scratch`.
    pub fn follow_launcher(&self, pid: i32, ignored: Vec<PathBuf>, scratch: PathBuf) -> io::Result<()> {
        self.ask(pid, Question::Launcher(ignored, scratch), ANSWER_LIMIT)
    }

    /// Like [`Watcher::ties`], for such a job.
    pub fn ties_of_run(&self, pid: i32, owner: Owner) -> io::Result<Vec<String>> {
        self.ask(pid, Question::TiesOfRun(owner), READ_LIMIT)
    }

    /// Has files read while the job runs, for which it would be frozen at the mark.
    pub fn prepare(&self, pid: i32, destination: Destination) -> io::Result<()> {
        self.ask(pid, Question::Prepare(destination), READ_LIMIT)
    }

    /// Begins a generation. The job's processes are frozen, or are away.
    pub fn mark(&self, pid: i32, destination: Destination, is_away: bool) -> io::Result<()> {
        self.ask(pid, Question::Mark { destination, is_away }, ANSWER_LIMIT)
    }

    /// Takes the results of the last mark, when the job's state has been read.
    pub fn marked(&self, pid: i32) -> io::Result<Marked> {
        self.ask(pid, Question::Marked, ANSWER_LIMIT)
    }

    /// Whether the changes of a process are noted for a checkpoint of it or of an ancestor.
    pub fn has_journal(&self, pid: i32) -> bool {
        self.ask(pid, Question::HasJournal, ANSWER_LIMIT).unwrap_or(false)
    }

    /// Notes that a process leaves home, with a generation of this name. Returns the folder and the owner for that, if the process
    /// has a journal.
    pub fn leave(&self, pid: i32, name: PathBuf) -> Option<(PathBuf, Owner)> {
        self.ask(pid, Question::Leave(name), ANSWER_LIMIT).ok()?
    }
}

/// The jobs by the PIDs and start times of their first processes, and the sources of their events.
struct Hub {
    jobs: HashMap<(i32, u64), Thread<Message>>,
    footprints: HashMap<(i32, u64), Thread<footprint::Message>>,
    launchers: HashMap<(i32, u64), Thread<launched::Message>>,
    mounts: Arc<Mounts>,
    forks: Option<TaskEvents>,
}

impl Hub {
    fn is_idle(&self) -> bool {
        self.jobs.is_empty() && self.footprints.is_empty() && self.launchers.is_empty()
    }

    /// Gives each job the events so far.
    fn pump(&mut self) -> bool {
        let at = Instant::now();
        let (events, has_lost) = self.mounts.group().map(events::read).unwrap_or_default();
        // Forks are read last, so that they name the makers of all events.
        let forks = self.forks.as_mut().map(TaskEvents::take);
        let has_lost = has_lost || forks.as_ref().is_none_or(|forks| forks.lost);
        let batch = Arc::new(Batch { at, forks: forks.unwrap_or_default().forks, events, has_lost });
        self.jobs.retain(|_, job| job.tell(Message::Events(Arc::clone(&batch))));
        self.footprints.retain(|_, job| job.tell(footprint::Message::Events(Arc::clone(&batch))));
        self.launchers.retain(|_, jobs| jobs.tell(launched::Message::Events(Arc::clone(&batch))));
        !batch.events.is_empty() || !self.launchers.is_empty() && !batch.forks.is_empty()
    }

    /// Passes a question on to its job. The asker of one that has none gets no answer.
    fn take(&mut self, stream: UnixStream) -> io::Result<()> {
        let mut line = String::new();
        stream.set_read_timeout(Some(ANSWER_LIMIT))?;
        BufReader::new(&stream).read_line(&mut line)?;
        let (pid, question): (i32, Question) = serde_json::from_str(&line)?;
        self.pump();
        let key_of = |pid| Some((pid, Stat::read(pid).ok()?.number(22)?));
        let above = std::iter::successors(Some(pid), |pid| process::parent(*pid).filter(|it| *it > 1));
        let journaled = || above.filter_map(key_of).find(|key| self.jobs.contains_key(key));
        let key = match &question {
            Question::HasJournal => return Ok(serde_json::to_writer(stream, &journaled().is_some())?),
            Question::Detached(scope) => {
                let thread = footprint::start(pid, scope.clone(), Arc::clone(&self.mounts))?;
                self.footprints.insert(key_of(pid).ok_or(io::ErrorKind::NotFound)?, thread);
                return Ok(serde_json::to_writer(stream, &())?);
            }
            Question::Ties => {
                let thread = key_of(pid).and_then(|key| self.footprints.get(&key));
                thread.ok_or(io::ErrorKind::NotFound)?.tell(footprint::Message::Ties(stream));
                return Ok(());
            }
            Question::Launcher(folders, scratch) => {
                if let Entry::Vacant(place) =
                    self.launchers.entry(key_of(pid).ok_or(io::ErrorKind::NotFound)?)
                {
                    place.insert(launched::start(
                        pid,
                        (folders.clone(), scratch.clone()),
                        Arc::clone(&self.mounts),
                    )?);
                }
                return Ok(serde_json::to_writer(stream, &())?);
            }
            Question::TiesOfRun(owner) => {
                let thread = process::parent(pid).and_then(key_of).and_then(|key| self.launchers.get(&key));
                thread.ok_or(io::ErrorKind::NotFound)?.tell(launched::Message::Ties(
                    pid,
                    owner.clone(),
                    stream,
                ));
                return Ok(());
            }
            Question::Leave(_) => {
                let shepherd = getsockopt(&stream, PeerCredentials)?.pid();
                self.launchers
                    .values()
                    .for_each(|jobs| _ = jobs.tell(launched::Message::Leaves { pid, shepherd }));
                self.footprints
                    .values()
                    .for_each(|job| _ = job.tell(footprint::Message::Leaves { pid, shepherd }));
                journaled()
            }
            _ => key_of(pid),
        };
        let key = key.ok_or(io::ErrorKind::NotFound)?;
        if let Question::Follow(destination)
        | Question::GoOn(destination, _)
        | Question::Prepare(destination)
        | Question::Mark { destination, .. } = &question
            && !self.jobs.contains_key(&key)
        {
            // Only the checkpoints of `mosrun -A` have a number to keep, and they go on at another home.
            let footprints = self.footprints.values().filter(|_| destination.keep.is_none());
            footprints.for_each(|job| _ = job.tell(footprint::Message::Checkpoint(pid)));
            let is_new = matches!(question, Question::GoOn(..));
            self.jobs.insert(key, job::start(pid, destination.clone(), is_new, Arc::clone(&self.mounts))?);
        }
        self.jobs.get(&key).map(|job| job.tell(Message::Question(Box::new(question), stream)));
        Ok(())
    }
}

/// Runs the watcher until no job is left.
pub fn main(args: &WatcherArgs) -> anyhow::Result<()> {
    let forks = TaskEvents::open().and_then(|forks| forks.listen(true).map(|()| forks));
    let forks =
        forks.inspect_err(|error| tracing::warn!(%error, "nothing tells which files jobs change at home"));
    let mut hub = Hub {
        jobs: HashMap::new(),
        footprints: HashMap::new(),
        launchers: HashMap::new(),
        mounts: Mounts::watch()?,
        forks: forks.ok(),
    };
    let _ = std::fs::remove_file(&args.control);
    let listener = UnixListener::bind(&args.control)?;
    listener.set_nonblocking(true)?;
    let (mut asked, mut is_busy) = (Instant::now(), false);
    while !hub.is_idle() || asked.elapsed() < IDLE_LIMIT {
        let sources =
            hub.mounts.group().into_iter().chain(hub.forks.iter().flat_map(TaskEvents::descriptors));
        let watched = sources.filter(|_| !is_busy).chain([listener.as_fd()]);
        let mut watched: Vec<_> = watched.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        let _ = poll(&mut watched, PollTimeout::from(if is_busy { PAUSE_MS } else { TICK_MS }));
        is_busy = hub.pump();
        while let Ok((stream, _)) = listener.accept() {
            asked = if hub.is_idle() { Instant::now() } else { asked };
            if let Err(error) = hub.take(stream) {
                tracing::debug!(%error, "a question to the watcher has no answer");
            }
        }
    }
    Ok(std::fs::remove_file(&args.control)?)
}

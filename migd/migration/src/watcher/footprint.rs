//! The thread that notes what a detached job leaves on this node. A job that has closed a file here may want it again, so it
//! cannot get another home until it has removed the file.

use super::events::Batch;
use super::following::{Folders, Processes, Thread};
use super::mounts::Mounts;
use super::unwatched;
use crate::preflight::is_restorer;
use crate::resources::checkpoints::subject::Subject;
use checkpoint::deputy::WITNESS_NAME;
use checkpoint::inspect::tree;
use linux::rights::with_capabilities;
use machine::process;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use wire::control::Owner;

/// The most files that are remembered, and that are named.
const MOST_FILES: usize = 1 << 14;
const MOST_NAMED: usize = 5;

/// Whose job is followed, and where its changes do not count.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Scope {
    pub owner: Owner,
    /// The shared folders, and those of the daemon.
    pub ignored: Vec<PathBuf>,
}

pub enum Message {
    Events(Arc<Batch>),
    /// A process of any job leaves home with this shepherd.
    Leaves {
        pid: i32,
        shepherd: i32,
    },
    /// A process of any job gets a checkpoint.
    Checkpoint(i32),
    /// Asks for the job's ties.
    Ties(UnixStream),
}

struct Footprint {
    processes: Processes,
    /// The processes that change files for the job while it is away.
    shepherds: HashSet<i32>,
    ignored: Vec<PathBuf>,
    folders: Folders,
    mounts: Arc<Mounts>,
    traces: Traces,
    has_checkpoint: bool,
}

/// The files that a job has made or changed. Some may be gone.
#[derive(Default)]
pub struct Traces {
    files: BTreeSet<PathBuf>,
    has_missed_some: bool,
}

impl Traces {
    pub fn miss(&mut self) {
        self.has_missed_some = true;
    }

    pub fn add(&mut self, path: PathBuf) {
        if !self.has_missed_some && self.files.insert(path) && self.files.len() > 2 * MOST_FILES {
            self.files.retain(|path| is_left(path));
            self.has_missed_some = self.files.len() > MOST_FILES;
        }
    }

    pub fn ties(&mut self) -> Vec<String> {
        self.files.retain(|path| is_left(path));
        let files = self.files.iter().take(MOST_NAMED);
        let files =
            files.map(|path| format!("it has written {}, which is in no shared folder", path.display()));
        files
            .chain(self.has_missed_some.then(|| "not all of its changes of files were seen".into()))
            .collect()
    }
}

/// The tie of a process among `all` of a job that does not descend from its `first` one.
pub fn stray(first: i32, all: impl Iterator<Item = i32>) -> Option<String> {
    let tree = HashSet::<i32>::from_iter(tree::descendants(Subject::of(first)?.pid));
    let is_witness = |pid| linux::proc::text(pid, "comm").is_ok_and(|name| name.trim_end() == WITNESS_NAME);
    let mut outside = all.filter(|pid| !tree.contains(pid) && tree::lives(*pid));
    // A process that was born since the tree was read has a parent in it.
    let is_newborn = |pid| {
        std::iter::successors(Some(pid), |pid| process::parent(*pid)).any(|above| tree.contains(&above))
    };
    let pid =
        outside.find(|&pid| !is_restorer(pid) && !is_witness(pid) && !is_newborn(pid) && tree::lives(pid))?;
    Some(format!("its process {pid} has lost its parent, and an image holds one tree"))
}

/// Follows the job that begins with a process, with the rights of its owner.
pub fn start(pid: i32, Scope { owner, ignored }: Scope, mounts: Arc<Mounts>) -> io::Result<Thread<Message>> {
    let mut footprint = Footprint {
        processes: Processes::of(pid),
        shepherds: HashSet::new(),
        ignored,
        folders: Folders::new(Arc::clone(&mounts)),
        mounts,
        traces: Traces::default(),
        has_checkpoint: false,
    };
    Thread::start("footprint", move |told: mpsc::Receiver<Message>, has_lost| {
        if super::following::assume(&owner).is_err() {
            return;
        }
        for message in told {
            footprint.traces.has_missed_some |= has_lost.load(SeqCst);
            if !footprint.take(message) {
                break;
            }
        }
    })
}

/// Whether a path leads to something that the job may have made. A write to a device leaves nothing behind.
fn is_left(path: &Path) -> bool {
    with_capabilities(|| path.symlink_metadata()).is_ok_and(|found| !found.file_type().is_char_device())
}

impl Footprint {
    /// Returns whether the job lives.
    fn take(&mut self, message: Message) -> bool {
        match message {
            Message::Events(batch) => {
                self.note(&batch);
                return self.processes.go_on_after(&batch);
            }
            Message::Leaves { pid, shepherd } => {
                self.shepherds.extend(self.processes.has(pid).then_some(shepherd))
            }
            Message::Checkpoint(pid) => self.has_checkpoint |= self.processes.has(pid),
            // The asker takes silence for a tie.
            Message::Ties(stream) => drop(serde_json::to_writer(stream, &self.ties())),
        }
        true
    }

    fn counts(&self, path: &Path) -> bool {
        !self.ignored.iter().any(|folder| path.starts_with(folder))
    }

    fn note(&mut self, batch: &Batch) {
        self.processes.take_forks(batch);
        self.traces.has_missed_some |= batch.has_lost;
        let mut paths = HashMap::new();
        for event in &batch.events {
            if !self.traces.has_missed_some
                && (self.processes.has(event.pid) || self.shepherds.contains(&event.pid))
                && let Some(path) = self.folders.path_of(event, &mut paths).filter(|path| self.counts(path))
            {
                self.traces.add(path);
            }
        }
    }

    /// The ties of the job, beside the files that its processes have open.
    fn ties(&mut self) -> Vec<String> {
        let (mut ties, mut points) = (self.traces.ties(), self.mounts.unwatched());
        points.retain(|point| self.counts(point.as_ref()));
        ties.extend(unwatched::ties(&points));
        ties.extend(
            self.has_checkpoint.then(|| "it has a checkpoint, whose journal only this home keeps".into()),
        );
        ties.extend(stray(self.processes.first, self.processes.all()));
        ties
    }
}

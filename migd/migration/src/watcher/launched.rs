//! The thread that notes what the jobs of the queue leave on this node. Each child of the launcher begins a job, so the start of one
//! waits for nobody.

use super::events::Batch;
use super::following::{Folders, Thread};
use super::footprint::{Traces, stray};
use super::mounts::Mounts;
use super::unwatched;
use checkpoint::inspect::tree;
use linux::next_pid::is_in_use;
use std::collections::{HashMap, HashSet};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use wire::control::Owner;

/// How often processes that have ended are forgotten.
const LOOK_EVERY: Duration = Duration::from_secs(1);

pub enum Message {
    Events(Arc<Batch>),
    /// A process of any job leaves home with this shepherd.
    Leaves {
        pid: i32,
        shepherd: i32,
    },
    /// Asks for the ties of the job that begins with this process.
    Ties(i32, Owner, UnixStream),
}

struct Launched {
    launcher: i32,
    /// The first process of the job of each process, and of each shepherd that changes files for one.
    firsts: HashMap<i32, i32>,
    shepherds: HashMap<i32, i32>,
    traces: HashMap<i32, Traces>,
    /// The processes that had ended at a look. Their last events may have come later.
    ended: (Instant, HashSet<i32>),
    /// The folders in which changes do not count, and the beginning of the paths of the jobs' scratch.
    ignored: (Vec<PathBuf>, PathBuf),
    folders: Folders,
    mounts: Arc<Mounts>,
}

/// Follows the jobs that a launcher starts from now on.
pub fn start(
    launcher: i32,
    ignored: (Vec<PathBuf>, PathBuf),
    mounts: Arc<Mounts>,
) -> io::Result<Thread<Message>> {
    let mut launched = Launched {
        launcher,
        firsts: HashMap::new(),
        shepherds: HashMap::new(),
        traces: HashMap::new(),
        ended: (Instant::now(), HashSet::new()),
        ignored,
        folders: Folders::new(Arc::clone(&mounts)),
        mounts,
    };
    Thread::start("launched", move |told: mpsc::Receiver<Message>, has_lost| {
        for message in told {
            if has_lost.swap(false, SeqCst) {
                launched.miss();
            }
            match message {
                Message::Events(batch) if launched.note(&batch) => {}
                Message::Events(_) => break,
                Message::Leaves { pid, shepherd } => {
                    launched.shepherds.extend(launched.firsts.get(&pid).map(|first| (shepherd, *first)));
                }
                // The asker takes silence for a tie.
                Message::Ties(first, owner, stream) => {
                    launched
                        .ties(first, &owner)
                        .into_iter()
                        .for_each(|ties| drop(serde_json::to_writer(&stream, &ties)));
                }
            }
        }
    })
}

impl Launched {
    fn miss(&mut self) {
        self.traces.values_mut().for_each(Traces::miss);
    }

    fn counts(&self, path: &Path) -> bool {
        let (folders, scratch) = &self.ignored;
        !folders.iter().any(|folder| path.starts_with(folder))
            && !path.as_os_str().as_encoded_bytes().starts_with(scratch.as_os_str().as_encoded_bytes())
    }

    /// Returns whether the launcher lives.
    fn note(&mut self, batch: &Batch) -> bool {
        for fork in &batch.forks {
            self.ended.1.remove(&fork.child);
            self.shepherds.remove(&fork.child);
            if fork.parent == self.launcher {
                self.traces.insert(fork.child, Traces::default());
                self.firsts.insert(fork.child, fork.child);
            } else if let Some(&first) = self.firsts.get(&fork.parent) {
                self.firsts.insert(fork.child, first);
            } else {
                self.firsts.remove(&fork.child);
            }
        }
        if batch.has_lost {
            self.miss();
        }
        let mut paths = HashMap::new();
        for event in &batch.events {
            if let Some(first) = self.firsts.get(&event.pid).or(self.shepherds.get(&event.pid))
                && let Some(path) = self.folders.path_of(event, &mut paths).filter(|path| self.counts(path))
                && let Some(traces) = self.traces.get_mut(first)
            {
                traces.add(path);
            }
        }
        if batch.at < self.ended.0 + LOOK_EVERY {
            return true;
        }
        for pid in &self.ended.1 {
            let _ = (self.firsts.remove(pid), self.shepherds.remove(pid), self.traces.remove(pid));
        }
        let all = self.firsts.keys().chain(self.shepherds.keys()).copied();
        self.ended = (Instant::now(), all.filter(|pid| !is_in_use(*pid)).collect());
        tree::lives(self.launcher)
    }

    /// The ties of a job, beside the files that its processes have open. `None`: it has not been followed.
    fn ties(&mut self, first: i32, owner: &Owner) -> Option<Vec<String>> {
        let mut ties = self.traces.get_mut(&first)?.ties();
        let points =
            Vec::from_iter(self.mounts.unwatched().into_iter().filter(|point| self.counts(point.as_ref())));
        if !points.is_empty() {
            ties.extend(owner.act(|| unwatched::ties(&points)).ok()?);
        }
        ties.extend(stray(first, self.firsts.iter().filter(|(_, own)| **own == first).map(|(pid, _)| *pid)));
        Some(ties)
    }
}

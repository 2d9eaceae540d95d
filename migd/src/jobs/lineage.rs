//! Tracks which processes descend from jobs, including orphans: a script that starts a program in the background and
//! ends leaves a child of PID 1.
//!
//! The kernel reports every fork as long as there are jobs ([`TaskEvents`]), and does not touch the jobs themselves.
//! Where the kernel cannot do that, a process is only known if its parent lives at one of the looks at `/proc`.

use super::Jobs;
use crate::State;
use crate::node::processes::Stat;
use api::JobSpec;
use linux::task_events::TaskEvents;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// The kernel's notes of forks, as the module describes them.
#[derive(Debug, Default)]
pub struct Lineage(Arc<Mutex<Tree>>);

#[derive(Debug, Default)]
struct Tree {
    events: Source,
    /// New processes that no look at `/proc` has shown yet, by PID.
    born: HashMap<i32, Born>,
}

#[derive(Debug, Clone, Copy)]
struct Born {
    parent: i32,
    /// Number of looks at `/proc` that have not shown the process: it was born after the first of them had begun, or
    /// has ended.
    missed: u8,
}

/// New processes of jobs, as the kernel has noted them since the last look at `/proc`.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct News {
    /// New processes that descend from a job's process, each with that ancestor.
    pub descendants: HashMap<i32, i32>,
    /// Number of processes that were started, by the nearest ancestor that was known before. Most have ended again.
    pub starts: HashMap<i32, u64>,
}

/// The longest chain of parents that is followed. A longer one can only be a circle of reused PIDs.
pub const MAX_DEPTH: usize = 1000;

#[derive(Debug, Default)]
enum Source {
    /// No job has been started yet.
    #[default]
    Unknown,
    Listening(TaskEvents),
    Resting(TaskEvents),
    None(String),
}

impl Source {
    /// Has the kernel note forks, or stop that.
    fn listen(&mut self, is_wanted: bool) {
        let switch = |events: TaskEvents| events.listen(is_wanted).map(|()| events);
        let switched = match (std::mem::take(self), is_wanted) {
            (Source::Unknown, true) => TaskEvents::open().and_then(switch).map(Source::Listening),
            (Source::Resting(events), true) => switch(events).map(Source::Listening),
            (Source::Listening(events), false) => switch(events).map(|mut events| {
                events.take();
                Source::Resting(events)
            }),
            (unchanged, _) => Ok(unchanged),
        };
        *self = switched.unwrap_or_else(|error| Source::None(error.to_string()));
    }
}

impl Tree {
    /// Takes in the forks that the kernel has noted.
    fn grow(&mut self) {
        let Source::Listening(events) = &mut self.events else { return };
        let noted = events.take();
        if noted.lost {
            tracing::debug!("too many forks to follow them all");
        }
        for fork in noted.forks {
            self.born.insert(fork.child, Born { parent: fork.parent, missed: 0 });
        }
    }

    /// Takes in which processes a look at `/proc` has shown.
    fn news(&mut self, shown: &BTreeMap<i32, Stat>, is_member: impl Fn(i32) -> bool) -> News {
        let mut news = News::default();
        for (pid, born) in self.born.iter().filter(|(pid, born)| born.missed == 0 || shown.contains_key(pid))
        {
            let Some(ancestor) = self.ancestor(*pid, &is_member) else { continue };
            if born.missed == 0 {
                *news.starts.entry(ancestor).or_default() += 1;
            }
            if shown.contains_key(pid) {
                news.descendants.insert(*pid, ancestor);
            }
        }
        for born in self.born.values_mut() {
            born.missed += 1;
        }
        // A process that was born after the look had begun is in the next one. Until then its parents have to be known
        // as well.
        self.born.retain(|pid, born| born.missed < 2 && !shown.contains_key(pid));
        news
    }

    fn ancestor(&self, pid: i32, is_member: impl Fn(i32) -> bool) -> Option<i32> {
        let mut at = pid;
        for _ in 0..MAX_DEPTH {
            match self.born.get(&at) {
                // A new process that has got the PID of a job's old one is no member.
                Some(born) => at = born.parent,
                None => return is_member(at).then_some(at),
            }
        }
        None
    }
}

impl Lineage {
    /// The reason why the kernel does not note forks, if it does not.
    pub fn missing(&self) -> Option<String> {
        match &self.0.lock().events {
            Source::None(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Prepares the kernel's notes, as no job should wait for that. A thread takes them in before a buffer overflows.
    pub fn prepare(&self) -> io::Result<()> {
        let mut tree = self.0.lock();
        tree.events.listen(true);
        tree.events.listen(false);
        let Source::Resting(events) = &tree.events else { return Ok(()) };
        let buffers: Vec<OwnedFd> =
            events.descriptors().map(|fd| fd.try_clone_to_owned()).collect::<io::Result<_>>()?;
        let tree = Arc::clone(&self.0);
        let drain = move || {
            let mut watched: Vec<_> =
                buffers.iter().map(|fd| PollFd::new(fd.as_fd(), PollFlags::POLLIN)).collect();
            while matches!(poll(&mut watched, PollTimeout::NONE), Ok(_) | Err(Errno::EINTR)) {
                tree.lock().grow();
            }
        };
        linux::threads::spawn("lineage", drain).map(drop)
    }

    /// Makes a process the first of a new job, and follows what it starts from here on.
    pub fn register(&self, state: &mut State, stat: &Stat, uid: u32, spec: JobSpec) -> u64 {
        let mut tree = self.0.lock();
        tree.events.listen(true);
        tree.grow();
        // The process is a job's first one, whichever job its parent belongs to.
        tree.born.remove(&stat.pid);
        let number = state.jobs.register(stat, uid, spec);
        state.accounts.open(&state.jobs, &mut state.events, stat.pid);
        number
    }

    /// New processes that no look at `/proc` has shown yet, each with its nearest ancestor that is a job's.
    pub fn newborns(&self, jobs: &Jobs) -> Vec<(i32, i32)> {
        let mut tree = self.0.lock();
        tree.grow();
        let ancestor =
            |pid: &i32| Some((*pid, tree.ancestor(*pid, |pid| jobs.processes.contains_key(&pid))?));
        tree.born.keys().filter_map(ancestor).collect()
    }

    /// What only the kernel's notes show of jobs. To be called after a look at `/proc`, with the processes that it has
    /// shown.
    pub fn news(&self, jobs: &Jobs, shown: &BTreeMap<i32, Stat>) -> News {
        let mut tree = self.0.lock();
        if jobs.is_empty() {
            tree.events.listen(false);
            tree.born.clear();
            return News::default();
        }
        tree.events.listen(true);
        tree.grow();
        tree.news(shown, |pid| jobs.knows(pid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(pids: &[i32]) -> BTreeMap<i32, Stat> {
        pids.iter().map(|pid| (*pid, Stat { pid: *pid, ..Stat::default() })).collect()
    }

    fn tree(forks: &[(i32, i32)]) -> Tree {
        let born = forks.iter().map(|(parent, child)| (*child, Born { parent: *parent, missed: 0 }));
        Tree { born: born.collect(), ..Tree::default() }
    }

    #[test]
    fn a_child_of_a_dead_child_is_known() {
        // 11 has ended; 20 and 21 are somebody else's.
        let mut tree = tree(&[(10, 11), (11, 12), (12, 13), (1, 20), (20, 21)]);
        let news = tree.news(&shown(&[10, 12, 13, 20, 21]), |pid| pid == 10);
        assert_eq!(news, News { descendants: [(12, 10), (13, 10)].into(), starts: [(10, 3)].into() });
        assert_eq!(tree.news(&shown(&[10, 12]), |_| true), News::default(), "they are known");
    }

    #[test]
    fn who_was_born_during_a_look_is_found_by_the_next() {
        let mut tree = tree(&[(10, 11), (11, 12)]);
        let news = tree.news(&shown(&[10]), |pid| pid == 10);
        assert_eq!(news, News { descendants: HashMap::new(), starts: [(10, 2)].into() });
        let news = tree.news(&shown(&[10, 12]), |pid| pid == 10);
        assert_eq!(news, News { descendants: [(12, 10)].into(), starts: HashMap::new() });
        assert!(tree.born.is_empty(), "who has ended is forgotten");
    }

    #[test]
    fn a_stranger_with_a_members_old_pid_is_none() {
        let mut tree = tree(&[(1, 10), (10, 11)]);
        assert!(tree.news(&shown(&[10, 11]), |pid| pid == 10) == News::default());
        let mut round = self::tree(&[(30, 31), (31, 30)]);
        assert!(round.news(&shown(&[30, 31]), |_| true) == News::default());
    }
}

//! Finds the processes of a run that have left its control group, as a container of podman does.
//!
//! The launcher is a subreaper, so they stay its descendants. Each process of a run inherits a *tag*, by which the launcher knows an
//! orphan's run. The tag is the soft limit `RLIMIT_LOCKS`, which Linux has not enforced since 2.4.25, and which neither a new session
//! nor a new namespace changes.

use checkpoint::inspect::tree::descendants;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use std::cell::RefCell;
use std::collections::{BTreeSet, HashSet};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The bits of a tag that name its task. Those above name its launcher.
const TASK_BITS: u32 = 40;
/// How long an orphan may take to tidy up when its descendants were killed. podman's monitor removes its container then.
const TIDY_LIMIT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(5);

thread_local! {
    /// The children that the launcher has started, and waits for by name.
    static STARTED: RefCell<HashSet<i32>> = RefCell::default();
}

pub fn note_start(pid: i32) {
    STARTED.with_borrow_mut(|all| all.insert(pid));
}

pub fn note_end(pid: i32) {
    STARTED.with_borrow_mut(|all| all.remove(&pid));
}

/// The launcher's other children that live. Those that have ended are collected.
pub fn orphans() -> Vec<i32> {
    let list = std::fs::read_to_string("/proc/thread-self/children").unwrap_or_default();
    let lives = |pid: &i32| {
        let flags = WaitPidFlag::WNOHANG | WaitPidFlag::__WALL;
        waitpid(nix::unistd::Pid::from_raw(*pid), Some(flags)) == Ok(WaitStatus::StillAlive)
    };
    let all = list.split_whitespace().flat_map(str::parse);
    STARTED.with_borrow(|started| all.filter(|pid| !started.contains(pid)).filter(lives).collect())
}

fn kill(pids: impl IntoIterator<Item = i32>) {
    pids.into_iter().for_each(|pid| _ = linux::wait::kill(pid, libc::SIGKILL));
}

/// The tag of a task's processes. It stays the same when the task is saved, or gets another home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tag(pub u64);

impl Tag {
    /// `socket`: the launcher's, which tells several on one machine apart.
    pub fn new(socket: &Path, task: u64) -> Tag {
        let [low, high, ..] = *blake3::hash(socket.as_os_str().as_encoded_bytes()).as_bytes();
        let launcher = 1 << 16 | u64::from(u16::from_le_bytes([low, high]));
        Tag(launcher << TASK_BITS | task & ((1 << TASK_BITS) - 1))
    }

    fn of(pid: i32) -> Option<Tag> {
        linux::rlimit::soft(pid, libc::RLIMIT_LOCKS).map(Tag)
    }

    /// The task's orphans.
    pub fn orphans(self) -> Vec<i32> {
        orphans().into_iter().filter(|pid| Tag::of(*pid) == Some(self)).collect()
    }

    /// The descendants of these processes and of the task's orphans, with both of them.
    pub fn family(self, roots: impl IntoIterator<Item = i32>) -> BTreeSet<i32> {
        roots.into_iter().chain(self.orphans()).flat_map(descendants).collect()
    }

    /// Kills the task's orphans with their descendants, and waits for their end.
    pub async fn end_orphans(self) {
        let (mut orphans, mut tidy_until) = (self.orphans(), None);
        while !orphans.is_empty() {
            let below = Vec::from_iter(orphans.iter().flat_map(|orphan| descendants(*orphan).split_off(1)));
            match tidy_until {
                None if !below.is_empty() => {
                    kill(below);
                    tidy_until = Some(Instant::now() + TIDY_LIMIT);
                }
                Some(until) if Instant::now() < until => {}
                _ => kill(below.into_iter().chain(orphans)),
            }
            sleep(PAUSE).await;
            orphans = self.orphans();
        }
    }

    /// Kills what the runs of an earlier launcher with this tag's socket have left outside of their groups.
    pub fn end_all_left(self) {
        let is_left = |pid: &i32| Tag::of(*pid).is_some_and(|tag| tag.0 >> TASK_BITS == self.0 >> TASK_BITS);
        kill(linux::proc::pids().into_iter().filter(is_left).flat_map(descendants));
    }
}

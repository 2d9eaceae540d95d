//! POSIX locks that a guest takes without a word to home, as its deputy has locked the whole file.
//!
//! A database takes four locks for each query. If one process does so with a file that nobody else has open, its deputy gets a
//! *wide* lock (`home/wide_locks.rs`), and the kernel here answers the process' calls. Before anybody else can want a lock, the
//! wide one is narrowed to those that the process has. So the deputy never has less than its guest.

use super::own_locks::{Holder, OwnLocks, await_calls};
use super::{SupervisorHooks, process_of};
use crate::messages::session::Question;
use linux::seccomp::Call;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// Calls on one open file, within [`LASTS`], after which its lock is made wide.
const MANY: u32 = 16;
/// How long a lock stays wide. Some ways to a lock need no open(2), such as that of a client of NFS.
const LASTS: Duration = Duration::from_secs(1);

struct Wide {
    holder: Holder,
    /// Device and inode. The file has no other open file description until a recall.
    file: (u64, u64),
    /// Threads whose last calls the kernel here may not have made yet.
    callers: BTreeSet<i32>,
    /// The number of recalls before the lock was asked for. `None`: it is about to be narrowed.
    recalls: Option<u64>,
    hooks: Arc<dyn SupervisorHooks>,
    /// The thread that narrows the lock in time.
    keeper: Thread,
}

impl Wide {
    /// Whether a call is one of the holder, and names its descriptor.
    fn is_through(&self, call: &Call) -> bool {
        let Holder { pid, fds, .. } = &self.holder;
        fds.contains(&(call.args[0] as i32)) && (call.tid == *pid || process_of(call.tid) == *pid)
    }
}

/// The wide locks of a house.
#[derive(Default)]
pub(super) struct WideLocks {
    all: Mutex<Vec<Wide>>,
    recalls: AtomicU64,
    /// Calls in a row by one process, and the time of the first one, by the handles of files.
    calls: Mutex<BTreeMap<u64, (i32, u32, Instant)>>,
    /// Held while locks are narrowed.
    narrowing: Mutex<()>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn file_of(call: &Call) -> Option<(u64, u64)> {
    let link = format!("/proc/{}/fd/{}", call.tid, call.args[0] as i32);
    linux::file_identity::of(link.as_ref()).ok().map(|file| (file.dev, file.ino))
}

impl WideLocks {
    /// Counts a call. Returns whether it is time to ask for a wide lock.
    fn count(&self, handle: u64, pid: i32) -> bool {
        let mut calls = lock(&self.calls);
        calls.retain(|&of, (by, count, since)| {
            *count < MANY && since.elapsed() < LASTS && (of != handle || *by == pid)
        });
        let (_, count, _) = calls.entry(handle).or_insert((pid, 0, Instant::now()));
        *count += 1;
        *count == MANY
    }
}

impl OwnLocks {
    /// Calls `make`, by which the kernel here makes a call, if a wide lock covers that. Nobody is asked.
    pub(super) fn make_if_covered(&self, call: &Call, make: impl FnOnce()) -> bool {
        let mut all = lock(&self.wide.all);
        // The thread's last call is over.
        all.iter_mut().for_each(|wide| _ = wide.callers.remove(&call.tid));
        let is_posix = [libc::F_GETLK, libc::F_SETLK, libc::F_SETLKW].contains(&(call.args[1] as i32));
        let covers = |wide: &&mut Wide| {
            wide.is_through(call)
                && file_of(call) == Some(wide.file)
                && wide.recalls == Some(self.wide.recalls.load(Ordering::SeqCst))
        };
        let Some(wide) = all.iter_mut().filter(|_| call.nr == libc::SYS_fcntl && is_posix).find(covers)
        else {
            return false;
        };
        wide.callers.insert(call.tid);
        make();
        true
    }

    /// Has the deputy's lock made wide, if this is one of many calls. The caller has its turn, and has pinned the call.
    pub(super) fn widen(
        self: &Arc<Self>,
        call: &Call,
        handle: u64,
        holder: &Holder,
        hooks: &Arc<dyn SupervisorHooks>,
    ) -> Option<()> {
        (self.wide.count(handle, holder.pid) && self.is_only(holder)).then_some(())?;
        let (file, fd) = (file_of(call)?, call.args[0] as i32);
        let recalls = self.wide.recalls.load(Ordering::SeqCst);
        hooks.give_up_closed(call.tid, fd);
        hooks
            .ask(Question::Widen { handle, owner: holder.owner, fd })
            .ok()
            .filter(|reply| reply.result == 0)?;
        self.forget(holder);
        let (locks, mut all) = (Arc::clone(self), lock(&self.wide.all));
        let keep = move || {
            let keeper = thread::current().id();
            // A recall may have come before the answer.
            drop(lock(&locks.wide.all));
            if locks.wide.recalls.load(Ordering::SeqCst) == recalls {
                thread::park_timeout(LASTS);
            }
            while !locks.narrow(|wide| wide.keeper.id() == keeper) {}
        };
        // Without a keeper, the lock covers no call, and the caller narrows it.
        let (keeper, recalls) = match linux::threads::spawn("wide-lock", keep) {
            Ok(keeper) => (keeper.thread().clone(), Some(recalls)),
            Err(_) => (thread::current(), None),
        };
        let (holder, hooks) = (holder.clone(), Arc::clone(hooks));
        all.push(Wide { holder, file, callers: BTreeSet::new(), recalls, hooks, keeper });
        Some(())
    }

    /// Has all wide locks narrowed soon, as somebody opens a file. They cover no call from here on. This does not wait.
    pub fn recall(&self) {
        self.wide.recalls.fetch_add(1, Ordering::SeqCst);
        lock(&self.wide.all).iter().for_each(|wide| wide.keeper.unpark());
    }

    /// Narrows all wide locks. Those of guests that stand still are narrow when home reads this host's next word.
    pub fn narrow_all(self: &Arc<Self>) {
        self.narrow(|_| true);
    }

    /// Narrows the lock on the file of a call, and that of a file to which its descriptor has led before. `false`: that is not possible at this moment.
    pub(super) fn narrow_for(self: &Arc<Self>, call: &Call) -> bool {
        self.narrow(|wide| wide.is_through(call) || file_of(call) == Some(wide.file))
    }

    fn narrow(self: &Arc<Self>, is_it: impl Fn(&Wide) -> bool) -> bool {
        let _alone = lock(&self.wide.narrowing);
        let end = |wide: &mut Wide| {
            wide.recalls = None;
            wide.file
        };
        let files: Vec<_> = lock(&self.wide.all).iter_mut().filter(|wide| is_it(wide)).map(end).collect();
        let callers = || {
            let all = lock(&self.wide.all);
            all.iter()
                .filter(|wide| files.contains(&wide.file))
                .flat_map(|wide| wide.callers.clone())
                .collect()
        };
        if !await_calls(callers) {
            return false;
        }
        let ended: Vec<Wide> =
            lock(&self.wide.all).extract_if(.., |wide| files.contains(&wide.file)).collect();
        for Wide { holder, hooks, keeper, .. } in ended {
            let locks = holder.locks_here();
            for &fd in &holder.fds {
                hooks.tell(Question::Narrow { owner: holder.owner, fd, locks: locks.clone() });
            }
            if !locks.is_empty() {
                self.follow(holder, hooks);
            }
            keeper.unpark();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_that_take_turns_get_no_wide_lock() {
        let locks = WideLocks::default();
        assert!(!(0..100).any(|call| locks.count(7, call % 2)));
        assert!((0..100).any(|call| locks.count(call % 2, 1)));
    }
}

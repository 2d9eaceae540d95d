//! Finds out when the POSIX locks of a guest end, which its deputy holds at home.
//!
//! A process loses its locks on a file when it closes any descriptor of the file (fcntl_locking(2)). FUSE does not report
//! most closes, and close(2) cannot be told to the supervisor, as it must not fail with `EINTR`. So the kernel here
//! takes each lock too, after home has granted it, and ends it by its own rules. The locks that `fdinfo` shows are
//! compared with those of the deputies before each request for a lock, and at short intervals.

use super::messages::Question;
use crate::syscalls::hooks::SupervisorHooks;
use checkpoint::image::{FileKind, LockImage, LockKind, ProcessImage};
use checkpoint::inspect::locks::parse_all;
use linux::proc;
use linux::proc::status::Status;
use machine::process::info_of;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// How often locks are looked at.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Most holders that have ended, for whose deputies the next message of a guest waits.
const MOST_DEAD: usize = 8;

/// CPU time after which a thread has surely left a call for a lock, ns.
const CALL_NS: u64 = 1_000_000;

/// How long a request waits until the kernel here has made the call before it.
const CALL_LIMIT: Duration = Duration::from_secs(2);

/// A process whose deputy has locks on a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The process' PID at home.
    pub owner: i32,
    /// Its PID on this node.
    pub pid: i32,
    /// The file's inode number on this node.
    pub file: u64,
    /// The descriptors through which the locks were taken. A lock shows at one of them.
    pub fds: BTreeSet<i32>,
}

impl Holder {
    /// The process' locks on the file as the kernel here has them.
    fn locks_here(&self) -> Vec<LockImage> {
        let infos = self.fds.iter().filter_map(|&fd| info_of(self.pid, fd));
        let of_file = infos.filter(|info| info.number("ino", 10) == Some(self.file));
        of_file.flat_map(|info| parse_all(info.locks())).filter(|lock| lock.kind == LockKind::Posix).collect()
    }

    fn is_like(&self, other: &Holder) -> bool {
        (self.pid, self.file) == (other.pid, other.file)
    }

    /// The question by which home ends the locks.
    fn unlock(&self) -> Question {
        Question::Unlock { owner: self.owner, fds: self.fds.iter().copied().collect() }
    }
}

/// A call that home has granted, and that the kernel here may not have made yet.
struct Granted {
    tid: i32,
    holder: Holder,
    before: Vec<LockImage>,
    used_ns: u64,
}

impl Granted {
    fn is_made(&self) -> bool {
        has_left_call(self.tid, self.used_ns) || self.holder.locks_here() != self.before
    }
}

/// Whether a thread has left a call for a lock that it was let make when it had used so much CPU time.
fn has_left_call(tid: i32, before_ns: u64) -> bool {
    let runs = Status::read(tid).is_ok_and(|status| matches!(status.state(), 'R' | 'D'));
    !runs || used_ns(tid) > before_ns + CALL_NS
}

/// The time that a thread has been on a CPU (Documentation/scheduler/sched-stats.rst), ns.
fn used_ns(tid: i32) -> u64 {
    let text = proc::read(tid, "schedstat").unwrap_or_default();
    String::from_utf8_lossy(&text).split(' ').next().and_then(|ns| ns.parse().ok()).unwrap_or(0)
}

/// The POSIX locks of all guests of a sandbox.
#[derive(Default)]
pub struct OwnLocks {
    /// The last call. Whoever has locked this may ask home.
    last: Mutex<Option<Granted>>,
    holders: Mutex<Holders>,
}

#[derive(Default)]
struct Holders {
    all: Vec<Holder>,
    /// The last holders that have ended, by their PIDs at home.
    dead: Vec<i32>,
    /// A thread looks at the locks.
    are_watched: bool,
    /// A freeze has told home of the locks that have ended, and no guest has asked for one since.
    are_reported: bool,
}

/// The right to ask home for a lock. One thread has it at a time, so that both kernels get the calls in the same order.
pub struct Turn<'a> {
    locks: &'a Arc<OwnLocks>,
    last: MutexGuard<'a, Option<Granted>>,
}

impl OwnLocks {
    /// Waits for the turn of thread `tid`, and has home end the locks that have ended here. `None`: that is not possible
    /// at this moment for the process `pid`.
    pub fn turn<'a>(
        self: &'a Arc<Self>,
        tid: i32,
        pid: i32,
        hooks: &dyn SupervisorHooks,
    ) -> Option<Turn<'a>> {
        let mut last = self.last.lock();
        let begun = Instant::now();
        while last.as_ref().is_some_and(|call| call.tid != tid && !call.is_made()) {
            if begun.elapsed() > CALL_LIMIT {
                return None;
            }
            thread::sleep(Duration::from_micros(100));
        }
        *last = None;
        self.holders.lock().are_reported = false;
        let mut is_clear = true;
        for holder in self.ended() {
            // A stopped deputy makes no calls.
            match hooks.ask(holder.unlock()).is_ok_and(|reply| reply.result != -i64::from(libc::EINTR)) {
                true => self.forget(&holder),
                false => is_clear &= holder.pid != pid,
            }
        }
        is_clear.then_some(Turn { locks: self, last })
    }

    /// Takes in the locks that processes have brought along, each given with its PID on this node. The kernel here has
    /// these locks. The locks of earlier guests are forgotten.
    pub fn bring<'a>(&self, processes: impl Iterator<Item = (i32, &'a ProcessImage)>) {
        let mut holders = self.holders.lock();
        holders.all.clear();
        holders.dead.clear();
        for (pid, image) in processes {
            let is_locked = |index: u32| {
                image.files.files.get(index as usize).is_some_and(|file| {
                    matches!(file.kind, FileKind::Foreign { .. })
                        && file.locks.iter().any(|lock| lock.kind == LockKind::Posix)
                })
            };
            for fd in image.files.fds.iter().filter(|fd| is_locked(fd.file)) {
                if let Some(file) = info_of(pid, fd.fd).and_then(|info| info.number("ino", 10)) {
                    holders.add(Holder { owner: image.pid, pid, file, fds: [fd.fd].into() });
                }
            }
        }
    }

    /// Whether deputies may have locks that have ended here.
    pub fn have_ended(&self) -> bool {
        !self.ended().is_empty() || !self.holders.lock().dead.is_empty()
    }

    /// Whether a process that goes on has ended such a lock.
    pub fn were_given_up(&self) -> bool {
        self.ended().iter().any(|holder| checkpoint::tracee::goes_on(holder.pid))
    }

    /// Waits until such locks have ended at home, or the time has come.
    pub fn await_ends(self: &Arc<Self>, hooks: &dyn SupervisorHooks, until: Instant) {
        self.turn(0, 0, hooks);
        let dead = std::mem::take(&mut self.holders.lock().dead);
        for owner in dead {
            // Without descriptors, the question only shows whether the deputy is there.
            let is_there = || {
                hooks.ask(Question::Unlock { owner, fds: Vec::new() }).is_ok_and(|reply| reply.result == 0)
            };
            while Instant::now() < until && is_there() {
                thread::sleep(Duration::from_micros(200));
            }
        }
    }

    /// Ends at home the locks that have ended here, by questions for `tell`. The guests must be frozen.
    pub fn report(&self, tell: impl Fn(Question)) {
        let ended = self.ended();
        ended.iter().map(Holder::unlock).for_each(tell);
        self.holders.lock().are_reported = !ended.is_empty();
    }

    /// Whether [`OwnLocks::report`] has yet to tell of a lock that has ended.
    pub fn is_report_due(&self) -> bool {
        self.were_given_up() && !self.holders.lock().are_reported
    }

    /// Looks at the locks in a thread of its own, as long as there are any.
    pub fn watch(self: &Arc<Self>, hooks: Arc<dyn SupervisorHooks>) {
        let mut holders = self.holders.lock();
        if holders.are_watched || holders.all.is_empty() {
            return;
        }
        let locks = Arc::clone(self);
        let started = linux::threads::spawn("locks", move || {
            while locks.is_still_watched() {
                thread::sleep(LOOK_EVERY);
                if !hooks.is_freezing() && !locks.ended().is_empty() {
                    locks.turn(0, 0, &*hooks);
                }
            }
        });
        // Without the thread, locks end with the next request, or with their open files.
        holders.are_watched = started.is_ok();
    }

    /// Stops looking at a process' locks on a file.
    fn forget(&self, holder: &Holder) {
        self.holders.lock().all.retain(|other| !other.is_like(holder));
    }

    fn is_still_watched(&self) -> bool {
        let mut holders = self.holders.lock();
        holders.are_watched = !holders.all.is_empty();
        holders.are_watched
    }

    fn ended(&self) -> Vec<Holder> {
        let Holders { all, dead, .. } = &mut *self.holders.lock();
        // The deputy of a process that has ended ends too.
        dead.extend(
            all.extract_if(.., |holder| !checkpoint::inspect::tree::lives(holder.pid)).map(|it| it.owner),
        );
        dead.drain(..dead.len().saturating_sub(MOST_DEAD));
        all.iter().filter(|holder| holder.locks_here().is_empty()).cloned().collect()
    }
}

impl Holders {
    /// Adds the descriptors of a holder, and returns it with all that it has.
    fn add(&mut self, mut holder: Holder) -> Holder {
        for known in self.all.extract_if(.., |known| known.is_like(&holder)).collect::<Vec<_>>() {
            holder.fds.extend(known.fds);
        }
        self.all.push(holder.clone());
        holder
    }
}

impl Turn<'_> {
    /// Notes a call that home has granted, which `make` lets the kernel here make. `holds`: the deputy has locks on the file.
    pub fn granted(mut self, tid: i32, holder: Holder, holds: bool, make: impl FnOnce()) {
        let mut holders = self.locks.holders.lock();
        let holder = holders.add(holder);
        holders.all.retain(|other| holds || !other.is_like(&holder));
        drop(holders);
        let (before, used_ns) = (holder.locks_here(), used_ns(tid));
        make();
        *self.last = Some(Granted { tid, holder, before, used_ns });
    }
}

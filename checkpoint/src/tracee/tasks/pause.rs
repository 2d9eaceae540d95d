//! Keeps processes from running, unseen by them and by their parents.
//!
//! Unlike a freeze, a pause does not wait until the threads stand. A thread that waits for a file's server cannot stop
//! before it has its answer, but it stops before it runs its program again.
//!
//! A freeze takes over the threads of a pause. It lets them go at its end, unless the pause is [firm](Pause::make_firm).

use super::backoff::Backoff;
use super::{FIRM, transfers};
use crate::tracee::{Reserved, STOP_LIMIT, Seizing, restart, tasks};
use linux::ptrace::{self, Stop};
use nix::errno::Errno;
use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::time::{Duration, Instant};

/// How often threads are looked for that could not be held before.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Threads that this OS thread holds.
#[derive(Debug, Default)]
pub struct Pause {
    held: BTreeSet<i32>,
    /// The time of the last look, if it has found no new thread.
    complete: Option<Instant>,
    is_firm: bool,
    not_send: PhantomData<*const ()>,
}

impl Pause {
    /// Whether there is no pause.
    pub fn is_empty(&self) -> bool {
        self.held.is_empty() && self.complete.is_none()
    }

    /// Whether it is time for [`Pause::hold`].
    pub fn is_due(&self) -> bool {
        self.complete.is_none_or(|at| at.elapsed() >= LOOK_EVERY)
    }

    /// Holds the threads of these processes that are not held yet. `interrupted` is called with the TID of each.
    pub fn hold(&mut self, pids: &[i32], interrupted: &mut dyn FnMut(i32)) {
        if self.is_firm {
            return self.complete = self.hold_firmly(pids, interrupted).then(Instant::now);
        }
        self.complete = Some(Instant::now());
        for &pid in pids {
            for tid in tasks::list(pid).unwrap_or_default() {
                let _seizing = Seizing::begin();
                // A thread that is reserved waits for home anyway, and is found by a later look.
                let seize = || Reserved::unless(tid, || ptrace::try_seize(tid, ptrace::O_TRACESYSGOOD)).ok();
                match (!self.held.contains(&tid)).then(seize).flatten() {
                    Some(Ok(())) => {
                        let _ = ptrace::interrupt(tid);
                        interrupted(tid);
                        self.held.insert(tid);
                        self.complete = None;
                    }
                    // An execve(2) waits for its file.
                    Some(Err(Errno::EAGAIN)) => break,
                    // The thread has ended, or is held already.
                    _ => {}
                }
            }
        }
    }

    /// Has [`Pause::hold`] wait for other tracers of this program, and keep the threads through freezes. It has to be called
    /// again and again: only their tracer can pass on the ends of threads that were killed.
    pub fn make_firm(&mut self) {
        self.is_firm = true;
    }

    /// Returns whether no thread runs any more, so that none makes another one.
    fn hold_firmly(&mut self, pids: &[i32], interrupted: &mut dyn FnMut(i32)) -> bool {
        // A freeze that fails lets its threads go.
        self.held.retain(|&tid| {
            ptrace::interrupt(tid).is_ok() && !(tasks::is_zombie(tid) && let_go(tid, &|_| false))
        });
        let mut is_whole = !self.held.iter().any(|&tid| tasks::state_of(tid) == Some('R'));
        for &pid in pids {
            for tid in tasks::list(pid).unwrap_or_default() {
                let (seizing, is_free) = (Seizing::begin(), Reserved::unless(tid, || ()).is_ok());
                is_whole &= is_free;
                if is_free
                    && !self.held.contains(&tid)
                    && let Ok(tasks::Seized::Yes) = tasks::seize(pid, tid, &seizing, &mut || Ok(()))
                {
                    let _ = ptrace::interrupt(tid);
                    interrupted(tid);
                    self.held.insert(tid);
                    is_whole = false;
                }
            }
        }
        FIRM.set(self.held.clone());
        is_whole
    }

    /// Leaves the threads to the freeze that has them.
    pub fn forget(&mut self) {
        FIRM.take();
        *self = Pause::default();
    }

    /// Lets each thread go on as soon as it has stopped, with the call that the pause has interrupted. `is_told` says by a
    /// call's number whether a supervisor decides on it.
    pub fn end(&mut self, is_told: impl Fn(i64) -> bool) {
        FIRM.take();
        let (deadline, mut backoff) = (Instant::now() + STOP_LIMIT, Backoff::default());
        while !self.held.is_empty() && Instant::now() < deadline {
            self.held.retain(|&tid| !let_go(tid, &is_told));
            backoff.pause();
        }
        std::mem::take(&mut self.held).into_iter().for_each(tasks::let_go);
        *self = Pause::default();
    }
}

/// Lets a thread go if it stands. Returns whether it is not held any more.
fn let_go(tid: i32, is_told: &dyn Fn(i64) -> bool) -> bool {
    let signal = match ptrace::wait_own(tid, false) {
        Ok(None) => return false,
        Ok(Some(Stop::Gone(_))) | Err(_) => return true,
        Ok(Some(Stop::Signal(signal))) => signal,
        Ok(Some(_)) => 0,
    };
    if signal == 0 {
        transfers::finish(tid);
    }
    // An error: the thread has been killed.
    let _ = ptrace::regs(tid).and_then(|mut regs| {
        let is_amended = restart::hide_interrupt(&mut regs)
            || restart::repeat_stat(&mut regs)
            || is_told(regs.orig_rax() as i64) && restart::repeat_undecided(&mut regs);
        if is_amended { ptrace::set_regs(tid, &regs) } else { Ok(()) }
    });
    ptrace::detach(tid, signal).is_ok()
}

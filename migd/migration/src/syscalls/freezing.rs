//! Lets calls that wait for the supervisor go when their threads are frozen.

use super::policy::{self, Rule};
use super::retries::Receipts;
use super::{Supervision, Supervisor};
use checkpoint::tracee::{Pause, Stopping, Tracee, TraceeError, Turn, set_supervision};
use linux::seccomp::{self, Answer, Call};
use std::collections::{HashMap, HashSet};
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};

/// Threads that wait in a call.
#[derive(Default)]
pub struct Waiting {
    /// By thread: notifications that were taken and are not answered yet.
    pub calls: HashMap<i32, u64>,
    /// By notification: how a signal ends a call that [sleeps](super::sleep).
    pub asleep: HashMap<u64, Answer>,
    /// Threads whose sleep the present freeze has ended.
    woken: HashSet<i32>,
    /// Threads that have been interrupted during a freeze. They stop before they run again, so a
    /// call of theirs that is taken meanwhile was made before.
    interrupted: Option<HashSet<i32>>,
    pub receipts: Receipts,
}

impl Waiting {
    /// The answer that lets a call go. Only a call that sleeps may end for a signal that comes in the freeze.
    fn release(&mut self, tid: i32, id: u64) -> Answer {
        let Some(&answer) = self.asleep.get(&id) else { return Answer::Repeat };
        self.woken.insert(tid);
        answer
    }
}

/// Freezes a process that is supervised by one of `supervisors`, whatever call it waits in. To be used instead of
/// [`Tracee::freeze`], which would wait in vain for a thread in a call that was told. `make_way` is called while a thread
/// waits for something else that no signal ends.
pub fn freeze<'a>(
    pid: i32,
    supervisors: impl Iterator<Item = &'a Supervisor>,
    make_way: &dyn Fn(),
) -> Result<Tracee, TraceeError> {
    stop_with(supervisors.map(|it| &it.shared), &mut |interrupted| {
        Tracee::freeze_with(pid, &mut |turn| match turn {
            Turn::Stalls => make_way(),
            other => interrupted(other),
        })
    })
}

/// Lets the calling thread begin to follow the memory of guests that wait in a call, as each one does that asks for a retreat.
pub fn admit_trackers(supervisors: &[Supervisor]) {
    let all: Vec<Weak<Supervision>> = supervisors.iter().map(|it| Arc::downgrade(&it.shared)).collect();
    set_supervision(Box::new(move |stop| {
        let living: Vec<Arc<Supervision>> = all.iter().filter_map(Weak::upgrade).collect();
        stop_with(living.iter(), stop)
    }));
}

fn stop_with<'a>(
    supervisors: impl Iterator<Item = &'a Arc<Supervision>>,
    stop: &mut Stopping<'_>,
) -> Result<Tracee, TraceeError> {
    let freezing: Vec<Freezing<'_>> = supervisors.map(|shared| Freezing::begin(shared)).collect();
    let mut tracee = stop(&mut |turn| freezing.iter().for_each(|freezing| freezing.follow(turn)))?;
    let has_slept = |tid| freezing.iter().any(|freezing| freezing.0.waiting.lock().woken.contains(&tid));
    tracee.repeat_undecided(|tid, nr| is_told(nr) && !has_slept(tid));
    let own = freezing.iter().find(|freezing| freezing.0.guest == tracee.process());
    own.or(freezing.first()).inspect(|freezing| freezing.0.repeat_below_handlers(&tracee));
    Ok(tracee)
}

/// Holds the threads of these processes, like [`freeze`].
pub fn pause<'a>(pause: &mut Pause, pids: &[i32], supervisors: impl Iterator<Item = &'a Supervisor>) {
    let freezing: Vec<Freezing<'_>> =
        supervisors.map(|supervisor| Freezing::begin(&supervisor.shared)).collect();
    pause.hold(pids, &mut |tid| freezing.iter().for_each(|freezing| freezing.0.let_go(tid)));
}

/// Whether a supervisor decides on the call with this number, which would never wait by itself.
pub fn is_told(number: i64) -> bool {
    policy::rule(number).is_some_and(Rule::never_waits_here)
}

/// Marks a freeze. As long as this lives, calls of interrupted threads are let go.
struct Freezing<'a>(&'a Supervision);

impl Freezing<'_> {
    fn begin(shared: &Supervision) -> Freezing<'_> {
        shared.waiting.lock().interrupted = Some(HashSet::new());
        Freezing(shared)
    }

    fn follow(&self, turn: Turn) {
        match turn {
            Turn::Stops(tid) => self.0.let_go(tid),
            // The kernel repeats a call only on its way through a stop. Without one, the program would get the code for that as an error.
            Turn::Runs(tid) => {
                self.0.waiting.lock().interrupted.iter_mut().for_each(|all| _ = all.remove(&tid))
            }
            Turn::Stalls => {}
            Turn::GivesUp => self.0.waiting.lock().interrupted = Some(HashSet::new()),
        }
    }
}

impl Drop for Freezing<'_> {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        waiting.interrupted = None;
        waiting.woken.clear();
    }
}

impl Supervision {
    /// Notes that a call waits. `false`: a freeze has interrupted its thread, and the call is let go.
    pub fn admit(&self, call: &Call) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.interrupted.as_ref().is_some_and(|interrupted| interrupted.contains(&call.tid)) {
            let _ = seccomp::answer(self.listener.as_fd(), call.id, waiting.release(call.tid, call.id));
            return false;
        }
        waiting.calls.insert(call.tid, call.id);
        true
    }

    /// Lets go the call of a thread that its tracer has interrupted.
    fn let_go(&self, tid: i32) {
        let mut waiting = self.waiting.lock();
        if let Some(interrupted) = &mut waiting.interrupted {
            interrupted.insert(tid);
        }
        if let Some(id) = waiting.calls.remove(&tid) {
            // ENOENT: the call has been answered, or its thread was killed.
            let _ = seccomp::answer(self.listener.as_fd(), id, waiting.release(tid, id));
        }
    }
}

//! Lets the threads of this program take turns as tracers of a task.
//!
//! Between its seizing and its interrupt, a task has a tracer and yet would run on. Other threads of this program answer calls of
//! such tasks, and leave it to the tracer to amend the result. The kernel does not tell them a tracer's interrupt from a signal,
//! which another thread of the task's process may take.

use parking_lot::{Mutex, MutexGuard};
use std::thread::{self, Thread};

struct Tracers {
    /// The tracers that seize, each with the task for which it waits.
    seizing: Vec<(i32, Option<i32>)>,
    /// The tasks that are traced until somebody else wants them, with their tracers.
    yielding: Vec<(i32, Thread)>,
    /// The tasks that are [`Reserved`], with the threads that have them.
    reserved: Vec<(i32, i32)>,
}

fn tracers() -> MutexGuard<'static, Tracers> {
    static TRACERS: Mutex<Tracers> =
        Mutex::new(Tracers { seizing: Vec::new(), yielding: Vec::new(), reserved: Vec::new() });
    TRACERS.lock()
}

/// Marks the calling thread as one that has yet to interrupt its tasks, until it is dropped.
#[must_use]
pub struct Seizing(i32);

impl Seizing {
    /// To be called before the first task is seized.
    pub fn begin() -> Seizing {
        let tracer = nix::unistd::gettid().as_raw();
        tracers().seizing.push((tracer, None));
        Seizing(tracer)
    }

    /// Whether the tracer with this TID may have yet to interrupt the task `tid`.
    pub fn is_under_way(tracer: i32, tid: i32) -> bool {
        tracers().seizing.iter().any(|&(one, awaited)| one == tracer && awaited.is_none_or(|it| it == tid))
    }

    /// Whether a tracer waits to seize this task.
    pub fn awaits(tid: i32) -> bool {
        tracers().seizing.iter().any(|&(_, awaited)| awaited == Some(tid))
    }

    /// Asks the present tracer of a task for it. The caller has interrupted all of its other tasks. `None`: the wait is over.
    pub(super) fn wait_for(&self, tid: Option<i32>) {
        let mut all = tracers();
        all.seizing
            .iter_mut()
            .filter(|(tracer, _)| *tracer == self.0)
            .for_each(|(_, awaited)| *awaited = tid);
        all.yielding.iter().filter(|(task, _)| Some(*task) == tid).for_each(|(_, tracer)| tracer.unpark());
    }
}

impl Drop for Seizing {
    fn drop(&mut self) {
        tracers().seizing.retain(|&(tracer, _)| tracer != self.0);
    }
}

/// Keeps freezes and pauses from seizing a task, until it is dropped. The calling thread may have to be its tracer at the end of its call.
#[must_use]
pub struct Reserved(i32);

impl Reserved {
    /// `None`: a tracer waits for the task, and comes first. The task may have a tracer already.
    pub fn take(tid: i32) -> Option<Reserved> {
        let (mut all, own) = (tracers(), nix::unistd::gettid().as_raw());
        all.seizing
            .iter()
            .all(|&(_, awaited)| awaited != Some(tid))
            .then(|| all.reserved.push((tid, own)))?;
        Some(Reserved(own))
    }

    /// Calls `seize`, unless the task is reserved. The error is the thread that has it.
    pub(super) fn unless<T>(tid: i32, seize: impl FnOnce() -> T) -> Result<T, i32> {
        let all = tracers();
        all.reserved.iter().find(|(task, _)| *task == tid).map_or_else(|| Ok(seize()), |&(_, by)| Err(by))
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        tracers().reserved.retain(|&(_, by)| by != self.0);
    }
}

/// Has the calling thread unparked when another one [waits](Seizing::awaits) for its task, until it is dropped.
#[must_use]
pub struct Yielding(i32);

impl Yielding {
    /// To be called by the tracer of `tid`.
    pub fn begin(tid: i32) -> Yielding {
        tracers().yielding.push((tid, thread::current()));
        Yielding(tid)
    }
}

impl Drop for Yielding {
    fn drop(&mut self) {
        tracers().yielding.retain(|(task, _)| *task != self.0);
    }
}

//! The moment between seizing a task and interrupting it, in which the task has a tracer and yet would run on.
//!
//! Other threads of this program answer calls of such tasks, and leave it to the tracer to amend the result. The kernel does not tell
//! them a tracer's interrupt from a signal, which another thread of the task's process may take.

use std::sync::{Mutex, MutexGuard, PoisonError};

fn tracers() -> MutexGuard<'static, Vec<i32>> {
    static TRACERS: Mutex<Vec<i32>> = Mutex::new(Vec::new());
    TRACERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Marks the calling thread as being in that moment, until it is dropped.
#[must_use]
pub struct Seizing(i32);

impl Seizing {
    /// To be called before the first task is seized.
    pub fn begin() -> Seizing {
        let tracer = nix::unistd::gettid().as_raw();
        tracers().push(tracer);
        Seizing(tracer)
    }

    /// Whether the tracer with this TID has yet to interrupt tasks that it has seized.
    pub fn is_under_way(tracer: i32) -> bool {
        tracers().contains(&tracer)
    }
}

impl Drop for Seizing {
    fn drop(&mut self) {
        tracers().retain(|&tracer| tracer != self.0);
    }
}

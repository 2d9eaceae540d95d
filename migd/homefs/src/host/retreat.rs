//! Calls on files that a thread has to repeat. One that can only be made at home is repeated until a freeze takes it there.

use std::io;
use std::sync::{Arc, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::HostView;
use super::stat::{Stat, is_own_thread, tracer_of};
use crate::abi::{self, InHeader, op};

/// Pause before a call is repeated. It cannot just wait for the freeze: a write holds the file's lock, and a thread that
/// waits for that lock cannot be stopped.
const PAUSE: Duration = Duration::from_millis(20);
/// Most pauses of a thread that somebody else traces. Its call fails then.
const MOST_PAUSES: usize = 250;
/// Time after which a retreat that did not happen is asked for again.
pub const RETREAT_AGAIN: Duration = Duration::from_secs(5);

impl HostView {
    /// Asks for the way home, unless that was done a moment ago.
    pub fn retreat_now_and_then(&self, reason: &str) {
        let mut asked = self.retreated.lock().unwrap_or_else(PoisonError::into_inner);
        if asked.is_none_or(|asked| asked.elapsed() >= RETREAT_AGAIN) {
            *asked = Some(Instant::now());
            drop(asked);
            self.hooks.retreat(reason);
        }
    }

    /// Has the thread repeat its call after a pause (`restart::hide_interrupt`).
    pub(super) fn repeat_call(&self, header: &InHeader) -> io::Result<()> {
        let (tid, waiting) = (header.pid as i32, Arc::<Stat>::default());
        self.table().stats.insert(header.unique, Arc::clone(&waiting));
        self.attention.call_back();
        let refused = self.beside_readers(|_| {
            let is_held = (0..MOST_PAUSES).find_map(|_| {
                thread::sleep(PAUSE);
                let is_held = self.hold_with_locks(tid, &waiting);
                (is_held || waiting.is_stopped_by_others(tid)).then_some(is_held)
            });
            let refused = self.write(&abi::bare_reply(header.unique, -libc::ENOMEM));
            if is_held == Some(true) {
                waiting.complete(tid);
            }
            refused
        });
        self.table().stats.remove(&header.unique);
        refused
    }

    /// Calls the thread's call off, and has it repeated after `meanwhile`. `None`: the thread cannot be held, and still waits.
    pub(super) fn repeat_after(&self, header: &InHeader, meanwhile: &dyn Fn()) -> Option<io::Result<()>> {
        let (tid, waiting) = (header.pid as i32, Arc::<Stat>::default());
        // The call may be one that the thread makes for its tracer, who would never stop it. A freeze has no thread write to a file.
        tracer_of(tid)
            .filter(|&tracer| tracer == 0 || header.opcode == op::WRITE && is_own_thread(tracer as i32))?;
        self.table().stats.insert(header.unique, Arc::clone(&waiting));
        self.attention.call_back();
        let refused = self.beside_readers(|is_served| {
            let is_held = is_served.then(|| self.hold_with_locks(tid, &waiting))?;
            (is_held || waiting.is_stopped_by_others(tid)).then_some(())?;
            let refused = self.write(&abi::bare_reply(header.unique, -libc::ENOMEM));
            meanwhile();
            is_held.then(|| waiting.complete(tid));
            Some(refused)
        });
        self.table().stats.remove(&header.unique);
        refused
    }
}

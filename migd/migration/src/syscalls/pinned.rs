//! Calls that a deputy carries out, and that must therefore not be repeated.
//!
//! A freeze lets waiting calls go, and they are made again. A pinned call is passed over: the freeze waits until home has
//! answered it. That takes a round trip at most, since a deputy is not asked once home has ordered a freeze.

use super::Shared;
use linux::seccomp::{self, Answer, Call};
use std::os::fd::AsFd;

/// A call that no freeze lets go. When this is dropped, the call waits as any other.
pub(super) struct Pinned<'a> {
    shared: &'a Shared,
    call: Option<Call>,
}

impl Shared {
    /// Pins a call. `None`: it has been let go.
    pub(super) fn pin(&self, call: &Call) -> Option<Pinned<'_>> {
        let mut waiting = self.waiting();
        (waiting.calls.get(&call.tid) == Some(&call.id)).then(|| {
            waiting.calls.remove(&call.tid);
            Pinned { shared: self, call: Some(*call) }
        })
    }
}

impl Pinned<'_> {
    /// Ends the call.
    pub fn answer(mut self, answer: Answer) {
        if let Some(call) = self.call.take() {
            // ENOENT: the thread was killed.
            let _ = seccomp::answer(self.shared.listener.as_fd(), call.id, answer);
        }
    }
}

impl Drop for Pinned<'_> {
    fn drop(&mut self) {
        if let Some(call) = self.call {
            self.shared.admit(&call);
        }
    }
}

//! Calls that a deputy or the supervisor carries out, and that must therefore not be repeated.
//!
//! A freeze lets waiting calls go, and they are made again. A pinned call is passed over: the freeze waits until home has answered
//! it. A deputy is not asked once home has ordered a freeze, and all other questions of such calls must have
//! [`wire::parcel::Traits::holds_freeze`].

use super::{Outcome, Supervision};
use linux::process_vm as memory;
use linux::seccomp::{self, Answer, Call};
use nix::errno::Errno;
use std::os::fd::AsFd;

/// A call that no freeze lets go. When this is dropped, the call waits as any other.
pub struct Pinned<'a> {
    shared: &'a Supervision,
    call: Option<Call>,
}

impl Supervision {
    /// Decides about a call that would fail if it were made again, as `decide` carries it out.
    pub fn once(&self, call: &Call, decide: impl FnOnce() -> Outcome) -> Outcome {
        let Some(pinned) = self.pin(call) else { return Outcome::Nothing };
        match decide() {
            Outcome::Answer(answer) => pinned.end(answer),
            other => other,
        }
    }

    /// Ends a call with `value`, and with bytes in its memory. A call that is made again would take these for its arguments, and
    /// a thread that has gone on uses the memory for something else.
    pub fn fill(&self, call: &Call, address: u64, bytes: &[u8], value: i64) {
        if let Some(pinned) = self.pin(call) {
            pinned.answer(
                memory::write(call.tid, address, bytes)
                    .map_or_else(|_| Answer::Error(Errno::EFAULT), |()| Answer::Value(value)),
            );
        }
    }

    /// Keeps the kernel from repeating a call that has had an effect.
    pub fn secure_answer(&self, call: &Call) {
        if linux::kernel::version() < (6, 18) {
            seccomp::deepen_sleep(self.listener.as_fd(), call.id);
        }
    }

    pub(super) fn answer_pinned(&self, call: &Call, answer: Answer) {
        self.secure_answer(call);
        // ENOENT: the thread was killed.
        let _ = seccomp::answer(self.listener.as_fd(), call.id, answer);
    }

    /// Pins a call. `None`: it has been let go.
    pub fn pin(&self, call: &Call) -> Option<Pinned<'_>> {
        let mut waiting = self.waiting.lock();
        (waiting.calls.get(&call.tid) == Some(&call.id)).then(|| {
            waiting.calls.remove(&call.tid);
            Pinned { shared: self, call: Some(*call) }
        })
    }
}

impl Pinned<'_> {
    /// Notes that the call was ended in another way. Its thread may wait in the next one by now.
    pub fn has_ended(mut self) {
        self.call = None;
    }

    pub fn answer(mut self, answer: Answer) {
        self.call.take().inspect(|call| self.shared.answer_pinned(call, answer));
    }

    /// Has the call answered when its handler has returned. A copy of a socket that the caller closes next would keep its address taken.
    pub fn end(self, answer: Answer) -> Outcome {
        self.has_ended();
        Outcome::Pinned(answer)
    }
}

impl Drop for Pinned<'_> {
    fn drop(&mut self) {
        if let Some(call) = self.call {
            self.shared.admit(&call);
        }
    }
}

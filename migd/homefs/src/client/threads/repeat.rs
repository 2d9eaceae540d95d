//! Calls on files that a thread has to repeat. One that can only be made at home is repeated until a freeze takes it there.

use crate::client::Hold;
use crate::client::call::Call;
use crate::client::hold::{is_stopped_by_others, release, tracer_of};
use crate::client::tree::AsksHome;
use crate::proto::fuse::op;
use nix::errno::Errno;
use std::time::Duration;

/// Pause before a call is repeated. It cannot just wait for the freeze: a write holds the file's lock, and a thread that waits for
/// that lock cannot be stopped.
const PAUSE: Duration = Duration::from_millis(20);
/// Most pauses of a thread that somebody else traces. Its call fails then.
const MOST_PAUSES: usize = 250;

/// Sends a guest home that wants to write a file which the kernel reads from this disk. Home would wait for the end of the delegation, and
/// refuses other users than root at once. Returns whether the request has been answered.
pub fn at_home_if_delegated(call: &Call<'_>) -> bool {
    let is_delegated =
        call.header.uid == 0 && call.view.local.passthrough.end_or_want(call.view, call.header.nodeid);
    if is_delegated {
        at_home(call, &call.view.is_in_the_way().unwrap_or_default());
    }
    is_delegated
}

/// Sends a guest home that reads or writes a file which is written through memory. Kernels before Linux 6.7 do not keep the two in
/// step (`fuse_direct_io`, fs/fuse/file.c). Returns whether the request has been answered.
pub fn at_home_if_mapped(call: &Call<'_>) -> bool {
    let (view, tid) = (call.view, call.tid());
    let is_mapped = view.threads.mapped.lock().contains(&call.header.nodeid);
    let would_miss = is_mapped && view.hooks.may_hold(tid) != Hold::No && !AsksHome::does(tid);
    if would_miss {
        let name = if call.header.opcode == op::READ { "read" } else { "write" };
        at_home(call, &format!("{name} of a mapped file, on a host before Linux 6.7"));
    }
    would_miss
}

/// Sends a guest home, where it makes the call again. This answers the request.
pub fn at_home(call: &Call<'_>, reason: &str) {
    call.view.retreat_now_and_then(reason);
    let is_held = (0..MOST_PAUSES).find_map(|_| {
        std::thread::sleep(PAUSE);
        hold_or_leave(call)
    });
    call.answer_now(Err(Errno::ENOMEM));
    if is_held == Some(true) {
        release(call.tid());
    }
}

/// Calls the thread's call off, and has it repeated after `meanwhile`. `None`: the thread cannot be held, and still waits.
pub fn after(call: &Call<'_>, meanwhile: impl FnOnce()) -> Option<()> {
    // The call may be one that the thread makes for its tracer, who would never stop it.
    let is_held = (call.may_wait && tracer_of(call.tid()) == Some(0)).then(|| hold_or_leave(call))??;
    call.answer_now(Err(Errno::ENOMEM));
    meanwhile();
    is_held.then(|| release(call.tid()));
    Some(())
}

/// Makes sure that the thread stops at the end of its call. Returns whether the caller is its tracer.
fn hold_or_leave(call: &Call<'_>) -> Option<bool> {
    let is_held = call.hold_with_locks();
    (is_held || is_stopped_by_others(call.tid(), call.waiter.is_interrupted())).then_some(is_held)
}

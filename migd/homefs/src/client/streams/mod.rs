//! A host's side of reads and writes of streams.

pub mod readiness;
pub mod semaphores;
pub mod terminal_tests;

use self::readiness::Readiness;
use crate::client::HostView;
use crate::client::call::Call;
use crate::client::hold::is_stopped_by_others;
use crate::client::ops::transfers::answer_read;
use crate::client::pending::Received;
use crate::proto::fuse::Answer;
use crate::proto::streams::{LONGEST, LOOK_EVERY};
use crate::proto::{Hints, Outcome};
use linux::thread_kick;
use nix::errno::Errno;
use nix::sys::signal::Signal;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

#[derive(Default)]
pub struct Streams {
    /// The number of signals from home that the guests have yet to get.
    pub signals: AtomicUsize,
    pub readiness: Readiness,
}

fn ask(call: &Call<'_>) -> Received {
    call.exchange_patiently(Hints { group: call.view.hooks.group_at_home(call.tid()), ..Hints::default() })
}

pub fn read(call: &Call<'_>) -> Answer<()> {
    let received = ask(call);
    if received.bytes()?.is_empty() {
        await_passed(call.view, call.tid());
    }
    answer_read(call, call.request.arguments()?, received.payload())
}

/// Has home make a write for which the guest waits.
pub fn write(call: &Call<'_>) -> Answer<Outcome> {
    let result = ask(call).result;
    // The kernel's `pipe_write` sends this signal too. The thread waits for this very reply, so its number still is its own.
    if matches!(result, Err(Errno::EPIPE))
        && let Err(error) = thread_kick::signal_thread(call.tid(), Signal::SIGPIPE)
    {
        tracing::warn!(%error, tid = call.tid(), "SIGPIPE could not be sent to a writing guest");
    }
    result
}

/// Waits on the host until a thread cannot run on without its signals (`server/streams/ends.rs`). The freeze in which guests
/// get a signal may be waiting for this very read, so the wait has a limit.
fn await_passed(view: &HostView, tid: i32) {
    let (begun, signals) = (Instant::now(), &view.streams.signals);
    while signals.load(Ordering::SeqCst) > 0 && !is_stopped_by_others(tid, true) {
        if begun.elapsed() > 2 * LONGEST {
            signals.store(0, Ordering::SeqCst);
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

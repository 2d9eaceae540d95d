//! A host's side of reads and writes of streams.

use super::ends::{self, PendingSignals};
use super::readiness::Readiness;
use crate::client::answer_read;
use crate::client::call::Call;
use crate::client::pending::Received;
use crate::proto::fuse::Answer;
use crate::proto::{Hints, Outcome};
use linux::thread_kick;
use nix::errno::Errno;
use nix::sys::signal::Signal;

#[derive(Default)]
pub struct Streams {
    pub signals: PendingSignals,
    pub readiness: Readiness,
}

fn ask(call: &Call<'_>) -> Received {
    call.exchange_patiently(Hints { group: call.view.hooks.group_at_home(call.tid()), ..Hints::default() })
}

pub fn read(call: &Call<'_>) -> Answer<()> {
    let received = ask(call);
    if received.bytes()?.is_empty() {
        ends::await_passed(call.view, call.tid());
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

//! accept(2) of a guest. The supervisor makes the call, as the next connection in the queue may be a bell ([`net::mirror`]).

use super::transfers::give_address;
use crate::syscalls::sleep::Sleep;
use crate::syscalls::{Outcome, Supervision};
use linux::proc::status::Status;
use linux::seccomp::{self, Answer, Call};
use linux::{proc, rlimit, socket};
use net::mirror::Listener;
use net::mirror::host::{Accepted, Mirrors};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

/// The longest wait for a client. The caller's signals are looked for between two of them.
const LONGEST_WAIT: Duration = Duration::from_millis(20);

/// Carries out the call. `socket`: a copy of its first argument.
pub fn accept(calls: &Supervision, call: &Call, socket: OwnedFd, mirrors: &Mirrors) -> Outcome {
    let copy = socket.as_fd();
    let flags = if call.nr == libc::SYS_accept4 { call.args[3] as i32 } else { 0 };
    let Some(listener) =
        Listener::of(copy).filter(|_| flags & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK) == 0)
    else {
        return Outcome::NATIVE;
    };
    let mut sleep = Sleep::new(calls, call, None);
    loop {
        let Some(pinned) = calls.pin(call) else { return Outcome::Nothing };
        // A connection that finds no descriptor has to stay in the queue.
        let accepted =
            if has_free_descriptor(call.tid) { mirrors.accept(copy, &listener) } else { Err(Errno::EMFILE) };
        let blocks = || fcntl(copy, FcntlArg::F_GETFL).is_ok_and(|own| own & libc::O_NONBLOCK == 0);
        match accepted {
            Ok(accepted) => {
                return pinned
                    .end(give(calls, call, accepted, flags).map_or_else(Answer::Error, Answer::Value));
            }
            Err(Errno::EAGAIN) if blocks() => drop(pinned),
            Err(errno) => return pinned.end(Answer::Error(errno)),
        }
        if let Err(outcome) = await_client(calls, copy, &mut sleep) {
            return outcome;
        }
    }
}

fn has_free_descriptor(tid: i32) -> bool {
    let limit = rlimit::soft(tid, libc::RLIMIT_NOFILE).unwrap_or(u64::MAX);
    let table = Status::read(tid).ok().and_then(|status| status.decimal("FDSize")).unwrap_or(0);
    table < limit || (proc::fds(tid).into_iter().filter(|&fd| (fd as u64) < limit).count() as u64) < limit
}

/// Gives the caller a connection, and returns its descriptor.
fn give(calls: &Supervision, call: &Call, (accepted, peer): Accepted, flags: i32) -> Result<i64, Errno> {
    fcntl(&accepted, FcntlArg::F_SETFL(OFlag::from_bits_retain(flags & libc::SOCK_NONBLOCK)))?;
    if call.args[1] != 0 {
        give_address(call, call.args[1], call.args[2], &peer)?;
    }
    calls.secure_answer(call);
    seccomp::hand_over(calls.listener.as_fd(), call.id, accepted, flags & libc::SOCK_CLOEXEC != 0)
        .map(i64::from)
}

/// Waits until the call is worth another attempt. An error: a signal, the socket's time-out or its shutdown has ended the call.
fn await_client(calls: &Supervision, listener: BorrowedFd<'_>, sleep: &mut Sleep<'_>) -> Result<(), Outcome> {
    let time_out = socket::time_out(listener, false);
    while sleep.goes_on() {
        // `SA_RESTART` does not repeat a call with a time-out (signal(7)).
        sleep.lie_down(if time_out.is_some() { Answer::InterruptedForGood } else { Answer::Interrupted })?;
        let left =
            time_out.map_or(Some(LONGEST_WAIT), |time| time.checked_sub(sleep.time().unwrap_or_default()));
        let wait = left.ok_or(Outcome::error(Errno::EAGAIN))?.clamp(Duration::from_millis(1), LONGEST_WAIT);
        let mut asked =
            [PollFd::new(listener, PollFlags::POLLIN | PollFlags::from_bits_retain(libc::POLLRDHUP))];
        let _ = calls.aside(|| poll(&mut asked, PollTimeout::try_from(wait).unwrap_or(PollTimeout::ZERO)));
        match asked[0].revents() {
            Some(PollFlags::POLLIN) => break,
            Some(none) if none.is_empty() => {}
            _ => return Err(Outcome::error(Errno::EINVAL)),
        }
    }
    Ok(())
}

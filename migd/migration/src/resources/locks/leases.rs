//! Read leases on home's files (`F_SETLEASE`, fcntl(2)). The caller's deputy takes them, so the signal of a break comes like any other.
//!
//! A write lease needs its job at home: a host answers some opens by itself, and home opens files that no guest has asked for.

use super::messages::{LeaseCall, Question};
use crate::syscalls::deputy_calls::{self, answer_of, retreat};
use crate::syscalls::{Outcome, Supervision, descriptors, errno_of};
use linux::file_owner::F_GETSIG;
use linux::seccomp::Call;
use nix::errno::Errno;
use std::os::fd::BorrowedFd;

/// Decides about such a command.
pub fn lease(calls: &Supervision, call: &Call, guest: BorrowedFd<'_>) -> Outcome {
    let [fd, command, value, ..] = call.args.map(|argument| argument as i32);
    let handle = match descriptors::look_at(guest, call.args[0]) {
        Ok(open) if !open.is_stream => open.handle,
        Err(Outcome::Again) => return Outcome::Again,
        _ if [libc::F_GETLEASE, F_GETSIG].contains(&command) => return Outcome::NATIVE,
        _ => return retreat(call),
    };
    let wanted = LeaseCall { handle, fd, command, value };
    if !wanted.is_for_deputy() {
        return Outcome::Retreat("a write lease".into());
    }
    calls.hooks.close_stale_copies();
    calls.hooks.view().inspect(|view| view.await_closes());
    // The writer that is in the way may be a descriptor that home has kept for the job.
    calls.run(call, Question::Lease(deputy_calls::inside(call.tid), wanted).into(), |result| {
        answer_of(result).filter(|_| errno_of(result) != Errno::EAGAIN)
    })
}

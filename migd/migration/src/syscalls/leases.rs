//! Read leases on home's files (`F_SETLEASE`, fcntl(2)). The caller's deputy takes them, so the signal of a break comes like any other.
//!
//! A write lease needs its job at home: a host answers some opens by itself, and home opens files that no guest has asked for.

use super::errands::{Errand, answer_of, retreat};
use super::{Outcome, Shared, descriptors, errno_of};
use linux::file_owner::{F_GETSIG, F_SETSIG};
use linux::seccomp::Call;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::os::fd::BorrowedFd;

/// An fcntl(2) for a deputy.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct LeaseCall {
    /// The file's handle in the home view.
    pub handle: u64,
    /// The guest's descriptor, which the signal names.
    pub fd: i32,
    /// The command.
    pub command: i32,
    /// Its argument.
    pub value: i32,
}

impl LeaseCall {
    /// Whether a deputy may make the call.
    pub fn is_for_deputy(&self) -> bool {
        is_about_lease(self.command) && (self.command, self.value) != (libc::F_SETLEASE, libc::F_WRLCK)
    }
}

/// Whether a command of fcntl(2) is about a lease, or its signal.
pub(super) fn is_about_lease(command: i32) -> bool {
    [libc::F_SETLEASE, libc::F_GETLEASE, F_SETSIG, F_GETSIG].contains(&command)
}

impl Shared {
    /// Decides about such a command.
    pub(super) fn lease(&self, call: &Call, guest: BorrowedFd<'_>) -> Outcome {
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
        self.hooks.close_stale_copies();
        self.hooks.view().inspect(|view| view.await_closes());
        // The writer that is in the way may be a descriptor that home has kept for the job.
        self.run(call, &Errand::Lease(wanted), |result| {
            answer_of(result).filter(|_| errno_of(result) != Errno::EAGAIN)
        })
    }
}

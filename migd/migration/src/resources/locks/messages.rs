//! The messages about locks and leases.

use linux::file_owner::{F_GETSIG, F_SETSIG};
use serde::{Deserialize, Serialize};
use wire::parcel::{Message, Traits};

/// A lock that is set, cleared or looked for. Home does not wait for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockRequest {
    /// flock(2) with this operation.
    Whole(i32),
    /// fcntl(2) with this command, and the bytes of its `struct flock`.
    Range(i32, Vec<u8>),
    /// A lock of a process: its PID at home, its descriptor, the command, and the bytes.
    Own(i32, i32, i32, Vec<u8>),
}

impl LockRequest {
    /// Whether the request sets a lock, rather than clears one or looks for one.
    pub fn takes_lock(&self) -> bool {
        match self {
            LockRequest::Whole(operation) => operation & libc::LOCK_UN == 0,
            LockRequest::Range(command, range) | LockRequest::Own(_, _, command, range) => {
                [libc::F_SETLK, libc::F_OFD_SETLK].contains(command)
                    && !range.starts_with(&(libc::F_UNLCK as i16).to_le_bytes())
            }
        }
    }
}

/// An fcntl(2) for a deputy.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct LeaseCall {
    /// The file's handle in the home view.
    pub handle: u64,
    /// The guest's descriptor, which the signal names.
    pub fd: i32,
    pub command: i32,
    pub value: i32,
}

impl LeaseCall {
    /// Whether a deputy may make the call.
    pub fn is_for_deputy(&self) -> bool {
        is_about_lease(self.command) && (self.command, self.value) != (libc::F_SETLEASE, libc::F_WRLCK)
    }
}

/// Whether a command of fcntl(2) is about a lease, or its signal.
pub fn is_about_lease(command: i32) -> bool {
    [libc::F_SETLEASE, libc::F_GETLEASE, F_SETSIG, F_GETSIG].contains(&command)
}

/// A guest's question about a lock.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// A lock on an open file of home's.
    Lock {
        handle: u64,
        /// The lock, and whether it is set, cleared or looked for.
        request: LockRequest,
    },
    /// A process has lost its POSIX locks on a file.
    Unlock {
        /// The process' PID at home.
        owner: i32,
        /// The descriptors through which it had taken them.
        fds: Vec<i32>,
    },
    /// A call about a lease, for the deputy with this PID.
    Lease(i32, LeaseCall),
}

impl Message for Question {
    const NAME: &'static str = "locks";

    fn traits(&self) -> Traits {
        match self {
            Question::Lock { request: LockRequest::Own(..), .. } => {
                Traits { needs_deputy: true, ..Traits::NONE }
            }
            Question::Lock { .. } => Traits { follows_closes: true, ..Traits::NONE },
            Question::Unlock { .. } => Traits { needs_deputy: true, releases: true, ..Traits::NONE },
            Question::Lease(..) => Traits::DEPUTY_CALL,
        }
    }
}

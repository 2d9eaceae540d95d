//! Sockets that have stayed at home: standard streams, and clients of a system log (`home/sockets.rs`).
//!
//! A guest reads, writes and polls such a socket like a pipe of home's. To the kernel here it is no socket, so all calls
//! on sockets are told in such a house. Home answers the usual ones, and the job goes there for the others.

use super::errands::{AT_HOME_ONLY, inside};
use super::sleep::Sleep;
use super::{Outcome, Shared, descriptors, errno_of, memory, own_locks, person_of};
use crate::messages::session::{Question, Reply};
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::os::fd::BorrowedFd;

/// Longest message that is sent through home, bytes.
const MOST: u64 = 1 << 16;

/// A call on a socket at home. None of them waits.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SocketRequest {
    /// getsockname(2).
    Name,
    /// getpeername(2).
    PeerName,
    /// getsockopt(2) of this option of `SOL_SOCKET`.
    Option(i32),
    /// shutdown(2).
    Shutdown(i32),
    /// send(2) of a datagram.
    Send {
        /// The sender's PID at home.
        owner: i32,
        /// The sender's user and group.
        person: (u32, u32),
        /// The datagram.
        bytes: Vec<u8>,
    },
    /// Any other call. Home only tells whether the file is a socket.
    Other,
}

fn request_of(call: &Call) -> SocketRequest {
    let has_plain_flags = call.args[3] as i32 & !(libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT) == 0;
    match call.nr {
        libc::SYS_getsockname => SocketRequest::Name,
        libc::SYS_getpeername => SocketRequest::PeerName,
        libc::SYS_getsockopt if call.args[1] as i32 == libc::SOL_SOCKET => {
            SocketRequest::Option(call.args[2] as i32)
        }
        libc::SYS_shutdown => SocketRequest::Shutdown(call.args[1] as i32),
        libc::SYS_sendto if has_plain_flags && call.args[4] == 0 && call.args[2] <= MOST => {
            let mut bytes = vec![0; call.args[2] as usize];
            match memory::read(call.tid, call.args[1], &mut bytes) {
                Ok(()) => SocketRequest::Send { owner: inside(call.tid), person: person_of(call.tid), bytes },
                Err(_) => SocketRequest::Other,
            }
        }
        _ => SocketRequest::Other,
    }
}

impl Shared {
    /// Decides about a call whose socket is an open file of home's.
    pub(super) fn on_home_socket(&self, call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
        let handle = match descriptors::handle_of(guest, call.args[0]) {
            Ok(handle) => handle,
            Err(outcome) => return outcome,
        };
        let (request, mut sleep) = (request_of(call), Sleep::new(self, call, None));
        loop {
            // All other calls may be repeated.
            let pinned = matches!(request, SocketRequest::Send { .. }).then(|| self.pin(call));
            if let Some(None) = pinned {
                return Outcome::Nothing;
            }
            let Ok(reply) = self.hooks.ask(Question::Socket { handle, request: request.clone() }) else {
                return Outcome::Again;
            };
            match errno_of(reply.result) {
                AT_HOME_ONLY => return Outcome::Retreat(format!("{name} on a socket to a process at home")),
                Errno::EINTR => {
                    drop(pinned);
                    sleep.pause();
                }
                Errno::EAGAIN if waits(call) => {
                    drop(pinned);
                    if let Err(outcome) = sleep.nap(Answer::Interrupted) {
                        return outcome;
                    }
                }
                _ => {
                    let Some(pinned) = pinned.unwrap_or_else(|| self.pin(call)) else {
                        return Outcome::Nothing;
                    };
                    pinned.answer(finish(call, &reply).map_or_else(Answer::Error, Answer::Value));
                    return Outcome::Answered;
                }
            }
        }
    }
}

/// Whether a send(2) waits for room.
fn waits(call: &Call) -> bool {
    let flags = own_locks::info_of(call.tid, call.args[0] as i32).map_or(0, |info| info.flags);
    flags as i32 & libc::O_NONBLOCK == 0 && call.args[3] as i32 & libc::MSG_DONTWAIT == 0
}

/// Gives the caller the bytes of home's answer, as far as it has room for them, and returns the call's result.
fn finish(call: &Call, reply: &Reply) -> Result<i64, Errno> {
    let (at, length_at) = match call.nr {
        _ if reply.result < 0 => return Err(errno_of(reply.result)),
        libc::SYS_getsockname | libc::SYS_getpeername => (call.args[1], call.args[2]),
        libc::SYS_getsockopt => (call.args[3], call.args[4]),
        _ => return Ok(reply.result),
    };
    let mut room = [0; 4];
    memory::read(call.tid, length_at, &mut room)?;
    let given = usize::try_from(i32::from_le_bytes(room)).map_err(|_| Errno::EINVAL)?.min(reply.bytes.len());
    memory::write(call.tid, at, &reply.bytes[..given])?;
    // The length of an address is told in full.
    let length = if call.nr == libc::SYS_getsockopt { given } else { reply.bytes.len() };
    memory::write(call.tid, length_at, &(length as u32).to_le_bytes()).map(|()| 0)
}

//! Sockets that have stayed at home: Unix streams, and clients of a system log (`home/sockets.rs`).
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
    /// send(2).
    Send {
        /// The sender's PID at home.
        owner: i32,
        /// The sender's user and group.
        person: (u32, u32),
        /// The message, of which no part is sent without the rest.
        bytes: Vec<u8>,
    },
    /// Any other call. Home only tells whether the file is a socket.
    Other,
    /// recv(2) from a stream.
    Receive {
        /// The caller's room, bytes.
        most: u32,
        /// The bytes stay in the stream.
        peeks: bool,
    },
}

/// Places in `struct msghdr`.
const CONTROL_LENGTH_AT: u64 = 40;
const FLAGS_AT: u64 = 48;

/// The flags of a call that sends or receives.
fn flags_of(call: &Call) -> i32 {
    call.args[if matches!(call.nr, libc::SYS_sendmsg | libc::SYS_recvmsg) { 2 } else { 3 }] as i32
}

fn words_at(call: &Call, address: u64, count: u64) -> Option<Vec<u64>> {
    let mut bytes = vec![0; 8 * count as usize];
    memory::read(call.tid, address, &mut bytes).ok()?;
    Some(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect())
}

/// Address and length of each buffer of a call that sends or receives. `None`: the call has a socket's address too, or sends
/// more than bytes.
fn buffers_of(call: &Call) -> Option<Vec<[u64; 2]>> {
    if matches!(call.nr, libc::SYS_sendto | libc::SYS_recvfrom) {
        return (call.args[4] == 0).then(|| vec![[call.args[1], call.args[2]]]);
    }
    match words_at(call, call.args[1], 6)?[..] {
        [0, _, list, count @ 1..=1024, _, control] if control == 0 || call.nr == libc::SYS_recvmsg => {
            Some(words_at(call, list, 2 * count)?.as_chunks().0.to_vec())
        }
        _ => None,
    }
}

fn length_of(buffers: &[[u64; 2]]) -> u64 {
    buffers.iter().fold(0, |sum, [_, length]| sum.saturating_add(*length))
}

fn request_of(call: &Call) -> Option<SocketRequest> {
    let flags = flags_of(call) & !(libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT);
    Some(match call.nr {
        libc::SYS_getsockname => SocketRequest::Name,
        libc::SYS_getpeername => SocketRequest::PeerName,
        libc::SYS_getsockopt if call.args[1] as i32 == libc::SOL_SOCKET => {
            SocketRequest::Option(call.args[2] as i32)
        }
        libc::SYS_shutdown => SocketRequest::Shutdown(call.args[1] as i32),
        libc::SYS_sendto | libc::SYS_sendmsg if flags == 0 => {
            let mut bytes = Vec::new();
            for [address, length] in buffers_of(call).filter(|all| length_of(all) <= MOST)? {
                let start = bytes.len();
                bytes.resize(start + length as usize, 0);
                memory::read(call.tid, address, &mut bytes[start..]).ok()?;
            }
            SocketRequest::Send { owner: inside(call.tid), person: person_of(call.tid), bytes }
        }
        libc::SYS_recvfrom | libc::SYS_recvmsg if flags & !(libc::MSG_PEEK | libc::MSG_CMSG_CLOEXEC) == 0 => {
            SocketRequest::Receive {
                most: length_of(&buffers_of(call)?).try_into().ok()?,
                peeks: flags & libc::MSG_PEEK != 0,
            }
        }
        _ => return None,
    })
}

impl Shared {
    /// Decides about a call whose socket is an open file of home's.
    pub(super) fn on_home_socket(&self, call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
        let handle = match descriptors::handle_of(guest, call.args[0]) {
            Ok(handle) => handle,
            Err(outcome) => return outcome,
        };
        let (request, mut sleep) =
            (request_of(call).unwrap_or(SocketRequest::Other), Sleep::new(self, call, None));
        loop {
            // All other calls may be repeated.
            let pinned = matches!(request, SocketRequest::Send { .. } | SocketRequest::Receive { .. })
                .then(|| self.pin(call));
            if let Some(None) = pinned {
                return Outcome::Nothing;
            }
            let Ok(reply) = self.hooks.ask(Question::Socket { handle, request: request.clone() }) else {
                return Outcome::Again;
            };
            match errno_of(reply.result) {
                // `ENOSYS`: home is too old for the request.
                AT_HOME_ONLY | Errno::ENOSYS => {
                    return Outcome::Retreat(format!("{name} on a socket to a process at home"));
                }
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

/// Whether a call waits for room, or for bytes.
fn waits(call: &Call) -> bool {
    let flags = own_locks::info_of(call.tid, call.args[0] as i32).map_or(0, |info| info.flags);
    flags as i32 & libc::O_NONBLOCK == 0 && flags_of(call) & libc::MSG_DONTWAIT == 0
}

/// Gives the caller the bytes of home's answer, as far as it has room for them, and returns the call's result.
fn finish(call: &Call, reply: &Reply) -> Result<i64, Errno> {
    let (at, length_at) = match call.nr {
        _ if reply.result < 0 => return Err(errno_of(reply.result)),
        libc::SYS_getsockname | libc::SYS_getpeername => (call.args[1], call.args[2]),
        libc::SYS_getsockopt => (call.args[3], call.args[4]),
        libc::SYS_recvfrom | libc::SYS_recvmsg => return deliver(call, &reply.bytes),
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

/// Puts received bytes into the caller's buffers, and returns their number.
fn deliver(call: &Call, bytes: &[u8]) -> Result<i64, Errno> {
    let mut rest = bytes;
    for [address, length] in buffers_of(call).ok_or(Errno::EFAULT)? {
        let part;
        (part, rest) = rest.split_at(rest.len().min(length as usize));
        memory::write(call.tid, address, part)?;
    }
    if call.nr == libc::SYS_recvmsg {
        memory::write(call.tid, call.args[1] + CONTROL_LENGTH_AT, &[0; 8])?;
        memory::write(
            call.tid,
            call.args[1] + FLAGS_AT,
            &(flags_of(call) & libc::MSG_CMSG_CLOEXEC).to_le_bytes(),
        )?;
    }
    Ok(bytes.len() as i64)
}

//! Sockets that have stayed at home: streams, listeners, and clients of a system log (`home/sockets.rs`).
//!
//! A guest reads, writes and polls such a socket like a pipe of home's. To the kernel here it is no socket, so all calls
//! on sockets are told in such a house. Home answers the usual ones, and the job goes there for the others.

use super::errands::{AT_HOME_ONLY, inside};
use super::sleep::Sleep;
use super::{Outcome, Shared, descriptors, errno_of, memory, own_locks, person_of};
use crate::messages::session::{Question, Reply, WITH_HOME_SOCKETS, WITH_HOME_TCP};
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::os::fd::BorrowedFd;

/// Most bytes that are sent through home in one request.
const MOST: u64 = 1 << 16;
/// Most bytes that a call moves while it holds freezes up. No socket's usual buffer has more.
const MOST_PINNED: u64 = 8 << 20;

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
    /// send(2) of a message, of which no part is sent without the rest.
    Send(Sent),
    /// Any other call. Home only tells whether the file is a socket.
    Other,
    /// recv(2) from a stream.
    Receive {
        /// The caller's room, bytes.
        most: u32,
        /// The bytes stay in the stream.
        peeks: bool,
    },
    /// send(2), of which a stream takes as much as it has room for.
    SendPart {
        /// The next bytes of the call.
        sent: Sent,
        /// The call has no other bytes, so these may be a datagram.
        is_all: bool,
    },
    /// recv(2) from a stream. The result is 1 if the answer has no room for all bytes that wait.
    ReceivePart {
        /// The caller's room, bytes.
        most: u32,
    },
    /// setsockopt(2) of a number.
    SetOption {
        /// The protocol.
        level: i32,
        /// The option.
        name: i32,
        /// The number.
        value: i32,
    },
}

/// Bytes that a guest sends.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Sent {
    /// The sender's PID at home.
    pub owner: i32,
    /// The sender's user and group.
    pub person: (u32, u32),
    /// The bytes.
    pub bytes: Vec<u8>,
}

impl SocketRequest {
    /// The first version of the protocol that has the request.
    pub fn first_version(&self) -> u32 {
        match self {
            Self::SendPart { .. } | Self::ReceivePart { .. } | Self::SetOption { .. } => WITH_HOME_TCP,
            Self::Receive { .. } => 47,
            _ => WITH_HOME_SOCKETS,
        }
    }

    /// Whether the request sends or receives. All others may be repeated.
    pub fn moves_bytes(&self) -> bool {
        matches!(
            self,
            Self::Send(_) | Self::SendPart { .. } | Self::Receive { .. } | Self::ReceivePart { .. }
        )
    }

    /// The request for a home that knows no parts.
    fn whole(self) -> SocketRequest {
        match self {
            Self::SendPart { sent, is_all: true } => Self::Send(sent),
            Self::ReceivePart { most } => Self::Receive { most, peeks: false },
            other => other,
        }
    }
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

/// The parts of these buffers that have up to `most` bytes behind the first `done` ones.
fn rest_of(buffers: &[[u64; 2]], mut done: u64, mut most: u64) -> impl Iterator<Item = (u64, usize)> {
    buffers.iter().filter_map(move |&[address, length]| {
        let skipped = done.min(length);
        let taken = most.min(length - skipped);
        (done, most) = (done - skipped, most - taken);
        (taken > 0).then_some((address.wrapping_add(skipped), taken as usize))
    })
}

/// The request for a call that neither sends nor receives.
fn request_of(call: &Call) -> SocketRequest {
    let (level, name, mut value) = (call.args[1] as i32, call.args[2] as i32, [0; 4]);
    match call.nr {
        libc::SYS_getsockname => SocketRequest::Name,
        libc::SYS_getpeername => SocketRequest::PeerName,
        libc::SYS_getsockopt if level == libc::SOL_SOCKET => SocketRequest::Option(name),
        libc::SYS_setsockopt
            if call.args[4] as i32 == 4 && memory::read(call.tid, call.args[3], &mut value).is_ok() =>
        {
            SocketRequest::SetOption { level, name, value: i32::from_le_bytes(value) }
        }
        libc::SYS_shutdown => SocketRequest::Shutdown(call.args[1] as i32),
        _ => SocketRequest::Other,
    }
}

/// A call that sends or receives plain bytes.
struct Transfer<'a> {
    call: &'a Call,
    buffers: Vec<[u64; 2]>,
    /// The bytes of all buffers, and those that have been moved.
    length: u64,
    done: u64,
}

/// The step after a part of a transfer.
enum Next {
    End,
    Part,
    Wait,
}

impl Transfer<'_> {
    fn of(call: &Call) -> Option<Transfer<'_>> {
        let known = match call.nr {
            libc::SYS_sendto | libc::SYS_sendmsg => libc::MSG_MORE,
            libc::SYS_recvfrom | libc::SYS_recvmsg => libc::MSG_PEEK | libc::MSG_CMSG_CLOEXEC,
            _ => return None,
        };
        let buffers = buffers_of(call)
            .filter(|_| flags_of(call) & !(known | libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT) == 0)?;
        let length = length_of(&buffers);
        (length < 1 << 30).then_some(Transfer { call, buffers, length, done: 0 })
    }

    fn sends(&self) -> bool {
        matches!(self.call.nr, libc::SYS_sendto | libc::SYS_sendmsg)
    }

    fn request(&self) -> Result<SocketRequest, Errno> {
        let (tid, most) = (self.call.tid, (self.length - self.done) as u32);
        if !self.sends() {
            let peeks = flags_of(self.call) & libc::MSG_PEEK != 0;
            return Ok(if peeks {
                SocketRequest::Receive { most, peeks }
            } else {
                SocketRequest::ReceivePart { most }
            });
        }
        let mut bytes = Vec::new();
        for (address, length) in rest_of(&self.buffers, self.done, MOST) {
            let start = bytes.len();
            bytes.resize(start + length, 0);
            memory::read(tid, address, &mut bytes[start..]).map_err(|_| AT_HOME_ONLY)?;
        }
        Ok(SocketRequest::SendPart {
            sent: Sent { owner: inside(tid), person: person_of(tid), bytes },
            is_all: self.length <= MOST,
        })
    }

    /// Takes in home's answer to [`Transfer::request`].
    fn advance(&mut self, reply: &Reply) -> Result<Next, Errno> {
        let (call, left) = (self.call, self.length - self.done);
        if self.sends() {
            let sent = left.min(reply.result as u64);
            self.done += sent;
            return Ok(if sent == left {
                Next::End
            } else if sent == MOST {
                Next::Part
            } else {
                Next::Wait
            });
        }
        let mut bytes = &reply.bytes[..];
        for (address, length) in rest_of(&self.buffers, self.done, bytes.len() as u64) {
            memory::write(call.tid, address, &bytes[..length])?;
            (bytes, self.done) = (&bytes[length..], self.done + length as u64);
        }
        if call.nr == libc::SYS_recvmsg {
            memory::write(call.tid, call.args[1] + CONTROL_LENGTH_AT, &[0; 8])?;
            memory::write(
                call.tid,
                call.args[1] + FLAGS_AT,
                &(flags_of(call) & libc::MSG_CMSG_CLOEXEC).to_le_bytes(),
            )?;
        }
        // A program that gets less than its room may take the stream for empty.
        Ok(if reply.result == 1 && self.done < self.length.min(MOST_PINNED) { Next::Part } else { Next::End })
    }

    /// The call's answer: the bytes that it has moved, if there are any.
    fn answer_or(&self, other: Answer) -> Answer {
        if self.done > 0 { Answer::Value(self.done as i64) } else { other }
    }
}

impl Shared {
    /// Decides about a call whose socket is an open file of home's.
    pub(super) fn on_home_socket(&self, call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
        let handle = match descriptors::handle_of(guest, call.args[0]) {
            Ok(handle) => handle,
            Err(outcome) => return outcome,
        };
        let outcome = match Transfer::of(call) {
            Some(transfer) => self.transfer(handle, transfer),
            None => self.ask_about_socket(handle, call),
        };
        outcome.unwrap_or_else(|| Outcome::Retreat(format!("{name} on a socket to a process at home")))
    }

    /// Home's answer. `ENOLINK`: home cannot be asked. `EINTR`: it must be asked again.
    fn ask_socket(&self, handle: u64, request: SocketRequest) -> Result<Reply, Errno> {
        let reply = self.hooks.ask(Question::Socket { handle, request }).map_err(|_| Errno::ENOLINK)?;
        if reply.result < 0 { Err(errno_of(reply.result)) } else { Ok(reply) }
    }

    /// Carries out a call that may be repeated. `None`: it must be made at home.
    fn ask_about_socket(&self, handle: u64, call: &Call) -> Option<Outcome> {
        let (request, mut sleep) = (request_of(call), Sleep::new(self, call, None));
        loop {
            match self.ask_socket(handle, request.clone()) {
                // `ENOSYS`: home is too old for the request.
                Err(AT_HOME_ONLY | Errno::ENOSYS) => return None,
                Err(Errno::ENOLINK) => return Some(Outcome::Again),
                Err(Errno::EINTR) => sleep.pause(),
                reply => {
                    return Some(self.once(call, || {
                        Outcome::Answer(
                            reply
                                .and_then(|reply| finish(call, &reply))
                                .map_or_else(Answer::Error, Answer::Value),
                        )
                    }));
                }
            }
        }
    }

    /// Carries out a transfer, part by part. `None`: it must be made at home.
    ///
    /// A call that has moved bytes must never be repeated. So it is answered here, as long as `sleep` tells a freeze of them.
    fn transfer(&self, handle: u64, mut transfer: Transfer<'_>) -> Option<Outcome> {
        let call = transfer.call;
        let (mut sleep, mut pinned) = (Sleep::new(self, call, None), None);
        let answer = loop {
            pinned = pinned.or_else(|| self.pin(call));
            if pinned.is_none() {
                return Some(Outcome::Nothing);
            }
            let reply = match transfer.request().and_then(|request| self.ask_socket(handle, request)) {
                Err(Errno::ENOSYS) => {
                    transfer.request().and_then(|request| self.ask_socket(handle, request.whole()))
                }
                reply => reply,
            };
            let next = reply.and_then(|reply| transfer.advance(&reply));
            if matches!(next, Ok(Next::Part | Next::Wait)) {
                sleep.has_moved(transfer.done);
            }
            match next {
                Ok(Next::End) => break Answer::Value(transfer.done as i64),
                // A freeze would shorten a call that does not wait, whose program then takes the socket for full.
                Ok(Next::Part) => {
                    _ = pinned.take_if(|_| transfer.sends() && (transfer.done >= MOST_PINNED || waits(call)))
                }
                Ok(Next::Wait) | Err(Errno::EAGAIN)
                    if (transfer.sends() || transfer.done == 0) && waits(call) =>
                {
                    pinned = None;
                    match sleep.nap(transfer.answer_or(Answer::Interrupted)) {
                        Ok(()) => {}
                        Err(Outcome::Answer(answer)) => break answer,
                        Err(outcome) => return Some(outcome),
                    }
                }
                Err(Errno::EINTR) => {
                    pinned = None;
                    sleep.pause();
                }
                Err(AT_HOME_ONLY | Errno::ENOSYS) if transfer.done == 0 => return None,
                Err(Errno::ENOLINK) if transfer.done == 0 => return Some(Outcome::Again),
                other => break transfer.answer_or(Answer::Error(other.err().unwrap_or(Errno::EAGAIN))),
            }
        };
        pinned.or_else(|| self.pin(call)).into_iter().for_each(|pinned| pinned.answer(answer));
        Some(Outcome::Answered)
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

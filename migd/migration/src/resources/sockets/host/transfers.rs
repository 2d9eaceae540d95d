//! Sends and receives through a socket at home, part by part.

use crate::syscalls::caller::{array_at, bytes_at, person_of};
use crate::syscalls::deputy_calls::inside;
use crate::syscalls::sleep::Sleep;
use crate::syscalls::{Outcome, Supervision, errno_of};
use linux::process_vm as memory;
use linux::seccomp::{Answer, Call};
use machine::process;
use net::datagrams::Extras;
use net::requests::{Question, Received, Sent, SocketRequest, Waited};
use nix::errno::Errno;
use wire::session::{AT_HOME_ONLY, Reply};

/// Most bytes that are sent through home in one request.
const MOST: u64 = 1 << 16;

/// Most bytes that a call moves while it holds freezes up. No socket's usual buffer has more.
const MOST_PINNED: u64 = 8 << 20;

/// Places in `struct msghdr`, and in `struct mmsghdr` around it.
const NAME_LENGTH_AT: u64 = 8;

const CONTROL_LENGTH_AT: u64 = 40;

const FLAGS_AT: u64 = 48;

const SENT_AT: u64 = 56;

fn words_at(call: &Call, address: u64, count: u64) -> Option<Vec<u64>> {
    let bytes = bytes_at(call, address, 8 * count as usize).ok()?;
    Some(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect())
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

/// A call that sends or receives plain bytes.
pub struct Transfer<'a> {
    call: &'a Call,
    flags: i32,
    /// Address and length of each buffer.
    buffers: Vec<[u64; 2]>,
    /// The place of the other side's address, or 0. For a send its length follows, and for a receive the place of that.
    peer: [u64; 2],
    /// The place and the length of the control messages.
    control: [u64; 2],
    /// The bytes of all buffers, and those that have been moved.
    length: u64,
    done: u64,
}

/// The step after a part of a transfer.
enum Next {
    /// The call ends with this result.
    End(u64),
    Part,
    Wait,
}

impl Transfer<'_> {
    /// `None`: the call is of another kind, or sends more than bytes. Of several messages, only the first one is sent.
    pub fn of(call: &Call) -> Option<Transfer<'_>> {
        Transfer::with_control(call)
            .filter(|transfer| transfer.control[1] == 0 || call.nr == libc::SYS_recvmsg)
    }

    /// Like [`Transfer::of`], also for a call that sends control messages.
    pub fn with_control(call: &Call) -> Option<Transfer<'_>> {
        let flags =
            call.args[if matches!(call.nr, libc::SYS_sendmsg | libc::SYS_recvmsg) { 2 } else { 3 }] as i32;
        let waits_for_all = if flags & libc::MSG_PEEK == 0 { libc::MSG_WAITALL } else { 0 };
        let (known, most) = match call.nr {
            libc::SYS_sendto | libc::SYS_sendmsg => (libc::MSG_MORE, 1 << 30),
            libc::SYS_sendmmsg if call.args[2] as u32 > 0 => (0, MOST),
            libc::SYS_recvfrom | libc::SYS_recvmsg => {
                (libc::MSG_PEEK | libc::MSG_CMSG_CLOEXEC | waits_for_all, 1 << 30)
            }
            _ => return None,
        };
        let (buffers, peer, control) = match call.nr {
            libc::SYS_sendto | libc::SYS_recvfrom => {
                (vec![[call.args[1], call.args[2]]], [call.args[4], call.args[5]], [0; 2])
            }
            _ => match words_at(call, call.args[1], 6)?[..] {
                [name, length, list, count @ 1..=1024, control_at, control] => {
                    let length =
                        if call.nr == libc::SYS_recvmsg { call.args[1] + NAME_LENGTH_AT } else { length };
                    (
                        words_at(call, list, 2 * count)?.as_chunks().0.to_vec(),
                        [name, length],
                        [control_at, control],
                    )
                }
                _ => return None,
            },
        };
        let length = length_of(&buffers);
        let is_known = flags & !(known | libc::MSG_NOSIGNAL | libc::MSG_DONTWAIT) == 0;
        (is_known && length < most).then_some(Transfer {
            call,
            flags,
            buffers,
            peer,
            control,
            length,
            done: 0,
        })
    }

    fn sends(&self) -> bool {
        !matches!(self.call.nr, libc::SYS_recvfrom | libc::SYS_recvmsg)
    }

    /// Whether the call waits for room, or for bytes.
    fn waits(&self) -> bool {
        self.flags & libc::MSG_DONTWAIT == 0 && blocks(self.call)
    }

    /// Whether the call goes on waiting when it has moved some bytes.
    fn wants_all(&self) -> bool {
        self.sends() || self.flags & libc::MSG_WAITALL != 0
    }

    /// The bytes and the extras of a call that sends one whole datagram to an address.
    pub fn datagram(&self) -> Option<(Vec<u8>, Extras)> {
        const MOST_CONTROL: u64 = 512;
        let [at, length] = self.control;
        (self.peer[0] != 0
            && self.length <= MOST
            && self.flags & libc::MSG_MORE == 0
            && length <= MOST_CONTROL)
            .then_some(())?;
        let control = if length == 0 { Vec::new() } else { bytes_at(self.call, at, length as usize).ok()? };
        self.next_bytes().ok().zip(Extras::read(&control))
    }

    /// The result of such a call, which home has made.
    pub fn finish(&mut self, reply: Reply) -> Result<i64, Errno> {
        self.advance(reply)
            .map(|next| if let Next::End(result) = next { result as i64 } else { self.done as i64 })
    }

    fn next_bytes(&self) -> Result<Vec<u8>, Errno> {
        let mut bytes = Vec::new();
        for (address, length) in rest_of(&self.buffers, self.done, MOST) {
            let start = bytes.len();
            bytes.resize(start + length, 0);
            memory::read(self.call.tid, address, &mut bytes[start..]).map_err(|_| AT_HOME_ONLY)?;
        }
        Ok(bytes)
    }

    /// The request that sends the next bytes.
    fn request(&self) -> Result<SocketRequest, Errno> {
        let (tid, bytes) = (self.call.tid, self.next_bytes()?);
        // A datagram may be put together by several calls.
        let is_all = self.length <= MOST && self.flags & libc::MSG_MORE == 0;
        match self.peer {
            [0, _] => Ok(SocketRequest::SendPart {
                sent: Sent { owner: inside(tid), person: person_of(tid), bytes },
                is_all,
                is_rest: self.done > 0,
            }),
            [at, length] => match address_at(self.call, at, length) {
                Some(to) if is_all => Ok(SocketRequest::SendTo { bytes, to }),
                _ => Err(AT_HOME_ONLY),
            },
        }
    }

    /// Takes in home's answer to [`Transfer::request`].
    fn advance(&mut self, reply: Reply) -> Result<Next, Errno> {
        let sent = (self.length - self.done).min(reply.result as u64);
        if self.call.nr == libc::SYS_sendmmsg {
            let told =
                memory::write(self.call.tid, self.call.args[1] + SENT_AT, &(sent as u32).to_le_bytes());
            return told.map(|()| Next::End(1));
        }
        self.done += sent;
        Ok(match sent {
            _ if self.done == self.length => Next::End(self.done),
            MOST => Next::Part,
            _ => Next::Wait,
        })
    }

    /// Gives the caller what home has received.
    fn take(&mut self, got: Received) -> Result<Next, Errno> {
        let (call, mut bytes) = (self.call, &got.bytes[..]);
        for (address, length) in rest_of(&self.buffers, self.done, bytes.len() as u64) {
            memory::write(call.tid, address, &bytes[..length])?;
            (bytes, self.done) = (&bytes[length..], self.done + length as u64);
        }
        if let [at @ 1..=u64::MAX, length_at] = self.peer {
            give_address(call, at, length_at, &got.from)?;
        }
        if call.nr == libc::SYS_recvmsg {
            let cut = if got.datagram > Some(self.done as u32) { libc::MSG_TRUNC } else { 0 };
            memory::write(call.tid, call.args[1] + CONTROL_LENGTH_AT, &[0; 8])?;
            memory::write(
                call.tid,
                call.args[1] + FLAGS_AT,
                &(self.flags & libc::MSG_CMSG_CLOEXEC | cut).to_le_bytes(),
            )?;
        }
        let goes_on = got.datagram.is_none() && !got.bytes.is_empty() && self.done < self.length;
        Ok(match got.has_more {
            // A program that gets less than its room may take the stream for empty.
            true if goes_on && (self.done < MOST_PINNED || self.wants_all()) => Next::Part,
            false if goes_on && self.wants_all() => Next::Wait,
            _ => Next::End(self.done),
        })
    }

    /// The call's answer if it has moved bytes.
    fn part(&self) -> Option<Answer> {
        (self.done > 0).then_some(Answer::Value(self.done as i64))
    }
}

fn receive_part(calls: &Supervision, handle: u64, transfer: &Transfer<'_>) -> Result<Received, Errno> {
    let (most, peeks) = ((transfer.length - transfer.done) as u32, transfer.flags & libc::MSG_PEEK != 0);
    Received::of(ask_socket(calls, handle, SocketRequest::ReceiveFrom { most, peeks })?).ok_or(Errno::EIO)
}

/// Carries out a transfer. `None`: it must be made at home.
///
/// A call that has moved bytes must never be repeated. So it is answered here, as long as `sleep` tells a freeze of them.
pub fn transfer(calls: &Supervision, handle: u64, mut transfer: Transfer<'_>) -> Option<Outcome> {
    let call = transfer.call;
    let (mut sleep, mut pinned) = (Sleep::new(calls, call, None), None);
    let answer = loop {
        pinned = pinned.or_else(|| calls.pin(call));
        if pinned.is_none() {
            return Some(Outcome::Nothing);
        }
        let next = match transfer.sends() {
            true => transfer
                .request()
                .and_then(|request| ask_socket(calls, handle, request))
                .and_then(|reply| transfer.advance(reply)),
            false => receive_part(calls, handle, &transfer).and_then(|got| transfer.take(got)),
        };
        if matches!(next, Ok(Next::Part | Next::Wait)) {
            sleep.has_moved(transfer.done);
        }
        let or_error = |errno| transfer.part().unwrap_or(Answer::Error(errno));
        match next {
            Ok(Next::End(result)) => break Answer::Value(result as i64),
            // A freeze would shorten a call that does not wait, whose program then takes the socket for full.
            Ok(Next::Part) => {
                _ = pinned
                    .take_if(|_| transfer.wants_all() && (transfer.done >= MOST_PINNED || transfer.waits()))
            }
            Ok(Next::Wait) | Err(Errno::EAGAIN)
                if (transfer.wants_all() || transfer.done == 0) && transfer.waits() =>
            {
                pinned = None;
                match await_socket(calls, handle, transfer.sends(), &mut sleep, transfer.part()) {
                    Ok(true) => {}
                    Ok(false) => break or_error(Errno::EAGAIN),
                    Err(Outcome::Answer(answer)) => break answer,
                    Err(outcome) => return Some(outcome),
                }
            }
            Err(Errno::EINTR) => {
                pinned = None;
                sleep.pause();
            }
            Err(AT_HOME_ONLY) if transfer.done == 0 => return None,
            Err(Errno::ENOLINK) if transfer.done == 0 => return Some(Outcome::Again),
            other => break or_error(other.err().unwrap_or(Errno::EAGAIN)),
        }
    };
    pinned.or_else(|| calls.pin(call)).into_iter().for_each(|pinned| pinned.answer(answer));
    Some(Outcome::Answered)
}

/// The address of this length in a caller's memory. No option that home sets is longer than an address.
pub fn address_at(call: &Call, at: u64, length: u64) -> Option<Vec<u8>> {
    let length = Some(length as u32 as usize).filter(|&it| it <= size_of::<libc::sockaddr_storage>())?;
    bytes_at(call, at, length).ok()
}

/// The room that a caller names at this place.
pub fn room_at(call: &Call, at: u64) -> Result<u32, Errno> {
    u32::try_from(i32::from_le_bytes(array_at(call, at)?)).map_err(|_| Errno::EINVAL)
}

/// Gives the caller an address, as far as it has room. The length is told in full.
pub fn give_address(call: &Call, at: u64, length_at: u64, address: &[u8]) -> Result<(), Errno> {
    memory::write(call.tid, at, &address[..address.len().min(room_at(call, length_at)? as usize)])?;
    memory::write(call.tid, length_at, &(address.len() as u32).to_le_bytes())
}

/// Whether the descriptor of a call lacks `O_NONBLOCK`.
pub fn blocks(call: &Call) -> bool {
    process::info_of(call.tid, call.args[0] as i32).map_or(0, |info| info.flags) as i32 & libc::O_NONBLOCK
        == 0
}

/// Home's answer. `ENOLINK`: home cannot be asked. `EINTR`: it must be asked again.
pub fn ask_socket(calls: &Supervision, handle: u64, request: SocketRequest) -> Result<Reply, Errno> {
    let reply = calls.hooks.ask(Question::Socket { handle, request }).map_err(|_| Errno::ENOLINK)?;
    if reply.result < 0 { Err(errno_of(reply.result)) } else { Ok(reply) }
}

/// Waits until a call is worth another attempt. `false`: the socket's time-out is over. `part`: the answer of a call that has
/// moved bytes. An error: a signal has ended the call.
pub fn await_socket(
    calls: &Supervision,
    handle: u64,
    sends: bool,
    sleep: &mut Sleep<'_>,
    part: Option<Answer>,
) -> Result<bool, Outcome> {
    let mut interrupted = Answer::Interrupted;
    loop {
        sleep.lie_down(part.unwrap_or(interrupted))?;
        let Ok(reply) = calls.aside(|| ask_socket(calls, handle, SocketRequest::Await { sends })) else {
            sleep.pause();
            return Ok(true);
        };
        let Waited { is_ready, time_out } = reply.into();
        if is_ready || !sleep.goes_on() {
            return Ok(true);
        }
        if let Some(time_out) = time_out {
            if sleep.time() >= Some(time_out) {
                return Ok(false);
            }
            // `SA_RESTART` does not repeat a call with a time-out (signal(7)).
            interrupted = Answer::InterruptedForGood;
        }
    }
}

//! Sockets that are at home: streams, listeners, connections to others, and clients of a system log (`home/sockets.rs`).
//!
//! A guest reads, writes and polls such a socket like a pipe of home's. To the kernel here it is no socket, so all calls
//! on sockets are told in such a house. Home answers the usual ones, and the job goes there for the others.

mod connections;
mod requests;
mod transfers;

pub use requests::{NewSocket, Received, Sent, SocketRequest, Waited};

use super::errands::AT_HOME_ONLY;
use super::sleep::Sleep;
use super::{Outcome, Shared, descriptors, errno_of, memory, own_locks};
use crate::messages::session::{Question, Reply};
use checkpoint::image::sockets::SocketOption;
use linux::proc;
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use std::os::fd::BorrowedFd;
use transfers::Transfer;

/// The address of this length in a caller's memory. No option that home sets is longer than an address.
fn address_at(call: &Call, at: u64, length: u64) -> Option<Vec<u8>> {
    let mut bytes =
        vec![0; Some(length as u32 as usize).filter(|&it| it <= size_of::<libc::sockaddr_storage>())?];
    memory::read(call.tid, at, &mut bytes).ok().map(|()| bytes)
}

/// The room that a caller names at this place.
fn room_at(call: &Call, at: u64) -> Result<u32, Errno> {
    let mut room = [0; 4];
    memory::read(call.tid, at, &mut room)?;
    u32::try_from(i32::from_le_bytes(room)).map_err(|_| Errno::EINVAL)
}

/// Gives the caller an address, as far as it has room. The length is told in full.
fn give_address(call: &Call, at: u64, length_at: u64, address: &[u8]) -> Result<(), Errno> {
    memory::write(call.tid, at, &address[..address.len().min(room_at(call, length_at)? as usize)])?;
    memory::write(call.tid, length_at, &(address.len() as u32).to_le_bytes())
}

/// Whether the descriptor of a call lacks `O_NONBLOCK`.
fn blocks(call: &Call) -> bool {
    own_locks::info_of(call.tid, call.args[0] as i32).map_or(0, |info| info.flags) as i32 & libc::O_NONBLOCK
        == 0
}

/// The request for a call that neither sends nor receives. `None`: home cannot make the call.
fn request_of(call: &Call) -> Option<SocketRequest> {
    let (level, name) = (call.args[1] as i32, call.args[2] as i32);
    Some(match call.nr {
        libc::SYS_getsockname => SocketRequest::Name,
        libc::SYS_getpeername => SocketRequest::PeerName,
        libc::SYS_connect => SocketRequest::Connect(address_at(call, call.args[1], call.args[2])?),
        libc::SYS_getsockopt => {
            SocketRequest::Option { level, name, room: room_at(call, call.args[4]).ok()? }
        }
        libc::SYS_setsockopt => SocketRequest::SetOption(SocketOption {
            level,
            name,
            value: address_at(call, call.args[3], call.args[4])?,
        }),
        libc::SYS_shutdown => SocketRequest::Shutdown(call.args[1] as i32),
        _ => return None,
    })
}

fn link_of(call: &Call) -> Vec<u8> {
    proc::link(call.tid, &format!("fd/{}", call.args[0] as i32)).unwrap_or_default()
}

impl Shared {
    /// Whether the socket of a call is an open file of home's. The balancer learns what the calls on other sockets cost.
    pub(super) fn names_file_of_home(&self, call: &Call) -> bool {
        self.hooks.view().inspect(|view| view.count_call());
        link_of(call).starts_with(b"/") && descriptors::concerns_home(call)
    }

    /// Decides about a call whose socket is an open file of home's.
    pub(super) fn on_home_socket(&self, call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
        // To ask the file itself takes two further threads.
        let named = homefs::handle_at(&link_of(call));
        let handle = match named.map_or_else(|| descriptors::handle_of(guest, call.args[0]), Ok) {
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

    /// Carries out a call that moves no bytes. `None`: it must be made at home.
    fn ask_about_socket(&self, handle: u64, call: &Call) -> Option<Outcome> {
        let request = request_of(call).unwrap_or(SocketRequest::Other);
        let mut sleep = Sleep::new(self, call, None);
        loop {
            let pinned = request.happens_once().then(|| self.pin(call)).flatten();
            if request.happens_once() && pinned.is_none() {
                return Some(Outcome::Nothing);
            }
            match self.ask_socket(handle, request.clone()) {
                Err(AT_HOME_ONLY) => return None,
                Err(Errno::ENOLINK) => return Some(Outcome::Again),
                Err(Errno::EINTR) => {
                    drop(pinned);
                    sleep.pause();
                }
                Err(errno @ (Errno::EINPROGRESS | Errno::EALREADY)) if blocks(call) => {
                    drop(pinned);
                    match self.await_socket(handle, true, &mut sleep, None) {
                        Ok(true) => {}
                        Ok(false) => return Some(Outcome::Answer(Answer::Error(errno))),
                        Err(outcome) => return Some(outcome),
                    }
                }
                reply => {
                    if let Some(pinned) = pinned.or_else(|| self.pin(call)) {
                        let result = reply.and_then(|reply| finish(call, &reply));
                        pinned.answer(result.map_or_else(Answer::Error, Answer::Value));
                    }
                    return Some(Outcome::Answered);
                }
            }
        }
    }

    /// Waits until a call is worth another attempt. `false`: the socket's time-out is over. `part`: the answer of a call that has
    /// moved bytes. An error: a signal has ended the call.
    fn await_socket(
        &self,
        handle: u64,
        sends: bool,
        sleep: &mut Sleep<'_>,
        part: Option<Answer>,
    ) -> Result<bool, Outcome> {
        let mut interrupted = Answer::Interrupted;
        loop {
            sleep.lie_down(part.unwrap_or(interrupted))?;
            let Ok(reply) = self.aside(|| self.ask_socket(handle, SocketRequest::Await { sends })) else {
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
}

/// Gives the caller the bytes of home's answer, and returns the call's result.
fn finish(call: &Call, reply: &Reply) -> Result<i64, Errno> {
    match call.nr {
        libc::SYS_getsockname | libc::SYS_getpeername => {
            give_address(call, call.args[1], call.args[2], &reply.bytes)?
        }
        libc::SYS_getsockopt => {
            let given = reply.bytes.len().min(room_at(call, call.args[4])? as usize);
            give_address(call, call.args[3], call.args[4], &reply.bytes[..given])?;
        }
        _ => {}
    }
    Ok(reply.result)
}

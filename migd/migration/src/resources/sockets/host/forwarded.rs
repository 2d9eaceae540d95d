//! Sockets that are at home: streams, listeners, connections to others, and clients of a system log (`resources/sockets/home.rs`).
//!
//! A guest reads, writes and polls such a socket like a pipe of home's. To the kernel here it is no socket, so all calls
//! on sockets are told in such a sandbox. Home answers the usual ones, and the job goes there for the others.

use super::transfers::{self, Transfer, address_at, ask_socket, await_socket, blocks, give_address, room_at};
use crate::syscalls::sleep::Sleep;
use crate::syscalls::{Outcome, Supervision, descriptors};
use checkpoint::image::sockets::SocketOption;
use linux::proc;
use linux::seccomp::{Answer, Call};
use net::requests::SocketRequest;
use nix::errno::Errno;
use std::os::fd::BorrowedFd;
use wire::session::{AT_HOME_ONLY, Reply};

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

/// The name of a call's first argument in `/proc`.
pub fn link_of(call: &Call) -> Vec<u8> {
    proc::link(call.tid, &format!("fd/{}", call.args[0] as i32)).unwrap_or_default()
}

/// Whether the socket of a call is an open file of home's. The balancer learns what the calls on other sockets cost.
pub fn names_file_of_home(calls: &Supervision, call: &Call, link: &[u8]) -> bool {
    calls.hooks.view().inspect(|view| view.count_call());
    link.starts_with(b"/") && descriptors::concerns_home(call)
}

/// Decides about a call whose socket is an open file of home's.
pub fn on_home_socket(calls: &Supervision, call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
    // To ask the file itself takes two further threads.
    let named = homefs::handle_at(&link_of(call));
    match named.map_or_else(|| descriptors::handle_of(guest, call.args[0]), Ok) {
        Ok(handle) => on_handle(calls, call, name, handle),
        Err(outcome) => outcome,
    }
}

/// Has home make a call on the socket that has a handle.
pub fn on_handle(calls: &Supervision, call: &Call, name: &str, handle: u64) -> Outcome {
    let outcome = match Transfer::of(call) {
        Some(transfer) => transfers::transfer(calls, handle, transfer),
        None => ask_about_socket(calls, handle, call),
    };
    outcome.unwrap_or_else(|| Outcome::Retreat(format!("{name} on a socket to a process at home")))
}

/// Carries out a call that moves no bytes. `None`: it must be made at home.
fn ask_about_socket(calls: &Supervision, handle: u64, call: &Call) -> Option<Outcome> {
    let request = request_of(call).unwrap_or(SocketRequest::Other);
    let mut sleep = Sleep::new(calls, call, None);
    loop {
        let pinned = request.happens_once().then(|| calls.pin(call)).flatten();
        if request.happens_once() && pinned.is_none() {
            return Some(Outcome::Nothing);
        }
        match ask_socket(calls, handle, request.clone()) {
            Err(AT_HOME_ONLY) => return None,
            Err(Errno::ENOLINK) => return Some(Outcome::Again),
            Err(Errno::EINTR) => {
                drop(pinned);
                sleep.pause();
            }
            Err(errno @ (Errno::EINPROGRESS | Errno::EALREADY)) if blocks(call) => {
                drop(pinned);
                match await_socket(calls, handle, true, &mut sleep, None) {
                    Ok(true) => {}
                    Ok(false) => return Some(Outcome::error(errno)),
                    Err(outcome) => return Some(outcome),
                }
            }
            reply => {
                if let Some(pinned) = pinned.or_else(|| calls.pin(call)) {
                    let result = reply.and_then(|reply| finish(call, &reply));
                    pinned.answer(result.map_or_else(Answer::Error, Answer::Value));
                }
                return Some(Outcome::Answered);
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

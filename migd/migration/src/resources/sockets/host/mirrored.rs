//! The calls of guests that concern [mirrors](net::mirror). Reads, writes and polls are never reported.

use super::internet::carries_option;
use super::transfers::address_at;
use super::{Context, connections};
use crate::syscalls::caller::array_at;
use crate::syscalls::policy::What;
use crate::syscalls::sleep::Sleep;
use crate::syscalls::{Outcome, Verdict, errno_of};
use checkpoint::image::codec;
use checkpoint::image::sockets::SocketOption;
use linux::seccomp::{Answer, Call};
use linux::{socket, socket_address as address};
use net::mirror::host::{Found, Mirrors};
use net::mirror::{Description, Ends, options};
use net::requests::Question;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::os::fd::BorrowedFd;
use wire::session::AT_HOME_ONLY;

/// The mirror that is the first argument of a call.
pub fn of_call(call: &Call, mirrors: &Mirrors) -> Option<Found> {
    at_link(&super::forwarded::link_of(call), mirrors)
}

/// The mirror that has this name in `/proc`.
pub fn at_link(link: &[u8], mirrors: &Mirrors) -> Option<Found> {
    mirrors.find(str::from_utf8(link.strip_prefix(b"socket:[")?.strip_suffix(b"]")?).ok()?.parse().ok()?)
}

/// Looks at a call on a mirror. `None`: it is decided like that on any other socket.
pub fn screen(call: &Call, what: What, found: Found, mirrors: &Mirrors) -> Option<Verdict> {
    let (level, name) = (call.args[1] as i32, call.args[2] as i32);
    let needs_home = match call.nr {
        libc::SYS_setsockopt => return Some(Verdict::Now(set_option(call, found, mirrors))),
        libc::SYS_getsockname | libc::SYS_getpeername => found.has_other_names,
        libc::SYS_getsockopt if found.is_unix => {
            [libc::SO_PEERCRED, libc::SO_PEERNAME, libc::SO_PEERSEC, libc::SO_PEERGROUPS, libc::SO_PEERPIDFD]
                .contains(&name)
        }
        libc::SYS_getsockopt => !options::is_known_to_mirror(level, name),
        libc::SYS_sendmsg | libc::SYS_sendmmsg if found.is_unix && has_control_messages(call) => {
            return Some(Verdict::Now(Outcome::Retreat(
                "a descriptor that it sends to a process at home".into(),
            )));
        }
        libc::SYS_bind if found.is_unix => {
            return Some(Verdict::Now(Outcome::Retreat("bind of a socket to a process at home".into())));
        }
        libc::SYS_connect if !found.is_unix => return None,
        _ => false,
    };
    Some(if needs_home { Verdict::Ask(what) } else { Verdict::NATIVE })
}

fn has_control_messages(call: &Call) -> bool {
    /// The place of `msg_controllen`, and the size of `struct mmsghdr`.
    const LENGTH_AT: u64 = 40;
    const HEADER: u64 = 64;
    let count =
        if call.nr == libc::SYS_sendmsg { 1 } else { (call.args[2] & 0xffff_ffff).min(super::MAX_MESSAGES) };
    (0..count).any(|index| {
        array_at(call, call.args[1].wrapping_add(index * HEADER + LENGTH_AT))
            .is_ok_and(|length| length != [0; 8])
    })
}

fn set_option(call: &Call, found: Found, mirrors: &Mirrors) -> Outcome {
    let at_home = || Outcome::Retreat("setsockopt".into());
    let value = address_at(call, call.args[3], call.args[4]).filter(|value| value.len() >= size_of::<i32>());
    let Some(value) = value.filter(|_| carries_option(call)) else { return at_home() };
    let option = SocketOption { level: call.args[1] as i32, name: call.args[2] as i32, value };
    if !options::may_be_set(&option) {
        return at_home();
    }
    let is_only_for_home = !found.is_unix && options::is(&option, libc::SOL_SOCKET, libc::SO_RCVBUF);
    mirrors.set_option(found.id, option);
    if is_only_for_home { Outcome::Answer(Answer::Value(0)) } else { Outcome::NATIVE }
}

/// Connects a guest's stream socket through a real one at home. `None`: the job must go home for that.
pub fn connect(call: &Call, copy: BorrowedFd<'_>, context: &Context<'_>) -> Option<Outcome> {
    let (calls, mirrors) = (context.calls, &context.sockets.mirrors);
    // The address of a mirror whose first attempt has failed was home's choice.
    let wanted = connections::describe(call, copy, of_call(call, mirrors).is_some())
        .filter(|it| it.kind == libc::SOCK_STREAM)?;
    let peer = address_at(call, call.args[1], call.args[2])?;
    if wanted.family != libc::AF_UNIX
        && super::internet::read_address(&peer).is_none_or(|to| address::is_scoped(to.ip()))
    {
        return None;
    }
    let (own, mut sleep) = (mirrors.options_of(copy).ok()?, Sleep::new(calls, call, None));
    loop {
        let Some(pinned) = calls.pin(call) else { return Some(Outcome::Nothing) };
        let Ok(reply) = calls.hooks.ask(Question::Connect(wanted.clone(), peer.clone())) else {
            return Some(Outcome::Again);
        };
        let answer = match errno_of(reply.result) {
            _ if reply.result >= 0 => {
                let Description { ends, .. } = codec::decode(&reply.bytes).ok()?;
                let blocks =
                    || fcntl(copy, FcntlArg::F_GETFL).is_ok_and(|flags| flags & libc::O_NONBLOCK == 0);
                match mirrors.connect(reply.result as u64, copy, ends, &own) {
                    Err(errno) => Answer::Error(errno),
                    Ok(()) if ends.is_none() => Answer::Value(0),
                    // The kernel waits for an attempt that has begun, and tells its result.
                    Ok(()) if blocks() => Answer::Continue,
                    Ok(()) => Answer::Error(Errno::EINPROGRESS),
                }
            }
            Errno::EINTR => {
                drop(pinned);
                sleep.pause();
                continue;
            }
            // `ESRCH`: home does not know the guest in whose name it was asked.
            AT_HOME_ONLY | Errno::ESRCH | Errno::EADDRINUSE => return None,
            refusal => Answer::Error(refusal),
        };
        return Some(pinned.end(answer));
    }
}

/// Whether a socket of TCP is connected, is being connected, or has yet to tell how that has ended. Its kernel answers connect(2).
pub fn has_peer(copy: BorrowedFd<'_>) -> bool {
    socket::number(copy, libc::SOL_SOCKET, libc::SO_TYPE) == Ok(libc::SOCK_STREAM) && Ends::of(copy).is_some()
}

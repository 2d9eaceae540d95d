//! New sockets of guests for Unix datagrams to programs at home, and for questions to home's kernel.
//!
//! Only the call that connects tells that a socket leads out of the job. Home then makes a socket like it, which takes the
//! place of the guest's own.

use super::{devices, forwarded, unix};
use crate::syscalls::caller::person_of;
use crate::syscalls::deputy_calls::inside;
use crate::syscalls::sleep::Sleep;
use crate::syscalls::{Outcome, Supervision, descriptors, errno_of};
use checkpoint::dump::sockets::options::{self, SO_BUF_LOCK};
use checkpoint::image::sockets::SocketOption;
use linux::fd::pidfd_getfd;
use linux::seccomp::{Answer, Call};
use linux::{proc, socket, socket_message};
use machine::process;
use net::requests::{NewSocket, Question};
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::OnceLock;
use wire::session::AT_HOME_ONLY;

/// Makes a call that reaches out of the job through a new socket at home. `None`: the job must go home for it.
pub fn connect_through_home(
    calls: &Supervision,
    call: &Call,
    name: &str,
    guest: BorrowedFd<'_>,
) -> Option<Outcome> {
    let fd = call.args[0] as i32;
    let old = pidfd_getfd(guest, fd).ok()?;
    let is_served = |wanted: &NewSocket| {
        wanted.family == libc::AF_NETLINK || (wanted.family, wanted.kind) == (libc::AF_UNIX, libc::SOCK_DGRAM)
    };
    let wanted = describe(call, old.as_fd(), false).filter(|wanted| {
        is_served(wanted) && (devices::is_of_glibc(call) || is_only_descriptor(calls, call.tid, fd))
    })?;
    let flags =
        process::info_of(call.tid, fd)?.flags as i32 & (libc::O_NONBLOCK | libc::O_CLOEXEC) | libc::O_RDWR;
    let mut sleep = Sleep::new(calls, call, None);
    loop {
        let Some(pinned) = calls.pin(call) else { return Some(Outcome::Nothing) };
        let Ok(reply) = calls.hooks.ask(Question::NewSocket(wanted.clone())) else {
            return Some(Outcome::Again);
        };
        match errno_of(reply.result) {
            _ if reply.result == 0 => {
                descriptors::replace(call, calls.listener.as_fd(), &reply.bytes, flags).ok()?;
                if wanted.family != libc::AF_UNIX {
                    break;
                }
                return Some(pinned.end(Answer::Value(0)));
            }
            Errno::EINTR => {}
            // `ESRCH`: home does not know the guest in whose name it was asked.
            AT_HOME_ONLY | Errno::ESRCH | Errno::EADDRINUSE => return None,
            refusal => return Some(Outcome::error(refusal)),
        }
        drop(pinned);
        sleep.pause();
    }
    devices::give_port_up(old);
    Some(forwarded::on_home_socket(calls, call, name, guest))
}

/// Whether no other descriptor and no epoll has the file of this descriptor. These would keep the old socket.
fn is_only_descriptor(calls: &Supervision, tid: i32, fd: i32) -> bool {
    let link = |pid, fd: i32| proc::link(pid, &format!("fd/{fd}")).ok();
    let (own, ino) = (link(tid, fd), process::info_of(tid, fd).and_then(|info| info.number("ino", 10)));
    let has_it = |pid: i32, fd: i32| match link(pid, fd) {
        Some(link) if link == b"anon_inode:[eventpoll]" => process::info_of(pid, fd)
            .is_some_and(|info| info.epoll_targets().iter().any(|(_, target)| Some(*target) == ino)),
        other => other == own,
    };
    let guests = calls.hooks.all_guests().into_iter();
    let holders = guests.flat_map(|pid| proc::fds(pid).into_iter().filter(move |&fd| has_it(pid, fd)));
    own.is_some() && holders.count() == 1
}

/// Describes the socket of a call. `None`: it is in use already, or home cannot make its like. `is_unbound`: its address does not count.
pub fn describe(call: &Call, copy: BorrowedFd<'_>, is_unbound: bool) -> Option<NewSocket> {
    let (tid, number) = (call.tid, |name| socket::number(copy, libc::SOL_SOCKET, name).ok());
    let (family, kind, own) = (number(libc::SO_DOMAIN)?, number(libc::SO_TYPE)?, socket::name(copy).ok()?);
    let new =
        |options, to| NewSocket { family, kind, options, to, owner: inside(tid), person: person_of(tid) };
    let is_unread = || kind != libc::SOCK_STREAM && socket_message::peek(copy, 0, 0).is_ok();
    if family == libc::AF_NETLINK {
        return (!is_unread()).then(|| new(Vec::new(), own));
    }
    let is_plain = [libc::SOCK_STREAM, libc::SOCK_DGRAM].contains(&kind)
        && [0, libc::IPPROTO_TCP, libc::IPPROTO_UDP].contains(&number(libc::SO_PROTOCOL)?);
    let has_address = !is_unbound && own.iter().skip(size_of::<libc::sa_family_t>()).any(|&byte| byte != 0);
    (is_plain && socket::peer_name(copy).is_err()).then_some(())?;
    let to = match (family, has_address) {
        (libc::AF_UNIX, false) => unix::name_at_home(call)?,
        (_, false) => Vec::new(),
        (libc::AF_INET | libc::AF_INET6, true) if number(libc::SO_ACCEPTCONN) == Some(0) => own,
        _ => return None,
    };
    let usual = usual_options(tid, family, kind)?;
    let mut options = options_of(copy, family, kind);
    options.retain(|one| !usual.contains(one) && (one.level, one.name) != (libc::SOL_SOCKET, SO_BUF_LOCK));
    for one in options
        .iter_mut()
        .filter(|one| matches!((one.level, one.name), (libc::SOL_SOCKET, libc::SO_SNDBUF | libc::SO_RCVBUF)))
    {
        // The kernel doubles these sizes when they are set (socket(7)).
        one.value = (u32::from_ne_bytes(*one.value.first_chunk()?) / 2).to_ne_bytes().into();
    }
    Some(new(options, to))
}

fn options_of(socket: BorrowedFd<'_>, family: i32, kind: i32) -> Vec<SocketOption> {
    if family == libc::AF_UNIX { options::read(socket) } else { options::of_internet(socket, family, kind) }
}

/// The options of a new socket in the sandbox. Each network namespace has values of its own.
fn usual_options(tid: i32, family: i32, kind: i32) -> Option<&'static Vec<SocketOption>> {
    static KNOWN: [OnceLock<Vec<SocketOption>>; 6] = [const { OnceLock::new() }; 6];
    let place = [libc::AF_INET, libc::AF_INET6, libc::AF_UNIX].iter().position(|&one| one == family)?;
    let known = &KNOWN[2 * place + usize::from(kind == libc::SOCK_STREAM)];
    let look = || {
        let new = socket::make(family, kind, 0)?;
        Ok(known.get_or_init(|| options_of(new.as_fd(), family, kind)))
    };
    known.get().or_else(|| super::in_network_of(tid, look).ok())
}

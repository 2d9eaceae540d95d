//! Sockets of IPv4 and IPv6. Guests that talk to each other do so through the loopback device of their sandbox.
//!
//! Home stands in for each address that a guest takes: a program at home can neither take it as well, nor connect to it
//! in vain (`migd/net/src/addresses/mod.rs`). What concerns others is done at home: a connection to another machine, or to a program of
//! home's ([`super::forwarded`]).

use super::{await_closes, devices, receiver, refusal, unix};
use crate::syscalls::caller::{bytes_at, person_of};
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::{Outcome, descriptors, errno_of};
use checkpoint::inspect::sockets::internet::{is_loopback, serves};
use linux::fd::pidfd_getfd;
use linux::seccomp::{Answer, Call};
use linux::{socket, socket_address as address};
use net::options::is_carried_option;
use net::own_addresses::OwnAddresses;
use net::requests::{AddressRequest, Endpoint, Question};
use nix::errno::Errno;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Options that decide whether an address can be taken.
const SHARING: [(i32, i32); 3] = [
    (libc::SOL_SOCKET, libc::SO_REUSEADDR),
    (libc::SOL_SOCKET, libc::SO_REUSEPORT),
    (libc::IPPROTO_IPV6, libc::IPV6_V6ONLY),
];

/// Longest address that the kernel takes (`struct sockaddr_storage`).
const MAX_ADDRESS: usize = 128;

/// How often another port is asked for, if the guests have the one that home has chosen.
const TRIES: usize = 8;

/// Whether a call makes a socket that can go along, or sends a message to the socket's own peer.
pub fn is_plainly_native(call: &Call) -> bool {
    match call.nr {
        libc::SYS_socket => is_carried(call),
        _ => matches!(receiver(call), Ok(None)) && devices::list_of(call).is_none(),
    }
}

/// Whether the option that a setsockopt(2) names goes along in a move.
pub fn carries_option(call: &Call) -> bool {
    is_carried_option(call.args[1] as i32, call.args[2] as i32)
}

/// Whether a reason for a retreat names a call that a new socket at home could serve.
pub fn needs_home_socket(reason: &str) -> bool {
    let reaches_out = |(call, to): (&str, &str)| call == "connect" || to.parse::<SocketAddr>().is_ok();
    reason == devices::LIST || reason.split_once(" to ").is_some_and(reaches_out)
}

/// Decides about a call on a socket.
pub fn decide(
    call: &Call,
    name: &str,
    guest: BorrowedFd<'_>,
    hooks: &dyn SupervisorHooks,
    own: &OwnAddresses,
) -> Outcome {
    if call.nr == libc::SYS_socket {
        return made(call, name, hooks);
    }
    // A file of home's is no socket, and closing a copy of it may be a request that this process serves itself.
    if descriptors::concerns_home(call) {
        return Outcome::NATIVE;
    }
    let copy = match pidfd_getfd(guest, call.args[0] as i32) {
        Ok(copy) => copy,
        Err(Errno::EMFILE | Errno::ENFILE) => return Outcome::Again,
        // The kernel gives the right error.
        Err(_) => return Outcome::NATIVE,
    };
    let number = |name| socket::number(copy.as_fd(), libc::SOL_SOCKET, name);
    let [Ok(family), Ok(kind), Ok(protocol)] =
        [libc::SO_DOMAIN, libc::SO_TYPE, libc::SO_PROTOCOL].map(number)
    else {
        return Outcome::NATIVE;
    };
    match family {
        libc::AF_INET | libc::AF_INET6 => {}
        libc::AF_NETLINK => return devices::on_route_socket(call, copy.as_fd(), hooks),
        libc::AF_UNIX => {
            return unix::decide(call, name, copy.as_fd(), kind, hooks, own).unwrap_or(Outcome::NATIVE);
        }
        _ => return Outcome::Retreat(name.into()),
    }
    let of = |name: Vec<u8>| {
        // A multipath socket of IPv4 tells options of IPv6 that it does not take.
        let known =
            SHARING.iter().filter(|(level, _)| *level != libc::IPPROTO_IPV6 || family == libc::AF_INET6);
        let sharing = known.filter_map(|&(level, name)| {
            Some((level, name, socket::number(copy.as_fd(), level, name).ok()?))
        });
        Endpoint { kind, protocol, name, sharing: sharing.collect(), file: None, person: person_of(call.tid) }
    };
    let outcome = match call.nr {
        libc::SYS_listen => listen(call, &copy, &of, hooks, own),
        libc::SYS_bind => at(call, (call.args[1], call.args[2] as u32 as usize)).map(|wanted| match wanted {
            Some(wanted) if is_loopback(wanted.ip()) => bind(&copy, family, wanted, &of, hooks, own),
            Some(_) => Outcome::Retreat(format!("{name} to an address of this machine")),
            None => Outcome::NATIVE,
        }),
        // Only a listener of multipath TCP can move. It gives clients of plain TCP plain connections.
        _ if protocol == libc::IPPROTO_MPTCP => Ok(Outcome::Retreat(format!("{name} of multipath TCP"))),
        _ => receiver(call).and_then(|receiver| {
            let Some(receiver) = receiver else { return Ok(Outcome::NATIVE) };
            Ok(match at(call, receiver)? {
                None => Outcome::NATIVE,
                Some(to) => reach(call, name, (family, kind, to), &of, hooks, own),
            })
        }),
    };
    outcome.unwrap_or(Outcome::NATIVE)
}

/// Whether the socket that a call makes can go along.
fn is_carried(call: &Call) -> bool {
    let [family, kind, protocol, ..] = call.args.map(|arg| arg as i32);
    matches!(family, libc::AF_INET | libc::AF_INET6)
        && matches!(
            (kind & !(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC), protocol),
            (libc::SOCK_STREAM, 0 | libc::IPPROTO_TCP) | (libc::SOCK_DGRAM, 0 | libc::IPPROTO_UDP)
        )
}

/// Decides about any other new socket.
fn made(call: &Call, name: &str, hooks: &dyn SupervisorHooks) -> Outcome {
    match (call.args[0] as i32, call.args[2] as i32) {
        (libc::AF_NETLINK, libc::NETLINK_ROUTE) => devices::on_new_socket(call, hooks),
        // Go listens with such a socket since version 1.24.
        (libc::AF_INET | libc::AF_INET6, libc::IPPROTO_MPTCP) => {
            Outcome::native_if(hooks.ask(Question::HasMultipath), 1, name)
        }
        _ => Outcome::Retreat(name.into()),
    }
}

/// The address in the guest's memory. `None`: it is no address of IPv4 or IPv6.
fn at(call: &Call, (at, length): (u64, usize)) -> Result<Option<SocketAddr>, Errno> {
    let bytes = bytes_at(call, at, length.min(MAX_ADDRESS))?;
    // The kernel accepts addresses that are followed by something else.
    let lengths = [size_of::<libc::sockaddr_in>(), size_of::<libc::sockaddr_in6>()];
    Ok(lengths.into_iter().find_map(|length| address::read(bytes.get(..length)?)))
}

/// Takes an address at home, and then here. The guest's socket is bound from outside, as home chooses the port.
fn bind(
    copy: &OwnedFd,
    family: i32,
    wanted: SocketAddr,
    of: &dyn Fn(Vec<u8>) -> Endpoint,
    hooks: &dyn SupervisorHooks,
    own: &OwnAddresses,
) -> Outcome {
    let Some(name) = address::write(family, wanted) else { return Outcome::NATIVE };
    // The kernel refuses a second address.
    if socket::name(copy.as_fd()).is_ok_and(|own| address::read(&own).is_some_and(|own| own.port() != 0)) {
        return Outcome::NATIVE;
    }
    let (mut last, mut own) =
        (Errno::EADDRINUSE, own.before_bind(wanted.port() == 0, |release| _ = hooks.ask(release)));
    let endpoint = of(name);
    // The port may be that of a socket at home which a guest has just closed.
    let mut may_be_closed = hooks.lacks_sockets();
    for _ in 0..TRIES {
        let Ok(reply) = hooks.ask(Question::Address(AddressRequest::Hold(endpoint.clone()))) else {
            return Outcome::Again;
        };
        if reply.result == -i64::from(libc::EADDRINUSE) && std::mem::take(&mut may_be_closed) {
            await_closes(hooks);
            continue;
        }
        if reply.result < 0 {
            return refusal(reply.result);
        }
        own.add((endpoint.kind, reply.bytes.clone()), copy.as_fd());
        match socket::bind(copy.as_fd(), &reply.bytes) {
            Ok(()) => return Outcome::Answer(Answer::Value(0)),
            Err(errno) => last = errno,
        }
        if last != Errno::EADDRINUSE || wanted.port() != 0 {
            break;
        }
    }
    Outcome::error(last)
}

fn listen(
    call: &Call,
    copy: &OwnedFd,
    of: &dyn Fn(Vec<u8>) -> Endpoint,
    hooks: &dyn SupervisorHooks,
    own: &OwnAddresses,
) -> Result<Outcome, Errno> {
    let mut name = socket::name(copy.as_fd())?;
    let family = i32::from(u16::from_ne_bytes([name[0], name[1]]));
    if let Some(unbound) = address::read(&name).filter(|at| at.port() == 0) {
        match bind(copy, family, unbound, of, hooks, own) {
            Outcome::Answer(Answer::Value(0)) => name = socket::name(copy.as_fd())?,
            other => return Ok(other),
        }
    }
    let Ok(reply) =
        hooks.ask(Question::Address(AddressRequest::Listen(of(name.clone()), call.args[1] as i32)))
    else {
        return Ok(Outcome::Again);
    };
    Ok(Outcome::Answer(match reply.result {
        0.. => {
            own.lock().serve(libc::SOCK_STREAM, &name);
            Answer::Continue
        }
        refused => Answer::Error(errno_of(refused)),
    }))
}

/// Decides whether a guest reaches an address here: that of another guest, or one that nobody has.
fn reach(
    call: &Call,
    name: &str,
    (family, kind, to): (i32, i32, SocketAddr),
    of: &dyn Fn(Vec<u8>) -> Endpoint,
    hooks: &dyn SupervisorHooks,
    own: &OwnAddresses,
) -> Outcome {
    let elsewhere = || Outcome::Retreat(format!("{name} to {to}"));
    let Some(bytes) = address::write(family, to).filter(|_| is_loopback(to.ip())) else { return elsewhere() };
    if own.lock().is_served(kind, to) || is_served_here(call.tid, kind, to) {
        return Outcome::NATIVE;
    }
    match hooks.ask(Question::Address(AddressRequest::IsServed(of(bytes)))) {
        Ok(reply) if reply.result == 0 => Outcome::NATIVE,
        Ok(_) => elsewhere(),
        Err(_) => Outcome::Again,
    }
}

fn is_served_here(tid: i32, kind: i32, at: SocketAddr) -> bool {
    super::in_network_of(tid, || Ok(serves(kind, at, &BTreeSet::new()).unwrap_or(false))).unwrap_or(false)
}

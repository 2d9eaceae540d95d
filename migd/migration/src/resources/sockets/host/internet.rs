//! Sockets of IPv4 and IPv6. Guests that talk to each other do so through the loopback device of their sandbox.
//!
//! Home stands in for each address that a guest takes: a program at home can neither take it as well, nor connect to it
//! in vain (`migd/net/src/addresses/mod.rs`). A connection to another machine, or to a program of home's, has its real socket at home
//! ([`super::mirrored`]).

use super::{Context, OnHost, await_closes, devices, mirrored, receiver, refusal, udp, unix, with_socket};
use crate::syscalls::caller::{bytes_at, person_of};
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::{Outcome, errno_of};
use checkpoint::inspect::sockets::internet::{is_loopback, serves};
use linux::seccomp::{Answer, Call};
use linux::{socket, socket_address as address};
use net::mirror::options::set_number;
use net::options::is_carried_option;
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

/// Whether a reason for a retreat names a call that a new socket at home could serve: one of rtnetlink, or a Unix socket for datagrams.
pub fn needs_home_socket(reason: &str) -> bool {
    reason == devices::LIST
        || reason.strip_prefix("connect to ").is_some_and(|to| to.parse::<SocketAddr>().is_err())
}

/// Decides about a call on a socket.
pub fn decide(call: &Call, name: &str, guest: BorrowedFd<'_>, context: &Context<'_>) -> Outcome {
    match call.nr {
        libc::SYS_socket => made(call, name, context.hooks()),
        _ => with_socket(call, guest, |copy| on_socket(call, name, &copy, context)),
    }
}

fn on_socket(call: &Call, name: &str, copy: &OwnedFd, context: &Context<'_>) -> Outcome {
    let number = |name| socket::number(copy.as_fd(), libc::SOL_SOCKET, name);
    let [Ok(family), Ok(kind), Ok(protocol)] =
        [libc::SO_DOMAIN, libc::SO_TYPE, libc::SO_PROTOCOL].map(number)
    else {
        return Outcome::NATIVE;
    };
    match family {
        libc::AF_INET | libc::AF_INET6 => {}
        libc::AF_NETLINK => return devices::on_route_socket(call, copy.as_fd(), context.hooks()),
        libc::AF_UNIX => {
            return unix::decide(call, name, copy.as_fd(), kind, context).unwrap_or(Outcome::NATIVE);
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
        libc::SYS_listen => listen(call, copy, &of, context),
        libc::SYS_bind => at(call, (call.args[1], call.args[2] as u32 as usize)).map(|wanted| match wanted {
            Some(wanted) if is_loopback(wanted.ip()) => bind(copy, family, wanted, &of, context),
            Some(wanted)
                if !address::is_scoped(wanted.ip()) && context.sockets.mirrors.open_network().is_ok() =>
            {
                bind(copy, family, wanted, &of, context)
            }
            Some(_) => Outcome::Retreat(format!("{name} to an address of this machine")),
            None => Outcome::NATIVE,
        }),
        // Only a listener of multipath TCP can move. It gives clients of plain TCP plain connections.
        _ if protocol == libc::IPPROTO_MPTCP => Ok(Outcome::Retreat(format!("{name} of multipath TCP"))),
        libc::SYS_connect if mirrored::has_peer(copy.as_fd()) => Ok(Outcome::NATIVE),
        _ => receiver(call).and_then(|receiver| {
            let Some(receiver) = receiver else { return Ok(Outcome::NATIVE) };
            Ok(match at(call, receiver)? {
                // connect(2) to nobody has to reach the stand-in too.
                None if (call.nr, kind) == (libc::SYS_connect, libc::SOCK_DGRAM)
                    && may_lead_out(copy, context) =>
                {
                    udp::connect(call, copy.as_fd(), context).unwrap_or(Outcome::NATIVE)
                }
                None => Outcome::NATIVE,
                Some(to) => reach(call, name, copy, (family, kind, to), &of, context),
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
    bytes_at(call, at, length.min(MAX_ADDRESS)).map(|bytes| read_address(&bytes))
}

pub fn read_address(bytes: &[u8]) -> Option<SocketAddr> {
    // The kernel accepts addresses that are followed by something else.
    let lengths = [size_of::<libc::sockaddr_in>(), size_of::<libc::sockaddr_in6>()];
    lengths.into_iter().find_map(|length| address::read(bytes.get(..length)?))
}

/// Takes an address at home, and then here. The guest's socket is bound from outside, as home chooses the port.
fn bind(
    copy: &OwnedFd,
    family: i32,
    wanted: SocketAddr,
    of: &dyn Fn(Vec<u8>) -> Endpoint,
    context: &Context<'_>,
) -> Outcome {
    let (hooks, sockets) = (context.hooks(), context.sockets);
    let Some(name) = address::write(family, wanted) else { return Outcome::NATIVE };
    // The kernel refuses a second address.
    if socket::name(copy.as_fd()).is_ok_and(|own| address::read(&own).is_some_and(|own| own.port() != 0)) {
        return Outcome::NATIVE;
    }
    let (mut last, mut own) =
        (Errno::EADDRINUSE, sockets.own.before_bind(wanted.port() == 0, |release| _ = hooks.ask(release)));
    let endpoint = of(name);
    // The port may be that of a socket at home which a guest has just closed.
    let mut may_be_closed = hooks.lacks_sockets() || !sockets.mirrors.is_empty();
    for _ in 0..TRIES {
        let Ok(reply) = hooks.ask(Question::Address(AddressRequest::Hold(endpoint.clone()))) else {
            return Outcome::Again;
        };
        if reply.result == -i64::from(libc::EADDRINUSE) && std::mem::take(&mut may_be_closed) {
            sockets.mirrors.send_closes();
            await_closes(hooks);
            continue;
        }
        if reply.result < 0 {
            return refusal(reply.result);
        }
        own.add((endpoint.kind, reply.bytes.clone()), copy.as_fd());
        match beside_far_ends(copy.as_fd(), &reply.bytes, sockets, || {
            socket::bind(copy.as_fd(), &reply.bytes)
        }) {
            Ok(()) => return Outcome::Answer(Answer::Value(0)),
            Err(errno) => last = errno,
        }
        if last != Errno::EADDRINUSE || wanted.port() != 0 {
            break;
        }
    }
    Outcome::error(last)
}

/// Has a socket take a port, or listen there. The far end of a mirror may have that port, in the name of another machine.
fn beside_far_ends(
    copy: BorrowedFd<'_>,
    name: &[u8],
    sockets: &OnHost,
    take: impl Fn() -> Result<(), Errno>,
) -> Result<(), Errno> {
    if !address::read(name).is_some_and(|at| sockets.mirrors.has_far_port(at.port())) {
        return take();
    }
    let shares = socket::number(copy, libc::SOL_SOCKET, libc::SO_REUSEADDR)?;
    set_number(copy, libc::SOL_SOCKET, libc::SO_REUSEADDR, 1);
    let taken = take();
    set_number(copy, libc::SOL_SOCKET, libc::SO_REUSEADDR, shares);
    taken
}

/// Gives a socket a port unless it has one, and returns its address.
fn bind_if_unbound(
    copy: &OwnedFd,
    family: i32,
    of: &dyn Fn(Vec<u8>) -> Endpoint,
    context: &Context<'_>,
) -> Result<Vec<u8>, Outcome> {
    let name = || socket::name(copy.as_fd()).map_err(|_| Outcome::NATIVE);
    match address::read(&name()?)
        .filter(|own| own.port() == 0)
        .map(|unbound| bind(copy, family, unbound, of, context))
    {
        None | Some(Outcome::Answer(Answer::Value(0))) => name(),
        Some(other) => Err(other),
    }
}

/// Whether a socket of UDP may be connected through home. The kernel tells no peer whose port is 0.
fn may_lead_out(copy: &OwnedFd, context: &Context<'_>) -> bool {
    let read = |name: Result<Vec<u8>, Errno>| address::read(&name.ok()?);
    match read(socket::peer_name(copy.as_fd())) {
        Some(peer) => peer.ip().is_loopback() || context.sockets.mirrors.catches(peer),
        None => read(socket::name(copy.as_fd())).is_some_and(|own| !own.ip().is_unspecified()),
    }
}

fn listen(
    call: &Call,
    copy: &OwnedFd,
    of: &dyn Fn(Vec<u8>) -> Endpoint,
    context: &Context<'_>,
) -> Result<Outcome, Errno> {
    let (hooks, sockets) = (context.hooks(), context.sockets);
    let family = socket::number(copy.as_fd(), libc::SOL_SOCKET, libc::SO_DOMAIN)?;
    let name = match bind_if_unbound(copy, family, of, context) {
        Ok(name) => name,
        Err(outcome) => return Ok(outcome),
    };
    let Ok(reply) =
        hooks.ask(Question::Address(AddressRequest::Listen(of(name.clone()), call.args[1] as i32)))
    else {
        return Ok(Outcome::Again);
    };
    Ok(Outcome::Answer(match reply.result {
        0.. => {
            sockets.own.lock().serve(libc::SOCK_STREAM, &name);
            let listen = || socket::listen(copy.as_fd(), call.args[1] as u32);
            beside_far_ends(copy.as_fd(), &name, sockets, listen)
                .map_or_else(Answer::Error, |()| Answer::Value(0))
        }
        refused => Answer::Error(errno_of(refused)),
    }))
}

/// Decides how a guest reaches an address: here if another guest has it or nobody does, and otherwise through home.
fn reach(
    call: &Call,
    name: &str,
    copy: &OwnedFd,
    (family, kind, to): (i32, i32, SocketAddr),
    of: &dyn Fn(Vec<u8>) -> Endpoint,
    context: &Context<'_>,
) -> Outcome {
    let (hooks, sockets) = (context.hooks(), context.sockets);
    let elsewhere = || Outcome::Retreat(format!("{name} to {to}"));
    let Some(bytes) = address::write(family, to) else { return elsewhere() };
    let (is_served, may_be_served) = {
        let own = sockets.own.lock();
        (own.is_served(kind, to), kind != libc::SOCK_STREAM || own.has_port(kind, to.port()))
    };
    let is_caught = || kind == libc::SOCK_DGRAM && sockets.mirrors.catches(to);
    let is_of_guest = || is_served || may_be_served && !is_caught() && is_served_here(call.tid, kind, to);
    if is_loopback(to.ip()) && is_of_guest() {
        return Outcome::NATIVE;
    }
    if kind == libc::SOCK_STREAM && !address::is_scoped(to.ip()) && !is_loopback(to.ip()) && is_of_guest() {
        match hooks.ask(Question::Address(AddressRequest::IsHere(bytes.clone()))) {
            Ok(reply) if reply.result == 1 && sockets.mirrors.add_address(to.ip()).is_ok() => {
                return Outcome::NATIVE;
            }
            Ok(_) => {}
            Err(_) => return Outcome::Again,
        }
    }
    let through_home = match kind {
        _ if address::is_scoped(to.ip()) => None,
        libc::SOCK_STREAM => {
            (call.nr == libc::SYS_connect).then(|| mirrored::connect(call, copy.as_fd(), context)).flatten()
        }
        // The kernel gives a socket a port with its first datagram.
        _ => match bind_if_unbound(copy, family, of, context) {
            Ok(_) if call.nr == libc::SYS_connect => udp::connect(call, copy.as_fd(), context),
            Ok(_) => udp::send(call, copy.as_fd(), to, context),
            Err(outcome) => Some(outcome),
        },
    };
    if let Some(outcome) = through_home {
        return outcome;
    }
    match is_loopback(to.ip()).then(|| hooks.ask(Question::Address(AddressRequest::IsServed(of(bytes))))) {
        Some(Ok(reply)) if reply.result == 0 => Outcome::NATIVE,
        Some(Err(_)) => Outcome::Again,
        _ => elsewhere(),
    }
}

fn is_served_here(tid: i32, kind: i32, at: SocketAddr) -> bool {
    super::in_network_of(tid, || Ok(serves(kind, at, &BTreeSet::new()).unwrap_or(false))).unwrap_or(false)
}

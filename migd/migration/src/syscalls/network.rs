//! Sockets of IPv4 and IPv6. Guests that talk to each other do so through the loopback device of their house.
//!
//! Home stands in for each address that a guest takes: a program at home can neither take it as well, nor connect to it
//! in vain (`home/addresses.rs`). What concerns others is done at home: a connection to another machine, or to a program of
//! home's ([`super::home_sockets`]).

use super::net_devices::{self, DeviceRequest};
use super::own_addresses::{self, Name};
use super::{Outcome, SupervisorHooks, errno_of, memory, person_of, unix_sockets};
use crate::messages::session::Question;
use checkpoint::inspect::sockets::internet::{is_loopback, serves};
use linux::fd::pidfd_getfd;
use linux::seccomp::{Answer, Call};
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::thread;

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
/// Most messages of one sendmmsg(2) (`UIO_MAXIOV`).
const MAX_MESSAGES: u64 = 1024;

/// A socket of a guest, as home needs to know it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// `SOCK_STREAM` or `SOCK_DGRAM`.
    pub kind: i32,
    /// `SO_PROTOCOL`.
    pub protocol: i32,
    /// The address: `struct sockaddr`.
    pub name: Vec<u8>,
    /// Values of the options that decide whether the address can be taken: level, name, value.
    pub sharing: Vec<(i32, i32, i32)>,
    /// The number of a Unix socket's file, once it has one.
    pub file: Option<u32>,
    /// The user and group who take the address.
    pub person: (u32, u32),
}

/// A question to home about an address of its loopback device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressRequest {
    /// Takes the address for the guest. The answer has the address with its port.
    Hold(Endpoint),
    /// Listens at an address that was taken, with this backlog.
    Listen(Endpoint, i32),
    /// Whether a program at home can be reached at the address: 1, or 0.
    IsServed(Endpoint),
    /// Addresses of home, without those of the loopback device: each 16 bytes, IPv4 mapped into IPv6.
    List,
    /// Gives up addresses whose sockets the guests have closed.
    Release(Vec<Name>),
    /// A question about home's devices. The answer has the bytes that the request fills in.
    Device(DeviceRequest),
    /// Fails with `EADDRINUSE` if a socket of rtnetlink(7) at home has this port.
    TryRoutePort(u32),
}

/// Whether a call makes a socket that can go along, or sends a message to the socket's own peer.
pub fn is_plainly_native(call: &Call) -> bool {
    match call.nr {
        libc::SYS_socket => is_carried(call),
        _ => matches!(receiver(call), Ok(None)) && net_devices::list_of(call).is_none(),
    }
}

/// Whether the option that a setsockopt(2) names goes along in a move.
pub fn carries_option(call: &Call) -> bool {
    is_carried_option(call.args[1] as i32, call.args[2] as i32)
}

/// Whether an option goes along in a move.
pub fn is_carried_option(level: i32, name: i32) -> bool {
    super::policy::CARRIED_OPTIONS
        .iter()
        .any(|&(of, names)| of == level as u32 && names.contains(&(name as u32)))
}

/// Whether a reason for a retreat names a call that a new socket at home could serve.
pub fn needs_home_socket(reason: &str) -> bool {
    let reaches_out = |(call, to): (&str, &str)| call == "connect" || to.parse::<SocketAddr>().is_ok();
    reason == net_devices::LIST || reason.split_once(" to ").is_some_and(reaches_out)
}

/// The address in the arguments of a call that sends or connects: where it is, and its length.
pub fn receiver(call: &Call) -> Result<Option<(u64, usize)>, Errno> {
    /// `struct msghdr`, and `struct mmsghdr` around it.
    const HEADER: usize = 56;
    const HEADER_AND_LENGTH: u64 = 64;
    let of_header = |at: u64| {
        let mut header = [0; HEADER];
        memory::read(call.tid, at, &mut header)?;
        let name = u64::from_le_bytes(header[..8].try_into().expect("eight bytes"));
        let length = u32::from_le_bytes(header[8..12].try_into().expect("four bytes"));
        Ok((name != 0 && length != 0).then_some((name, length as usize)))
    };
    match call.nr {
        libc::SYS_sendmsg => of_header(call.args[1]),
        libc::SYS_sendmmsg => {
            let headers = 0..(call.args[2] & 0xffff_ffff).min(MAX_MESSAGES);
            let mut found = headers.map(|index| of_header(call.args[1] + index * HEADER_AND_LENGTH));
            found.find(|one| !matches!(one, Ok(None))).unwrap_or(Ok(None))
        }
        libc::SYS_sendto => Ok(Some((call.args[4], call.args[5] as u32 as usize)).filter(|&(at, _)| at != 0)),
        _ => Ok(Some((call.args[1], call.args[2] as u32 as usize))),
    }
}

/// Decides about a call on a socket.
pub fn decide(call: &Call, name: &str, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    if call.nr == libc::SYS_socket {
        return made(call, name, hooks);
    }
    // A file of home's is no socket, and closing a copy of it may be a request that this process serves itself.
    if super::descriptors::concerns_home(call) {
        return Outcome::NATIVE;
    }
    let copy = match pidfd_getfd(guest, call.args[0] as i32) {
        Ok(copy) => copy,
        Err(Errno::EMFILE | Errno::ENFILE) => return Outcome::Again,
        // The kernel gives the right error.
        Err(_) => return Outcome::NATIVE,
    };
    let number = |name| socket::number(copy.as_fd(), libc::SOL_SOCKET, name);
    let (family, kind, protocol) =
        match (number(libc::SO_DOMAIN), number(libc::SO_TYPE), number(libc::SO_PROTOCOL)) {
            (Ok(family), Ok(kind), Ok(protocol)) => (family, kind, protocol),
            _ => return Outcome::NATIVE,
        };
    match family {
        libc::AF_INET | libc::AF_INET6 => {}
        libc::AF_NETLINK => return net_devices::on_route_socket(call, copy.as_fd(), hooks),
        libc::AF_UNIX => {
            return unix_sockets::decide(call, name, copy.as_fd(), kind, hooks).unwrap_or(Outcome::NATIVE);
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
        libc::SYS_listen => listen(call, &copy, &of, hooks),
        libc::SYS_bind => at(call, (call.args[1], call.args[2] as u32 as usize)).map(|wanted| match wanted {
            Some(wanted) if is_loopback(wanted.ip()) => bind(&copy, family, wanted, &of, hooks),
            Some(_) => Outcome::Retreat(format!("{name} to an address of this machine")),
            None => Outcome::NATIVE,
        }),
        // Only a listener of multipath TCP can move. It gives clients of plain TCP plain connections.
        _ if protocol == libc::IPPROTO_MPTCP => Ok(Outcome::Retreat(format!("{name} of multipath TCP"))),
        _ => receiver(call).and_then(|receiver| {
            let Some(receiver) = receiver else { return Ok(Outcome::NATIVE) };
            Ok(match at(call, receiver)? {
                None => Outcome::NATIVE,
                Some(to) => reach(call, name, (family, kind, to), &of, hooks),
            })
        }),
    };
    outcome.unwrap_or(Outcome::NATIVE)
}

/// The outcome of a bind(2) that home has refused.
pub fn refusal(result: i64) -> Outcome {
    match errno_of(result) {
        Errno::ENOBUFS => Outcome::Retreat("bind of an address that home cannot hold for the job".into()),
        errno => Outcome::Answer(Answer::Error(errno)),
    }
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
        (libc::AF_NETLINK, libc::NETLINK_ROUTE) => net_devices::on_new_socket(call, hooks),
        // Go listens with such a socket since version 1.24.
        (libc::AF_INET | libc::AF_INET6, libc::IPPROTO_MPTCP) => {
            Outcome::native_if(hooks.ask(Question::HasMultipath), 1, name)
        }
        _ => Outcome::Retreat(name.into()),
    }
}

/// The address in the guest's memory. `None`: it is no address of IPv4 or IPv6.
fn at(call: &Call, (at, length): (u64, usize)) -> Result<Option<SocketAddr>, Errno> {
    let mut bytes = vec![0; length.min(MAX_ADDRESS)];
    memory::read(call.tid, at, &mut bytes)?;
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
) -> Outcome {
    let Some(name) = address::write(family, wanted) else { return Outcome::NATIVE };
    // The kernel refuses a second address.
    if socket::name(copy.as_fd()).is_ok_and(|own| address::read(&own).is_some_and(|own| own.port() != 0)) {
        return Outcome::NATIVE;
    }
    let (mut last, mut own) = (Errno::EADDRINUSE, own_addresses::before_bind(hooks, wanted.port() == 0));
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
        own.iter_mut().for_each(|own| own.add((endpoint.kind, reply.bytes.clone()), copy.as_fd()));
        match socket::bind(copy.as_fd(), &reply.bytes) {
            Ok(()) => return Outcome::Answer(Answer::Value(0)),
            Err(errno) => last = errno,
        }
        if last != Errno::EADDRINUSE || wanted.port() != 0 {
            break;
        }
    }
    Outcome::Answer(Answer::Error(last))
}

/// Waits until home has closed what the guests have closed so far. The kernel tells of that in the background.
pub(super) fn await_closes(hooks: &dyn SupervisorHooks) {
    hooks.close_stale_copies();
    if let Some(view) = hooks.view() {
        view.send_all_closes();
        view.await_closes();
    }
}

fn listen(
    call: &Call,
    copy: &OwnedFd,
    of: &dyn Fn(Vec<u8>) -> Endpoint,
    hooks: &dyn SupervisorHooks,
) -> Result<Outcome, Errno> {
    let mut name = socket::name(copy.as_fd())?;
    let family = i32::from(u16::from_ne_bytes([name[0], name[1]]));
    if let Some(own) = address::read(&name).filter(|own| own.port() == 0) {
        match bind(copy, family, own, of, hooks) {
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
            hooks.own_addresses().inspect(|own| own.lock().serve(libc::SOCK_STREAM, &name));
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
) -> Outcome {
    let elsewhere = || Outcome::Retreat(format!("{name} to {to}"));
    let Some(bytes) = address::write(family, to).filter(|_| is_loopback(to.ip())) else { return elsewhere() };
    if hooks.own_addresses().is_some_and(|own| own.lock().is_served(kind, to))
        || is_served_here(call.tid, kind, to)
    {
        return Outcome::NATIVE;
    }
    match hooks.ask(Question::Address(AddressRequest::IsServed(of(bytes)))) {
        Ok(reply) if reply.result == 0 => Outcome::NATIVE,
        Ok(_) => elsewhere(),
        Err(_) => Outcome::Again,
    }
}

fn is_served_here(tid: i32, kind: i32, at: SocketAddr) -> bool {
    let look = || {
        let network = File::open(format!("/proc/{tid}/ns/net")).ok()?;
        setns(network, CloneFlags::CLONE_NEWNET).ok()?;
        serves(kind, at, &BTreeSet::new()).ok()
    };
    // The network of this thread stays what it is.
    thread::scope(|scope| scope.spawn(look).join().ok().flatten()).unwrap_or(false)
}

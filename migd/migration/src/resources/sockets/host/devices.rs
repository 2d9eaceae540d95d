//! Questions of guests about the network's devices. A sandbox has only its loopback device, so home answers.
//!
//! A request of netdevice(7) is one question. A list of rtnetlink(7) comes in later calls, so it needs a socket at home
//! ([`super::forwarded`]).

use crate::syscalls::caller::{array_at, bytes_at, person_of};
use crate::syscalls::deputy_calls::inside;
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::{Outcome, Supervision, descriptors, errno_of};
use linux::fd::pidfd_getfd;
use linux::netdevice::{self, List, REQUEST};
use linux::seccomp::{Answer, Call};
use linux::{loopback, proc, process_vm as memory, socket};
use net::requests::{AddressRequest, DeviceRequest, Question};
use nix::errno::Errno;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use wire::session::AT_HOME_ONLY;

/// The reason for which a guest goes home that asks about the network.
const OTHER_QUESTION: &str = "a question about the network's devices";

/// The reason for a question that a client can ask from away.
pub const LIST: &str = "a list of the network's devices";

/// glibc numbers its messages by the clock.
const A_TIME: u32 = 1 << 30;

/// Whether a request of ioctl(2) is about the network's devices, routes or neighbours.
pub fn is_asked_by(call: &Call) -> bool {
    let request = u64::from(call.args[1] as u32);
    (libc::SIOCADDRT..=0x89ff).contains(&request) && request != libc::SIOCOUTQNSD
}

/// Decides about such a request.
pub fn on_net_device(calls: &Supervision, call: &Call, guest: BorrowedFd<'_>) -> Outcome {
    let at_home = || Outcome::Retreat(OTHER_QUESTION.into());
    let Some(asked) = request_of(call, guest) else { return at_home() };
    let Ok(reply) = calls.hooks.ask(Question::Address(AddressRequest::Device(asked))) else {
        return Outcome::Again;
    };
    let told = match errno_of(reply.result) {
        _ if reply.result == 0 => Ok(reply.bytes),
        AT_HOME_ONLY | Errno::ESRCH => return at_home(),
        errno => Err(errno),
    };
    let Some(pinned) = calls.pin(call) else { return Outcome::Nothing };
    pinned.end(told.and_then(|told| give(call, &told)).map_or_else(Answer::Error, |()| Answer::Value(0)))
}

/// `None`: home cannot make the request for a guest.
fn request_of(call: &Call, guest: BorrowedFd<'_>) -> Option<DeviceRequest> {
    let request = call.args[1] as u32;
    let length = if u64::from(request) == libc::SIOCGIFCONF { 0 } else { REQUEST };
    ((length == 0 || netdevice::is_plain(request)) && !descriptors::concerns_home(call)).then_some(())?;
    let copy = pidfd_getfd(guest, call.args[0] as i32).ok()?;
    let family = socket::number(copy.as_fd(), libc::SOL_SOCKET, libc::SO_DOMAIN).ok()?;
    let question = bytes_at(call, call.args[2], length).ok()?;
    Some(DeviceRequest { family, request, question, person: person_of(call.tid) })
}

/// Gives the caller home's answer, as far as it has room.
fn give(call: &Call, told: &[u8]) -> Result<(), Errno> {
    let (tid, at) = (call.tid, call.args[2]);
    if u64::from(call.args[1] as u32) != libc::SIOCGIFCONF {
        return memory::write(tid, at, told.get(..REQUEST).ok_or(Errno::EIO)?);
    }
    // `struct ifconf`. Without a buffer, the caller asks for the length.
    let list = u128::from_le_bytes(array_at(call, at)?);
    let (room, buffer) = (usize::try_from(list as i32).unwrap_or(0), (list >> 64) as u64);
    let length = if buffer == 0 { told.len() } else { told.len().min(room / REQUEST * REQUEST) };
    if buffer != 0 {
        memory::write(tid, buffer, &told[..length])?;
    }
    memory::write(tid, at, &(length as u32).to_le_bytes())
}

/// Threads that have bound a socket of rtnetlink(7) here, and have sent nothing since.
static BINDERS: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

/// Held while a port is chosen. A socket that takes its port home meanwhile would be found neither there nor here.
static PORTS: Mutex<()> = Mutex::new(());

/// Closes a socket whose place and port have gone to a socket at home.
pub fn give_port_up(old: OwnedFd) {
    let _turn = PORTS.lock();
    drop(old);
}

/// Gives a client's socket a port that is free at home too, where some of its sockets are, and where all may go. glibc would wait for
/// ever if its socket lost the port on the way. Without a `wanted` one, the choice is like the kernel's (`netlink_autobind`).
fn take_port(tid: i32, socket: BorrowedFd<'_>, wanted: u32, hooks: &dyn SupervisorHooks) -> Outcome {
    const NO_PID: u32 = 1 << 31;
    if !hooks.lacks_sockets() || socket::name(socket).is_ok_and(|own| netdevice::port_of(&own) != 0) {
        return Outcome::NATIVE;
    }
    let port = if wanted == 0 { inside(tid) as u32 } else { wanted };
    for is_last in [false, true] {
        let turn = PORTS.lock();
        let Ok(reply) = hooks.ask(Question::Address(AddressRequest::TryRoutePort(port))) else {
            return Outcome::Again;
        };
        let mut bound = match errno_of(reply.result) {
            // A guest may have closed that socket just now.
            Errno::EADDRINUSE if !is_last => {
                drop(turn);
                super::await_closes(hooks);
                continue;
            }
            Errno::EADDRINUSE => Err(Errno::EADDRINUSE),
            _ => netdevice::bind(socket, port),
        };
        if bound.is_err() && wanted == 0 {
            bound = netdevice::bind(socket, rand::random::<u32>() | NO_PID);
        }
        return Outcome::Answer(bound.map_or_else(Answer::Error, |()| Answer::Value(0)));
    }
    Outcome::Again
}

/// Decides about a new socket of rtnetlink(7).
pub fn on_new_socket(call: &Call, hooks: &dyn SupervisorHooks) -> Outcome {
    BINDERS.lock().retain(|&tid| proc::thread_count(tid) > 0);
    // musl's request names no address, so only the filter of a client reports it.
    match hooks.lacks_sockets() || has_glibc(call.tid) {
        true => know_home(call.tid, hooks),
        false => Outcome::Retreat(LIST.into()),
    }
}

fn has_glibc(tid: i32) -> bool {
    proc::text(tid, "maps").is_ok_and(|maps| maps.contains("/libc.so.6"))
}

/// The list for which a call asks, if its socket is one of rtnetlink(7).
pub fn list_of(call: &Call) -> Option<List> {
    let length = call.args[2] as usize;
    (call.nr == libc::SYS_sendto && List::LENGTHS.contains(&length)).then_some(())?;
    List::of(&bytes_at(call, call.args[1], length).ok()?)
}

/// Whether a call asks for a list as getifaddrs(3) of glibc does. The filter of each job reports all of its further calls.
pub fn is_of_glibc(call: &Call) -> bool {
    call.args[4] != 0 && list_of(call).is_some_and(|list| list.sequence >= A_TIME)
}

/// Gives the sandbox home's addresses, of which the guest is about to ask: getaddrinfo(3) leaves out kinds of addresses that
/// a machine does not have.
fn know_home(tid: i32, hooks: &dyn SupervisorHooks) -> Outcome {
    /// Time after which home is asked again.
    const LASTS: Duration = Duration::from_secs(30);
    static KNOWN: Mutex<Option<(PathBuf, Instant)>> = Mutex::new(None);
    let Ok(network) = std::fs::read_link(format!("/proc/{tid}/ns/net")) else { return Outcome::Nothing };
    let mut known = KNOWN.lock();
    if known.as_ref().is_some_and(|(of, since)| *of == network && since.elapsed() < LASTS) {
        return Outcome::NATIVE;
    }
    let Ok(reply) = hooks.ask(Question::Address(AddressRequest::List)) else { return Outcome::Again };
    let (addresses, _) = reply.bytes.as_chunks::<16>();
    let add =
        || addresses.iter().try_for_each(|&address| Ok(loopback::add(IpAddr::from(address).to_canonical())?));
    if let Err(error) = super::in_network_of(tid, add) {
        tracing::warn!(%error, "a guest does not see all addresses of its home");
    }
    *known = Some((network, Instant::now()));
    Outcome::NATIVE
}

/// Decides about a call on a socket of rtnetlink(7). Whoever subscribes to changes wants those of home.
pub fn on_route_socket(call: &Call, socket: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    const FAMILY: u8 = libc::AF_NETLINK as u8;
    let mut address = [0; size_of::<libc::sockaddr_nl>()];
    if call.nr == libc::SYS_bind
        && call.args[2] as u32 as usize >= address.len()
        && memory::read(call.tid, call.args[1], &mut address).is_ok()
        // Family, padding, port, groups.
        && matches!(address, [FAMILY, 0, .., 0, 0, 0, 0])
    {
        BINDERS.lock().insert(call.tid);
        return take_port(call.tid, socket, netdevice::port_of(&address), hooks);
    }
    // getifaddrs(3) sends the same message as its second one, and may have moved since the first.
    let is_first = BINDERS.lock().remove(&call.tid);
    match list_of(call) {
        // getaddrinfo(3) wants only the addresses, which the sandbox has. Others want their devices and networks too.
        Some(List { kind: libc::RTM_GETADDR, sequence: A_TIME.. }) if is_first => Outcome::NATIVE,
        // musl leaves it to its first message to take a port.
        Some(_) => match take_port(call.tid, socket, 0, hooks) {
            Outcome::Again => Outcome::Again,
            _ => Outcome::Retreat(LIST.into()),
        },
        None => Outcome::Retreat(OTHER_QUESTION.into()),
    }
}

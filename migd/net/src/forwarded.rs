//! Makes the calls of guests on sockets that are at home ([`SocketRequest`]).

use crate::options::is_carried_option;
use crate::requests::{Received, Sent, SocketRequest, Waited};
use checkpoint::image::sockets::SocketOption;
use checkpoint::inspect::sockets::is_internet;
use homefs::HomeView;
use linux::netdevice::List;
use linux::{socket, socket_message};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, recv};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;
use wire::session::{AT_HOME_ONLY, Reply};

/// Most bytes that a guest receives in one answer.
const MOST_RECEIVED: usize = 256 << 10;

/// Room for any datagram of UDP.
const DATAGRAM: usize = 1 << 16;

/// Room for the value of any option that may be read.
const OPTION: usize = 512;

/// The longest wait for a socket. The host looks for the caller's signals between two of them.
const LONGEST_WAIT: Duration = Duration::from_millis(30);

/// Options that can only be read, and need no rights.
const READABLE: [(i32, i32); 12] = [
    (libc::SOL_SOCKET, libc::SO_TYPE),
    (libc::SOL_SOCKET, libc::SO_DOMAIN),
    (libc::SOL_SOCKET, libc::SO_PROTOCOL),
    (libc::SOL_SOCKET, libc::SO_ACCEPTCONN),
    (libc::SOL_SOCKET, libc::SO_PEERCRED),
    (libc::SOL_SOCKET, libc::SO_PEERNAME),
    (libc::SOL_SOCKET, libc::SO_PEERSEC),
    (libc::SOL_SOCKET, libc::SO_ERROR),
    (libc::IPPROTO_TCP, libc::TCP_INFO),
    (libc::IPPROTO_TCP, libc::TCP_ULP),
    (libc::IPPROTO_IP, libc::IP_MTU),
    (libc::IPPROTO_IPV6, libc::IPV6_MTU),
];

/// Whether home can make the calls on a socket: a read of TCP must wait for one byte only, and its close must not wait.
pub fn can_serve(socket: BorrowedFd<'_>) -> bool {
    let number = |name| socket::number(socket, libc::SOL_SOCKET, name);
    let linger = socket::option(socket, libc::SOL_SOCKET, libc::SO_LINGER, size_of::<libc::linger>());
    number(libc::SO_PROTOCOL) != Ok(libc::IPPROTO_TCP)
        || number(libc::SO_RCVLOWAT) == Ok(1)
            && linger.is_ok_and(|linger| linger.as_chunks().0.contains(&[0; 4]))
}

/// Carries out a guest's request.
pub fn answer(view: &HomeView, handle: u64, request: SocketRequest) -> Result<Reply, Errno> {
    view.with_file(handle, |file| carry_out(view, file, request)).ok_or(Errno::EBADF)?
}

fn carry_out(view: &HomeView, file: BorrowedFd<'_>, request: SocketRequest) -> Result<Reply, Errno> {
    let is_stream = socket::number(file, libc::SOL_SOCKET, libc::SO_TYPE)? == libc::SOCK_STREAM;
    if !is_stream && socket::number(file, libc::SOL_SOCKET, libc::SO_DOMAIN) == Ok(libc::AF_NETLINK) {
        return on_route_socket(file, request);
    }
    let is_udp = || !is_stream && is_internet(file);
    let send = |sent: &Sent| match view.send(file, &sent.bytes, sent.owner, sent.person) {
        // The signal that goes with this error is left to the kernel.
        Err(Errno::EPIPE) if is_stream => Err(AT_HOME_ONLY),
        length => length.map(|length| Reply::number(length as i64)),
    };
    let bytes = match request {
        SocketRequest::Name => socket::name(file)?,
        SocketRequest::PeerName => socket::peer_name(file)?,
        SocketRequest::Option { level, name, room } => get(file, level, name, room as usize)?,
        SocketRequest::SetOption(option) => set(file, &option).map(|()| Vec::new())?,
        SocketRequest::Shutdown(how) => socket::shutdown(file, how).map(|()| Vec::new())?,
        // The name of a Unix socket would be looked up with this process' rights.
        SocketRequest::Connect(to) if is_internet(file) => connect(file, &to).map(|()| Vec::new())?,
        SocketRequest::SendTo { bytes, to } if is_udp() => {
            return socket_message::send(file, &bytes, &to, &[], None)
                .map(|length| Reply::number(length as i64));
        }
        // A send that has moved bytes leaves an error to the next call (`tcp_sendmsg_locked`).
        SocketRequest::SendPart { is_rest: true, .. } if has_error(file) => return Err(AT_HOME_ONLY),
        SocketRequest::SendPart { sent, is_all, .. } if is_stream || is_all => return send(&sent),
        SocketRequest::ReceiveFrom { most, peeks } if is_stream => {
            return Ok(receive_part(file, most, peeks)?.into());
        }
        SocketRequest::ReceiveFrom { most, peeks } if is_udp() => {
            return Ok(receive_datagram(file, DATAGRAM, most, peeks)?.into());
        }
        _ => return Err(AT_HOME_ONLY),
    };
    Ok(Reply { result: 0, bytes })
}

fn has_error(file: BorrowedFd<'_>) -> bool {
    linux::fd::events_now(file, 0).is_ok_and(|all| all & libc::POLLERR as u16 != 0)
}

/// Carries out a request for a socket of rtnetlink(7).
fn on_route_socket(file: BorrowedFd<'_>, request: SocketRequest) -> Result<Reply, Errno> {
    const FAMILY: u8 = libc::AF_NETLINK as u8;
    // `struct sockaddr_nl`: family, padding, PID, groups.
    let is_kernel = |to: &[u8]| matches!(to, [FAMILY, 0, _, _, 0, 0, 0, 0, 0, 0, 0, 0]);
    let ask = |message: &[u8]| {
        List::of(message).ok_or(AT_HOME_ONLY)?;
        // A message with an address would be judged by this process' rights alone (`__netlink_ns_capable`).
        socket_message::send(file, message, &[], &[], None).map(|length| Reply::number(length as i64))
    };
    match request {
        SocketRequest::Name => Ok(Reply { result: 0, bytes: socket::name(file)? }),
        SocketRequest::SendTo { bytes, to } if is_kernel(&to) => ask(&bytes),
        SocketRequest::SendPart { sent, is_all: true, .. } => ask(&sent.bytes),
        // The kernel makes the parts of a list as large as the largest room so far (`netlink_dump`).
        SocketRequest::ReceiveFrom { most, peeks } => {
            receive_datagram(file, DATAGRAM.min(most as usize), most, peeks).map(Reply::from)
        }
        _ => Err(AT_HOME_ONLY),
    }
}

fn get(file: BorrowedFd<'_>, level: i32, name: i32, room: usize) -> Result<Vec<u8>, Errno> {
    match READABLE.contains(&(level, name)) || is_carried_option(level, name) {
        true => socket::option(file, level, name, room.min(OPTION)),
        false => Err(AT_HOME_ONLY),
    }
}

pub fn set(file: BorrowedFd<'_>, option: &SocketOption) -> Result<(), Errno> {
    if is_settable(option) {
        socket::set_option(file, option.level, option.name, &option.value)
    } else {
        Err(AT_HOME_ONLY)
    }
}

/// Whether an option needs no rights, and does not change how this process must receive or close.
pub fn is_settable(&SocketOption { level, name, ref value }: &SocketOption) -> bool {
    let numbers = value.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word));
    match (level, name) {
        (libc::SOL_SOCKET, libc::SO_RCVLOWAT) | (libc::IPPROTO_TCP, libc::TCP_CONGESTION | libc::TCP_INQ) => {
            false
        }
        (libc::SOL_SOCKET, libc::SO_PASSCRED) => numbers.take(1).all(|is_on| is_on == 0),
        (libc::SOL_SOCKET, libc::SO_LINGER) => numbers.take(2).any(|number| number == 0),
        (libc::SOL_SOCKET, libc::SO_PRIORITY) => numbers.take(1).all(|priority| priority <= 6),
        _ => is_carried_option(level, name),
    }
}

/// Begins to connect, or tells how an earlier attempt has ended.
pub fn connect(file: BorrowedFd<'_>, to: &[u8]) -> Result<(), Errno> {
    let flags = OFlag::from_bits_retain(fcntl(file, FcntlArg::F_GETFL)?);
    fcntl(file, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
    let connected = socket::connect(file, to);
    fcntl(file, FcntlArg::F_SETFL(flags)).and(connected)
}

/// The next message, which stays in the socket. Descriptors, credentials and their like are for the kernel at home to give.
fn peek(file: BorrowedFd<'_>, room: usize) -> Result<Received, Errno> {
    // A look would move the program's own offset for looks.
    if socket::number(file, libc::SOL_SOCKET, libc::SO_PEEK_OFF).is_ok_and(|offset| offset >= 0) {
        return Err(AT_HOME_ONLY);
    }
    let next = socket_message::peek(file, room, 0)?;
    if !next.descriptors.is_empty() || next.credentials.is_some() || !next.other.is_empty() {
        return Err(AT_HOME_ONLY);
    }
    let datagram = next.cut.then_some(next.data.len() as u32 + 1);
    Ok(Received { bytes: next.data, from: next.from, has_more: false, datagram })
}

/// Takes the bytes that [`peek`] has found.
fn take(file: BorrowedFd<'_>, next: &mut Received) -> Result<(), Errno> {
    recv(file.as_raw_fd(), &mut next.bytes, MsgFlags::MSG_DONTWAIT).map(|got| next.bytes.truncate(got))
}

/// The next bytes of a stream.
fn receive(file: BorrowedFd<'_>, most: usize, peeks: bool) -> Result<Received, Errno> {
    let mut next = peek(file, most.min(MOST_RECEIVED + 1))?;
    // A program that gets less than its room may take the stream for empty.
    if next.bytes.len() > MOST_RECEIVED {
        return Err(AT_HOME_ONLY);
    }
    if !peeks && !next.bytes.is_empty() {
        take(file, &mut next)?;
    }
    Ok(next)
}

/// Like [`receive`], for a host that asks for the rest. A look cannot be made in parts.
fn receive_part(file: BorrowedFd<'_>, most: u32, peeks: bool) -> Result<Received, Errno> {
    let part = receive(file, if peeks { most as usize } else { MOST_RECEIVED.min(most as usize) }, peeks)?;
    let is_full = !peeks && part.bytes.len() == MOST_RECEIVED;
    Ok(Received { has_more: is_full && socket::queued(file, false).is_ok_and(|left| left > 0), ..part })
}

/// The next datagram, which is read with so much `room`.
fn receive_datagram(file: BorrowedFd<'_>, room: usize, most: u32, peeks: bool) -> Result<Received, Errno> {
    let mut next = peek(file, room)?;
    if !peeks {
        take(file, &mut next)?;
    }
    next.datagram.get_or_insert(next.bytes.len() as u32);
    next.bytes.truncate(most as usize);
    Ok(next)
}

/// Waits until a socket is ready, or for a short while.
pub fn wait(file: OwnedFd, sends: bool) -> Reply {
    let time_out = socket::time_out(file.as_fd(), sends);
    let limit = time_out.map_or(LONGEST_WAIT, |time| time.clamp(Duration::from_millis(1), LONGEST_WAIT));
    let mut asked = [PollFd::new(file.as_fd(), if sends { PollFlags::POLLOUT } else { PollFlags::POLLIN })];
    let is_ready = poll(&mut asked, PollTimeout::try_from(limit).unwrap_or(PollTimeout::ZERO)) != Ok(0);
    // An unread queue of errors stays ready, although a call finds nothing.
    if asked[0].revents() == Some(PollFlags::POLLERR) {
        std::thread::sleep(limit / 4);
    }
    Waited { is_ready, time_out }.into()
}

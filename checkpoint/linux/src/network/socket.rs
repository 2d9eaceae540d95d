//! Sockets in the kernel's own format: addresses as `struct sockaddr`, options as bytes (socket(7), unix(7), ip(7),
//! tcp(7)).

use crate::fd::own;
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{chroot, fchdir};
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// Size of the buffer for addresses (`struct sockaddr_storage`), bytes.
const ADDRESS: usize = 128;
/// Length of the longest option that is read, bytes: a filter of 4096 instructions.
const OPTION: usize = 4096 * 8;

/// socket(2), closed on exec.
pub fn make(family: i32, kind: i32, protocol: i32) -> Result<OwnedFd, Errno> {
    // SAFETY: no pointers.
    let got = unsafe { libc::socket(family, kind | libc::SOCK_CLOEXEC, protocol) };
    Errno::result(got).map(own)
}

/// socketpair(2), closed on exec.
pub fn pair(family: i32, kind: i32, protocol: i32) -> Result<(OwnedFd, OwnedFd), Errno> {
    let mut ends = [0; 2];
    // SAFETY: room for two numbers.
    let got = unsafe { libc::socketpair(family, kind | libc::SOCK_CLOEXEC, protocol, ends.as_mut_ptr()) };
    Errno::result(got).map(|_| (own(ends[0]), own(ends[1])))
}

/// bind(2).
pub fn bind(socket: BorrowedFd<'_>, address: &[u8]) -> Result<(), Errno> {
    // SAFETY: the address has the length told; the kernel copies it.
    let got = unsafe { libc::bind(socket.as_raw_fd(), address.as_ptr().cast(), address.len() as u32) };
    Errno::result(got).map(drop)
}

/// Whether an address, as `struct sockaddr_in` or `sockaddr_in6`, belongs to this network namespace. Data that is sent
/// to such an address does not leave the namespace. The port does not matter.
pub fn is_here(name: &[u8]) -> bool {
    let Some(address) = crate::socket_address::read(name) else { return false };
    let mut any_port = name.to_vec();
    any_port[2..4].fill(0);
    let family = i32::from(u16::from_ne_bytes([name[0], name[1]]));
    let bound = || make(family, libc::SOCK_DGRAM, 0).and_then(|probe| bind(probe.as_fd(), &any_port));
    address.ip().is_loopback() || bound().is_ok()
}

/// connect(2).
pub fn connect(socket: BorrowedFd<'_>, address: &[u8]) -> Result<(), Errno> {
    // SAFETY: the address has the length told; the kernel copies it.
    let got = unsafe { libc::connect(socket.as_raw_fd(), address.as_ptr().cast(), address.len() as u32) };
    Errno::result(got).map(drop)
}

/// listen(2).
pub fn listen(socket: BorrowedFd<'_>, backlog: u32) -> Result<(), Errno> {
    // SAFETY: no pointers.
    let got = unsafe { libc::listen(socket.as_raw_fd(), backlog.min(i32::MAX as u32) as i32) };
    Errno::result(got).map(drop)
}

/// accept4(2), closed on exec.
pub fn accept(socket: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    accept_from(socket).map(|(accepted, _)| accepted)
}

/// Like [`accept`], with the peer's address. The kernel tells it here also if the peer has reset the connection.
pub fn accept_from(socket: BorrowedFd<'_>) -> Result<(OwnedFd, Vec<u8>), Errno> {
    let mut peer = vec![0; size_of::<libc::sockaddr_storage>()];
    let mut length = peer.len() as libc::socklen_t;
    // SAFETY: `peer` has the room that `length` tells, and both outlive the call.
    let got = unsafe {
        libc::accept4(socket.as_raw_fd(), peer.as_mut_ptr().cast(), &raw mut length, libc::SOCK_CLOEXEC)
    };
    peer.truncate(length as usize);
    Ok((own(Errno::result(got)?), peer))
}

/// shutdown(2).
pub fn shutdown(socket: BorrowedFd<'_>, how: i32) -> Result<(), Errno> {
    // SAFETY: no pointers.
    Errno::result(unsafe { libc::shutdown(socket.as_raw_fd(), how) }).map(drop)
}

/// getsockname(2).
pub fn name(socket: BorrowedFd<'_>) -> Result<Vec<u8>, Errno> {
    let (mut address, mut len) = ([0u8; ADDRESS], ADDRESS as u32);
    // SAFETY: the buffer has the length told, and both outlive the call.
    let got = unsafe { libc::getsockname(socket.as_raw_fd(), address.as_mut_ptr().cast(), &raw mut len) };
    Errno::result(got).map(|_| address[..(len as usize).min(ADDRESS)].to_vec())
}

/// getpeername(2).
pub fn peer_name(socket: BorrowedFd<'_>) -> Result<Vec<u8>, Errno> {
    let (mut address, mut len) = ([0u8; ADDRESS], ADDRESS as u32);
    // SAFETY: the buffer has the length told, and both outlive the call.
    let got = unsafe { libc::getpeername(socket.as_raw_fd(), address.as_mut_ptr().cast(), &raw mut len) };
    Errno::result(got).map(|_| address[..(len as usize).min(ADDRESS)].to_vec())
}

/// getsockopt(2) with a buffer of `room` bytes. The result has the length that the kernel returns.
pub fn option(socket: BorrowedFd<'_>, level: i32, name: i32, room: usize) -> Result<Vec<u8>, Errno> {
    let mut value = vec![0u8; room.min(OPTION)];
    let mut len = value.len() as u32;
    // SAFETY: the buffer has the length told, and both outlive the call.
    let got =
        unsafe { libc::getsockopt(socket.as_raw_fd(), level, name, value.as_mut_ptr().cast(), &raw mut len) };
    Errno::result(got)?;
    value.truncate(len as usize);
    Ok(value)
}

/// getsockopt(2) for an option that is a number.
pub fn number(socket: BorrowedFd<'_>, level: i32, name: i32) -> Result<i32, Errno> {
    let value = option(socket, level, name, 4)?;
    value.try_into().map(i32::from_ne_bytes).map_err(|_| Errno::EINVAL)
}

/// Round-trip time of a TCP connection, µs: the minimum of the last minutes (`tcpi_min_rtt`, include/uapi/linux/tcp.h).
pub fn round_trip_us(socket: BorrowedFd<'_>) -> Option<u32> {
    // 0 and the largest number mean that nothing was measured.
    info(socket, 148).map(u32::from_ne_bytes).filter(|us| (1..u32::MAX).contains(us))
}

/// Recent rate at which data arrived at the peer of a TCP connection, bytes a second. Only times with data to send
/// count (`tcpi_delivery_rate`, include/uapi/linux/tcp.h).
pub fn delivered_per_sec(socket: BorrowedFd<'_>) -> Option<u64> {
    info(socket, 160).map(u64::from_ne_bytes).filter(|rate| *rate > 0)
}

/// The segments with data that a TCP connection has received and sent (`tcpi_data_segs_in` and `_out`, include/uapi/linux/tcp.h).
pub fn segments(socket: BorrowedFd<'_>) -> Option<[u32; 2]> {
    Some([info(socket, 152)?, info(socket, 156)?].map(u32::from_ne_bytes))
}

/// The bytes that a TCP connection has received (`tcpi_bytes_received`). The peer's end counts as one.
pub fn received(socket: BorrowedFd<'_>) -> Option<u64> {
    info(socket, RECEIVED_AT).map(u64::from_ne_bytes)
}

pub(super) const RECEIVED_AT: usize = 128;

/// Whether a TCP socket has had a connection: it has measured a round trip (`tcpi_rtt`), or has received something.
pub fn was_connected(socket: BorrowedFd<'_>) -> bool {
    info(socket, 68) != Some([0; 4]) || received(socket) != Some(0)
}

/// Takes up to so many bytes out of a TCP socket without copying them, and without waiting (`MSG_TRUNC` in tcp(7)).
pub fn discard(socket: BorrowedFd<'_>, count: usize) -> Result<usize, Errno> {
    let flags = libc::MSG_TRUNC | libc::MSG_DONTWAIT;
    // SAFETY: nothing is mapped at the null address, so any other kind of socket gets `EFAULT` instead of writing there.
    Errno::result(unsafe { libc::recv(socket.as_raw_fd(), std::ptr::null_mut(), count, flags) })
        .map(|got| got as usize)
}

/// Whether the next byte of a stream is an urgent one (sockatmark(3)).
pub fn is_at_mark(socket: BorrowedFd<'_>) -> bool {
    /// asm-generic/sockios.h.
    const SIOCATMARK: libc::Ioctl = 0x8905;
    count(socket, SIOCATMARK) == Ok(1)
}

/// A filter for [`attach_filter`] that lets no packet in: `BPF_RET | BPF_K` with 0.
pub const DROP_ALL: [u8; 8] = [6, 0, 0, 0, 0, 0, 0, 0];

/// A field of `struct tcp_info`.
fn info<const N: usize>(socket: BorrowedFd<'_>, at: usize) -> Option<[u8; N]> {
    let info = option(socket, libc::IPPROTO_TCP, libc::TCP_INFO, at + N).ok()?;
    info.get(at..at + N)?.try_into().ok()
}

/// setsockopt(2). Options that hold pointers are refused ([`attach_filter`]).
pub fn set_option(socket: BorrowedFd<'_>, level: i32, name: i32, value: &[u8]) -> Result<(), Errno> {
    if level == libc::SOL_SOCKET && matches!(name, libc::SO_ATTACH_FILTER | libc::SO_ATTACH_REUSEPORT_CBPF) {
        return Err(Errno::EINVAL);
    }
    // SAFETY: the value has the length told, and it holds no pointers.
    let got = unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, name, value.as_ptr().cast(), value.len() as u32)
    };
    Errno::result(got).map(drop)
}

/// Whether a socket has joined a multicast group on the device with this index (`MCAST_MSFILTER`).
pub fn is_member(socket: BorrowedFd<'_>, device: u32, group: IpAddr) -> bool {
    /// linux/in.h.
    const MCAST_MSFILTER: i32 = 48;
    /// `struct group_filter` without sources: the group's address begins at 8.
    const SIZE: usize = 144;
    let mut filter = [0u8; SIZE];
    filter[..4].copy_from_slice(&device.to_ne_bytes());
    let level = match group {
        IpAddr::V4(ip) => {
            filter[8..10].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
            filter[12..16].copy_from_slice(&ip.octets());
            libc::IPPROTO_IP
        }
        IpAddr::V6(ip) => {
            filter[8..10].copy_from_slice(&(libc::AF_INET6 as u16).to_ne_bytes());
            filter[16..32].copy_from_slice(&ip.octets());
            libc::IPPROTO_IPV6
        }
    };
    let mut len = SIZE as u32;
    let at = filter.as_mut_ptr().cast();
    // SAFETY: the buffer has the length told, with no room for sources; both outlive the call.
    let got = unsafe { libc::getsockopt(socket.as_raw_fd(), level, MCAST_MSFILTER, at, &raw mut len) };
    got == 0
}

/// Number of bytes that can be read (`SIOCINQ`), or that were written and not read yet (`SIOCOUTQ`).
pub fn queued(socket: BorrowedFd<'_>, outgoing: bool) -> Result<usize, Errno> {
    // SIOCINQ is FIONREAD and SIOCOUTQ is TIOCOUTQ (linux/sockios.h).
    count(socket, if outgoing { libc::TIOCOUTQ } else { libc::FIONREAD })
}

/// Number of bytes that were written to a TCP socket, and that the link has not taken yet (`SIOCOUTQNSD`).
pub fn unsent(socket: BorrowedFd<'_>) -> Result<usize, Errno> {
    /// linux/sockios.h.
    const SIOCOUTQNSD: libc::Ioctl = 0x894b;
    count(socket, SIOCOUTQNSD)
}

fn count(socket: BorrowedFd<'_>, request: libc::Ioctl) -> Result<usize, Errno> {
    let mut count: i32 = 0;
    // SAFETY: `count` outlives the call and has the size that all of these requests write.
    let got = unsafe { libc::ioctl(socket.as_raw_fd(), request, &raw mut count) };
    Errno::result(got).map(|_| count.max(0) as usize)
}

/// The instructions of a socket's classic filter, 8 bytes each (`SO_GET_FILTER`).
pub fn filter(socket: BorrowedFd<'_>) -> Result<Vec<u8>, Errno> {
    let mut len: u32 = 0;
    let none: *mut libc::c_void = std::ptr::null_mut();
    // SAFETY: with a length of 0 nothing is written but the number of instructions.
    let got = unsafe {
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_GET_FILTER, none, &raw mut len)
    };
    Errno::result(got)?;
    let mut code = vec![0u8; (len as usize * 8).min(OPTION)];
    if code.is_empty() {
        return Ok(code);
    }
    let mut len = (code.len() / 8) as u32;
    // SAFETY: the buffer has room for so many instructions of 8 bytes.
    let got = unsafe {
        let at = code.as_mut_ptr().cast();
        libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_GET_FILTER, at, &raw mut len)
    };
    Errno::result(got)?;
    Ok(code)
}

/// Attaches a classic filter (`SO_ATTACH_FILTER`). The kernel checks the code.
pub fn attach_filter(socket: BorrowedFd<'_>, code: &[u8]) -> Result<(), Errno> {
    let program = libc::sock_fprog {
        len: u16::try_from(code.len() / 8).map_err(|_| Errno::EINVAL)?,
        filter: code.as_ptr().cast_mut().cast(),
    };
    // SAFETY: the kernel reads `len` instructions of 8 bytes, which are there, in any alignment.
    let got = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const program).cast(),
            size_of::<libc::sock_fprog>() as u32,
        )
    };
    Errno::result(got).map(drop)
}

/// Binds a Unix socket as a process with this root and working directory would. A thread of its own does that, with the
/// caller's ids and umask.
pub fn bind_within(
    socket: BorrowedFd<'_>,
    name: &[u8],
    root: BorrowedFd<'_>,
    directory: BorrowedFd<'_>,
) -> Result<(), Errno> {
    let inside = || {
        unshare(CloneFlags::CLONE_FS)?;
        fchdir(root)?;
        crate::rights::with_capabilities(|| chroot("."))?;
        fchdir(directory)?;
        bind(socket, name)
    };
    crate::threads::aside("bind", inside).map_err(|_| Errno::EAGAIN)?
}

/// The file to which a Unix socket is bound (`O_PATH`), whatever has become of its name. Needs CAP_NET_ADMIN.
pub fn file(socket: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    /// linux/un.h.
    const SIOCUNIXFILE: libc::c_ulong = 0x89e0;
    if number(socket, libc::SOL_SOCKET, libc::SO_DOMAIN)? != libc::AF_UNIX {
        return Err(Errno::ENOENT);
    }
    // SAFETY: for a Unix socket, the request takes no argument and returns a new descriptor.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), SIOCUNIXFILE) }).map(own)
}

/// The time after which a send (`SO_SNDTIMEO`) or a receive (`SO_RCVTIMEO`) stops waiting. `None`: it waits without end.
pub fn time_out(socket: BorrowedFd<'_>, sends: bool) -> Option<std::time::Duration> {
    let name = if sends { libc::SO_SNDTIMEO } else { libc::SO_RCVTIMEO };
    let time = option(socket, libc::SOL_SOCKET, name, size_of::<libc::timeval>()).ok()?;
    let [seconds, micros] = [time.first_chunk()?, time.last_chunk()?].map(|word| u64::from_ne_bytes(*word));
    Some(std::time::Duration::new(seconds, micros as u32 * 1000)).filter(|time| !time.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_options() {
        let listener = make(libc::AF_UNIX, libc::SOCK_STREAM, 0).expect("a socket");
        // Without a name, the kernel chooses an abstract one (unix(7), autobind).
        bind(listener.as_fd(), &(libc::AF_UNIX as u16).to_ne_bytes()).expect("binds");
        let at = name(listener.as_fd()).expect("its name");
        assert_eq!((at.len(), at[2]), (8, 0));
        listen(listener.as_fd(), 3).expect("listens");
        let client = make(libc::AF_UNIX, libc::SOCK_STREAM, 0).expect("a socket");
        connect(client.as_fd(), &at).expect("connects");
        assert_eq!(peer_name(client.as_fd()).expect("a name"), at);
        let server = accept(listener.as_fd()).expect("accepts");
        assert_eq!(name(server.as_fd()).expect("a name"), at);
        nix::unistd::write(&client, b"12345").expect("writes");
        assert_eq!(queued(server.as_fd(), false), Ok(5));
        assert!(queued(client.as_fd(), true).expect("told") >= 5);
        assert_eq!(number(server.as_fd(), libc::SOL_SOCKET, libc::SO_ACCEPTCONN), Ok(0));
        assert_eq!(
            set_option(server.as_fd(), libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &[0; 16]),
            Err(Errno::EINVAL)
        );
    }

    #[test]
    fn a_round_trip_is_known_once_there_was_one() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
        assert_eq!(round_trip_us(listener.as_fd()), None);
        let client = std::net::TcpStream::connect(listener.local_addr().expect("bound")).expect("connects");
        assert!(round_trip_us(client.as_fd()).is_some_and(|us| us < 5_000_000));
        let pair = std::os::unix::net::UnixStream::pair().expect("a pair");
        assert_eq!(round_trip_us(pair.0.as_fd()), None);
    }

    #[test]
    fn filters_come_back_as_they_were() {
        let (end, _other) = pair(libc::AF_UNIX, libc::SOCK_DGRAM, 0).expect("a pair");
        assert_eq!(filter(end.as_fd()), Ok(Vec::new()));
        // BPF_RET | BPF_K: accepts every packet.
        let code = [6u8, 0, 0, 0, 0xff, 0xff, 0, 0];
        attach_filter(end.as_fd(), &code).expect("attaches");
        assert_eq!(filter(end.as_fd()), Ok(code.to_vec()));
    }
}

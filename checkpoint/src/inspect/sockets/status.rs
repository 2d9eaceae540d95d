//! The state, events and addresses of a TCP or UDP socket, as a copy of it tells them.

use linux::{fd, socket, socket_address as address};
use nix::poll::PollFlags;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::BorrowedFd;

/// States of a TCP connection (include/net/tcp_states.h).
pub mod state {
    pub const ESTABLISHED: u8 = 1;
    pub const SYN_SENT: u8 = 2;
    pub const SYN_RECV: u8 = 3;
    pub const FIN_WAIT1: u8 = 4;
    pub const FIN_WAIT2: u8 = 5;
    pub const TIME_WAIT: u8 = 6;
    pub const CLOSE: u8 = 7;
    pub const CLOSE_WAIT: u8 = 8;
    pub const LAST_ACK: u8 = 9;
    pub const LISTEN: u8 = 10;
    pub const CLOSING: u8 = 11;
}

/// `tcpi_state`, the first byte of `TCP_INFO`.
pub fn tcp_state(copy: BorrowedFd<'_>) -> u8 {
    let info = socket::option(copy, libc::IPPROTO_TCP, libc::TCP_INFO, 8).unwrap_or_default();
    info.first().copied().unwrap_or(state::CLOSE)
}

/// Events that poll(2) reports for a socket.
pub fn events(copy: BorrowedFd<'_>) -> PollFlags {
    let told = fd::events_now(copy, (libc::POLLIN | libc::POLLPRI) as u16);
    PollFlags::from_bits_truncate(told.unwrap_or(0) as i16)
}

/// Whether an address is one of the loopback device, or none.
pub fn is_loopback(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();
    ip.is_loopback() || ip.is_unspecified()
}

/// Whether a socket's own or its peer's address (`struct sockaddr`) is one of the loopback device, or none.
pub fn is_of_loopback(name: &[u8]) -> bool {
    address::read(name).is_none_or(|address| is_loopback(address.ip()))
}

/// Whether a connection leads to the machine itself. The kernel takes a local destination for the source too.
pub fn is_within_machine(local: SocketAddr, remote: SocketAddr) -> bool {
    remote.ip().is_loopback() || remote.ip() == local.ip()
}

//! Sockets of a job that has an address of its own. That address moves with the job, so no socket of TCP or UDP stays behind.

use super::internet::{events, state};
use linux::sock_diag::InetSocket;
use linux::{netdevice, socket};
use nix::poll::PollFlags;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;

/// The device that has the address, in the job's network namespace.
pub const DEVICE: &str = "mos0";
/// Its index. A question about a name that is missing would have the kernel look for a module (`dev_load`, net/core/dev_ioctl.c).
pub const DEVICE_INDEX: u32 = 7700;

/// Whether a socket is one of IPv4 or IPv6 in such a namespace.
pub fn has(copy: BorrowedFd<'_>) -> bool {
    netdevice::has_name(copy, DEVICE_INDEX, DEVICE) && super::is_internet(copy)
}

/// Whether a TCP socket connects the address `own` with one outside of the namespace.
pub fn leads_out(socket: &InetSocket, own: IpAddr) -> bool {
    let remote = socket.remote();
    // A socket that keeps its port is still listed with its last peer.
    let is_connected = !matches!(socket.state, state::CLOSE | state::LISTEN);
    is_connected && socket.local().ip() == own && remote.ip() != own && !remote.ip().is_loopback()
}

/// The reason why no other kernel can go on with such a connection.
pub fn why_not(copy: BorrowedFd<'_>, listed: &InetSocket) -> Option<&'static str> {
    /// linux/tcp.h.
    const TCP_AO_INFO: i32 = 40;
    let option = |name, room| socket::option(copy, libc::IPPROTO_TCP, name, room);
    if option(libc::TCP_ULP, 16).is_ok_and(|name| !name.is_empty()) {
        return Some("has a protocol of the kernel's on top of it (TLS)");
    }
    if listed.signed || option(TCP_AO_INFO, 64).is_ok() {
        return Some("has signed segments");
    }
    let events = events(copy);
    let found = [(PollFlags::POLLPRI, "has urgent data"), (PollFlags::POLLERR, "has an error to tell")];
    found.into_iter().find(|(event, _)| events.contains(*event)).map(|(_, why)| why)
}

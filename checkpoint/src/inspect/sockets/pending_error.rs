//! Finds out which error a socket of UDP, or one of TCP that leads to its own machine, has yet to report. `SO_ERROR` would take the error away.

use super::status::{events, is_of_loopback, is_within_machine, state, tcp_state};
use linux::socket_message::peek;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::poll::PollFlags;
use std::os::fd::BorrowedFd;

/// Returns `None` if the socket has no error, or one that cannot be told from others.
pub fn of(copy: BorrowedFd<'_>) -> Option<Errno> {
    let number = |level, name| socket::number(copy, level, name).unwrap_or(0);
    if !events(copy).contains(PollFlags::POLLERR) {
        return None;
    }
    let room = match number(libc::SOL_SOCKET, libc::SO_DOMAIN) {
        libc::AF_INET => size_of::<libc::sockaddr_in>(),
        _ => size_of::<libc::sockaddr_in6>(),
    };
    // Unlike getpeername(2), this option tells the peer of a connection that has ended.
    let to = socket::option(copy, libc::SOL_SOCKET, libc::SO_PEERNAME, room).ok()?;
    if number(libc::SOL_SOCKET, libc::SO_TYPE) == libc::SOCK_STREAM {
        let is_near = is_of_loopback(&to)
            || is_within_machine(address::read(&socket::name(copy).ok()?)?, address::read(&to)?);
        return of_tcp(copy).filter(|_| is_near);
    }
    let queues_errors = [
        (libc::IPPROTO_IP, libc::IP_RECVERR),
        (libc::IPPROTO_IPV6, libc::IPV6_RECVERR),
        (libc::SOL_SOCKET, libc::SO_TIMESTAMPING),
        (libc::SOL_SOCKET, libc::SO_ZEROCOPY),
    ];
    // A look at a datagram would take the error too.
    let is_plain = !events(copy).contains(PollFlags::POLLIN)
        && queues_errors.into_iter().all(|(level, name)| number(level, name) == 0);
    is_plain.then_some(Errno::ECONNREFUSED)
}

/// The error of a reset depends on the state that it has found (`tcp_reset`, net/ipv4/tcp_input.c).
fn of_tcp(copy: BorrowedFd<'_>) -> Option<Errno> {
    const RETRANSMITS_AND_PROBES: std::ops::Range<usize> = 2..4;
    const ROUND_TRIP: std::ops::Range<usize> = 68..72;
    let info = socket::option(copy, libc::IPPROTO_TCP, libc::TCP_INFO, ROUND_TRIP.end).ok()?;
    let may_have_timed_out = info.get(RETRANSMITS_AND_PROBES)? != [0; 2];
    if tcp_state(copy) != state::CLOSE || may_have_timed_out {
        return None;
    }
    if info.get(ROUND_TRIP)? == [0; 4] {
        return Some(Errno::ECONNREFUSED);
    }
    Some(if has_received_its_end(copy).ok()? { Errno::EPIPE } else { Errno::ECONNRESET })
}

/// Whether the peer's FIN has come (`SOCK_DONE`, net/ipv4/tcp.c).
pub fn has_received_its_end(copy: BorrowedFd<'_>) -> Result<bool, Errno> {
    let unread = socket::queued(copy, false)?;
    if unread == 0 {
        // The first 16 bytes of `struct tcp_zerocopy_receive` leave out the field that takes the error.
        return match socket::option(copy, libc::IPPROTO_TCP, libc::TCP_ZEROCOPY_RECEIVE, 16) {
            Err(Errno::EIO) => Ok(true),
            other => other.map(|_| false),
        };
    }
    if socket::number(copy, libc::SOL_SOCKET, libc::SO_PEEK_OFF).is_ok_and(|offset| offset >= 0) {
        return Err(Errno::EBUSY);
    }
    // `TCP_INQ` counts the FIN as a byte, and `SIOCINQ` does not.
    let set = |value: i32| socket::set_option(copy, libc::IPPROTO_TCP, libc::TCP_INQ, &value.to_ne_bytes());
    let before = socket::number(copy, libc::IPPROTO_TCP, libc::TCP_INQ)?;
    let peeked = set(1).and_then(|()| peek(copy, 1, 0));
    set(before)?;
    let with_end = (libc::IPPROTO_TCP, libc::TCP_INQ, (unread as i32 + 1).to_ne_bytes().to_vec());
    Ok(peeked?.other.contains(&with_end))
}

//! The repair mode of TCP, in which a socket can take any address, and tells or takes its sequence numbers.

use super::options::{self, set_number};
use libc::{IPPROTO_TCP, SOL_SOCKET};
use linux::socket;
use nix::errno::Errno;
use std::os::fd::BorrowedFd;

/// Values of linux/tcp.h. A socket that leaves the mode aloud asks its peer for an acknowledgement.
pub const ON: i32 = 1;
pub const OFF_ALOUD: i32 = 0;
pub const OFF_QUIETLY: i32 = -1;
pub const RECEIVE_QUEUE: i32 = 1;
pub const SEND_QUEUE: i32 = 2;

pub fn set(socket: BorrowedFd<'_>, mode: i32) -> Result<(), Errno> {
    options::set(socket, &options::number(IPPROTO_TCP, libc::TCP_REPAIR, mode))
}

/// Does work on a socket in that mode, whose end clears `SO_REUSEADDR`.
pub fn during<T>(socket: BorrowedFd<'_>, work: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
    let shares = socket::number(socket, SOL_SOCKET, libc::SO_REUSEADDR)?;
    set(socket, ON)?;
    let done = work();
    set(socket, OFF_QUIETLY)?;
    set_number(socket, SOL_SOCKET, libc::SO_REUSEADDR, shares);
    done
}

/// The sequence number of the next byte that enters a queue. The socket is in that mode.
pub fn next_of(socket: BorrowedFd<'_>, queue: i32) -> Result<u32, Errno> {
    set_number(socket, IPPROTO_TCP, libc::TCP_REPAIR_QUEUE, queue);
    socket::number(socket, IPPROTO_TCP, libc::TCP_QUEUE_SEQ).map(|next| next as u32)
}

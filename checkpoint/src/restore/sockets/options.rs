//! Options of a socket, set where they differ from those of a new one.

use super::failed;
use crate::image::sockets::{Peer, SocketImage, SocketOption};
use crate::restore::RestoreError;
use linux::socket;
use nix::errno::Errno;
use std::os::fd::BorrowedFd;

/// Most options of a socket: more than there are.
const MAX_OPTIONS: usize = 256;
/// Options for the sizes of buffers, each with the one that goes beyond the limit of users (`SO_SNDBUFFORCE`,
/// `SO_RCVBUFFORCE`, asm-generic/socket.h).
const FORCE: [(i32, i32); 2] = [(libc::SO_SNDBUF, 32), (libc::SO_RCVBUF, 33)];

/// Options that cannot be set any more when there is a connection, or that the kernel tells otherwise than they are set
/// (tcp(7), ipv6(7)): the size of segments, TCP_FASTOPEN_CONNECT, and IPV6_V6ONLY, which bind(2) sets too.
const BEFORE_CONNECTING: [(i32, i32); 3] =
    [(libc::IPPROTO_TCP, libc::TCP_MAXSEG), (libc::IPPROTO_TCP, 30), (libc::IPPROTO_IPV6, libc::IPV6_V6ONLY)];

/// Sets a socket's filter and options.
pub fn set(made: BorrowedFd<'_>, image: &SocketImage) -> Result<(), RestoreError> {
    if !image.filter.is_empty() {
        socket::attach_filter(made, &image.filter).map_err(|errno| failed(image, "its filter", errno))?;
    }
    set_values(made, image)
}

/// Sets a socket's options alone.
pub fn set_values(made: BorrowedFd<'_>, image: &SocketImage) -> Result<(), RestoreError> {
    for option in image.options.iter().take(MAX_OPTIONS) {
        let (level, name) = (option.level, option.name);
        if BEFORE_CONNECTING.contains(&(level, name)) && image.peer != Peer::None {
            continue;
        }
        let now = socket::option(made, level, name, option.value.len());
        // Kernels differ in the options that they have. One that the program has not set is not missed.
        let is_unknown = matches!(now, Err(Errno::ENOPROTOOPT | Errno::EOPNOTSUPP));
        if now.as_ref() == Ok(&option.value) || is_unknown && is_as_new(option) {
            continue;
        }
        let force = FORCE.iter().find(|&&(plain, _)| level == libc::SOL_SOCKET && name == plain);
        let done = match (force, <[u8; 4]>::try_from(option.value.as_slice())) {
            // The kernel tells twice the size that was asked for (socket(7)).
            (Some(&(_, force)), Ok(value)) => buffer(made, name, force, i32::from_ne_bytes(value) / 2),
            _ => socket::set_option(made, level, name, &option.value),
        };
        // Most sockets have their node's default algorithm, which this node may lack, or keep from its users. Its own does the same job.
        let is_congestion_control = (level, name) == (libc::IPPROTO_TCP, libc::TCP_CONGESTION);
        if is_congestion_control && matches!(done, Err(Errno::EPERM | Errno::ENOENT)) {
            continue;
        }
        done.map_err(|errno| failed(image, &format!("its option {name} of level {level}"), errno))?;
    }
    Ok(())
}

/// Whether an option that not every kernel has is as in a new socket.
fn is_as_new(option: &SocketOption) -> bool {
    const SO_PASSRIGHTS: i32 = 83;
    const TCP_RTO_MAX_MS: i32 = 44;
    match (option.level, option.name) {
        (libc::SOL_SOCKET, SO_PASSRIGHTS) => option.value == 1i32.to_ne_bytes(),
        (libc::IPPROTO_TCP, TCP_RTO_MAX_MS) => option.value == 120_000i32.to_ne_bytes(),
        _ => option.value.iter().all(|&byte| byte == 0),
    }
}

/// Sets only the sizes of a socket's buffers.
pub fn set_buffers(made: BorrowedFd<'_>, image: &SocketImage) -> Result<(), RestoreError> {
    for (plain, force) in FORCE {
        let of_it = |option: &&SocketOption| (option.level, option.name) == (libc::SOL_SOCKET, plain);
        let value = image.options.iter().find(of_it).map(|option| option.value.as_slice());
        let Some(Ok(value)) = value.map(<[u8; 4]>::try_from) else { continue };
        buffer(made, plain, force, i32::from_ne_bytes(value) / 2)
            .map_err(|errno| failed(image, "the size of its buffers", errno))?;
    }
    Ok(())
}

/// Sets the size of a buffer, as the superuser beyond the limit.
fn buffer(made: BorrowedFd<'_>, plain: i32, force: i32, size: i32) -> Result<(), Errno> {
    let value = size.to_ne_bytes();
    socket::set_option(made, libc::SOL_SOCKET, force, &value)
        .or_else(|_| socket::set_option(made, libc::SOL_SOCKET, plain, &value))
}

/// Makes room for sending so many bytes in so many messages. The options set the old size again later.
pub fn make_room(made: BorrowedFd<'_>, bytes: usize, messages: usize) -> Result<(), Errno> {
    /// Bytes that the kernel needs beside the data of a message, and for a page begun (generously).
    const BESIDE: usize = 8 << 10;
    let wanted =
        bytes.saturating_mul(2).saturating_add(messages.saturating_mul(BESIDE)).saturating_add(BESIDE);
    grow(made, FORCE[0], wanted)
}

/// Makes room for receiving so many bytes in so many messages. The options set the old size again later.
pub fn make_room_to_receive(made: BorrowedFd<'_>, bytes: usize, messages: usize) -> Result<(), Errno> {
    /// Bytes that the kernel counts beside the data of a message (generously).
    const BESIDE: usize = 4 << 10;
    grow(made, FORCE[1], bytes.saturating_mul(2).saturating_add(messages.saturating_mul(BESIDE)))
}

fn grow(made: BorrowedFd<'_>, (plain, force): (i32, i32), wanted: usize) -> Result<(), Errno> {
    if socket::number(made, libc::SOL_SOCKET, plain)? as usize >= wanted {
        return Ok(());
    }
    buffer(made, plain, force, i32::try_from(wanted).unwrap_or(i32::MAX / 2))
}

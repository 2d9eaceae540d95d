//! Looks at the sockets of frozen processes. That takes some 25 system calls for each, and is most of a server's freeze.

use super::connection::has_error;
use crate::mirror::options::{Defaults, Wanted};
use crate::mirror::packets::{Description, Ends, Stage};
use checkpoint::inspect::parallel;
use checkpoint::inspect::sockets::internet::{state, tcp_state};
use checkpoint::inspect::sockets::staying::Staying;
use libc::{IPPROTO_TCP, SOL_SOCKET};
use linux::fd::{events_now, pidfd_getfd, pidfd_open};
use linux::proc::status::Status;
use linux::socket;
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, send};
use nix::sys::stat::{FileStat, fstat};
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::thread::JoinHandle;

/// Whether a mirror can do all that a socket does. Nobody outside of the job may have the socket.
pub fn can_be_mirrored(socket: BorrowedFd<'_>) -> bool {
    let number = |name| socket::number(socket, SOL_SOCKET, name);
    number(libc::SO_TYPE) == Ok(libc::SOCK_STREAM)
        && match number(libc::SO_DOMAIN) {
            Ok(libc::AF_UNIX) => socket::peer_name(socket).is_ok() && is_plain(socket, true),
            _ => Ends::of(socket).is_some() && is_plain(socket, false),
        }
}

/// Whether a stream brings nothing but bytes.
fn is_plain(socket: BorrowedFd<'_>, is_unix: bool) -> bool {
    /// Options that add to what is received, or that bring notices (asm-generic/socket.h): TIMESTAMP, TIMESTAMPNS, TIMESTAMPING,
    /// ZEROCOPY; and those of Unix sockets: PASSCRED, PASSSEC, PASSPIDFD.
    const EXTRAS: [i32; 4] = [29, 35, 37, 60];
    const EXTRAS_OF_UNIX: [i32; 3] = [16, 34, 76];
    let number = |name| socket::number(socket, SOL_SOCKET, name);
    let lacks = |options: &[i32]| options.iter().all(|&name| number(name).unwrap_or(0) == 0);
    let has_descriptors = || {
        let info =
            std::fs::read(format!("/proc/thread-self/fdinfo/{}", socket.as_raw_fd())).unwrap_or_default();
        Status::parse(&info).decimal("scm_fds") != Some(0)
    };
    // The kernel's TLS has records.
    let lacks_tls =
        || socket::option(socket, IPPROTO_TCP, libc::TCP_ULP, 16).is_ok_and(|name| name.is_empty());
    lacks(&EXTRAS)
        && number(libc::SO_PEEK_OFF).unwrap_or(-1) < 0
        && events_now(socket, libc::POLLPRI as u16).is_ok_and(|all| all & libc::POLLPRI as u16 == 0)
        && if is_unix { lacks(&EXTRAS_OF_UNIX) && !has_descriptors() } else { lacks_tls() }
}

/// Describes a stream socket, which has these attributes.
pub fn describe(socket: BorrowedFd<'_>, stat: FileStat, defaults: &Defaults) -> Result<Description, Errno> {
    let ends = Ends::of(socket);
    if ends.is_none() && socket::number(socket, SOL_SOCKET, libc::SO_DOMAIN)? != libc::AF_UNIX {
        return Err(Errno::ENOTCONN);
    }
    let stage = match ends.map(|_| tcp_state(socket)) {
        // Only a send tells whether a Unix stream was shut down for writing.
        None if send(socket.as_raw_fd(), &[], MsgFlags::MSG_NOSIGNAL) == Err(Errno::EPIPE) => Stage::Shut,
        Some(state::SYN_SENT) => Stage::Connecting,
        Some(state::CLOSE) if !socket::was_connected(socket) => Stage::Connecting,
        Some(state::CLOSE) if has_error(socket) => Stage::Open,
        None | Some(state::ESTABLISHED | state::SYN_RECV | state::CLOSE_WAIT) => Stage::Open,
        Some(_) => Stage::Shut,
    };
    let family = ends.map_or(libc::AF_UNIX, |ends| ends.family);
    // A mirror that connects anew passes all of its options to another real socket.
    let wanted = if ends.is_some() && stage != Stage::Connecting { Wanted::OfCalls } else { Wanted::All };
    let options =
        defaults.changed(socket, (family, wanted), || socket::make(family, libc::SOCK_STREAM, 0))?;
    Ok(Description { ends, options, owner: (stat.st_uid, stat.st_gid), stage })
}

/// Like [`describe`], for a socket that could be mirrored a moment ago. `ESTALE`: it cannot be any more.
pub fn describe_again(
    socket: BorrowedFd<'_>,
    stat: FileStat,
    defaults: &Defaults,
) -> Result<Description, Errno> {
    Some(describe(socket, stat, defaults)?)
        .filter(|it| is_plain(socket, it.ends.is_none()))
        .ok_or(Errno::ESTALE)
}

/// A thread that looks at connections which the processes had before their freeze.
pub struct Looking(JoinHandle<HashMap<u64, Description>>);

impl Looking {
    pub(super) fn begin(connections: Vec<Staying>, defaults: Arc<Defaults>) -> io::Result<Looking> {
        let of_process = move |own: &[Staying]| {
            let Ok(pidfd) = pidfd_open(own[0].pid) else { return Vec::new() };
            parallel::over(own, |Staying { ino, fd, .. }| {
                let copy = pidfd_getfd(pidfd.as_fd(), fd).ok()?;
                // The process may have given the descriptor to another file since.
                let stat = fstat(&copy)
                    .ok()
                    .filter(|it| (it.st_mode & libc::S_IFMT, it.st_ino) == (libc::S_IFSOCK, ino))?;
                Some((ino, describe_again(copy.as_fd(), stat, &defaults).ok()?))
            })
        };
        let look = move || {
            connections.chunk_by(|one, next| one.pid == next.pid).flat_map(of_process).flatten().collect()
        };
        linux::threads::spawn("connections", look).map(Looking)
    }

    /// The connections that are still there and fit, by their inode numbers.
    pub fn end(self) -> HashMap<u64, Description> {
        self.0.join().unwrap_or_default()
    }
}

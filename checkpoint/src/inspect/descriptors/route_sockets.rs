//! Sockets of rtnetlink(7) that a move makes anew. Programs have one for a moment when they look up the address of a host, and
//! libraries keep one for their next question.

use crate::image::{FileKind, FilesImage};
use crate::inspect::sockets::internet::events;
use linux::fd::copy_of;
use linux::socket;
use nix::sys::socket::{NetlinkAddr, getsockname};
use std::os::fd::{AsFd, AsRawFd};

/// Marks the sockets that have no subscription and no unread answer as [`FileKind::RouteSocket`].
pub fn mark_idle(pid: i32, files: &mut FilesImage) {
    let first = files.first_fds();
    for (fd, file) in first.into_iter().zip(&mut files.files) {
        let is_unknown = matches!(file.kind, FileKind::Unsupported { .. });
        let Some(fd) = fd.filter(|_| is_unknown && file.stat.2 & libc::S_IFMT == libc::S_IFSOCK) else {
            continue;
        };
        let Ok(copy) = copy_of(pid, fd) else { continue };
        let number = |name| socket::number(copy.as_fd(), libc::SOL_SOCKET, name);
        let is_of_route = number(libc::SO_DOMAIN) == Ok(libc::AF_NETLINK)
            && number(libc::SO_PROTOCOL) == Ok(libc::NETLINK_ROUTE);
        let own = is_of_route.then(|| getsockname::<NetlinkAddr>(copy.as_raw_fd()).ok()).flatten();
        if let Some(own) = own.filter(|own| own.groups() == 0 && events(copy.as_fd()).is_empty()) {
            (file.kind, file.pos) = (FileKind::RouteSocket, own.pid().into());
        }
    }
}

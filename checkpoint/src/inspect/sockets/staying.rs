//! Unix sockets to other processes that stay open at home while their job is away, as pipes do.
//!
//! These are the standard streams that service managers and Node.js give their children, and clients of a datagram server
//! such as the system log. Programs do little with them but read and write.

use super::{Sockets, is_datagram};
use crate::image::FilesImage;
use linux::fd::copy_of;
use linux::socket;
use std::collections::BTreeSet;
use std::os::fd::AsFd;

/// The inode numbers of such sockets in the tables of processes that move together.
pub fn among(tables: &[(i32, &FilesImage)]) -> BTreeSet<u64> {
    if tables.iter().all(|(_, files)| super::of_table(files).is_empty()) {
        return BTreeSet::new();
    }
    Sockets::without_holders().map(|sockets| sockets.staying(tables)).unwrap_or_default()
}

impl Sockets {
    pub(super) fn staying(&self, tables: &[(i32, &FilesImage)]) -> BTreeSet<u64> {
        let all = || {
            tables.iter().flat_map(|&(pid, files)| {
                super::of_table(files).into_iter().map(move |(ino, fd, _)| (pid, ino, fd))
            })
        };
        let ours: BTreeSet<u64> = all().map(|(_, ino, _)| ino).collect();
        let is_client = |ino| {
            let server =
                self.unix(ino).filter(|own| is_datagram(own) && own.name.is_empty()).and_then(|own| own.peer);
            let server = server.map(u64::from).filter(|server| !ours.contains(server));
            server.and_then(|server| self.unix(server)).is_some_and(|server| !server.name.is_empty())
        };
        let stays = |&(pid, ino, fd): &(i32, u64, i32)| {
            (fd <= libc::STDERR_FILENO && self.is_stream_to_others(ino, &ours) || is_client(ino))
                && has_no_time_outs(pid, fd)
        };
        all().filter(stays).map(|(_, ino, _)| ino).collect()
    }
}

/// Whether a socket waits without end, as home does for a guest.
fn has_no_time_outs(pid: i32, fd: i32) -> bool {
    const NONE: [u8; 16] = [0; size_of::<libc::timeval>()];
    copy_of(pid, fd).is_ok_and(|copy| {
        let is_off = |name| {
            socket::option(copy.as_fd(), libc::SOL_SOCKET, name, NONE.len()).is_ok_and(|time| time == NONE)
        };
        is_off(libc::SO_RCVTIMEO) && is_off(libc::SO_SNDTIMEO)
    })
}

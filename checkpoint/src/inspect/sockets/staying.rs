//! Unix sockets to other processes that stay open at home while their job is away, as pipes do.
//!
//! These are streams, such as those between a parent and its workers, and clients of a datagram server such as the system log.

use super::{Sockets, holders_outside, is_connected, is_datagram};
use crate::image::FilesImage;
use crate::inspect::family::Family;
use linux::fd::copy_of;
use linux::sock_diag::UnixSocket;
use linux::socket;
use std::collections::BTreeSet;
use std::os::fd::AsFd;

/// The inode numbers of such sockets in the tables of processes that move together. `with_common`: also of streams whose two ends
/// these processes have, if others have one too.
pub fn among(tables: &[(i32, &FilesImage)], with_common: bool) -> BTreeSet<u64> {
    if tables.iter().all(|(_, files)| super::of_table(files).is_empty()) {
        return BTreeSet::new();
    }
    let Ok(mut sockets) = Sockets::without_holders() else { return BTreeSet::new() };
    let staying = sockets.staying(tables);
    let mut all = tables.iter().flat_map(|(_, files)| super::of_table(files));
    // Only a slow look at all processes tells whether others have the remaining streams too.
    if !with_common || !all.any(|(ino, ..)| !staying.contains(&ino) && sockets.stream(ino).is_some()) {
        return staying;
    }
    sockets.outside = holders_outside(&tables.iter().map(|(pid, _)| *pid).collect::<Vec<_>>());
    sockets.staying(tables)
}

impl Sockets {
    fn stream(&self, ino: u64) -> Option<&UnixSocket> {
        self.unix(ino).filter(|socket| i32::from(socket.kind) == libc::SOCK_STREAM && is_connected(socket))
    }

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
        // A forked worker often keeps its parent's end as well.
        let family = Family::of_tree(tables.iter().map(|(pid, _)| *pid).collect());
        let is_outside =
            |end: u32| self.outside.get(&end.into()).is_some_and(|&pid| !family.is_newcomer(pid));
        let is_common =
            |ino| self.stream(ino).is_some_and(|own| is_outside(own.ino) || own.peer.is_some_and(is_outside));
        let stays = |&(pid, ino, fd): &(i32, u64, i32)| {
            (self.is_stream_to_others(ino, &ours) || is_common(ino) || is_client(ino))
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

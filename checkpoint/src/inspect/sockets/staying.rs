//! Sockets to other processes that stay open at home while their job is away, as pipes do.
//!
//! These are Unix streams, such as those between a parent and its workers, clients of a Unix datagram server such as the system log, and
//! TCP sockets within a job.

use super::internet::{Internet, OtherEnd, state};
use super::{Sockets, held_by, holders_outside, is_connected, is_datagram};
use crate::image::FilesImage;
use crate::inspect::family::Family;
use linux::fd::copy_of;
use linux::sock_diag::UnixSocket;
use linux::socket;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd};

/// The inode numbers of such Unix sockets in the tables of processes that move together. `with_common`: also of streams whose two ends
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

/// The TCP sockets that join these tables to `relatives`, the other processes of their job: connections of
/// which a relative has an end, and listeners that a relative has too. Each inode number comes with a process and its descriptor.
pub fn of_tcp(tables: &[(i32, &FilesImage)], relatives: &[i32]) -> BTreeMap<u64, (i32, i32)> {
    let all = || {
        tables.iter().flat_map(|&(pid, files)| {
            super::of_table(files).into_iter().map(move |(ino, fd, _)| (pid, ino, fd))
        })
    };
    let is_tcp = |&(pid, _, fd): &(i32, u64, i32)| {
        copy_of(pid, fd).is_ok_and(|copy| is_usual_tcp(copy.as_fd())) && has_no_time_outs(pid, fd)
    };
    let ours: BTreeMap<u64, (i32, i32)> = all()
        .filter(|one| !relatives.is_empty() && is_tcp(one))
        .map(|(pid, ino, fd)| (ino, (pid, fd)))
        .collect();
    let Some(Ok(internet)) = (!ours.is_empty()).then(Internet::look) else { return BTreeMap::new() };
    let stays = |relative: &&i32| tables.iter().all(|(pid, _)| pid != *relative);
    let theirs: BTreeSet<u64> = relatives.iter().filter(stays).flat_map(|&pid| held_by(pid)).collect();
    let joins = |ino: &u64| {
        internet.get(*ino).is_some_and(|own| match internet.other_end(own) {
            Some(OtherEnd::Socket(other)) => {
                theirs.contains(&other) || theirs.contains(ino) && ours.contains_key(&other)
            }
            _ => own.state == state::LISTEN && theirs.contains(ino),
        })
    };
    ours.iter().filter(|(ino, _)| joins(ino)).map(|(&ino, &holder)| (ino, holder)).collect()
}

/// Whether a socket is one of TCP whose reads wait for one byte, and whose close does not wait.
fn is_usual_tcp(copy: BorrowedFd<'_>) -> bool {
    let number = |name| socket::number(copy, libc::SOL_SOCKET, name);
    let linger = socket::option(copy, libc::SOL_SOCKET, libc::SO_LINGER, size_of::<libc::linger>());
    (number(libc::SO_PROTOCOL), number(libc::SO_RCVLOWAT)) == (Ok(libc::IPPROTO_TCP), Ok(1))
        && linger.is_ok_and(|linger| linger.as_chunks().0.contains(&[0; 4]))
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

//! Sockets to other processes that stay open at home while their job is away, as pipes do.
//!
//! These are Unix streams, such as those between a parent and its workers, clients of a Unix datagram server such as the system log, and
//! sockets of TCP and UDP that lead to other processes or machines.

use super::internet::{Internet, OtherEnd, is_loopback, serves};
use super::{Sockets, held_by, holders_outside, is_connected, is_datagram};
use crate::image::FilesImage;
use crate::inspect::processes::family::Family;
use crate::inspect::processes::parallel;
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::sock_diag::UnixSocket;
use linux::{socket, socket_address as address};
use std::cell::LazyCell;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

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

/// A socket of TCP or UDP that stays at home.
#[derive(Debug, Clone, Copy)]
pub struct Staying {
    /// Its inode number.
    pub ino: u64,
    /// A process that has the socket.
    pub pid: i32,
    /// Its descriptor there.
    pub fd: i32,
    /// The socket joins the processes to the rest of their job.
    pub is_of_job: bool,
}

/// A socket of TCP or UDP, with its own address and that of its peer.
struct Endpoints {
    socket: Staying,
    kind: i32,
    local: SocketAddr,
    remote: Option<SocketAddr>,
    listens: bool,
    /// The socket is being connected, or its connection has ended.
    has_had_peer: bool,
}

impl Endpoints {
    /// `None`: the socket could not be used from away, or goes along with the job's own address.
    fn of(ino: u64, (pid, pidfd): (i32, &OwnedFd), fd: i32) -> Option<Endpoints> {
        let copy =
            pidfd_getfd(pidfd.as_fd(), fd).ok().filter(|copy| !super::own_address::has(copy.as_fd()))?;
        let number = |name| socket::number(copy.as_fd(), libc::SOL_SOCKET, name).ok();
        let kind = number(libc::SO_TYPE)?;
        let is_usual = matches!(number(libc::SO_PROTOCOL)?, libc::IPPROTO_TCP | libc::IPPROTO_UDP);
        let remote = socket::peer_name(copy.as_fd()).ok().and_then(|name| address::read(&name));
        Some(Endpoints {
            socket: Staying { ino, pid, fd, is_of_job: false },
            kind: (is_usual && kind != libc::SOCK_RAW).then_some(kind)?,
            local: address::read(&socket::name(copy.as_fd()).ok()?)?,
            remote,
            listens: remote.is_none() && number(libc::SO_ACCEPTCONN) == Some(1),
            has_had_peer: remote.is_some()
                || socket::option(copy.as_fd(), libc::SOL_SOCKET, libc::SO_PEERNAME, 2).is_ok(),
        })
    }

    /// Whether a socket that does not listen has an address of no loopback device.
    fn is_beyond_loopback(&self) -> bool {
        !self.listens && [Some(self.local), self.remote].into_iter().flatten().any(|at| !is_loopback(at.ip()))
    }
}

/// The sockets of TCP and UDP that lead from these tables to other processes or machines. These are connections, and listeners that
/// one of `relatives`, the other processes of the job, has too. Sockets of UDP go along unless a relative has them, or they are bound to a
/// link. `with_udp`: none of them does that leads to others. `leads_out`: an earlier look has found that socket connected to another machine.
pub fn of_internet(
    tables: &[(i32, &FilesImage)],
    relatives: &[i32],
    with_udp: bool,
    leads_out: impl Fn(u64) -> bool,
) -> Vec<Staying> {
    let (mut ours, mut staying) = (Vec::new(), Vec::new());
    for &(pid, files) in tables {
        let mut sockets = super::of_table(files);
        let known = sockets.extract_if(.., |(ino, ..)| leads_out(*ino));
        staying.extend(known.map(|(ino, fd, _)| Staying { ino, pid, fd, is_of_job: false }));
        if let Some(Ok(pidfd)) = (!sockets.is_empty()).then(|| pidfd_open(pid)) {
            ours.extend(
                parallel::over(&sockets, |(ino, fd, _)| Endpoints::of(ino, (pid, &pidfd), fd))
                    .into_iter()
                    .flatten(),
            );
        }
    }
    let is_apart = |relative: &&i32| !ours.is_empty() && tables.iter().all(|(pid, _)| pid != *relative);
    let theirs: BTreeSet<u64> = relatives.iter().filter(is_apart).copied().flat_map(held_by).collect();
    let mut places = HashMap::new();
    for (place, one) in ours.iter().enumerate() {
        places.insert((one.kind, one.local, one.remote), place);
    }
    let other_end =
        |own: &Endpoints| places.get(&(own.kind, own.remote?, Some(own.local))).map(|&place| &ours[place]);
    // The look at all sockets takes milliseconds, also in a freeze.
    let all = LazyCell::new(|| Internet::look().ok());
    // A running process may have accepted a connection since its table was read.
    let held = LazyCell::new(|| tables.iter().flat_map(|(pid, _)| held_by(*pid)).collect::<BTreeSet<u64>>());
    // `None`: the socket goes along. Otherwise, whether it leads to a relative.
    let stays = |own: &Endpoints| {
        let is_shared = |one: &Endpoints| theirs.contains(&one.socket.ino);
        if own.kind == libc::SOCK_DGRAM {
            let is_scoped =
                [Some(own.local), own.remote].into_iter().flatten().any(|at| address::is_scoped(at.ip()));
            let has_others = || {
                own.is_beyond_loopback()
                    || own.remote.is_some_and(|to| serves(own.kind, to, &held) == Ok(true))
            };
            return (is_scoped || is_shared(own) || with_udp && has_others()).then_some(is_shared(own));
        }
        let pair = other_end(own);
        // The two ends of a connection are never parted.
        if (own.listens || pair.is_some()) && (is_shared(own) || pair.is_some_and(is_shared)) {
            return Some(true);
        }
        if pair.is_some() || own.remote.is_none() && !own.has_had_peer {
            return None;
        }
        let is_known = own.remote.is_none() || theirs.is_empty() && own.is_beyond_loopback();
        let all = (!is_known).then(|| all.as_ref()).flatten();
        match all.and_then(|all| all.other_end(all.get(own.socket.ino)?)) {
            Some(OtherEnd::Socket(other)) if theirs.contains(&other) => Some(true),
            Some(OtherEnd::Socket(other) | OtherEnd::Waiting(other)) if !held.contains(&other) => Some(false),
            _ => own.is_beyond_loopback().then_some(false),
        }
    };
    staying.extend(ours.iter().filter_map(|own| Some(Staying { is_of_job: stays(own)?, ..own.socket })));
    staying
}

impl Sockets {
    fn stream(&self, ino: u64) -> Option<&UnixSocket> {
        self.unix(ino).filter(|socket| i32::from(socket.kind) == libc::SOCK_STREAM && is_connected(socket))
    }

    pub(super) fn staying(&self, tables: &[(i32, &FilesImage)]) -> BTreeSet<u64> {
        let ours: BTreeSet<u64> =
            tables.iter().flat_map(|(_, files)| super::of_table(files)).map(|(ino, ..)| ino).collect();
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
        let stays = |&ino: &u64| self.is_stream_to_others(ino, &ours) || is_common(ino) || is_client(ino);
        ours.iter().copied().filter(stays).collect()
    }
}

//! Identifies sockets and their peers (sock_diag(7)).
//!
//! An image carries a connection if both of its ends are in the tree: Unix sockets, and TCP and UDP over loopback
//! ([`internet`]). It also carries a client of another process' datagram server if the server has a name: the restore
//! connects again, as after a restart of the server. The tables of all processes tell who has a socket. An end that
//! no process has is in flight in a message of another socket, and is found when the tree stands still.

pub mod bells;
mod describe;
mod groups;
pub mod internet;
pub mod own_address;
pub mod pending_error;
pub mod reuse;
mod status;
pub mod staying;

use super::processes::family::{Family, descriptors_of, strangers_to};
use super::{Blocker, Rules};
use crate::image::{FileKind, FilesImage};
use internet::{Holders, Internet, state};
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::sock_diag::{self, InetSocket, UnixSocket};
use linux::{proc, socket, socket_address as address};
use nix::errno::Errno;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The kind of a [`Blocker`] for a TCP connection with others. An image can have such a socket if the connection may
/// end ([`Others::End`]).
pub const CONNECTION: &str = "connection";

/// Treatment of TCP connections with processes that are not in the image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Others {
    /// A process with such a connection is refused.
    #[default]
    Refuse,
    /// The connections end: the program gets a reset, and connects anew.
    End,
    /// The connections stay, in a process that has the sockets until the image is restored ([`crate::holder`]). If
    /// that process is gone, they have ended.
    Keep,
}

/// The reason why a socket cannot be carried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// The socket itself cannot be carried.
    Unfit(String),
    /// The socket is connected with others by TCP ([`Others`]).
    Connection(String),
    /// The socket has an error to report, which only a move carries ([`pending_error`]).
    Error,
}

impl Obstacle {
    /// The reason in words, to follow the description of the socket.
    pub fn into_text(self) -> String {
        match self {
            Obstacle::Unfit(text) | Obstacle::Connection(text) => text,
            Obstacle::Error => "which has an error to tell".into(),
        }
    }
}

/// Describes the socket behind a descriptor, by a copy of it. Everything but Unix sockets, TCP and UDP is refused.
pub fn classify(copy: Option<BorrowedFd<'_>>) -> FileKind {
    // Without a copy (the descriptor was closed, or may not be copied) nothing is in the way, unless a closer look
    // finds it.
    let Some(copy) = copy else { return FileKind::Socket { what: "a socket".into() } };
    match describe::describe(copy) {
        (what, true) => FileKind::Socket { what },
        (what, false) => FileKind::Unsupported { what },
    }
}

/// Whether [`classify`] has found a connection of TCP.
pub fn is_established(kind: &FileKind) -> bool {
    matches!(kind, FileKind::Socket { what } if what.starts_with(describe::ESTABLISHED))
}

/// All sockets at one moment.
pub struct Sockets {
    unix: BTreeMap<u64, UnixSocket>,
    /// TCP and UDP sockets, once they were asked for.
    internet: OnceCell<Internet>,
    /// Sockets that processes outside the family have, by inode number, each with one of the processes.
    outside: BTreeMap<u64, i32>,
    /// Datagram sockets, by the socket that they are connected to.
    clients: BTreeMap<u32, Vec<u32>>,
    /// The listening sockets at which connections wait, by their clients.
    waiting: BTreeMap<u32, u64>,
}

impl Sockets {
    /// Looks at all sockets. Every process outside the family counts as outside, except this program itself.
    pub fn look(family: &[i32]) -> Result<Sockets, Errno> {
        Sockets::without_holders().map(|sockets| Sockets { outside: holders_outside(family), ..sockets })
    }

    /// Looks at all sockets, and not at the tables of processes.
    fn without_holders() -> Result<Sockets, Errno> {
        let unix = sock_diag::unix_sockets()?;
        let unix = unix.into_iter().filter(|socket| socket.ino != 0);
        let mut unix: BTreeMap<u64, UnixSocket> =
            unix.map(|socket| (u64::from(socket.ino), socket)).collect();
        for (bell, _) in Vec::from_iter(unix.extract_if(.., |_, socket| bells::has_name(&socket.name))) {
            unix.values_mut().for_each(|socket| socket.waiting.retain(|&client| u64::from(client) != bell));
        }
        let (mut clients, mut waiting) = (BTreeMap::<u32, Vec<u32>>::new(), BTreeMap::new());
        for (&ino, socket) in &unix {
            waiting.extend(socket.waiting.iter().map(|&client| (client, ino)));
            if let (true, Some(peer)) = (is_datagram(socket), socket.peer) {
                clients.entry(peer).or_default().push(socket.ino);
            }
        }
        Ok(Sockets { unix, internet: OnceCell::new(), outside: BTreeMap::new(), clients, waiting })
    }

    /// Passes over the clients of other programs that wait at listeners among `ours`, which stay open at home. A queue that has a client
    /// of ours too is left as it is, as nobody could tell afterwards which of its connections have gone along.
    pub fn leave_callers(&mut self, ours: &BTreeSet<u64>) -> Result<(), Errno> {
        let is_ours = |ino: u32| ours.contains(&ino.into());
        for listener in
            self.unix.values_mut().filter(|it| is_ours(it.ino) && !it.waiting.iter().copied().any(is_ours))
        {
            listener.waiting.clear();
        }
        if ours.iter().any(|ino| !self.unix.contains_key(ino)) {
            self.internet()?;
            self.internet.get_mut().into_iter().for_each(|internet| internet.leave_callers(ours));
        }
        Ok(())
    }

    /// Spares the look at the machine's connections, which takes milliseconds, if none of `ours` is one or has a client. For callers
    /// that [leave clients at home](Sockets::leave_callers).
    pub fn pass_over_connections(&self, ours: &[u64]) -> Result<(), Errno> {
        let mut others = ours.iter().filter(|ino| !self.unix.contains_key(ino)).peekable();
        if others.peek().is_some() {
            let few = Internet::with_tcp_in(1 << state::LISTEN)?;
            if others.all(|&ino| few.get(ino).is_some_and(|it| it.state != state::LISTEN || it.incoming == 0))
            {
                self.internet.get_or_init(|| few);
            }
        }
        Ok(())
    }

    /// The Unix socket of this network namespace that has this inode number.
    pub fn unix(&self, ino: u64) -> Option<&UnixSocket> {
        self.unix.get(&ino)
    }

    /// Whether a Unix socket has this abstract name.
    pub fn has_abstract(&self, name: &[u8]) -> bool {
        self.unix.values().any(|socket| socket.name == name)
    }

    /// All TCP and UDP sockets.
    pub fn internet(&self) -> Result<&Internet, Errno> {
        match self.internet.get() {
            Some(known) => Ok(known),
            None => Internet::look().map(|found| self.internet.get_or_init(|| found)),
        }
    }

    /// The listening socket in whose queue a client's connection waits.
    pub fn waits_at(&self, client: u64) -> Option<u64> {
        self.waiting.get(&u32::try_from(client).ok()?).copied()
    }

    /// The reason why a socket cannot be carried together with `ours`. `copy` is a copy of its descriptor. If
    /// `complete`, all sockets in flight are among `ours`.
    pub fn why_not(
        &self,
        ino: u64,
        copy: BorrowedFd<'_>,
        ours: &BTreeSet<u64>,
        complete: bool,
    ) -> Option<Obstacle> {
        if let Some(&pid) = self.outside.get(&ino) {
            return Some(Obstacle::Unfit(format!("which {} has too", process(pid))));
        }
        if is_internet(copy) {
            let holders = Holders { ours, outside: &self.outside, complete };
            return match self.internet() {
                Ok(internet) => internet.why_not(copy, ino, &holders),
                Err(errno) => {
                    Some(Obstacle::Unfit(format!("which cannot be looked at (NETLINK_SOCK_DIAG): {errno}")))
                }
            };
        }
        self.why_not_unix(ino, ours, complete).map(Obstacle::Unfit)
    }

    fn why_not_unix(&self, ino: u64, ours: &BTreeSet<u64>, complete: bool) -> Option<String> {
        let Some(socket) = self.unix(ino) else {
            return Some("which belongs to another network namespace".into());
        };
        let is_ours = |other: u32| ours.contains(&u64::from(other));
        if let Some(stranger) = socket.waiting.iter().copied().find(|&other| !is_ours(other)) {
            return Some(format!("where a connection of {} waits to be accepted", self.holder(stranger)));
        }
        let is_strange = |other: u32| !is_ours(other) && (complete || self.is_outside(other));
        match socket.peer {
            Some(0) if !is_datagram(socket) && socket.shutdown != 3 => {
                return match self.waits_at(ino) {
                    Some(listener) if ours.contains(&listener) => None,
                    Some(listener) => {
                        Some(format!("which waits to be accepted by {}", self.holder(listener as u32)))
                    }
                    None if complete => Some("whose other end was not found".into()),
                    None => None,
                };
            }
            Some(peer) if peer != 0 && is_strange(peer) && self.address_of(peer, ino).is_none() => {
                return Some(format!("connected to {}", self.holder(peer)));
            }
            _ => {}
        }
        let clients = self.clients.get(&socket.ino)?;
        let stranger = clients.iter().copied().find(|&other| is_strange(other))?;
        Some(format!("to which {} is connected", self.holder(stranger)))
    }

    /// Whether a socket is a stream to others. As a standard stream, it is treated like a pipe: service managers, SSH
    /// servers and Node.js give their children such sockets.
    pub fn is_stream_to_others(&self, ino: u64, ours: &BTreeSet<u64>) -> bool {
        self.unix(ino).is_some_and(|socket| {
            let within = |peer: u32| peer == 0 || ours.contains(&u64::from(peer));
            i32::from(socket.kind) == libc::SOCK_STREAM && socket.peer.is_some_and(|peer| !within(peer))
        })
    }

    /// Whether a socket can go along between nodes: a Unix socket that is connected with no other process, or a socket of
    /// TCP or UDP whose addresses a sandbox can have.
    fn goes_along(&self, ino: u64, ours: &BTreeSet<u64>) -> bool {
        let Some(socket) = self.unix(ino) else {
            let Ok(internet) = self.internet() else { return false };
            let is_plain = |socket: &InetSocket| {
                [socket.local(), socket.remote()].iter().all(|at| !address::is_scoped(at.ip()))
            };
            // A socket without an address is not listed.
            return internet.get(ino).is_none_or(is_plain);
        };
        socket.peer.is_none_or(|peer| peer == 0 || ours.contains(&peer.into()))
    }

    /// An address of another process' datagram socket, by which this client can be connected to it again.
    pub fn address_of(&self, server: u32, client: u64) -> Option<Vec<u8>> {
        let server = self.unix(server.into()).filter(|server| is_datagram(server))?;
        // An end of a pair accepts only what the other end sends.
        if server.peer.is_some_and(|peer| u64::from(peer) == client) {
            return None;
        }
        if server.name.first() == Some(&0) {
            return address::unix(&server.name);
        }
        let (ino, _) = server.file.filter(|_| !server.name.is_empty())?;
        // A relative name starts from the server's working directory at the time of bind(2). Mostly the server is
        // still there.
        let of_server = self.outside.get(&server.ino.into()).and_then(|&pid| proc::link(pid, "cwd").ok());
        let directories = of_server.into_iter().chain([b"/".to_vec()]);
        let mut paths = directories
            .map(|directory| Path::new(OsStr::from_bytes(&directory)).join(OsStr::from_bytes(&server.name)));
        let found = paths.find(|path| fs::metadata(path).is_ok_and(|meta| meta.ino() as u32 == ino))?;
        address::unix(found.as_os_str().as_bytes())
    }

    fn is_outside(&self, ino: u32) -> bool {
        self.outside.contains_key(&u64::from(ino))
    }

    /// Names the process that has an end which is not carried, and the end's name.
    fn holder(&self, ino: u32) -> String {
        let name = self.unix(ino.into()).filter(|socket| !socket.name.is_empty()).map(|socket| {
            let name = String::from_utf8_lossy(&socket.name).replace('\0', "@");
            format!(" ({name})")
        });
        let name = name.unwrap_or_default();
        match self.outside.get(&u64::from(ino)) {
            Some(&pid) => format!("{}{name}", process(pid)),
            None => format!("a socket{name} that no process has"),
        }
    }
}

/// A process in words: `process 12 (dbus-daemon)`.
fn process(pid: i32) -> String {
    let comm = proc::read(pid, "comm").unwrap_or_default();
    format!("process {pid} ({})", String::from_utf8_lossy(&comm).trim())
}

/// A process that has the socket with this inode number, in words.
pub fn holder(ino: u64) -> Option<String> {
    holders_outside(&[]).get(&ino).map(|&pid| process(pid))
}

pub(crate) fn holders_outside(family: &[i32]) -> BTreeMap<u64, i32> {
    strangers_to(family).flat_map(|pid| held_by(pid).map(move |ino| (ino, pid))).collect()
}

/// The inode numbers of a process' sockets.
fn held_by(pid: i32) -> impl Iterator<Item = u64> {
    descriptors_of(pid).filter_map(|entry| {
        let link = fs::read_link(entry.path()).ok()?;
        link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

/// The sockets of a descriptor table: inode number, first descriptor, description.
pub fn of_table(files: &FilesImage) -> Vec<(u64, i32, &str)> {
    let sockets = files.numbered().filter_map(|(fd, file)| match &file.kind {
        FileKind::Socket { what } => Some((file.stat.1, fd, what.as_str())),
        _ => None,
    });
    sockets.collect()
}

/// Names sockets that cannot be carried, in the tables of processes that are carried together and still run. With
/// [`Rules::Homed`], only few are.
pub fn blockers(tables: &[(i32, &FilesImage)], family: &Family, rules: Rules) -> Vec<(i32, Blocker)> {
    let found: Vec<(i32, u64, i32, &str)> = tables
        .iter()
        .flat_map(|&(pid, files)| {
            of_table(files).into_iter().map(move |(ino, fd, what)| (pid, ino, fd, what))
        })
        .collect();
    if found.is_empty() {
        // In the usual case, no other process' descriptor table needs a look.
        return Vec::new();
    }
    let unfit = |what| Blocker { kind: "fd", what };
    let ours: BTreeSet<u64> = found.iter().map(|&(_, ino, ..)| ino).collect();
    let leave_callers = |mut sockets: Sockets| match rules {
        Rules::Homed => sockets.leave_callers(&ours).map(|()| sockets),
        Rules::Standalone => Ok(sockets),
    };
    let sockets = match Sockets::look(family).and_then(leave_callers) {
        Ok(sockets) => sockets,
        Err(errno) => {
            let what = format!("its sockets cannot be looked at (NETLINK_SOCK_DIAG): {errno}");
            return vec![(found[0].0, unfit(what))];
        }
    };
    let mut out = Vec::new();
    let mut open = None;
    let mut staying = BTreeSet::new();
    if rules == Rules::Homed {
        staying = sockets.staying(tables);
        staying.extend(
            staying::of_internet(tables, &family.relatives, false, |_| false).iter().map(|one| one.ino),
        );
    }
    for (pid, ino, fd, what) in found.into_iter().filter(|(_, ino, ..)| !staying.contains(ino)) {
        if open.as_ref().is_none_or(|&(of, _)| of != pid) {
            open = pidfd_open(pid).ok().map(|pidfd| (pid, pidfd));
        }
        let Some((_, pidfd)) = &open else { continue };
        let copy = pidfd_getfd(pidfd.as_fd(), fd);
        // Such sockets change too quickly for a look at running processes.
        if copy.as_ref().is_ok_and(|copy| own_address::has(copy.as_fd()))
            && !sockets.outside.contains_key(&ino)
        {
            continue;
        }
        if rules == Rules::Homed && !sockets.goes_along(ino, &ours) {
            out.push((pid, unfit(format!("fd {fd}: {what}"))));
            continue;
        }
        if fd <= 2 && sockets.is_stream_to_others(ino, &ours) {
            continue;
        }
        let why = match copy {
            Ok(copy) => sockets
                .why_not(ino, copy.as_fd(), &ours, false)
                .filter(|why| !(matches!(why, Obstacle::Error) && rules == Rules::Homed)),
            // The descriptor, or its process, is gone.
            Err(Errno::EBADF | Errno::ESRCH) => None,
            Err(errno) => Some(Obstacle::Unfit(format!("which cannot be looked at: {errno}"))),
        };
        out.extend(why.map(|why| {
            let kind = if matches!(why, Obstacle::Connection(_)) { CONNECTION } else { "fd" };
            (pid, Blocker { kind, what: format!("fd {fd}: {what}, {}", why.into_text()) })
        }));
    }
    out
}

/// The number by which all nodes know the file of a Unix socket. A host sees the lower half of home's inode numbers. The
/// socket's name keeps files of different file systems apart.
pub fn file_number(copy: BorrowedFd<'_>) -> Option<u32> {
    let file = socket::file(copy).ok()?;
    let found = linux::statx::statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC).ok()?;
    Some(crc32c::crc32c(address::path(&socket::name(copy).ok()?)?) ^ found.stx_ino as u32)
}

/// Whether a socket is one of IPv4 or IPv6.
pub fn is_internet(copy: BorrowedFd<'_>) -> bool {
    let family = socket::number(copy, libc::SOL_SOCKET, libc::SO_DOMAIN);
    matches!(family, Ok(libc::AF_INET | libc::AF_INET6))
}

fn is_datagram(socket: &UnixSocket) -> bool {
    i32::from(socket.kind) == libc::SOCK_DGRAM
}

/// Whether a socket is an end of a connection.
pub fn is_connected(socket: &UnixSocket) -> bool {
    !is_datagram(socket) && socket.state == state::ESTABLISHED
}

/// Whether a socket listens.
pub fn listens(socket: &UnixSocket) -> bool {
    socket.state == state::LISTEN
}

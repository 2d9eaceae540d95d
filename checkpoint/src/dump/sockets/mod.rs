//! Sockets of frozen processes that are carried together, with the contents of their queues and the descriptors that
//! are in flight there.

mod addresses;
pub mod backlog;
pub mod connecting;
mod internet;
pub mod moving;
pub mod options;
mod queue;

use super::DumpError;
use crate::bytes::u32_within;
use crate::image::sockets::{Ids, Listening, MAX_SOCKETS, Message, Peer, SocketFile, SocketImage};
use crate::image::{FdImage, FileKind, FilesImage, OpenFile, ProcessImage};
use crate::inspect::Rules;
use crate::inspect::family::Family;
use crate::inspect::{files, pipes, sockets as inventory};
use backlog::{Backlog, Waiting};
pub use internet::{ABOUT_DATAGRAMS, datagram};
use inventory::{Obstacle, Others, Sockets};
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::proc;
use linux::sock_diag::UnixSocket;
use linux::socket_message::Peeked;
use linux::{kcmp, socket, socket_address as address};
use nix::errno::Errno;
pub use queue::Unreadable;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Descriptors in flight, as a table of this program, which holds copies of them while it reads.
#[derive(Default)]
pub struct InFlight {
    /// The table. Its descriptor numbers are this program's.
    pub files: FilesImage,
    /// Connected TCP sockets.
    pub connections: Connections,
    backlog: Backlog,
    copies: Vec<OwnedFd>,
}

/// Copies of connected TCP sockets, or with [`Others::Keep`] of all TCP sockets. They keep the connections when the
/// processes have ended.
#[derive(Default)]
pub struct Connections(Vec<OwnedFd>);

impl Connections {
    /// The sockets.
    pub fn sockets(&self) -> &[OwnedFd] {
        &self.0
    }

    /// Ends the connections at once, after their processes have ended. If the sockets were closed one after the
    /// other, they would keep their addresses for a minute (`TIME_WAIT`), and the image could not be restored here.
    pub fn abort(self) {
        for copy in self.0 {
            // `struct linger`: on, 0 s (socket(7)).
            let linger: Vec<u8> = [1i32, 0].iter().flat_map(|word| word.to_ne_bytes()).collect();
            let _ = socket::set_option(copy.as_fd(), libc::SOL_SOCKET, libc::SO_LINGER, &linger);
        }
    }
}

impl InFlight {
    /// Marks the pipes in flight that have no end outside the family, as in the tables of its processes.
    pub fn settle(&mut self, family: &[i32]) {
        let us = std::process::id() as i32;
        if self.files.files.is_empty() {
            return;
        }
        let ours = linux::proc::pids().into_iter().filter(|&pid| crate::inspect::family::is_ours(pid));
        let with_us = Family::of(family.iter().copied().chain(ours).collect());
        pipes::mark_internal(us, &with_us, &mut self.files);
    }

    /// Adds a descriptor from a message to the table, and returns its place. An open file description has only one
    /// place.
    fn place(&mut self, copy: OwnedFd) -> Result<u32, &'static str> {
        let us = std::process::id() as i32;
        let number = copy.as_raw_fd();
        let same = |fd: &&FdImage| kcmp::same_file(us, fd.fd, us, number).unwrap_or(false);
        if let Some(known) = self.files.fds.iter().find(same) {
            return Ok(known.file);
        }
        let pidfd = pidfd_open(us).ok();
        let Some((_, file)) = files::read_one(us, number, &[], pidfd.as_ref()) else {
            return Err("a file that is not shown");
        };
        let place = self.files.files.len() as u32;
        self.files.files.push(file);
        self.files.fds.push(FdImage { fd: number, cloexec: true, file: place });
        self.copies.push(copy);
        Ok(place)
    }
}

/// Limit on the data in all queues together, bytes. The data is part of one state, whose size has a limit.
const MAX_QUEUED: usize = 48 << 20;

/// A socket to be read.
struct Known {
    copy: OwnedFd,
    /// The process that has the socket, by the PID that this program knows; 0: the socket is only in flight.
    pid: i32,
}

/// Reads the sockets of all processes into the first image. A socket that cannot be carried becomes
/// [`FileKind::Unsupported`], with the reason.
pub fn read(
    pids: &[i32],
    images: &mut [ProcessImage],
    others: Others,
    rules: Rules,
    waiting: Waiting,
) -> Result<InFlight, DumpError> {
    let mut flight = InFlight::default();
    let mut known = take_all(pids, images)?;
    if known.is_empty() {
        return Ok(flight);
    }
    let failed = DumpError::reading("sockets", pids[0]);
    let mut sockets = look(pids, &known, waiting).map_err(failed)?;
    if waiting == Waiting::ListedAndLeft {
        sockets.leave_callers(&known.keys().copied().collect()).map_err(failed)?;
    }
    let backlog = match waiting {
        Waiting::Later(most) => Backlog::find(&known, &sockets, most).map_err(failed)?,
        Waiting::Listed | Waiting::ListedAndLeft => Backlog::default(),
    };
    let mut refused = match others {
        Others::Refuse => beside_queues(&known, &sockets, waiting).map_err(failed)?,
        Others::End | Others::Keep => BTreeMap::new(),
    };
    let mut renamed: Vec<(u64, Vec<u8>)> = Vec::new();
    let mut found: BTreeMap<u64, SocketImage> = BTreeMap::new();
    let ours: BTreeSet<u64> = known.keys().copied().collect();
    let mut next: Vec<u64> = ours.iter().copied().collect();
    while let Some(ino) = next.pop() {
        let copy = known[&ino].copy.as_fd();
        // No descriptor is in flight in an IP socket. These sockets are read later, when all sockets and their
        // holders are known.
        if inventory::is_internet(copy) {
            continue;
        }
        if let Some(why) = sockets.why_not(ino, copy, &ours, false).filter(|_| !backlog.has(ino)) {
            refused.insert(ino, why.into_text());
            continue;
        }
        let Some(diag) = sockets.unix(ino) else { continue };
        // Only the client's side shows that it has sent data.
        if sockets.waits_at(ino).is_some()
            && !backlog.has(ino)
            && socket::queued(copy, true).map_err(failed)? > 0
        {
            refused.insert(ino, "whose connection is not accepted yet and has data in it".into());
            continue;
        }
        let one = &known[&ino];
        let before = flight.files.files.len();
        match read_one(one, diag, &sockets, &mut flight, rules) {
            Ok((image, moved)) => {
                found.insert(ino, image);
                renamed.extend(moved.map(|path| (ino, path)));
            }
            Err(Unreadable::What(why)) => drop(refused.insert(ino, why.into())),
            Err(Unreadable::Kernel(errno)) => return Err(failed(errno)),
        }
        for (file, fd) in flight.files.files[before..].iter().zip(&flight.files.fds[before..]) {
            let is_socket = matches!(file.kind, FileKind::Socket { .. });
            if is_socket && !known.contains_key(&file.stat.1) {
                let us = pidfd_open(std::process::id() as i32).map_err(failed)?;
                let copy = pidfd_getfd(us.as_fd(), fd.fd).map_err(failed)?;
                known.insert(file.stat.1, Known { copy, pid: 0 });
                next.push(file.stat.1);
            }
        }
        if known.len() > MAX_SOCKETS {
            return Err(failed(Errno::ENFILE));
        }
    }
    let ours: BTreeSet<u64> = known.keys().copied().collect();
    let mut ending = BTreeSet::new();
    for &ino in
        ours.iter().filter(|ino| !refused.contains_key(ino) && !backlog.has(**ino)).collect::<Vec<_>>()
    {
        match sockets.why_not(ino, known[&ino].copy.as_fd(), &ours, true) {
            Some(Obstacle::Connection(_)) if others != Others::Refuse => drop(ending.insert(ino)),
            Some(Obstacle::Error) if rules == Rules::Homed => {}
            Some(why) => drop(refused.insert(ino, why.into_text())),
            None => {}
        }
    }
    for image in found.values_mut() {
        if let Peer::Socket(peer) = image.peer
            && !ours.contains(&peer)
            && let Some(name) = sockets.address_of(peer as u32, image.ino)
        {
            image.peer_name = socket::peer_name(known[&image.ino].copy.as_fd()).map_err(failed)?;
            image.peer = Peer::Server { name };
        }
    }
    read_internet(&known, &sockets, &ending, &mut refused, &mut found).map_err(failed)?;
    found.values_mut().for_each(|image| backlog.leave_out(image));
    addresses::check(&found, &sockets, &mut refused);
    let queued = |image: &SocketImage| {
        image.queue.iter().map(|message| message.data.len()).sum::<usize>() + image.underway.len()
    };
    if found.values().map(queued).sum::<usize>() > MAX_QUEUED {
        let largest = found.values().max_by_key(|image| queued(image)).map_or(0, |image| image.ino);
        refused.insert(largest, "whose queue is the longest of too many with too much in them".into());
    }
    let tables = images.iter_mut().map(|image| &mut image.files).chain([&mut flight.files]);
    for table in tables {
        let numbers = table.first_fds();
        for (file, fd) in table.files.iter_mut().zip(numbers) {
            let (FileKind::Socket { what }, Some(why)) = (&file.kind, refused.get(&file.stat.1)) else {
                continue;
            };
            let is_stream = matches!(fd, Some(0..=2)) && sockets.is_stream_to_others(file.stat.1, &ours);
            file.kind = match is_stream {
                true => FileKind::Pipe { internal: false },
                false => FileKind::Unsupported { what: format!("{what}, {why}") },
            };
        }
    }
    found.retain(|ino, _| !refused.contains_key(ino));
    let is_connection = |ino: &u64| {
        found.get(ino).is_some_and(|image| {
            // Connections with other processes end as those of any process that ends.
            let within = !matches!(image.peer, Peer::None | Peer::Lost | Peer::Failed(_));
            image.family != libc::AF_UNIX
                && image.kind == libc::SOCK_STREAM
                && (within || others == Others::Keep)
        })
    };
    let connections = known.into_iter().filter(|(ino, _)| is_connection(ino));
    flight.connections = Connections(connections.map(|(_, one)| one.copy).collect());
    images[0].supplement.connections.without_address = addresses::missing(&found);
    images[0].supplement.connections.renamed = renamed;
    images[0].files.sockets = addresses::in_order(found, &sockets).map_err(failed)?;
    connecting::end_calls(images);
    Ok(InFlight { backlog, ..flight })
}

/// Looks at all sockets, after those of the processes have received what closed peers still had for them.
fn look(pids: &[i32], known: &BTreeMap<u64, Known>, waiting: Waiting) -> Result<Sockets, Errno> {
    let (sockets, mut have_changed) = (Sockets::look(pids)?, false);
    if waiting == Waiting::ListedAndLeft {
        sockets.pass_over_connections(&Vec::from_iter(known.keys().copied()))?;
    }
    for (&ino, one) in known.iter().filter(|(_, one)| inventory::is_internet(one.copy.as_fd())) {
        if let Some(owed) = sockets.internet()?.owed_to(ino) {
            // Without the right to do this, the socket is refused.
            have_changed |= internet::let_rest_in(one.copy.as_fd(), owed).is_ok();
        }
    }
    if have_changed { Sockets::look(pids) } else { Ok(sockets) }
}

/// Refuses listeners with a client that is not in their queue, where that client would be lost or come twice.
fn beside_queues(
    known: &BTreeMap<u64, Known>,
    sockets: &Sockets,
    waiting: Waiting,
) -> Result<BTreeMap<u64, String>, Errno> {
    let mut refused = BTreeMap::new();
    if known.values().any(|one| inventory::is_internet(one.copy.as_fd())) {
        for (client, listener, is_queued) in sockets.internet()?.unaccepted_clients() {
            let is_at_risk = match waiting {
                Waiting::ListedAndLeft => known.contains_key(&client.ino.into()),
                Waiting::Listed | Waiting::Later(_) => client.ino == 0,
            };
            if !is_queued && is_at_risk {
                refused.insert(
                    listener.ino.into(),
                    format!("where a connection from {} waits to be accepted", client.local()),
                );
            }
        }
    }
    Ok(refused)
}

/// Reads TCP and UDP sockets that are not refused.
fn read_internet(
    known: &BTreeMap<u64, Known>,
    sockets: &Sockets,
    ending: &BTreeSet<u64>,
    refused: &mut BTreeMap<u64, String>,
    found: &mut BTreeMap<u64, SocketImage>,
) -> Result<(), Errno> {
    for (&ino, one) in known {
        let copy = one.copy.as_fd();
        if refused.contains_key(&ino) || !inventory::is_internet(copy) {
            continue;
        }
        let by_ino = |ino| known.get(&ino).map(|one| one.copy.as_fd());
        let all = internet::Known { internet: sockets.internet()?, copy: &by_ino };
        match internet::read(ino, copy, &all, ending.contains(&ino)) {
            Ok(image) => drop(found.insert(ino, image)),
            Err(Unreadable::What(why)) => drop(refused.insert(ino, why.into())),
            Err(Unreadable::Kernel(errno)) => return Err(errno),
        }
    }
    Ok(())
}

/// Copies of the sockets in all tables.
fn take_all(pids: &[i32], images: &[ProcessImage]) -> Result<BTreeMap<u64, Known>, DumpError> {
    let mut known = BTreeMap::new();
    for (image, &pid) in images.iter().zip(pids) {
        let failed = DumpError::reading("sockets", pid);
        let mut pidfd: Option<OwnedFd> = None;
        for (ino, fd, _) in inventory::of_table(&image.files) {
            if known.contains_key(&ino) {
                continue;
            }
            let open = match &pidfd {
                Some(open) => open,
                None => pidfd.insert(pidfd_open(pid).map_err(failed)?),
            };
            let copy = pidfd_getfd(open.as_fd(), fd).map_err(failed)?;
            known.insert(ino, Known { copy, pid });
        }
    }
    Ok(known)
}

/// Reads a Unix socket. Also returns the path of its file, if that was renamed.
fn read_one(
    one: &Known,
    diag: &UnixSocket,
    sockets: &Sockets,
    flight: &mut InFlight,
    rules: Rules,
) -> Result<(SocketImage, Option<Vec<u8>>), Unreadable> {
    let copy = one.copy.as_fd();
    let (ino, kind) = (u64::from(diag.ino), i32::from(diag.kind));
    let number = |name| socket::number(copy, libc::SOL_SOCKET, name);
    let name = socket::name(copy)?;
    let listening = inventory::listens(diag);
    let queue = match listening {
        true => queue::Queue::default(),
        false => queue::read(copy, kind)?,
    };
    let peer = peer(copy, diag, sockets, queue.reset)?;
    let messages =
        queue.messages.into_iter().map(|peeked| message(peeked, flight)).collect::<Result<_, _>>()?;
    let (file, renamed) = match rules {
        Rules::Standalone => file_of(one.pid, &name, diag)?,
        Rules::Homed => (inventory::file_number(copy).map(SocketFile::at_home), None),
    };
    let image = SocketImage {
        ino,
        family: libc::AF_UNIX,
        kind,
        protocol: number(libc::SO_PROTOCOL)?,
        file,
        name,
        peer,
        listening: listening.then(|| Listening {
            backlog: diag.outgoing,
            waiting: diag.waiting.iter().map(|&ino| ino.into()).collect(),
        }),
        shutdown: diag.shutdown & 3,
        peer_ids: ids(&socket::option(copy, libc::SOL_SOCKET, libc::SO_PEERCRED, 12)?),
        queue: messages,
        options: options::read(copy),
        filter: filter(copy)?,
        ..SocketImage::default()
    };
    Ok((image, renamed))
}

fn ids(value: &[u8]) -> Option<Ids> {
    let word = |at| u32_within(value, at);
    let ids = Ids { pid: word(0)? as i32, uid: word(4)?, gid: word(8)? };
    // The socket has no peer credentials (init_ucred in net/core/sock.c).
    (ids.uid != u32::MAX).then_some(ids)
}

fn filter(copy: BorrowedFd<'_>) -> Result<Vec<u8>, Unreadable> {
    match socket::filter(copy) {
        // EACCES: the filter is an extended BPF program, which has no classic code.
        Err(Errno::EACCES) => Err(Unreadable::What("which has a BPF program as its filter")),
        other => Ok(other?),
    }
}

fn peer(copy: BorrowedFd<'_>, diag: &UnixSocket, sockets: &Sockets, reset: bool) -> Result<Peer, Unreadable> {
    let ino = u64::from(diag.ino);
    Ok(match diag.peer {
        None => Peer::None,
        Some(0) => match sockets.waits_at(ino) {
            Some(listener) => Peer::Waiting(listener),
            None => Peer::Gone { name: socket::peer_name(copy).unwrap_or_default(), reset },
        },
        Some(_) if reset => return Err(Unreadable::What("which has an error to tell")),
        Some(peer) => Peer::Socket(peer.into()),
    })
}

fn message(peeked: Peeked, flight: &mut InFlight) -> Result<Message, Unreadable> {
    let places = peeked.descriptors.into_iter().map(|copy| flight.place(copy));
    let descriptors = places.collect::<Result<_, _>>().map_err(Unreadable::What)?;
    let ids = peeked.credentials.map(|[pid, uid, gid]| Ids { pid: pid as i32, uid, gid });
    Ok(Message {
        data: peeked.data,
        from: if peeked.from.len() > 2 { peeked.from } else { Vec::new() },
        descriptors,
        // PID 0: the sender has passed no credentials.
        ids: ids.filter(|ids| ids.pid != 0),
        packet: None,
    })
}

/// The file of a Unix socket's name, and whether the name still leads to it. Also returns the file's path, if it was
/// renamed after the socket was bound.
fn file_of(
    pid: i32,
    name: &[u8],
    diag: &UnixSocket,
) -> Result<(Option<SocketFile>, Option<Vec<u8>>), Unreadable> {
    let Some(path) = address::path(name) else { return Ok((None, None)) };
    let Some((ino, _)) = diag.file else { return Ok((None, None)) };
    let directory = match (path.first(), pid) {
        (Some(b'/'), _) => Vec::new(),
        (_, 0) => return Err(Unreadable::What("whose name is relative to an unknown directory")),
        _ => proc::link(pid, "cwd").map_err(|_| Errno::ESRCH)?,
    };
    let at = Path::new(OsStr::from_bytes(&directory)).join(OsStr::from_bytes(path));
    let is_it = |meta: &Metadata| meta.mode() & libc::S_IFMT == libc::S_IFSOCK && meta.ino() as u32 == ino;
    let shown = |meta: &Metadata, directory| SocketFile {
        hidden: false,
        directory,
        mode: (meta.mode(), meta.uid(), meta.gid()),
    };
    let there = std::fs::symlink_metadata(&at);
    if let Some(meta) = there.as_ref().ok().filter(|meta| is_it(meta)) {
        return Ok((Some(shown(meta, directory)), None));
    }
    if !directory.is_empty() {
        return Err(Unreadable::What("whose relative name is not found from its working directory"));
    }
    let siblings = at.parent().and_then(|parent| std::fs::read_dir(parent).ok());
    let mut siblings = siblings.into_iter().flatten().flatten();
    let renamed = siblings.find_map(|entry| Some((entry.path(), entry.metadata().ok().filter(is_it)?)));
    match renamed {
        Some((path, meta)) if there.is_err() => {
            let path = path.into_os_string().into_vec();
            Ok((Some(shown(&meta, directory)), Some(path)))
        }
        Some(_) => {
            Err(Unreadable::What("whose file was renamed, and has given its first name to another one"))
        }
        None => {
            let mode = (libc::S_IFSOCK | 0o755, 0, 0);
            Ok((Some(SocketFile { hidden: true, directory, mode }), None))
        }
    }
}

/// The reason why a file in flight cannot be carried, for a refusal.
pub fn refuse_in_flight(flight: &[OpenFile]) -> Option<String> {
    flight.iter().find_map(|file| match &file.kind {
        FileKind::Unsupported { what } => Some(what.clone()),
        FileKind::Epoll { .. } => Some("an epoll".into()),
        FileKind::Inotify { .. } => Some("an inotify".into()),
        FileKind::Uring(_) => Some("an io_uring".into()),
        FileKind::Pidfd { .. } => Some("a pidfd".into()),
        FileKind::Proc { .. } => Some("a file of the process file system".into()),
        FileKind::Tty => Some("a terminal".into()),
        FileKind::Pipe { internal: false } => Some("a pipe to another process".into()),
        FileKind::Foreign { .. } => Some("something that stays elsewhere".into()),
        _ => None,
    })
}

//! Sockets of processes that move between nodes ([`FileKind::MovingSocket`]).
//!
//! A socket goes along if nobody else can reach it, or if home can stand in for it: Unix sockets, and TCP and UDP
//! sockets that are connected with no other machine. All other sockets stay what they are.

use super::backlog::{Backlog, Waiting};
use super::{DumpError, InFlight, Others, connecting};
use crate::image::sockets::{Peer, SocketImage};
use crate::image::{FileKind, FilesImage, OpenFile, ProcessImage};
use crate::inspect::{Blocker, Rules, route_sockets};
use linux::{proc, socket_address as address};
use nix::sched::{CloneFlags, setns};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

/// The treatment of descriptors in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Passed {
    /// A socket with a descriptor in flight does not go along.
    Refused,
    /// The descriptors go along. The processes are in a sandbox, so nobody else has their pipes.
    Carried,
}

/// Reads the sockets of frozen processes, with what is in them, into the first image. Returns the descriptors in flight, and the
/// connections that are to follow.
pub fn read(
    pids: &[i32],
    images: &mut [ProcessImage],
    waiting: Waiting,
    passed: Passed,
) -> Result<(InFlight, Backlog), DumpError> {
    pids.iter()
        .zip(images.iter_mut())
        .for_each(|(&pid, image)| route_sockets::mark_idle(pid, &mut image.files));
    let is_socket = |image: &ProcessImage| {
        image.files.files.iter().any(|file| matches!(file.kind, FileKind::Socket { .. }))
    };
    let Some(&first) = pids.first().filter(|_| images.iter().any(is_socket)) else {
        return Ok(Default::default());
    };
    let failed = DumpError::reading("sockets", first);
    // The mappings of a process may be many, and do not matter here.
    let maps: Vec<_> = images.iter_mut().map(|image| std::mem::take(&mut image.mm)).collect();
    let mut read: Vec<ProcessImage> = images.to_vec();
    images.iter_mut().zip(maps).for_each(|(image, mm)| image.mm = mm);
    // The kernel tells only of the sockets of the caller's network.
    let network = File::open(format!("/proc/{}/ns/net", proc::live_tid(first))).map_err(failed)?;
    let InFlight { files, copies, backlog, .. } = linux::threads::aside("sockets", || {
        setns(&network, CloneFlags::CLONE_NEWNET).map_err(|errno| failed(errno.into()))?;
        super::read(pids, &mut read, Others::Refuse, Rules::Homed, waiting)
    })
    .map_err(failed)??;
    let mut flight = match passed {
        Passed::Refused => InFlight::default(),
        Passed::Carried => InFlight { files, copies, ..InFlight::default() },
    };
    let mut all = std::mem::take(&mut read[0].files.sockets);
    let refused = all.extract_if(.., |it| passed == Passed::Refused && has_descriptors(it));
    let with_descriptors: BTreeSet<u64> = refused.map(|it| it.ino).collect();
    let sockets = closed(all, images[0].supplement.own_address.is_some());
    let carried: BTreeSet<u64> = sockets.iter().map(|socket| socket.ino).collect();
    for (image, read) in images.iter_mut().zip(read) {
        for (file, read) in image.files.files.iter_mut().zip(read.files.files) {
            let FileKind::Socket { what } = &file.kind else { continue };
            if carried.contains(&file.stat.1) {
                file.kind = FileKind::MovingSocket;
            } else if let FileKind::Unsupported { what: why } = read.kind {
                file.kind = FileKind::Unsupported {
                    what: format!("{what}{}", &why[why.find(", ").unwrap_or(why.len())..]),
                };
            } else {
                let why = match with_descriptors.contains(&file.stat.1) {
                    true => "which has descriptors in flight",
                    false => "which is connected with a socket that cannot go along at this moment",
                };
                file.kind = FileKind::Unsupported { what: format!("{what}, {why}") };
            }
        }
    }
    for file in &mut flight.files.files {
        match &mut file.kind {
            FileKind::Socket { .. } if carried.contains(&file.stat.1) => file.kind = FileKind::MovingSocket,
            FileKind::Pipe { internal } => *internal = true,
            _ => {}
        }
    }
    if let Some(root) = images.first_mut() {
        root.files.sockets = sockets;
    }
    connecting::end_calls(images);
    Ok((flight, backlog))
}

/// Whether home can put such a file into a socket. Other kinds are made by a process, or with its rights.
pub fn may_be_in_flight(file: &OpenFile) -> bool {
    match file.kind {
        FileKind::Foreign { .. }
        | FileKind::MovingSocket
        | FileKind::Pipe { internal: true }
        | FileKind::LocalDevice => true,
        FileKind::EventFd { .. } | FileKind::TimerFd { .. } | FileKind::SignalFd { .. } => true,
        FileKind::Memfd | FileKind::Regular { deleted: true } => file.locks.is_empty(),
        _ => false,
    }
}

/// The descriptors in flight that keep a job from coming home.
pub fn blockers_in_flight(files: &FilesImage) -> impl Iterator<Item = Blocker> {
    files.in_flight.iter().filter(|file| !may_be_in_flight(file)).map(|file| {
        let what = match &file.kind {
            FileKind::Unsupported { what } | FileKind::Socket { what } => what.into(),
            _ => String::from_utf8_lossy(&file.link),
        };
        Blocker { kind: "fd", what: format!("a descriptor in flight in a socket: {what}") }
    })
}

/// The sockets that can go along, each with all that it is connected to.
fn closed(sockets: Vec<SocketImage>, has_address: bool) -> Vec<SocketImage> {
    let mut left: BTreeMap<u64, &SocketImage> = sockets
        .iter()
        .filter(|socket| goes_along(socket, has_address))
        .map(|socket| (socket.ino, socket))
        .collect();
    loop {
        let has_all = |socket: &SocketImage| {
            let peer = match socket.peer {
                Peer::Socket(peer) | Peer::Waiting(peer) => Some(peer),
                _ => None,
            };
            let waiting = socket.listening.iter().flat_map(|listening| &listening.waiting);
            peer.iter().chain(waiting).all(|other| left.contains_key(other))
        };
        let lost: Vec<u64> =
            left.values().filter(|socket| !has_all(socket)).map(|socket| socket.ino).collect();
        if lost.is_empty() {
            break;
        }
        left.retain(|ino, _| !lost.contains(ino));
    }
    let kept: BTreeSet<u64> = left.into_keys().collect();
    sockets.into_iter().filter(|socket| kept.contains(&socket.ino)).collect()
}

/// `has_address`: the processes have an address of their own, which goes along too.
fn goes_along(socket: &SocketImage, has_address: bool) -> bool {
    if socket.family != libc::AF_UNIX {
        let is_scoped = |name: &[u8]| address::read(name).is_some_and(|at| address::is_scoped(at.ip()));
        return socket.peer != Peer::Lost
            && (has_address || !is_scoped(&socket.name) && !is_scoped(&socket.peer_name));
    }
    !matches!(socket.peer, Peer::Server { .. })
}

fn has_descriptors(socket: &SocketImage) -> bool {
    socket.queue.iter().any(|message| !message.descriptors.is_empty())
}

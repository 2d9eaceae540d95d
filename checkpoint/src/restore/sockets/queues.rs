//! Sends unread data again, from the peer or from a socket with the sender's name.

use super::unix::{connect_to, stand_in};
use super::{Sockets, failed, options};
use crate::image::sockets::{Ids, Message, Peer, SocketImage};
use crate::restore::RestoreError;
use crate::restore::shell::{act_under, taken};
use linux::act_as::{Impersonation, act};
use linux::socket;
use linux::socket_message::send;
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};

/// A stream is sent in pieces of this size at most, bytes.
const PIECE: usize = 1 << 20;

/// Fills all queues. Then connects the sockets that send datagrams.
pub fn fill(sockets: &mut Sockets<'_>, in_flight: &[Option<i32>]) -> Result<(), RestoreError> {
    let of_unix = |(_, image): &(usize, &SocketImage)| image.family == libc::AF_UNIX;
    for (place, image) in sockets.images.iter().enumerate().filter(of_unix) {
        if !image.queue.is_empty() {
            fill_one(sockets, place, image, in_flight)?;
        }
    }
    for (place, image) in sockets.images.iter().enumerate().filter(of_unix) {
        let Some(made) = sockets.made.get(&place) else { continue };
        if image.kind == libc::SOCK_DGRAM && image.peer_ids.is_none() {
            connect_datagrams(sockets, made.as_fd(), image)?;
        }
        if let (Peer::Gone { reset: true, .. }, true) = (&image.peer, sockets.gone.contains_key(&place)) {
            // The peer closes without having read this.
            send(made.as_fd(), b"x", &[], &[], None).map_err(|errno| failed(image, "its error", errno))?;
        }
    }
    Ok(())
}

/// The socket that sends a message which another socket is to have in its queue.
enum Sender<'a> {
    Known(BorrowedFd<'a>),
    Temporary(OwnedFd),
}

impl AsFd for Sender<'_> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Sender::Known(made) => *made,
            Sender::Temporary(made) => made.as_fd(),
        }
    }
}

fn fill_one(
    sockets: &Sockets<'_>,
    place: usize,
    image: &SocketImage,
    in_flight: &[Option<i32>],
) -> Result<(), RestoreError> {
    let at = |errno| failed(image, "filling its queue", errno);
    let peer = match &image.peer {
        Peer::Socket(peer) => sockets.get(*peer),
        _ => sockets.gone.get(&place).map(AsFd::as_fd),
    };
    // A datagram socket takes messages from any sender, unless it is an end of a pair.
    let connected = image.kind != libc::SOCK_DGRAM || image.peer_ids.is_some();
    let own = sockets.address_of(place);
    let bytes: usize = image.queue.iter().map(|message| message.data.len()).sum();
    for message in &image.queue {
        let (sender, to) = match (connected, peer) {
            (true, Some(peer)) => (Sender::Known(peer), &[][..]),
            (true, None) => {
                return Err(RestoreError::Unfit("a socket without peer has been sent something".into()));
            }
            (false, _) => (sender_of(sockets, image, message).map_err(at)?, own.as_slice()),
        };
        options::make_room(sender.as_fd(), bytes, image.queue.len()).map_err(at)?;
        let numbers: Option<Vec<RawFd>> = message
            .descriptors
            .iter()
            .map(|&index| in_flight.get(index as usize).copied().flatten())
            .collect();
        let Some(numbers) = numbers else {
            return Err(RestoreError::Unfit("the image lacks a file that is in flight".into()));
        };
        send_one(sender.as_fd(), image, message, to, &numbers, sockets.site.is_some())?;
    }
    Ok(())
}

/// Sends one message. `is_move`: its sender lives.
pub fn send_one(
    sender: BorrowedFd<'_>,
    image: &SocketImage,
    message: &Message,
    to: &[u8],
    descriptors: &[RawFd],
    is_move: bool,
) -> Result<(), RestoreError> {
    // A sender that moves lives, so nobody can act under its PID.
    let named = |pid: i32| if is_move { std::process::id() } else { pid as u32 };
    let all = || -> Result<[i32; 2], Errno> {
        let ids = message.ids.map(|Ids { pid, uid, gid }| [named(pid), uid, gid]);
        if image.kind != libc::SOCK_STREAM {
            send(sender, &message.data, to, descriptors, ids)?;
            return Ok([0; 2]);
        }
        let mut at = 0;
        while at < message.data.len() {
            let end = message.data.len().min(at + PIECE);
            let with = if at == 0 { descriptors } else { &[] };
            at += send(sender, &message.data[at..end], to, with, ids)?;
        }
        Ok([0; 2])
    };
    let done = match message.ids.filter(|ids| !is_move && ids.pid != 1) {
        // A process with that PID must be there (unix(7), SCM_CREDENTIALS).
        Some(ids) => match act_under(ids.pid, || {
            act(&Impersonation { pid: Some(ids.pid), ..Impersonation::default() }, all)
        }) {
            Err(Errno::EEXIST) => return Err(taken(ids.pid)),
            other => other,
        },
        None => all(),
    };
    match done {
        Ok(_) => Ok(()),
        Err(Errno::EAGAIN) => {
            let what = "filling its queue (net.unix.max_dgram_qlen?)";
            Err(failed(image, what, Errno::EAGAIN))
        }
        Err(errno) => Err(failed(image, "filling its queue", errno)),
    }
}

/// A socket with the sender's name: one of the image, or a new one that is closed when it has sent.
fn sender_of<'a>(
    sockets: &'a Sockets<'_>,
    image: &SocketImage,
    message: &Message,
) -> Result<Sender<'a>, Errno> {
    let is_it = |other: &&SocketImage| {
        other.family == libc::AF_UNIX
            && other.kind == libc::SOCK_DGRAM
            && match message.from.is_empty() {
                false => other.name == message.from,
                true => other.name.len() <= 2 && other.peer == Peer::Socket(image.ino),
            }
    };
    let known = sockets.images.iter().find(is_it).and_then(|other| sockets.get(other.ino));
    if let Some(known) = known {
        return Ok(Sender::Known(known));
    }
    let made = socket::make(libc::AF_UNIX, libc::SOCK_DGRAM, 0)?;
    if !message.from.is_empty() {
        stand_in(sockets, made.as_fd(), &message.from)?;
    }
    Ok(Sender::Temporary(made))
}

fn connect_datagrams(
    sockets: &Sockets<'_>,
    made: BorrowedFd<'_>,
    image: &SocketImage,
) -> Result<(), RestoreError> {
    match &image.peer {
        Peer::Socket(peer) => {
            let other = sockets.by_ino[peer];
            if sockets.images[other].name.len() <= 2 {
                return Err(RestoreError::Unfit("a socket is connected to one without a name".into()));
            }
            connect_to(sockets, made, image, &sockets.address_of(other), None)
        }
        Peer::Gone { name, .. } if name.len() > 2 => connect_to_gone(sockets, made, image, name),
        // If there is no server, the socket is told so with its next message, as if the server had just ended.
        Peer::Server { name } => match socket::connect(made, name) {
            Ok(()) => Ok(()),
            Err(_) => connect_to_gone(sockets, made, image, &image.peer_name),
        },
        Peer::Gone { .. } => {
            Err(RestoreError::Unfit("a socket was connected to one without a name, which is gone".into()))
        }
        Peer::None | Peer::Waiting(_) | Peer::Lost | Peer::Failed(_) => Ok(()),
    }
}

/// Connects a socket to one that had this name, and is closed.
fn connect_to_gone(
    sockets: &Sockets<'_>,
    made: BorrowedFd<'_>,
    image: &SocketImage,
    name: &[u8],
) -> Result<(), RestoreError> {
    let connected = || {
        let other = socket::make(libc::AF_UNIX, libc::SOCK_DGRAM, 0)?;
        let (to, _file) = stand_in(sockets, other.as_fd(), name)?;
        socket::connect(made, &to)
    };
    connected().map_err(|errno| failed(image, "connecting", errno))
}

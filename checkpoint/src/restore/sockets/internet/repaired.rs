//! Makes connections without a handshake, by `TCP_REPAIR` (CAP_NET_ADMIN).
//!
//! Nobody has to listen for such a connection. So a socket that listens already, and has clients of other programs in its
//! queue, is left alone.

use super::new_one;
use crate::image::sockets::{Peer, SocketImage};
use crate::restore::RestoreError;
use crate::restore::sockets::failed;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Options of linux/tcp.h.
pub const TCP_REPAIR: i32 = 19;
const TCP_REPAIR_QUEUE: i32 = 20;
const TCP_QUEUE_SEQ: i32 = 21;
const TCP_REPAIR_OPTIONS: i32 = 22;
const TCP_REPAIR_WINDOW: i32 = 29;
const TCP_RECV_QUEUE: i32 = 1;
const TCP_SEND_QUEUE: i32 = 2;
/// Options of a segment, as both ends would have agreed on them: largest segment, window scale, selective
/// acknowledgements. The shift of the window is that of both directions.
const AGREED: [(u32, u32); 3] = [(2, 65_483), (3, WINDOW_SHIFT | WINDOW_SHIFT << 16), (4, 0)];
const WINDOW_SHIFT: u32 = 7;
/// First window of both ends, bytes. The kernel lets it grow.
const WINDOW: u32 = 65_536;
/// Sequence numbers of both ends.
const FIRST: [u32; 2] = [1000, 2000];
/// Without a probe to the peer (`TCP_REPAIR_OFF_NO_WP`).
const OFF_QUIETLY: i32 = -1;

/// Makes both ends of a connection between sockets of the image.
pub fn pair(one: &SocketImage, other: &SocketImage) -> Result<(OwnedFd, OwnedFd), RestoreError> {
    let ends = [(one, FIRST), (other, [FIRST[1], FIRST[0]])];
    let [one, other] = ends.map(|(image, sequence)| {
        let made = new_one(image)?;
        bound(made.as_fd(), &image.name, sequence)
            .map_err(|errno| failed(image, "repairing a connection", errno))?;
        Ok::<_, RestoreError>((made, image, sequence))
    });
    let made = [one?, other?];
    for (made, image, [_, received]) in &made {
        connected(made.as_fd(), &image.peer_name, *received)
            .map_err(|errno| failed(image, "repairing a connection", errno))?;
    }
    for (made, image, _) in &made {
        set(made.as_fd(), TCP_REPAIR, &OFF_QUIETLY.to_ne_bytes())
            .map_err(|errno| failed(image, "ending its repair", errno))?;
    }
    let [(one, ..), (other, ..)] = made;
    Ok((one, other))
}

/// Makes a socket whose peer was closed, and an end that takes the peer's place until it is closed. `place`: the place of
/// the socket in the image.
pub fn of_gone(image: &SocketImage, place: usize) -> Result<(OwnedFd, OwnedFd), RestoreError> {
    let unfit = || RestoreError::inconsistent("the address of a TCP socket");
    let own = address::read(&image.name).ok_or_else(unfit)?;
    let with_peer = |name: Vec<u8>| {
        let one = SocketImage { peer_name: name.clone(), ..image.clone() };
        let peer_name = image.name.clone();
        pair(&one, &SocketImage { name, peer_name, options: Vec::new(), peer: Peer::None, ..image.clone() })
    };
    if !image.peer_name.is_empty() {
        return with_peer(image.peer_name.clone());
    }
    // The kernel does not tell the peer of a connection that has ended. The ports of earlier ways home are in TIME_WAIT.
    const PORTS: usize = 1000;
    let with_port = |turn: usize| {
        let peer = SocketAddr::new(own.ip(), 1 + ((place + turn) % PORTS) as u16);
        with_peer(address::write(image.family, peer).ok_or_else(unfit)?)
    };
    (1..PORTS).fold(with_port(0), |made, turn| made.or_else(|_| with_port(turn)))
}

fn set(made: BorrowedFd<'_>, name: i32, value: &[u8]) -> Result<(), Errno> {
    socket::set_option(made, libc::IPPROTO_TCP, name, value)
}

/// Gives a socket its address, which others may have too, and its sequence numbers.
fn bound(made: BorrowedFd<'_>, name: &[u8], [sent, received]: [u32; 2]) -> Result<(), Errno> {
    set(made, TCP_REPAIR, &1i32.to_ne_bytes())?;
    socket::bind(made, name)?;
    for (queue, next) in [(TCP_SEND_QUEUE, sent), (TCP_RECV_QUEUE, received)] {
        set(made, TCP_REPAIR_QUEUE, &queue.to_ne_bytes())?;
        set(made, TCP_QUEUE_SEQ, &next.to_ne_bytes())?;
    }
    Ok(())
}

fn connected(made: BorrowedFd<'_>, peer: &[u8], received: u32) -> Result<(), Errno> {
    socket::connect(made, peer)?;
    let agreed: Vec<u8> =
        AGREED.iter().flat_map(|(kind, value)| [kind.to_ne_bytes(), value.to_ne_bytes()]).flatten().collect();
    set(made, TCP_REPAIR_OPTIONS, &agreed)?;
    // `struct tcp_repair_window`: snd_wl1, snd_wnd, max_window, rcv_wnd, rcv_wup.
    let window = [received, WINDOW, WINDOW, WINDOW, received].map(u32::to_ne_bytes).concat();
    set(made, TCP_REPAIR_WINDOW, &window)
}

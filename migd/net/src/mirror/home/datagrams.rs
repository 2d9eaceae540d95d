//! Takes what comes to the stand-in of a guest's socket of UDP. The guest's socket gets it, and carries it in the next move.

use crate::mirror::options::set_number;
use crate::mirror::packets::{Datagram, ToHost};
use checkpoint::dump::sockets::{ABOUT_DATAGRAMS, datagram};
use linux::socket_message::{Peeked, peek};
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

/// The most datagrams that one socket passes on in a turn.
const MOST: usize = 32;

/// Room for any datagram.
const ROOM: usize = 1 << 16;

pub fn own_address(socket: BorrowedFd<'_>) -> Option<SocketAddr> {
    address::read(&socket::name(socket).ok()?)
}

/// Has a socket tell all about each datagram. The program's own options are set again when it comes home.
pub fn prepare(socket: BorrowedFd<'_>) {
    ABOUT_DATAGRAMS.into_iter().for_each(|(level, name)| set_number(socket, level, name, 1));
    set_number(socket, libc::SOL_UDP, libc::UDP_GRO, 0);
    set_number(socket, libc::SOL_SOCKET, libc::SO_PEEK_OFF, -1);
}

/// Passes on the next datagrams and errors. An error: the next datagram cannot be given to a guest, and is left.
pub fn pass_on(socket: BorrowedFd<'_>, port: u16, outbox: &mut Vec<ToHost>) -> Result<(), &'static str> {
    for _ in 0..MOST {
        let peeked = match peek(socket, ROOM, 0) {
            Ok(peeked) => peeked,
            Err(errno) => {
                outbox.extend(unreachable(socket, errno));
                return Ok(());
            }
        };
        let found = (!is_broadcast(&peeked)).then(|| datagram(peeked).ok()).flatten().and_then(|message| {
            let (packet, from) = (
                message.packet?,
                address::read(&message.from).filter(|from| !address::is_scoped(from.ip()))?,
            );
            let to = match <[u8; 4]>::try_from(packet.to) {
                Ok(bytes) => IpAddr::from(bytes),
                Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
            };
            Some(ToHost::Datagram {
                datagram: Datagram { from, to: SocketAddr::new(to, port), bytes: message.data },
                hops: packet.hops,
                class: packet.class,
            })
        });
        let found = found.ok_or("a datagram for many machines, or from an address of the link")?;
        match recv(socket.as_raw_fd(), &mut [], MsgFlags::MSG_DONTWAIT) {
            Ok(_) => outbox.push(found),
            // An error has come first, and the datagram is still there.
            Err(errno) => outbox.extend(unreachable(socket, errno)),
        }
    }
    Ok(())
}

/// Whether a datagram was sent to a whole network: the kernel names another address as this machine's own.
fn is_broadcast(peeked: &Peeked) -> bool {
    let info =
        peeked.other.iter().find(|(level, kind, _)| (*level, *kind) == (libc::IPPROTO_IP, libc::IP_PKTINFO));
    info.is_some_and(
        |(.., value)| matches!(value.as_chunks::<4>().0, [_, own, to] if own != to && *own != [0; 4]),
    )
}

/// The report of the error that a call has just taken from a socket, or of the next one in its queue of errors.
fn unreachable(socket: BorrowedFd<'_>, errno: Errno) -> Option<ToHost> {
    let (peer, errno) = match peek(socket, 0, libc::MSG_ERRQUEUE) {
        // The kernel takes an error out of its queue in spite of `MSG_PEEK`. `struct sock_extended_err` begins with its number.
        Ok(queued) => {
            let is_error =
                |one: &&(i32, i32, Vec<u8>)| [libc::IP_RECVERR, libc::IPV6_RECVERR].contains(&one.1);
            (queued.from, i32::from_ne_bytes(*queued.other.iter().find(is_error)?.2.first_chunk()?))
        }
        Err(_) if errno == Errno::EAGAIN => return None,
        Err(_) => (socket::peer_name(socket).ok()?, errno as i32),
    };
    Some(ToHost::Unreachable { local: own_address(socket)?, peer: address::read(&peer)?, errno })
}

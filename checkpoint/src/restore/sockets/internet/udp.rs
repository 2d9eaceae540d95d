//! Makes UDP sockets: bound, filled, connected, in this order. A connected socket takes only what its peer sends.

use super::packet::{Datagram, build};
use super::{Plan, address, bound, is_bound, is_udp, new_one};
use crate::image::sockets::{Message, Peer, SocketImage};
use crate::restore::RestoreError;
use crate::restore::sockets::{Sockets, failed, options};
use linux::socket;
use linux::socket_message::send;
use nix::errno::Errno;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Longest wait for a datagram. What comes through a loopback device is there at once.
const LIMIT: Duration = Duration::from_secs(5);

/// Makes a UDP socket with its queue.
pub fn make(sockets: &Sockets<'_>, image: &SocketImage, plan: &Plan) -> Result<OwnedFd, RestoreError> {
    let images = sockets.images;
    let made = if is_bound(image) { bound(sockets, image, plan)? } else { new_one(image)? };
    if !image.queue.is_empty() {
        fill(made.as_fd(), image, images)?;
    }
    if matches!(image.peer, Peer::Failed(_)) {
        super::refusal::earn(made.as_fd(), image).map_err(|errno| failed(image, "its error", errno))?;
    }
    if !image.peer_name.is_empty() {
        socket::connect(made.as_fd(), &image.peer_name)
            .map_err(|errno| failed(image, "connecting", errno))?;
    }
    Ok(made)
}

fn fill(made: BorrowedFd<'_>, image: &SocketImage, images: &[SocketImage]) -> Result<(), RestoreError> {
    let at = |errno| failed(image, "filling its queue", errno);
    // The options decide what the kernel notes of a datagram when it comes.
    options::set_values(made, image)?;
    let bytes: usize = image.queue.iter().map(|message| message.data.len()).sum();
    options::make_room_to_receive(made, bytes, image.queue.len()).map_err(at)?;
    // If several sockets have one address, the kernel chooses the one that is connected to the sender.
    let same = |other: &&SocketImage| is_udp(other) && other.name == image.name;
    let several = images.iter().filter(same).count() > 1;
    let senders = [libc::AF_INET, libc::AF_INET6].map(raw_socket);
    for message in &image.queue {
        let (from, to) = addresses(image, message)?;
        if several {
            socket::connect(made, &message.from).map_err(at)?;
        }
        let sender = senders[usize::from(to.is_ipv6())].as_ref().map_err(|&errno| errno);
        let packet = message.packet.as_ref();
        let datagram = Datagram {
            from,
            to,
            data: &message.data,
            hops: packet.map_or(64, |packet| packet.hops.max(1)),
            class: packet.map_or(0, |packet| packet.class),
        };
        let before = received(made).map_err(at)?;
        sender.and_then(|sender| send_raw(sender.as_fd(), &datagram)).map_err(|errno| match errno {
            Errno::EPERM => failed(image, "filling its queue (CAP_NET_RAW)", errno),
            _ => at(errno),
        })?;
        await_more(made, before, image)?;
        if several {
            let nobody = (libc::AF_UNSPEC as u16).to_ne_bytes();
            let whole: Vec<u8> = nobody.into_iter().chain([0; 14]).collect();
            socket::connect(made, &whole).map_err(at)?;
        }
    }
    Ok(())
}

/// Sender and receiver of a datagram. The receiver must be this machine.
fn addresses(image: &SocketImage, message: &Message) -> Result<(SocketAddr, SocketAddr), RestoreError> {
    let unfit = || RestoreError::inconsistent("the address of a datagram");
    let from = address::read(&message.from).ok_or_else(unfit)?;
    let own = address::read(&image.name).ok_or_else(unfit)?;
    let to = message.packet.as_ref().map(|packet| packet.to.as_slice()).unwrap_or_default();
    let ip = match to.len() {
        4 => IpAddr::from(<[u8; 4]>::try_from(to).map_err(|_| unfit())?),
        _ => IpAddr::from(<[u8; 16]>::try_from(to).map_err(|_| unfit())?).to_canonical(),
    };
    let to = SocketAddr::new(ip, own.port());
    if own.port() == 0 || !(own.ip().is_unspecified() || own.ip() == ip) {
        return Err(unfit());
    }
    match address::write(address::family(to), to).is_some_and(|name| socket::is_here(&name)) {
        true => Ok((from, to)),
        false => {
            let what = format!("filling its queue: {ip} is not of this machine");
            Err(failed(image, &what, Errno::EADDRNOTAVAIL))
        }
    }
}

/// Makes a socket that sends packets of IPv4 or IPv6.
fn raw_socket(family: i32) -> Result<OwnedFd, Errno> {
    /// From linux/in6.h. For IPv4, the protocol says so (raw(7)).
    const IPV6_HDRINCL: i32 = 36;
    let made = socket::make(family, libc::SOCK_RAW, libc::IPPROTO_RAW)?;
    if family == libc::AF_INET6 {
        socket::set_option(made.as_fd(), libc::IPPROTO_IPV6, IPV6_HDRINCL, &1i32.to_ne_bytes())?;
    }
    Ok(made)
}

fn send_raw(sender: BorrowedFd<'_>, datagram: &Datagram<'_>) -> Result<(), Errno> {
    let packet = build(datagram).ok_or(Errno::EMSGSIZE)?;
    // For IPv6, a port would be taken for a protocol.
    let to = SocketAddr::new(datagram.to.ip(), 0);
    let to = address::write(address::family(to), to).ok_or(Errno::EINVAL)?;
    send(sender, &packet, &to, &[], None).map(drop)
}

/// Bytes that the kernel counts as received and not read (`SO_MEMINFO`, `SK_MEMINFO_RMEM_ALLOC`). A look
/// at the queue would mark what is in it: an empty datagram is looked at once only.
fn received(made: BorrowedFd<'_>) -> Result<u32, Errno> {
    /// From asm-generic/socket.h.
    const SO_MEMINFO: i32 = 55;
    socket::number(made, libc::SOL_SOCKET, SO_MEMINFO).map(|bytes| bytes as u32)
}

/// Waits until a datagram has come. One that does not come was taken by another socket, or by a rule of the firewall.
fn await_more(made: BorrowedFd<'_>, before: u32, image: &SocketImage) -> Result<(), RestoreError> {
    let deadline = Instant::now() + LIMIT;
    while received(made).map_err(|errno| failed(image, "its queue", errno))? <= before {
        if Instant::now() > deadline {
            let name = address::read(&image.name).map_or(String::new(), |name| name.to_string());
            return Err(RestoreError::Unfit(format!(
                "a datagram that was in the queue of the UDP socket {name} could not be sent to it again"
            )));
        }
        std::thread::sleep(Duration::from_micros(200));
    }
    Ok(())
}

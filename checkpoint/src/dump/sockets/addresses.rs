//! Finds addresses that a restore could not bind again, before the processes end.

use crate::image::sockets::{Peer, SocketImage};
use crate::inspect::sockets::{Sockets, reuse};
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use std::collections::BTreeMap;

/// Refuses sockets whose own address no restore could bind, and sockets with a message from an address that no
/// restore could have.
pub fn check(found: &BTreeMap<u64, SocketImage>, sockets: &Sockets, refused: &mut BTreeMap<u64, String>) {
    if let Err((ino, why)) = reuse::plan(found.values()) {
        refused.insert(ino, why);
    }
    for (&ino, image) in found.iter().filter(|(_, image)| has_no_address(image)) {
        let connected = matches!(image.peer, Peer::Socket(_) | Peer::Waiting(_) | Peer::Gone { .. });
        if connected && image.kind == libc::SOCK_STREAM || !image.queue.is_empty() {
            let ip = address::read(&image.name).map_or(String::new(), |name| name.ip().to_string());
            refused.insert(ino, format!("whose address {ip} this machine has no more"));
        }
    }
    // A restore binds a sender's name again while it sends the sender's message.
    let is_ours = |name: &[u8]| found.values().any(|image| image.name == name);
    for (&ino, image) in found.iter().filter(|(_, image)| image.family == libc::AF_UNIX) {
        let of_others = image
            .queue
            .iter()
            .map(|message| message.from.as_slice())
            .find(|from| from.get(2) == Some(&0) && sockets.has_abstract(&from[2..]) && !is_ours(from));
        if let Some(from) = of_others {
            let name = address::unix_label(from);
            refused.insert(ino, format!("with an unread message from {name}, which another process has"));
        }
    }
}

/// Inode numbers of the sockets that are bound to an address that the machine has lost.
pub fn missing(found: &BTreeMap<u64, SocketImage>) -> Vec<u64> {
    let missing = found.iter().filter(|(_, image)| image.peer != Peer::Lost && has_no_address(image));
    missing.map(|(&ino, _)| ino).collect()
}

fn has_no_address(image: &SocketImage) -> bool {
    let has_one = address::read(&image.name).is_some_and(|name| !name.ip().is_unspecified());
    has_one && !socket::is_here(&image.name)
}

/// The sockets in the order in which a restore creates them: UDP sockets in the order in which they were bound.
pub fn in_order(found: BTreeMap<u64, SocketImage>, sockets: &Sockets) -> Result<Vec<SocketImage>, Errno> {
    let is_udp = |image: &SocketImage| image.family != libc::AF_UNIX && image.kind == libc::SOCK_DGRAM;
    let (mut udp, mut all): (Vec<SocketImage>, Vec<SocketImage>) = found.into_values().partition(is_udp);
    if !udp.is_empty() {
        let internet = sockets.internet()?;
        udp.sort_by_cached_key(|image| internet.order_of_binding(image.ino));
    }
    all.append(&mut udp);
    Ok(all)
}

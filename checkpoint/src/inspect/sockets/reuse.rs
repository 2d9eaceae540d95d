//! Addresses to which several sockets of an image are bound.
//!
//! Such sockets can be bound so again if all of them have SO_REUSEPORT, or, unless they listen, SO_REUSEADDR (socket(7)). A
//! program can take either option back after bind(2), and no call tells what it was then.

use crate::image::sockets::{Peer, SocketImage};
use linux::socket_address as address;
use std::collections::BTreeMap;

/// The option that a socket must have when it is bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reuse {
    /// `SO_REUSEADDR`.
    Address,
    /// `SO_REUSEPORT`.
    Port,
}

/// Finds sockets that cannot share their addresses with the options that they have. Returns, by inode number, the
/// option that each must have had when it was bound. An error names a socket for which that cannot be told, and says
/// why.
pub fn plan<'a>(
    images: impl IntoIterator<Item = &'a SocketImage>,
) -> Result<BTreeMap<u64, Reuse>, (u64, String)> {
    let mut at_port: BTreeMap<(i32, u16), Vec<&SocketImage>> = BTreeMap::new();
    for image in images.into_iter().filter(|image| is_bound_by_itself(image)) {
        if let Some(name) = address::read(&image.name).filter(|name| name.port() != 0) {
            at_port.entry((image.protocol, name.port())).or_default().push(image);
        }
    }
    let mut needed = BTreeMap::new();
    for group in at_port.values().filter(|group| group.len() > 1) {
        for (at, one) in group.iter().enumerate() {
            for other in group[at + 1..].iter().filter(|other| overlap(one, other)) {
                let Some(reuse) = between(one, other)? else { continue };
                needed.extend([(one.ino, reuse), (other.ino, reuse)]);
            }
        }
    }
    Ok(needed)
}

/// Whether a socket must be bound by itself. A connected TCP socket gets its address whoever else has it.
fn is_bound_by_itself(image: &SocketImage) -> bool {
    let of_ip = matches!(image.family, libc::AF_INET | libc::AF_INET6);
    of_ip && (image.kind == libc::SOCK_DGRAM || image.peer == Peer::None)
}

fn has(image: &SocketImage, level: i32, name: i32) -> bool {
    let option = image.options.iter().find(|option| (option.level, option.name) == (level, name));
    option.is_some_and(|option| option.value.iter().any(|&byte| byte != 0))
}

/// Whether both sockets have the same address, or one has the wildcard address (socket(7), ipv6(7)).
fn overlap(one: &SocketImage, other: &SocketImage) -> bool {
    let (Some(a), Some(b)) = (address::read(&one.name), address::read(&other.name)) else { return false };
    let takes_all = |image: &SocketImage, own: std::net::IpAddr, ip: std::net::IpAddr| {
        let only_ipv6 = has(image, libc::IPPROTO_IPV6, libc::IPV6_V6ONLY);
        own.is_unspecified() && (own.is_ipv4() == ip.is_ipv4() || own.is_ipv6() && !only_ipv6)
    };
    a.ip() == b.ip() || takes_all(one, a.ip(), b.ip()) || takes_all(other, b.ip(), a.ip())
}

fn between(one: &SocketImage, other: &SocketImage) -> Result<Option<Reuse>, (u64, String)> {
    let both = |name| [one, other].map(|image| has(image, libc::SOL_SOCKET, name));
    let (ports, addresses) = (both(libc::SO_REUSEPORT), both(libc::SO_REUSEADDR));
    let listen = one.listening.is_some() && other.listening.is_some();
    if ports == [true; 2] || addresses == [true; 2] && !listen {
        return Ok(None);
    }
    match (listen || ports.contains(&true), addresses.contains(&true), one.kind) {
        // Listening sockets can share an address only by SO_REUSEPORT.
        (true, ..) => Ok(Some(Reuse::Port)),
        (_, true, _) | (.., libc::SOCK_STREAM) => Ok(Some(Reuse::Address)),
        _ => {
            let name = address::read(&one.name).map_or(String::new(), |name| name.to_string());
            let why = "that shares its address with another one, and does not tell how any more \
                       (SO_REUSEADDR or SO_REUSEPORT, taken back)";
            Err((one.ino, format!("{why}: {name}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::sockets::{Listening, SocketOption};

    fn socket(ino: u64, kind: i32, at: &str, options: &[i32]) -> SocketImage {
        let option = |&name: &i32| SocketOption { level: libc::SOL_SOCKET, name, value: vec![1, 0, 0, 0] };
        let (protocol, listening) = match kind {
            libc::SOCK_STREAM => (libc::IPPROTO_TCP, Some(Listening { backlog: 1, waiting: Vec::new() })),
            _ => (libc::IPPROTO_UDP, None),
        };
        SocketImage {
            ino,
            family: libc::AF_INET,
            kind,
            protocol,
            name: address::write(libc::AF_INET, at.parse().expect("an address")).expect("of IPv4"),
            listening,
            options: options.iter().map(option).collect(),
            ..SocketImage::default()
        }
    }

    #[test]
    fn how_an_address_was_shared() {
        let (tcp, udp) = (libc::SOCK_STREAM, libc::SOCK_DGRAM);
        let plan_of = |a: (i32, &str, &[i32]), b: (i32, &str, &[i32])| {
            let found = plan(&[socket(1, a.0, a.1, a.2), socket(2, b.0, b.1, b.2)]);
            found.map(|found| found.get(&1).copied()).map_err(|(ino, _)| ino)
        };
        let (port, reuse): (&[i32], &[i32]) = (&[libc::SO_REUSEPORT], &[libc::SO_REUSEADDR]);
        assert_eq!(plan_of((tcp, "127.0.0.1:5", &[]), (tcp, "0.0.0.0:5", port)), Ok(Some(Reuse::Port)));
        assert_eq!(plan_of((tcp, "127.0.0.1:5", reuse), (tcp, "127.0.0.1:5", reuse)), Ok(Some(Reuse::Port)));
        assert_eq!(plan_of((tcp, "127.0.0.1:5", port), (tcp, "127.0.0.1:5", port)), Ok(None));
        assert_eq!(plan_of((tcp, "127.0.0.1:5", &[]), (tcp, "127.0.0.2:5", &[])), Ok(None));
        assert_eq!(plan_of((tcp, "127.0.0.1:5", &[]), (udp, "127.0.0.1:5", &[])), Ok(None));
        assert_eq!(plan_of((udp, "127.0.0.1:5", reuse), (udp, "127.0.0.1:5", &[])), Ok(Some(Reuse::Address)));
        assert_eq!(plan_of((udp, "127.0.0.1:5", reuse), (udp, "127.0.0.1:5", reuse)), Ok(None));
        assert_eq!(plan_of((udp, "127.0.0.1:5", &[]), (udp, "127.0.0.1:5", &[])), Err(1));
    }
}

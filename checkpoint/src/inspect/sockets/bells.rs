//! Bells: connections by which a host shepherd makes a guest's listener readable while a client waits at home.
//!
//! A bell is none of the job's connections, so a dump passes it over. It is known by the address from which it comes.

use linux::socket_address as address;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const OF_IPV4: Ipv4Addr = Ipv4Addr::new(127, 109, 111, 115);
/// An address of the block whose packets are discarded (RFC 6666).
const OF_IPV6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0x6d, 0x6f73);
const OF_UNIX: &[u8] = b"\0mos-bell-";

/// The address of bells in the family of `ip`.
pub fn address_like(ip: IpAddr) -> IpAddr {
    if ip.is_ipv4() { OF_IPV4.into() } else { OF_IPV6.into() }
}

/// The `struct sockaddr` of the Unix bell that has this number.
pub fn name(number: u64) -> Vec<u8> {
    [&(libc::AF_UNIX as u16).to_ne_bytes(), OF_UNIX, number.to_string().as_bytes()].concat()
}

/// Whether a client with this `struct sockaddr` is a bell.
pub fn is_bell(name: &[u8]) -> bool {
    match address::read(name) {
        Some(at) => has_address(at.ip()),
        None => name.get(2..).is_some_and(has_name),
    }
}

pub(super) fn has_address(ip: IpAddr) -> bool {
    ip == address_like(ip)
}

/// Like [`is_bell`], for `sun_path` alone.
pub(super) fn has_name(path: &[u8]) -> bool {
    path.starts_with(OF_UNIX)
}

//! Finds the address under which other nodes reach this one.

use super::{Config, parse_address};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

impl Config {
    /// The address under which others reach a daemon that listens on `port`. If the settings do not name it, it is the
    /// one that leads to the first seed, else the first that is not loopback.
    pub fn own_address(&self, port: u16) -> SocketAddr {
        if let Some(address) = self.advertise {
            return address;
        }
        let bound = self.listen.ip();
        if !bound.is_unspecified() {
            return SocketAddr::new(bound, port);
        }
        let seed = self.seeds.iter().find_map(|seed| parse_address(seed));
        let towards = seed.and_then(|seed| {
            let any: IpAddr = if seed.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { bound };
            // Connecting a datagram socket sends nothing; it only chooses the local address.
            let socket = UdpSocket::bind((any, 0)).ok()?;
            socket.connect(seed).ok()?;
            socket.local_addr().ok().map(|address| address.ip())
        });
        let first = || {
            nix::ifaddrs::getifaddrs().ok()?.find_map(|interface| {
                let ip = interface.address?.as_sockaddr_in()?.ip();
                (!ip.is_loopback() && !ip.is_link_local()).then_some(IpAddr::V4(ip))
            })
        };
        SocketAddr::new(towards.or_else(first).unwrap_or(Ipv4Addr::LOCALHOST.into()), port)
    }
}

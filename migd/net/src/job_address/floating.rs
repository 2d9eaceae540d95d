//! An address of the local network that a node has beside its own, for as long as it renews it. Connections do not go along with it.

use super::frames::Announcer;
use super::{During, Result, devices, gate};
use crate::rtnetlink::{Rtnetlink, family, link};
use linux::{sock_diag, socket, socket_address};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::address::{AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

/// How long the kernel keeps the address without a renewal, s. So it does not outlast a daemon that is killed.
const LIFETIME: u32 = 3;

/// The address, until this is dropped.
pub struct Floating {
    ip: IpAddr,
    node: Rtnetlink,
    address: AddressMessage,
    announcer: Announcer,
}

impl Floating {
    /// Gives the address to the device on its network, and announces it.
    pub fn take(ip: IpAddr) -> Result<Floating> {
        let node = Rtnetlink::open().during("opening rtnetlink")?;
        let (device, _) = devices::local_network(&node, ip)?;
        let mac = node.device(link(device, Vec::new())).during("looking at the node's device")?.mac;
        // With no network around it and no preferred time, it is the source of no new connection.
        let (mut address, mut lifetimes) = (AddressMessage::default(), AddressCacheInfo::default());
        (address.header.family, address.header.index) = (family(ip), device);
        (address.header.prefix_len, lifetimes.ifa_valid) = (if ip.is_ipv4() { 32 } else { 128 }, LIFETIME);
        address.attributes = vec![
            AddressAttribute::Local(ip),
            AddressAttribute::Address(ip),
            AddressAttribute::CacheInfo(lifetimes),
        ];
        address.attributes.extend(ip.is_ipv6().then_some(AddressAttribute::Flags(AddressFlags::NoDad)));
        let announcer = Announcer::open(ip, (device, mac)).during("opening a packet socket")?;
        let floating = Floating { ip, node, address, announcer };
        floating.renew().and_then(|()| floating.announce()).during("adding the address").map(|()| floating)
    }

    /// Asks the local network whether another machine has the address. This blocks for a moment.
    pub fn is_taken(ip: IpAddr) -> Result<bool> {
        let node = Rtnetlink::open().during("opening rtnetlink")?;
        let (device, _) = devices::local_network(&node, ip)?;
        let mac = node.device(link(device, Vec::new())).during("looking at the node's device")?.mac;
        let tap = super::frames::Tap::open(ip, (device, mac)).during("opening a packet socket")?;
        Ok(tap.probe().during("asking the network for the address")?.is_some())
    }

    /// Keeps the address for a few seconds more.
    pub fn renew(&self) -> io::Result<()> {
        self.node.put(Message::NewAddress(self.address.clone())).map(drop)
    }

    /// Tells the local network that this node has the address.
    pub fn announce(&self) -> io::Result<()> {
        self.announcer.send()
    }

    /// Leaves new clients of a port at this address without an answer while the returned socket lives, so that they try again at the
    /// next node. The kernel prefers this listener to the proxy's, which has all addresses and allows `SO_REUSEPORT`.
    pub fn hold_back(&self, port: u16) -> io::Result<OwnedFd> {
        let at = SocketAddr::new(self.ip, port);
        let listener = socket::make(socket_address::family(at), libc::SOCK_STREAM, 0)?;
        socket::attach_filter(listener.as_fd(), &gate::verdict(0))?;
        for option in [libc::SO_REUSEADDR, libc::SO_REUSEPORT] {
            socket::set_option(listener.as_fd(), libc::SOL_SOCKET, option, &1i32.to_ne_bytes())?;
        }
        socket::bind(
            listener.as_fd(),
            &socket_address::write(socket_address::family(at), at).unwrap_or_default(),
        )?;
        Ok(socket::listen(listener.as_fd(), 1).map(|()| listener)?)
    }

    /// Whether a client at this address may still wait for something.
    pub fn has_clients(&self) -> bool {
        /// `ESTABLISHED`, `SYN_RECV`, `FIN_WAIT1`, `CLOSE_WAIT` and `LAST_ACK`.
        const BUSY: u32 = 1 << 1 | 1 << 3 | 1 << 4 | 1 << 8 | 1 << 9;
        sock_diag::tcp_sockets(BUSY).is_ok_and(|all| all.iter().any(|socket| socket.local().ip() == self.ip))
    }
}

impl Drop for Floating {
    fn drop(&mut self) {
        // The address may have run out.
        let _ = self.node.change(Message::DelAddress(self.address.clone()));
    }
}

//! Requests about the devices, addresses and routes of one network namespace (rtnetlink(7)).

use ipnet::IpNet;
use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage,
    NetlinkPayload,
};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use std::io;
use std::net::IpAddr;

/// The index of the loopback device in any namespace.
pub const LOOPBACK: u32 = 1;

/// A connection to the namespace in which it was opened.
pub struct Rtnetlink(netlink_sys::Socket);

/// A network device.
pub struct Device {
    pub index: u32,
    pub flags: LinkFlags,
    pub mac: [u8; 6],
    pub mtu: u32,
    pub alias: String,
    /// The index of the other end of a veth, in the namespace of that.
    pub peer: u32,
}

impl Device {
    fn of(link: LinkMessage) -> Device {
        let (index, flags) = (link.header.index, link.header.flags);
        let mut device = Device { index, flags, mac: [0; 6], mtu: 0, alias: String::new(), peer: 0 };
        for attribute in link.attributes {
            match attribute {
                LinkAttribute::Address(mac) => device.mac = mac.try_into().unwrap_or_default(),
                LinkAttribute::Mtu(mtu) => device.mtu = mtu,
                LinkAttribute::IfAlias(alias) => device.alias = alias,
                LinkAttribute::Link(peer) => device.peer = peer,
                _ => {}
            }
        }
        device
    }
}

pub fn family(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

pub fn link(index: u32, attributes: Vec<LinkAttribute>) -> LinkMessage {
    let mut link = LinkMessage::default();
    (link.header.index, link.attributes) = (index, attributes);
    link
}

/// A route to one address on a device, from the address `from`.
pub fn host_route(to: IpAddr, device: u32, from: IpAddr) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = family(to);
    route.header.destination_prefix_length = if to.is_ipv4() { 32 } else { 128 };
    (route.header.table, route.header.protocol) = (RouteHeader::RT_TABLE_MAIN, RouteProtocol::Static);
    (route.header.scope, route.header.kind) = (RouteScope::Link, RouteType::Unicast);
    route.attributes = vec![
        RouteAttribute::Destination(RouteAddress::from(to)),
        RouteAttribute::Oif(device),
        RouteAttribute::PrefSource(RouteAddress::from(from)),
    ];
    route
}

impl Rtnetlink {
    pub fn open() -> io::Result<Rtnetlink> {
        netlink_sys::Socket::new(libc::NETLINK_ROUTE).map(Rtnetlink)
    }

    fn ask(&self, message: Message, flags: u16) -> io::Result<Vec<Message>> {
        let (mut request, mut bytes, mut answers) = (NetlinkMessage::from(message), Vec::new(), Vec::new());
        request.header.flags = NLM_F_REQUEST | flags;
        request.emit(&mut bytes).map_err(io::Error::other)?;
        self.0.send(&bytes, 0)?;
        loop {
            let (datagram, _) = self.0.recv_from_full()?;
            let mut rest = &datagram[..];
            while let Some(length) = rest.first_chunk().map(|length| u32::from_ne_bytes(*length) as usize) {
                match NetlinkMessage::<Message>::deserialize(rest).map(|answer| answer.payload) {
                    Ok(NetlinkPayload::InnerMessage(answer)) => answers.push(answer),
                    Ok(NetlinkPayload::Error(error)) if !error.is_ack() => return Err(error.to_io()),
                    Ok(_) => return Ok(answers),
                    // A node may have kinds of devices that are newer than the parser.
                    Err(error) => tracing::debug!(%error, "a message of rtnetlink is left out"),
                }
                rest = rest.get(length.max(1).next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }

    /// Changes or removes something.
    pub fn change(&self, message: Message) -> io::Result<()> {
        self.ask(message, NLM_F_ACK).map(drop)
    }

    /// Makes something that is not there.
    pub fn add(&self, message: Message) -> io::Result<()> {
        self.ask(message, NLM_F_ACK | NLM_F_CREATE).map(drop)
    }

    /// Makes something, or replaces it.
    pub fn put(&self, message: Message) -> io::Result<()> {
        self.ask(message, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE).map(drop)
    }

    fn list(&self, message: Message) -> io::Result<Vec<Message>> {
        self.ask(message, NLM_F_DUMP)
    }

    /// All addresses, each with its device and its network.
    pub fn addresses(&self) -> io::Result<Vec<(u32, IpNet)>> {
        let read = |message| {
            let Message::NewAddress(AddressMessage { header, attributes, .. }) = message else { return None };
            // The own address comes last if it differs from that of a peer.
            let own = attributes.into_iter().rev().find_map(|one| match one {
                AddressAttribute::Address(own) | AddressAttribute::Local(own) => Some(own),
                _ => None,
            });
            Some((header.index, IpNet::new(own?, header.prefix_len).ok()?))
        };
        Ok(self.list(Message::GetAddress(AddressMessage::default()))?.into_iter().filter_map(read).collect())
    }

    fn all_routes(&self, like: IpAddr) -> io::Result<impl Iterator<Item = RouteMessage> + use<>> {
        let mut wanted = RouteMessage::default();
        wanted.header.address_family = family(like);
        let all = self.list(Message::GetRoute(wanted))?.into_iter();
        Ok(all.filter_map(|one| if let Message::NewRoute(route) = one { Some(route) } else { None }))
    }

    /// Whether packets to an address are delivered here.
    pub fn is_local(&self, ip: IpAddr) -> io::Result<bool> {
        let to = RouteAttribute::Destination(ip.into());
        Ok(self
            .all_routes(ip)?
            .any(|route| route.header.kind == RouteType::Local && route.attributes.contains(&to)))
    }

    /// The routes of the main table on a device, for addresses of the same family as `like`.
    pub fn routes(&self, like: IpAddr, device: u32) -> io::Result<Vec<RouteMessage>> {
        let is_wanted = |RouteMessage { header, attributes, .. }: &RouteMessage| {
            (header.table, header.kind) == (RouteHeader::RT_TABLE_MAIN, RouteType::Unicast)
                && attributes.contains(&RouteAttribute::Oif(device))
        };
        Ok(self.all_routes(like)?.filter(is_wanted).collect())
    }

    pub fn devices(&self) -> io::Result<impl Iterator<Item = Device> + use<>> {
        let all = self.list(Message::GetLink(LinkMessage::default()))?.into_iter();
        Ok(all.filter_map(|one| if let Message::NewLink(link) = one { Some(Device::of(link)) } else { None }))
    }

    pub fn device(&self, wanted: LinkMessage) -> io::Result<Device> {
        match self.ask(Message::GetLink(wanted), NLM_F_ACK)?.pop() {
            Some(Message::NewLink(link)) => Ok(Device::of(link)),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    pub fn named(&self, name: &str) -> io::Result<Device> {
        self.device(link(0, vec![LinkAttribute::IfName(name.into())]))
    }

    pub fn set_flags(&self, device: u32, flags: LinkFlags, are_on: bool) -> io::Result<()> {
        let mut link = link(device, Vec::new());
        link.header.change_mask = flags;
        link.header.flags.set(flags, are_on);
        self.change(Message::SetLink(link))
    }

    /// Removes a route, if it is there.
    pub fn remove_route(&self, route: RouteMessage) -> io::Result<()> {
        match self.change(Message::DelRoute(route)) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
            done => done,
        }
    }

    /// The neighbours on a device whose Ethernet addresses are known.
    pub fn neighbours(&self, device: u32) -> io::Result<Vec<(IpAddr, [u8; 6])>> {
        let known =
            NeighbourState::Reachable | NeighbourState::Stale | NeighbourState::Delay | NeighbourState::Probe;
        let read = |message| {
            let Message::NewNeighbour(NeighbourMessage { header, attributes, .. }) = message else {
                return None;
            };
            let (mut ip, mut mac) = (None, None);
            for attribute in attributes {
                match attribute {
                    NeighbourAttribute::Destination(NeighbourAddress::Inet(found)) => ip = Some(found.into()),
                    NeighbourAttribute::Destination(NeighbourAddress::Inet6(found)) => {
                        ip = Some(found.into())
                    }
                    NeighbourAttribute::LinkLayerAddress(found) => mac = found.try_into().ok(),
                    _ => {}
                }
            }
            ip.zip(mac).filter(|_| header.ifindex == device && header.state.intersects(known))
        };
        Ok(self
            .list(Message::GetNeighbour(NeighbourMessage::default()))?
            .into_iter()
            .filter_map(read)
            .collect())
    }

    /// Adds a neighbour, which the kernel uses at once and checks later.
    pub fn add_neighbour(&self, device: u32, (ip, mac): (IpAddr, [u8; 6])) -> io::Result<()> {
        let mut neighbour = NeighbourMessage::default();
        (neighbour.header.family, neighbour.header.ifindex) = (family(ip), device);
        neighbour.header.state = NeighbourState::Stale;
        let ip = match ip {
            IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
            IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
        };
        neighbour.attributes =
            vec![NeighbourAttribute::Destination(ip), NeighbourAttribute::LinkLayerAddress(mac.into())];
        self.put(Message::NewNeighbour(neighbour))
    }
}

/// Gives a device the two places for filters.
pub fn clsact(device: u32) -> Message {
    let mut qdisc = TcMessage::default();
    (qdisc.header.index, qdisc.header.parent) = (device as i32, TcHandle::CLSACT);
    qdisc.header.handle = TcHandle::new(u16::MAX, 0);
    qdisc.attributes = vec![TcAttribute::Kind("clsact".into())];
    Message::NewQdisc(qdisc)
}

/// A filter of tc-bpf(8). `place`: [`TcHandle::MIN_INGRESS`] or [`TcHandle::MIN_EGRESS`].
pub fn bpf_filter(device: u32, place: u16, priority: u16, options: Vec<TcOption>) -> Message {
    let mut filter = TcMessage::default();
    (filter.header.index, filter.header.handle) = (device as i32, TcHandle::new(0, 1));
    filter.header.parent = TcHandle::new(u16::MAX, place);
    filter.header.info = u32::from(priority) << 16 | u32::from((libc::ETH_P_ALL as u16).to_be());
    filter.attributes = vec![TcAttribute::Kind("bpf".into()), TcAttribute::Options(options)];
    Message::NewFilter(filter)
}

/// Changes a setting of the caller's network namespace, if the kernel has it.
pub fn set(name: &str, value: &str) -> io::Result<()> {
    match std::fs::write(format!("/proc/sys/net/{name}"), value) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

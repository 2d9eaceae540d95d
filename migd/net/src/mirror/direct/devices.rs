//! The devices and filters of a tunnel. All of them end with the sandbox's network.

use crate::rtnetlink::{self, LOOPBACK, Rtnetlink, bpf_filter, clsact, link};
use linux::bpf::redirect::Label;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::tc::{TcBpfFlags, TcFilterBpfOption, TcHandle, TcOption};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

const VXLAN: &str = "mos-plain";
const TAP: &str = "mos-sealed";

/// Settings of the sandbox, below `/proc/sys/net`.
const SETTINGS: [(&str, &str); 6] = [
    // The segments of a tunnel come from local addresses, and without a route.
    ("ipv4/conf/lo/route_localnet", "1"),
    ("ipv4/conf/lo/accept_local", "1"),
    ("ipv4/conf/lo/rp_filter", "0"),
    ("ipv4/conf/all/rp_filter", "0"),
    // A socket that is closed waits for a peer that is cut off as long as an open one does.
    ("ipv4/tcp_orphan_retries", "15"),
    // New devices look for no router.
    ("ipv6/conf/default/disable_ipv6", "1"),
];

fn attach(sandbox: &Rtnetlink, device: u32, place: u16, program: &OwnedFd) -> io::Result<()> {
    let options = [
        TcFilterBpfOption::ProgFd(program.as_raw_fd() as u32),
        TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
    ];
    sandbox.put(clsact(device))?;
    sandbox.put(bpf_filter(device, place, 1, options.map(TcOption::Bpf).into()))
}

/// Readies the caller's network, and gives its loopback device a filter.
pub fn prepare(outbound: &OwnedFd) -> io::Result<Rtnetlink> {
    SETTINGS.iter().try_for_each(|(name, value)| rtnetlink::set(name, value))?;
    let sandbox = Rtnetlink::open()?;
    attach(&sandbox, LOOPBACK, TcHandle::MIN_EGRESS, outbound).map(|()| sandbox)
}

/// Makes the device whose frames the pump encrypts, in the caller's network. Returns it with its index.
pub fn make_tap(sandbox: &Rtnetlink, inbound: &OwnedFd) -> io::Result<(File, u32)> {
    let (file, device) = (linux::tap::make(TAP)?, sandbox.named(TAP)?.index);
    attach(sandbox, device, TcHandle::MIN_INGRESS, inbound)?;
    sandbox.set_flags(device, LinkFlags::Up, true).map(|()| (file, device))
}

/// A device of VXLAN in the sandbox, whose packets travel in the node's network.
#[derive(Clone, Copy)]
pub struct Vxlan {
    pub device: u32,
    /// Tells the device from those of other sandboxes on the node.
    pub number: u32,
}

impl Vxlan {
    /// The caller is in the node's network.
    pub fn make(
        sandbox: &Rtnetlink,
        namespace: &File,
        own: SocketAddr,
        inbound: &OwnedFd,
    ) -> io::Result<Vxlan> {
        let number = rand::random_range(1..1 << 24);
        let local = match own.ip() {
            IpAddr::V4(ip) => InfoVxlan::Local(ip),
            IpAddr::V6(ip) => InfoVxlan::Local6(ip),
        };
        let settings =
            vec![InfoVxlan::Id(number), local, InfoVxlan::Port(own.port()), InfoVxlan::Learning(false)];
        let kind = vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(settings))];
        let (name, inside) =
            (LinkAttribute::IfName(VXLAN.into()), LinkAttribute::NetNsFd(namespace.as_raw_fd()));
        Rtnetlink::open()?
            .add(Message::NewLink(link(0, vec![name, inside, LinkAttribute::LinkInfo(kind)])))?;
        let device = sandbox.named(VXLAN)?.index;
        attach(sandbox, device, TcHandle::MIN_INGRESS, inbound)?;
        sandbox.set_flags(device, LinkFlags::Up, true).map(|()| Vxlan { device, number })
    }

    /// The entry of the forwarding table that sends frames with a label to the device of another sandbox.
    pub fn entry(self, label: &Label, (to, number): (SocketAddr, u32)) -> NeighbourMessage {
        let mut entry = NeighbourMessage::default();
        (entry.header.family, entry.header.ifindex) = (AddressFamily::Bridge, self.device);
        (entry.header.state, entry.header.flags) = (NeighbourState::Permanent, NeighbourFlags::Own);
        entry.attributes = vec![
            NeighbourAttribute::LinkLayerAddress(label[..6].into()),
            NeighbourAttribute::Destination(match to.ip() {
                IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
                IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
            }),
            NeighbourAttribute::Port(to.port()),
            NeighbourAttribute::Vni(number),
        ];
        entry
    }
}

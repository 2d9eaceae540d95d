//! Makes the devices, routes and settings of a job's network namespace. All of them end with the namespace.
//!
//! A macvlan joins the job to the local network. It cannot reach the device below it, so a veth joins the job to its node.

use super::{AddressError, During, Result, gate, wait_until};
use crate::rtnetlink::{Rtnetlink, family, link, set};
use checkpoint::inspect::sockets::own_address::{DEVICE, DEVICE_INDEX};
use ipnet::IpNet;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoMacVlan, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, MacVlanMode,
};
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteProtocol};
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::time::Duration;

/// The job's end of the veth.
pub const TO_NODE: &str = "mos1";
/// The alias of the node's end begins like this, and ends with the job's address.
const ALIAS: &str = "mos job ";

/// How long new devices may take to start.
const START_LIMIT: Duration = Duration::from_secs(5);

/// Settings of the namespace, below `/proc/sys/net`. A kernel without IPv6 or multipath TCP lacks some.
const SETTINGS: [(&str, &str); 11] = [
    ("ipv4/ip_forward", "0"),
    // Frames of the node's programs come by either device in a move.
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
    // The job takes no address from a router, and its own are known to be free.
    ("ipv6/conf/default/accept_dad", "0"),
    ("ipv6/conf/default/accept_ra", "0"),
    ("ipv6/conf/all/forwarding", "0"),
    // No other kernel could go on with these.
    ("ipv4/tcp_ecn", "0"),
    ("ipv4/tcp_syncookies", "0"),
    ("ipv4/tcp_fastopen", "0"),
    ("mptcp/enabled", "0"),
    ("ipv4/tcp_orphan_retries", "1"),
];

/// Gives the caller's network namespace its settings.
pub fn configure(ip: IpAddr) -> Result<()> {
    // The kernel checks its neighbours of IPv6 from a link-local address. A job of IPv4 gets none.
    set("ipv6/conf/default/addr_gen_mode", if ip.is_ipv6() { "0" } else { "1" })
        .during("changing the settings of its network")?;
    SETTINGS
        .iter()
        .try_for_each(|(name, value)| set(name, value))
        .during("changing the settings of its network")?;
    linux::loopback::up().during("bringing up its loopback device")
}

/// The addresses of the jobs that have a network namespace on this node.
pub fn addresses_on_node() -> io::Result<Vec<IpAddr>> {
    Ok(Rtnetlink::open()?.devices()?.filter_map(|device| address_in(&device.alias)).collect())
}

/// The job's address in the alias of the node's end of its veth.
pub fn address_in(alias: &str) -> Option<IpAddr> {
    alias.strip_prefix(ALIAS)?.parse().ok()
}

/// The node's device on the network of an address, and its own address there.
pub fn local_network(node: &Rtnetlink, ip: IpAddr) -> Result<(u32, IpNet)> {
    let mut all = node.addresses().during("listing the node's addresses")?;
    all.retain(|(_, own)| own.contains(&ip));
    let refused = |why: String| Err(AddressError::Refused(why));
    if all.iter().any(|(_, own)| own.addr() == ip) {
        return refused(format!("{ip} is the node's own address"));
    }
    match all
        .into_iter()
        .filter(|(device, _)| *device != crate::rtnetlink::LOOPBACK)
        .max_by_key(|(_, own)| own.prefix_len())
    {
        Some((_, own)) if ip == own.network() || ip.is_ipv4() && ip == own.broadcast() => {
            refused(format!("{ip} stands for the whole network {}", own.trunc()))
        }
        Some(found) => Ok(found),
        None => refused(format!("the node has no address in the network of {ip}")),
    }
}

/// Makes the devices of a closed namespace. The caller is in the node's.
pub fn make(node: &Rtnetlink, (job, namespace): (&Rtnetlink, &File), ip: IpAddr) -> Result<()> {
    let (parent, own) = local_network(node, ip)?;
    let mtu =
        LinkAttribute::Mtu(node.device(link(parent, Vec::new())).during("looking at the node's device")?.mtu);
    let (name, inside) =
        (|name: &str| LinkAttribute::IfName(name.into()), LinkAttribute::NetNsFd(namespace.as_raw_fd()));
    let info = |kind, data| LinkAttribute::LinkInfo(vec![LinkInfo::Kind(kind), LinkInfo::Data(data)]);

    let macvlan = info(InfoKind::MacVlan, InfoData::MacVlan(vec![InfoMacVlan::Mode(MacVlanMode::Bridge)]));
    let macvlan =
        link(DEVICE_INDEX, vec![name(DEVICE), LinkAttribute::Link(parent), inside.clone(), macvlan]);
    node.add(Message::NewLink(macvlan)).during("making a macvlan on the node's device")?;

    // A device without ARP sends to its own Ethernet address, so both ends get the same: a local one, for one receiver.
    let mut mac: [u8; 6] = rand::random();
    mac[0] = 2;
    let (mac, outer) = (LinkAttribute::Address(mac.into()), format!("mos{:08x}", rand::random::<u32>()));
    let peer = link(0, vec![name(TO_NODE), mac.clone(), mtu.clone(), inside]);
    let veth = link(
        0,
        vec![name(&outer), mac, mtu, info(InfoKind::Veth, InfoData::Veth(vec![InfoVeth::Peer(peer)]))],
    );
    node.add(Message::NewLink(veth)).during("making a veth to the node")?;

    let alias = |namespace: &Rtnetlink, device: &str, alias: String| {
        let index = namespace.named(device)?.index;
        namespace.change(Message::SetLink(link(index, vec![LinkAttribute::IfAlias(alias)]))).map(|()| index)
    };
    let up =
        |namespace: &Rtnetlink, device| namespace.set_flags(device, LinkFlags::Up | LinkFlags::NoArp, true);
    set(&format!("ipv6/conf/{outer}/addr_gen_mode"), "1").during("readying the veth")?;
    alias(node, &outer, format!("{ALIAS}{ip}"))
        .and_then(|outer| up(node, outer))
        .during("readying the veth")?;
    let to_node = alias(job, TO_NODE, own.addr().to_string()).during("readying the veth")?;
    let device = job.named(DEVICE).during("looking at its macvlan")?.index;
    for device in [to_node, device] {
        gate::install(job, device).during("installing filters (sch_ingress, cls_bpf, act_mirred)")?;
    }
    // An address that a device without ARP gets may not hear solicitations (`addrconf_join_solict`, net/ipv6/addrconf.c).
    job.set_flags(device, LinkFlags::Up, true)
        .and_then(|()| add_address(job, device, ip, own))
        .during("giving it the address")?;
    up(job, device).and(up(job, to_node)).during("bringing up its devices")?;
    // The kernel starts a device, and an address of IPv6, in the background.
    let runs = |namespace: &Rtnetlink, name: &str| {
        io::Result::Ok(namespace.named(name)?.flags.contains(LinkFlags::Running))
    };
    wait_until(START_LIMIT, || {
        Ok(runs(job, DEVICE)? && runs(job, TO_NODE)? && runs(node, &outer)? && job.is_local(ip)?)
    })
    .during("waiting for its devices to start")?;
    copy_routes(node, parent, job, device, ip).during("giving it the node's routes")
}

fn add_address(job: &Rtnetlink, device: u32, ip: IpAddr, network: IpNet) -> io::Result<()> {
    let mut address = AddressMessage::default();
    (address.header.family, address.header.index) = (family(ip), device);
    address.header.prefix_len = network.prefix_len();
    address.attributes = vec![AddressAttribute::Local(ip), AddressAttribute::Address(ip)];
    address.attributes.push(match network {
        IpNet::V4(network) => AddressAttribute::Broadcast(network.broadcast()),
        IpNet::V6(_) => AddressAttribute::Flags(AddressFlags::NoDad),
    });
    job.add(Message::NewAddress(address))
}

/// Gives the job the routes of the main table that the node has on the device below the macvlan.
fn copy_routes(node: &Rtnetlink, parent: u32, job: &Rtnetlink, device: u32, ip: IpAddr) -> io::Result<()> {
    let mut routes = Vec::new();
    for mut route in node.routes(ip, parent)? {
        (route.header.protocol, route.header.flags) =
            (RouteProtocol::Static, route.header.flags & RouteFlags::OnLink);
        use RouteAttribute::{Destination, Gateway, Metrics, Priority, Via};
        route
            .attributes
            .retain(|one| matches!(one, Destination(_) | Gateway(_) | Via(_) | Priority(_) | Metrics(_)));
        route.attributes.push(RouteAttribute::Oif(device));
        routes.push(route);
    }
    // A gateway needs a route of its own first.
    routes.sort_by_key(|route| {
        route.attributes.iter().any(|one| matches!(one, RouteAttribute::Gateway(_) | RouteAttribute::Via(_)))
    });
    routes.into_iter().try_for_each(|route| job.put(Message::NewRoute(route)))
}

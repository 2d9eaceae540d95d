//! The network namespace that a job with an address of its own has on one node.

use super::devices::{self, TO_NODE};
use super::frames::{Announcer, Tap};
use super::{AddressError, During, Result, gate};
use crate::rtnetlink::{Rtnetlink, host_route, link};
use checkpoint::inspect::sockets::own_address::DEVICE;
use linux::namespaces::{Namespaces, in_first_network};
use linux::{proc, sock_diag};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::link::LinkFlags;
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io;
use std::net::IpAddr;

/// The namespace. Whether it is open is kept by the kernel, so that it outlasts any process of ours.
pub struct Network {
    ip: IpAddr,
    namespace: File,
    job: Rtnetlink,
    node: Rtnetlink,
    /// The macvlan: its index and its Ethernet address, which is another one on each node.
    device: (u32, [u8; 6]),
    /// The indices of the job's end of the veth, and of the node's.
    veth: (u32, u32),
    /// The node's own address on the local network.
    node_ip: IpAddr,
}

fn own_namespace() -> io::Result<File> {
    File::open("/proc/thread-self/ns/net")
}

fn namespace_of(pid: i32) -> Result<File> {
    File::open(format!("/proc/{}/ns/net", proc::live_tid(pid))).during("opening its network namespace")
}

/// Has the calling thread do `work` in a namespace.
fn within<T>(namespace: &File, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let usual = own_namespace().during("opening a network namespace")?;
    setns(namespace, CloneFlags::CLONE_NEWNET).during("entering its network namespace")?;
    let done = work();
    setns(usual, CloneFlags::CLONE_NEWNET).expect("a thread that has left a namespace may enter it again");
    done
}

fn rtnetlink() -> Result<Rtnetlink> {
    Rtnetlink::open().during("opening rtnetlink")
}

impl Network {
    /// Gives the empty network namespace of a process the address. The namespace is closed.
    pub fn furnish(pid: i32, ip: IpAddr) -> Result<Network> {
        Network::make(namespace_of(pid)?, ip)
    }

    /// Moves the calling thread into a new namespace, which has the address and is closed.
    pub fn enter_new(ip: IpAddr) -> Result<Network> {
        let new =
            || unshare(CloneFlags::CLONE_NEWNET).map_err(io::Error::from).and_then(|()| own_namespace());
        let node = own_namespace().during("opening a network namespace")?;
        let network = Network::make(within(&node, || new().during("making a network namespace"))?, ip)?;
        setns(&network.namespace, CloneFlags::CLONE_NEWNET).during("entering its network namespace")?;
        Ok(network)
    }

    fn make(namespace: File, ip: IpAddr) -> Result<Network> {
        let (node, job) = (rtnetlink()?, within(&namespace, rtnetlink)?);
        if job
            .devices()
            .during("listing its devices")?
            .any(|device| device.flags.contains(LinkFlags::Broadcast))
        {
            return Err(AddressError::Refused("its network namespace is in use".into()));
        }
        within(&namespace, || devices::configure(ip))?;
        devices::make(&node, (&job, &namespace), ip)?;
        let made = Network::read(namespace, job, node);
        made.ok_or_else(|| AddressError::Refused("its devices were changed while they were made".into()))
    }

    /// The namespace of a process, if it has an address of its own.
    pub fn of(pid: i32) -> Result<Option<Network>> {
        let namespaces = Namespaces::of(proc::live_tid(pid));
        // In a user namespace, anybody can make devices of any name.
        let Some(namespace) = namespace_of(pid)
            .ok()
            .filter(|_| !namespaces.has_own("user") && nix::unistd::geteuid().is_root())
        else {
            return Ok(None);
        };
        // The usual job has its node's namespace, which is told without a look at any device.
        let identity = |namespace: &File| nix::sys::stat::fstat(namespace).map(|found| found.st_ino);
        let usual = in_first_network(own_namespace).during("opening a network namespace")?;
        if identity(&usual) == identity(&namespace) {
            return Ok(None);
        }
        let (node, job) = (within(&usual, rtnetlink)?, within(&namespace, rtnetlink)?);
        Ok(Network::read(namespace, job, node))
    }

    fn read(namespace: File, job: Rtnetlink, node: Rtnetlink) -> Option<Network> {
        let (device, veth) = (job.named(DEVICE).ok()?, job.named(TO_NODE).ok()?);
        let ip = devices::address_in(&node.device(link(veth.peer, Vec::new())).ok()?.alias)?;
        let (device, node_ip, veth) =
            ((device.index, device.mac), veth.alias.parse().ok()?, (veth.index, veth.peer));
        Some(Network { ip, namespace, job, node, device, veth, node_ip })
    }

    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    /// The processes of this node that are in the namespace.
    pub fn processes(&self) -> Vec<i32> {
        let own =
            std::fs::read_link(format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&self.namespace)))
                .ok();
        let is_inside = |pid: &i32| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok() == own;
        proc::pids().into_iter().filter(is_inside).collect()
    }

    pub(super) fn within<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        within(&self.namespace, work)
    }

    pub(super) fn tap(&self) -> Result<Tap> {
        self.within(|| Tap::open(self.ip, self.device).during("opening a packet socket"))
    }

    /// The Ethernet address of another machine that answers for the address. The namespace must be closed.
    pub fn rival(&self) -> Result<Option<[u8; 6]>> {
        self.tap()?.probe().during("asking the network for the address")
    }

    pub fn is_open(&self) -> bool {
        self.job.named(DEVICE).is_ok_and(|device| !device.flags.contains(LinkFlags::NoArp))
    }

    fn set_gates(&self, is_open: bool) -> Result<()> {
        [self.device.0, self.veth.0]
            .into_iter()
            .try_for_each(|device| gate::set(&self.job, device, is_open))
            .during("setting its filters")
    }

    /// Has the job reach each of the node's addresses by the veth. A program of the node may have called it from any.
    fn route_node(&self) -> io::Result<()> {
        let is_reachable = |own: &IpAddr| match own {
            IpAddr::V4(own) => self.ip.is_ipv4() && !own.is_loopback(),
            IpAddr::V6(own) => self.ip.is_ipv6() && !own.is_loopback() && !own.is_unicast_link_local(),
        };
        let mut all = self.node.addresses()?.into_iter().map(|(_, own)| own.addr()).filter(is_reachable);
        all.try_for_each(|own| self.job.put(Message::NewRoute(host_route(own, self.veth.0, self.ip))))
    }

    fn unroute_node(&self) -> io::Result<()> {
        self.job.routes(self.ip, self.veth.0)?.into_iter().try_for_each(|route| self.job.remove_route(route))
    }

    /// The first half of closing: frames go to a [`Tap`] instead of the sockets.
    pub(super) fn stop_receiving(&self) -> Result<()> {
        self.set_gates(false)
    }

    /// The second half: a macvlan without ARP sends all frames to itself. Returns the neighbours, which the kernel forgets.
    pub(super) fn stop_sending(&self) -> Result<Vec<(IpAddr, [u8; 6])>> {
        let neighbours = self.job.neighbours(self.device.0).during("listing its neighbours")?;
        self.job.set_flags(self.device.0, LinkFlags::NoArp, true).during("switching ARP off")?;
        self.unroute_node().during("removing its routes to the node")?;
        // The sockets of killed processes would keep the namespace for minutes, waiting for answers.
        self.within(|| crate::rtnetlink::set("ipv4/tcp_orphan_retries", "1").during("changing a setting"))?;
        Ok(neighbours)
    }

    /// Opens the namespace, without telling the network.
    pub(super) fn open_quietly(&self, neighbours: &[(IpAddr, [u8; 6])]) -> Result<()> {
        self.within(|| crate::rtnetlink::set("ipv4/tcp_orphan_retries", "0").during("changing a setting"))?;
        self.job.set_flags(self.device.0, LinkFlags::NoArp, false).during("switching ARP on")?;
        // The kernel asks for a neighbour that it has no room for.
        neighbours.iter().for_each(|neighbour| _ = self.job.add_neighbour(self.device.0, *neighbour));
        self.route_node().during("adding its routes to the node")?;
        self.set_gates(true)?;
        self.node
            .put(Message::NewRoute(host_route(self.ip, self.veth.1, self.node_ip)))
            .during("adding the node's route to it")
    }

    pub(super) fn announce(&self) -> Result<()> {
        self.within(|| {
            Announcer::open(self.ip, self.device)
                .and_then(Announcer::announce)
                .during("announcing the address")
        })
    }

    /// Opens the namespace of a job that has no connections to bring. No other one may be open for the address.
    pub fn open(&self) -> Result<()> {
        self.open_quietly(&[])?;
        self.announce()
    }

    /// Has the node's programs look for the address on the local network.
    pub(super) fn release_node(&self) -> Result<()> {
        self.node
            .remove_route(host_route(self.ip, self.veth.1, self.node_ip))
            .during("removing the node's route to it")
    }

    /// Ends all TCP sockets with the address. They would keep the namespace, or be in the way of connections that come back. Their
    /// peers hear of this only if the namespace is open.
    pub fn end_connections(&self) -> Result<()> {
        self.within(|| {
            let all = sock_diag::tcp_sockets(u32::MAX).during("listing its sockets")?;
            let is_connection = |socket: &&sock_diag::InetSocket| {
                socket.local().ip() == self.ip && socket.remote().port() != 0
            };
            // A socket may have ended since the list was made.
            all.iter().filter(is_connection).for_each(|socket| _ = sock_diag::destroy_tcp(socket));
            Ok(())
        })
    }

    /// Resets all connections and removes the devices, so that the node has the address no more.
    pub fn abandon(&self) -> Result<()> {
        self.end_connections()?;
        let remove = |device| self.job.change(Message::DelLink(link(device, Vec::new())));
        remove(self.device.0).and(remove(self.veth.0)).during("removing its devices")
    }
}

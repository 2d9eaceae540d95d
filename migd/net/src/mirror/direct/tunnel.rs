//! The way of a sandbox's segments to other hosts. Each pairing has a *lane* of its own, with a label that only its two hosts know.
//!
//! If both hosts trust the network, their kernels send the segments by VXLAN. Otherwise the pumps encrypt each one, and send it by UDP.

use super::cipher::Cipher;
use super::devices::{self, Vxlan};
use super::{Entrance, Numbering, SEGMENT, Underlay};
use crate::mirror::host::Network;
use crate::mirror::options::set_number;
use crate::mirror::packets::{Ends, Id};
use crate::mirror::pump::Poller;
use crate::rtnetlink::Rtnetlink;
use linux::bpf::redirect::{ETHERNET, FLOW_AT, Flow, Label, NOTICE, Redirection, Rule};
use linux::{socket, socket_message};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::neighbour::NeighbourMessage;
use nix::sys::epoll::EpollFlags;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Instant;

/// The keys of the tunnel's descriptors in the poller. Those of connections are below, and all others above.
pub const FIRST_KEY: u64 = 1 << 60;
const NOTICES: u64 = FIRST_KEY;
const TAP: u64 = FIRST_KEY + 1;
const DATAGRAMS: u64 = FIRST_KEY + 2;

/// The most packets that one descriptor passes on in a turn.
const IN_A_TURN: usize = 256;

/// The longest packet of IP. A probe is as long, so that a network which loses these is not used.
const PACKET: usize = SEGMENT as usize + 40;

/// Room for a packet with any header.
const ROOM: usize = 2048;

/// The size of the buffers for datagrams, which have to outlast a pause of the pump.
const BUFFER: i32 = 8 << 20;

/// How well a lane is known to work. This is the first byte of a probe, and differs from that of any packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Proof {
    None,
    /// The peer's probes arrive.
    OneWay,
    BothWays,
}

/// The way to the peer's lane.
enum Exit {
    Plain(Label, NeighbourMessage),
    Sealed(Label, SocketAddr, Cipher),
}

struct Lane {
    /// The guest's segments, and those for it.
    flows: [Flow; 2],
    label: Label,
    cipher: Cipher,
    exit: Option<(Exit, Rule)>,
    /// The peer's segments are let in.
    is_open: bool,
    proof: Proof,
    heard: Instant,
}

pub struct Tunnel {
    network: Arc<Network>,
    poller: Arc<Poller>,
    own: SocketAddr,
    filters: Redirection,
    sandbox: Rtnetlink,
    /// A packet socket, for the probes of VXLAN and the ends of connections.
    notices: OwnedFd,
    datagrams: UdpSocket,
    vxlan: Option<Vxlan>,
    tap: Option<(File, u32)>,
    lanes: HashMap<Id, Lane>,
    by_label: HashMap<Label, Id>,
    by_flow: HashMap<Flow, Id>,
}

fn flow(from: SocketAddr, to: SocketAddr) -> Option<Flow> {
    let (IpAddr::V4(source), IpAddr::V4(target)) = (from.ip(), to.ip()) else { return None };
    [&source.octets()[..], &target.octets(), &from.port().to_be_bytes(), &to.port().to_be_bytes()]
        .concat()
        .try_into()
        .ok()
}

impl Tunnel {
    pub fn make(network: Arc<Network>, poller: Arc<Poller>, underlay: Underlay) -> io::Result<Tunnel> {
        let (filters, own) = (Redirection::load()?, underlay.own);
        let (sandbox, notices) = network.within(|| {
            let notices =
                socket::make(libc::AF_PACKET, libc::SOCK_RAW | libc::SOCK_NONBLOCK, NOTICE.to_be().into())?;
            Ok((devices::prepare(&filters.outbound), notices))
        })?;
        let (sandbox, datagrams) = (sandbox?, UdpSocket::bind((own.ip(), 0))?);
        datagrams.set_nonblocking(true)?;
        for (socket, key) in [(notices.as_fd(), NOTICES), (datagrams.as_fd(), DATAGRAMS)] {
            set_number(socket, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, BUFFER);
            set_number(socket, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER);
            poller.watch(socket, key, EpollFlags::EPOLLIN)?;
        }
        let vxlan =
            underlay.is_trusted.then(|| Vxlan::make(&sandbox, network.namespace(), own, &filters.inbound));
        let (lanes, by_label, by_flow) = Default::default();
        let vxlan = vxlan.and_then(|made| {
            made.inspect_err(|error| tracing::warn!(%error, "no VXLAN: a job's traffic is encrypted")).ok()
        });
        Ok(Tunnel {
            network,
            poller,
            own,
            filters,
            sandbox,
            notices,
            datagrams,
            vxlan,
            tap: None,
            lanes,
            by_label,
            by_flow,
        })
    }

    /// Makes the lane of a mirror. It carries only probes until it is opened.
    pub fn add(&mut self, id: Id, Ends { local, peer, .. }: Ends) -> Option<Entrance> {
        let (flows, key, mut label): (_, _, Label) =
            ([flow(local, peer)?, flow(peer, local)?], rand::random(), rand::random());
        // Each half is the local address of one device.
        (label[0], label[6]) = (label[0] & !1 | 2, label[6] & !1 | 2);
        let sealed = (self.datagrams.local_addr().ok()?, key);
        let (cipher, heard) = (Cipher::new(&key), Instant::now());
        self.lanes
            .insert(id, Lane { flows, label, cipher, exit: None, is_open: false, proof: Proof::None, heard });
        self.by_label.insert(label, id);
        self.by_flow.insert(flows[0], id);
        Some(Entrance { label, sealed, plain: self.vxlan.map(|vxlan| (self.own, vxlan.number)) })
    }

    /// Joins a lane to the peer's. `numberings`: those of the own mirror, and of the peer's.
    pub fn join(&mut self, id: Id, peer: Entrance, [own, theirs]: [Numbering; 2]) -> io::Result<()> {
        let Entrance { label, sealed: (to, key), plain } = peer;
        let (exit, device) = match self.vxlan.zip(plain) {
            Some((vxlan, plain)) => {
                let entry = vxlan.entry(&label, plain);
                self.sandbox.put(Message::NewNeighbour(entry.clone()))?;
                (Exit::Plain(label, entry), vxlan.device)
            }
            None => (Exit::Sealed(label, to, Cipher::new(&key)), self.tap()?),
        };
        let sequence = own.to_real.sent.wrapping_sub(theirs.to_real.received);
        let acknowledged = own.to_real.received.wrapping_sub(theirs.to_real.sent);
        let rule = Rule { device, sequence, acknowledged, scales: [own.scale, theirs.scale], label };
        self.lanes.get_mut(&id).ok_or(io::ErrorKind::NotFound)?.exit = Some((exit, rule));
        self.probe(id);
        Ok(())
    }

    fn tap(&mut self) -> io::Result<u32> {
        if let Some((_, device)) = self.tap {
            return Ok(device);
        }
        let (file, device) = self.network.within(|| Ok(devices::make_tap(&self.sandbox)))??;
        self.poller.watch(file.as_fd(), TAP, EpollFlags::EPOLLIN)?;
        Ok(self.tap.insert((file, device)).1)
    }

    /// Whether probes have gone both ways.
    pub fn is_proven(&self, id: Id) -> bool {
        self.lanes.get(&id).is_some_and(|lane| lane.exit.is_some() && lane.proof == Proof::BothWays)
    }

    /// The time of the peer's last probe.
    pub fn heard(&self, id: Id) -> Option<Instant> {
        self.lanes.get(&id).map(|lane| lane.heard)
    }

    pub fn probe(&mut self, id: Id) {
        let Some(Lane { exit: Some((exit, rule)), proof, .. }) = self.lanes.get_mut(&id) else { return };
        let mut probe = [0; PACKET];
        probe[0] = *proof as u8;
        match exit {
            Exit::Plain(label, _) => {
                // `struct sockaddr_ll`: the family, the protocol, the device.
                let family = (libc::AF_PACKET as u16).to_ne_bytes();
                let to = [&family[..], &NOTICE.to_be_bytes(), &rule.device.to_ne_bytes(), &[0; 12]].concat();
                let frame = [&label[..], &NOTICE.to_be_bytes(), &probe].concat();
                let _ = socket_message::send(self.notices.as_fd(), &frame, &to, &[], None);
            }
            Exit::Sealed(label, to, cipher) => {
                cipher.seal(label, &mut probe).map(|datagram| self.datagrams.send_to(&datagram, *to));
            }
        }
    }

    /// Sends the guest's segments to the peer, and lets those of the peer in. `retire` ends the far end, which the guest does not hear
    /// meanwhile. If it fails, all stays as it was.
    pub fn open(&mut self, id: Id, retire: impl FnOnce() -> bool) -> bool {
        let Some(Lane { flows: [outbound, inbound], label, exit: Some((_, rule)), is_open, .. }) =
            self.lanes.get_mut(&id)
        else {
            return false;
        };
        let filters = &self.filters;
        // Entries that are there can be changed without fail.
        let has_room = [&*inbound, outbound]
            .into_iter()
            .all(|flow| filters.set_rule(flow, Some(&Rule::default())).is_ok());
        *is_open = has_room && retire();
        let _ = filters.set_rule(outbound, is_open.then_some(rule));
        let _ = filters.set_rule(inbound, None);
        let _ = filters.admit(label, *is_open);
        *is_open
    }

    /// Drops the segments of both directions.
    pub fn close(&mut self, id: Id) {
        if let Some(lane) = self.lanes.get_mut(&id) {
            let _ = self.filters.set_rule(&lane.flows[0], Some(&Rule::default()));
            let _ = self.filters.admit(&lane.label, false);
            lane.is_open = false;
        }
    }

    /// Leaves the guest's segments to the loopback device.
    pub fn remove(&mut self, id: Id) {
        let Some(lane) = self.lanes.remove(&id) else { return };
        let _ = self.filters.admit(&lane.label, false);
        let _ = self.filters.set_rule(&lane.flows[0], None);
        self.by_label.remove(&lane.label);
        self.by_flow.remove(&lane.flows[0]);
        if let Some((Exit::Plain(_, entry), _)) = lane.exit {
            let _ = self.sandbox.change(Message::DelNeighbour(entry));
        }
    }

    /// Takes what a descriptor has. Returns the mirrors that have news, and whether each has sent a segment that cannot go directly.
    pub fn receive(&mut self, key: u64) -> Vec<(Id, bool)> {
        let (mut room, mut news) = ([0; ROOM], Vec::new());
        for _ in 0..IN_A_TURN {
            let source = match (key, &self.tap) {
                (TAP, Some((file, _))) => file.as_fd(),
                (NOTICES, _) => self.notices.as_fd(),
                _ => self.datagrams.as_fd(),
            };
            let Ok(length) = nix::unistd::read(source, &mut room) else { break };
            let bytes = &mut room[..length];
            match key {
                TAP => _ = self.send_sealed(bytes),
                // The frames of the loopback device have no label.
                NOTICES if bytes.starts_with(&[0; 12]) => {
                    news.extend(self.sender_of(bytes).map(|id| (id, true)))
                }
                NOTICES => news.extend(self.take_plain(bytes).map(|id| (id, false))),
                _ => news.extend(self.take_sealed(bytes).map(|id| (id, false))),
            }
        }
        news
    }

    fn sender_of(&self, frame: &[u8]) -> Option<Id> {
        self.by_flow.get::<Flow>(frame.get(FLOW_AT..)?.first_chunk()?).copied()
    }

    fn send_sealed(&mut self, frame: &mut [u8]) -> Option<()> {
        let id = self.sender_of(frame)?;
        let lane = self.lanes.get_mut(&id).filter(|lane| lane.is_open)?;
        let Some((Exit::Sealed(label, to, cipher), _)) = &mut lane.exit else { return None };
        self.datagrams.send_to(&cipher.seal(label, &mut frame[ETHERNET..])?, *to).ok().map(drop)
    }

    fn take_plain(&mut self, frame: &[u8]) -> Option<Id> {
        self.take_probe(*self.by_label.get::<Label>(frame.first_chunk()?)?, *frame.get(ETHERNET)?)
    }

    fn take_sealed(&mut self, datagram: &mut [u8]) -> Option<Id> {
        let id = *self.by_label.get::<Label>(datagram.first_chunk()?)?;
        let lane = self.lanes.get_mut(&id)?;
        match lane.cipher.open(datagram)? {
            &[proof, ..] if proof <= Proof::BothWays as u8 => return self.take_probe(id, proof),
            packet if lane.is_open => {
                _ = self.network.inject(packet, IpAddr::from(*lane.flows[0].first_chunk::<4>()?))
            }
            _ => {}
        }
        None
    }

    /// Returns the lane if the probe has proved more of it.
    fn take_probe(&mut self, id: Id, theirs: u8) -> Option<Id> {
        let lane = self.lanes.get_mut(&id)?;
        let proof = if theirs == Proof::None as u8 { Proof::OneWay } else { Proof::BothWays };
        lane.heard = Instant::now();
        (proof > lane.proof).then_some(())?;
        lane.proof = proof;
        self.probe(id);
        Some(id)
    }
}

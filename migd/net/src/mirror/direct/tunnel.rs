//! The way of a sandbox's segments to other hosts. Each pairing has a *lane* of its own, with a label that only its two hosts know.
//!
//! If both hosts trust the network, their kernels send the segments by VXLAN. Otherwise the pumps encrypt them, and send them by UDP.

use super::cipher::{Cipher, DATAGRAM};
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
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Instant;

/// The keys of the tunnel's descriptors in the poller. Those of connections are below, and all others above.
pub const FIRST_KEY: u64 = 1 << 60;
const NOTICES: u64 = FIRST_KEY;
const TAP: u64 = FIRST_KEY + 1;
const DATAGRAMS: u64 = FIRST_KEY + 2;

/// The most packets that one descriptor passes on in a turn.
const IN_A_TURN: usize = 32;

/// The longest packet of IP. A probe is as long, so that a network which loses these is not used.
const PACKET: usize = SEGMENT as usize + 40;

/// The length of `struct virtio_net_hdr`, with which a frame of the tap begins.
const OFFLOADS: usize = 10;

/// Room for a frame of 64 KiB, or for the datagrams that the kernel has joined.
const ROOM: usize = 66 << 10;

/// The most bytes of datagrams in one send (`UDP_SEGMENT`, udp(7)).
const AT_ONCE: usize = 44 * DATAGRAM;

/// The size of the buffers for datagrams, which have to outlast a pause of the pump.
const BUFFER: i32 = 8 << 20;

/// The first byte of an encrypted probe. That of a frame has few flags.
const IS_PROBE: u8 = u8::MAX;

/// How well a lane is known to work. This is the first byte of a probe.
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

impl Exit {
    fn send_sealed(&mut self, socket: &UdpSocket, message: Vec<u8>) -> Option<()> {
        let Exit::Sealed(label, to, cipher) = self else { return None };
        cipher
            .seal(label, message)?
            .chunks(AT_ONCE)
            .try_for_each(|some| socket.send_to(some, *to).ok().map(drop))
    }
}

struct Lane {
    /// The guest's segments, and those for it.
    flows: [Flow; 2],
    label: Label,
    cipher: Cipher,
    exit: Option<(Exit, Rule)>,
    /// The segments of both directions pass.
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
    room: Vec<u8>,
}

fn flow(from: SocketAddr, to: SocketAddr) -> Option<Flow> {
    let (IpAddr::V4(source), IpAddr::V4(target)) = (from.ip(), to.ip()) else { return None };
    [&source.octets()[..], &target.octets(), &from.port().to_be_bytes(), &to.port().to_be_bytes()]
        .concat()
        .try_into()
        .ok()
}

/// Receives datagrams that the kernel may have joined. Returns their length, and that of each but the last.
fn receive_joined(socket: &UdpSocket, room: &mut [u8]) -> nix::Result<(usize, usize)> {
    let (mut parts, mut control) = ([IoSliceMut::new(room)], nix::cmsg_space!(i32));
    let got = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;
    match got.cmsgs()?.next() {
        Some(ControlMessageOwned::UdpGroSegments(each)) => Ok((got.bytes, each as usize)),
        _ => Ok((got.bytes, got.bytes)),
    }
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
        set_number(datagrams.as_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, DATAGRAM as i32);
        set_number(datagrams.as_fd(), libc::SOL_UDP, libc::UDP_GRO, 1);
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
            room: Vec::new(),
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
        let (file, device) =
            self.network.within(|| Ok(devices::make_tap(&self.sandbox, &self.filters.inbound)))??;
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
            Exit::Sealed(..) => _ = exit.send_sealed(&self.datagrams, [&[IS_PROBE], &probe[..]].concat()),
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
        let (mut room, mut news) = (std::mem::take(&mut self.room), Vec::new());
        room.resize(ROOM, 0);
        for _ in 0..IN_A_TURN {
            let got = match (key, &self.tap) {
                (TAP, Some((file, _))) => nix::unistd::read(file, &mut room).map(|length| (length, length)),
                (NOTICES, _) => nix::unistd::read(&self.notices, &mut room).map(|length| (length, length)),
                _ => receive_joined(&self.datagrams, &mut room),
            };
            let Ok((length, each)) = got else { break };
            for bytes in room[..length].chunks(each.max(1)) {
                match key {
                    TAP => _ = self.send_frame(bytes),
                    // The frames of the loopback device have no label.
                    NOTICES if bytes.starts_with(&[0; 12]) => {
                        news.extend(self.sender_of(bytes).map(|id| (id, true)))
                    }
                    NOTICES => news.extend(self.take_plain(bytes).map(|id| (id, false))),
                    _ => news.extend(self.take_sealed(bytes).map(|id| (id, false))),
                }
            }
        }
        self.room = room;
        news
    }

    fn sender_of(&self, frame: &[u8]) -> Option<Id> {
        self.by_flow.get::<Flow>(frame.get(FLOW_AT..)?.first_chunk()?).copied()
    }

    fn send_frame(&mut self, frame: &[u8]) -> Option<()> {
        let id = self.sender_of(frame.get(OFFLOADS..)?)?;
        let (exit, _) = self.lanes.get_mut(&id).filter(|lane| lane.is_open)?.exit.as_mut()?;
        exit.send_sealed(&self.datagrams, frame.into())
    }

    fn take_plain(&mut self, frame: &[u8]) -> Option<Id> {
        self.take_probe(*self.by_label.get::<Label>(frame.first_chunk()?)?, *frame.get(ETHERNET)?)
    }

    fn take_sealed(&mut self, datagram: &[u8]) -> Option<Id> {
        let id = *self.by_label.get::<Label>(datagram.first_chunk()?)?;
        match self.lanes.get_mut(&id)?.cipher.open(datagram)? {
            &[IS_PROBE, proof, ..] => self.take_probe(id, proof),
            // The tap's filter decides whether the lane is open.
            frame => nix::unistd::write(&self.tap.as_ref()?.0, frame).ok().and(None),
        }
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

//! Ethernet frames of a job's address, by packet sockets (packet(7)): those that come while its namespace is closed, and the questions and
//! announcements of RFC 5227 and RFC 4861.

use super::gate::{LOAD_TYPE, skip_if, skip_if_arp, verdict};
use checkpoint::inspect::sockets::own_address::DEVICE;
use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{
    ArpEthIpv4Packet, ArpOperation, Icmpv6Type, LaxNetSlice, LaxSlicedPacket, PacketBuilder, TransportSlice,
};
use linux::{netdevice, socket};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{LinkAddr, recvfrom};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

/// The length of `struct virtio_net_hdr`, which comes before each frame. With it, a frame that the kernel has merged from many can be sent again.
const PREFIX: usize = 10;
/// The most bytes of frames that are held back. Peers send further ones again.
const MOST_HELD: usize = 32 << 20;
/// Room for the longest merged frame, bytes.
const LONGEST: usize = 256 << 10;
/// How often the network is asked whether the address is in use, and how long an answer may take each time.
const PROBES: u32 = 3;
const PROBE_WAIT: Duration = Duration::from_millis(100);
/// The pauses before an announcement is repeated.
const REPEATS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(400)];

type Mac = [u8; 6];

/// The meaning of a frame for the address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Meaning {
    /// A packet to the address.
    Packet,
    /// Its sender has the address, and `is_announcement` if it says so unasked.
    Claim {
        by: Mac,
        is_announcement: bool,
    },
    Nothing,
}

fn meaning(frame: &[u8], ip: IpAddr) -> Meaning {
    let Some((sliced, by)) =
        LaxSlicedPacket::from_ethernet(frame).ok().zip(frame.get(6..12).and_then(|mac| mac.try_into().ok()))
    else {
        return Meaning::Nothing;
    };
    let to: IpAddr = match (sliced.net, sliced.transport) {
        (Some(LaxNetSlice::Arp(arp)), _) => {
            return match arp.to_packet().try_eth_ipv4() {
                Ok(arp) if IpAddr::from(arp.sender_ipv4) == ip => {
                    Meaning::Claim { by, is_announcement: arp.target_ipv4 == arp.sender_ipv4 }
                }
                _ => Meaning::Nothing,
            };
        }
        (_, Some(TransportSlice::Icmpv6(icmp)))
            if let Icmpv6Type::NeighborAdvertisement(header) = icmp.icmp_type() =>
        {
            return match icmp.payload().first_chunk::<16>() {
                Some(target) if IpAddr::from(*target) == ip => {
                    Meaning::Claim { by, is_announcement: !header.solicited }
                }
                _ => Meaning::Nothing,
            };
        }
        (Some(LaxNetSlice::Ipv4(packet)), _) => packet.header().destination_addr().into(),
        (Some(LaxNetSlice::Ipv6(packet)), _) => packet.header().destination_addr().into(),
        _ => return Meaning::Nothing,
    };
    if to == ip { Meaning::Packet } else { Meaning::Nothing }
}

/// The frame that announces an address, or that asks who has it without claiming it.
fn about(ip: IpAddr, mac: Mac, is_announcement: bool) -> Vec<u8> {
    const ONLY_ON_LINK: u8 = 255;
    let mut frame = Vec::new();
    let written = match ip {
        IpAddr::V4(ip) => {
            let (target_ipv4, sender_ipv4) =
                (ip.octets(), if is_announcement { ip.octets() } else { [0; 4] });
            let arp = ArpEthIpv4Packet {
                operation: ArpOperation::REQUEST,
                sender_mac: mac,
                sender_ipv4,
                target_mac: [0; 6],
                target_ipv4,
            };
            PacketBuilder::ethernet2(mac, [0xff; 6]).arp(arp.into()).write_to_vec(&mut frame)
        }
        IpAddr::V6(ip) => {
            let [.., a, b, c] = ip.octets();
            let (from, to, kind, body) = if is_announcement {
                let header =
                    NeighborAdvertisementHeader { router: false, solicited: false, r#override: true };
                // The option is the target's link-layer address.
                let body = [&ip.octets()[..], &[2, 1], &mac].concat();
                (
                    ip,
                    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1),
                    Icmpv6Type::NeighborAdvertisement(header),
                    body,
                )
            } else {
                let group = Ipv6Addr::new(
                    0xff02,
                    0,
                    0,
                    0,
                    0,
                    1,
                    u16::from_be_bytes([0xff, a]),
                    u16::from_be_bytes([b, c]),
                );
                (Ipv6Addr::UNSPECIFIED, group, Icmpv6Type::NeighborSolicitation, ip.octets().into())
            };
            let [.., w, x, y, z] = to.octets();
            let head = PacketBuilder::ethernet2(mac, [0x33, 0x33, w, x, y, z]).ipv6(
                from.octets(),
                to.octets(),
                ONLY_ON_LINK,
            );
            head.icmpv6(kind).write_to_vec(&mut frame, &body)
        }
    };
    written.expect("these frames are short");
    frame
}

/// Sends a frame, with or without its prefix as the socket wants it. `frame` is the same without.
fn send(socket: &OwnedFd, device: u32, bytes: &[u8], frame: &[u8]) -> io::Result<()> {
    // `struct sockaddr_ll`: the family, the frame's protocol, the device.
    let protocol = frame.get(12..14).ok_or(io::ErrorKind::InvalidData)?;
    let to = [&(libc::AF_PACKET as u16).to_ne_bytes(), protocol, &device.to_ne_bytes(), &[0; 12]].concat();
    let mut sent = linux::socket_message::send(socket.as_fd(), bytes, &to, &[], None);
    if sent == Err(Errno::EAGAIN) {
        poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLOUT)], 100u8)?;
        sent = linux::socket_message::send(socket.as_fd(), bytes, &to, &[], None);
    }
    Ok(sent.map(drop)?)
}

/// Gets the frames that a closed namespace keeps from its sockets, those for many receivers, and those of ARP.
pub struct Tap {
    socket: OwnedFd,
    ip: IpAddr,
    device: u32,
    mac: Mac,
    buffer: Vec<u8>,
}

impl Tap {
    /// Opens a tap in the caller's namespace.
    pub fn open(ip: IpAddr, (device, mac): (u32, Mac)) -> io::Result<Tap> {
        const PACKET_VNET_HDR: i32 = 15;
        let socket = socket::make(
            libc::AF_PACKET,
            libc::SOCK_RAW | libc::SOCK_NONBLOCK,
            (libc::ETH_P_ALL as u16).to_be().into(),
        )?;
        // The answer to a probe is sent to this device alone.
        let [load_protocol, take_arp] = skip_if_arp(3);
        let program = [
            load_protocol,
            take_arp,
            LOAD_TYPE,
            skip_if(libc::PACKET_HOST, 2),
            skip_if(libc::PACKET_OUTGOING, 1),
            verdict(u32::MAX),
            verdict(0),
        ];
        socket::attach_filter(socket.as_fd(), &program.concat())?;
        socket::set_option(socket.as_fd(), libc::SOL_PACKET, PACKET_VNET_HDR, &1i32.to_ne_bytes())?;
        socket::set_option(
            socket.as_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVBUFFORCE,
            &(MOST_HELD as i32).to_ne_bytes(),
        )?;
        Ok(Tap { socket, ip, device, mac, buffer: vec![0; LONGEST] })
    }

    /// The next frame that concerns the address, with its prefix. `None`: none has come before the deadline.
    fn next(&mut self, deadline: Instant) -> io::Result<Option<(Meaning, Vec<u8>)>> {
        loop {
            let (length, from) = match recvfrom::<LinkAddr>(self.socket.as_raw_fd(), &mut self.buffer) {
                Ok(received) => received,
                Err(Errno::EAGAIN) if Instant::now() >= deadline => return Ok(None),
                Err(Errno::EAGAIN) => {
                    let left = deadline.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
                    let _ = poll(
                        &mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN)],
                        PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX),
                    );
                    continue;
                }
                // No prefix can describe this frame, which is gone.
                Err(Errno::EINVAL) => continue,
                Err(errno) => return Err(errno.into()),
            };
            let is_diverted = from.is_some_and(|from| {
                (from.ifindex() as u32, from.pkttype())
                    == (crate::rtnetlink::LOOPBACK, libc::PACKET_OTHERHOST)
            });
            match meaning(self.buffer.get(PREFIX..length).unwrap_or_default(), self.ip) {
                Meaning::Nothing => {}
                Meaning::Packet if !is_diverted => {}
                Meaning::Claim { by, .. } if by == self.mac => {}
                meaning => return Ok(Some((meaning, self.buffer[..length].into()))),
            }
        }
    }

    /// Asks the network for the address. Returns the machine that has answered.
    pub fn probe(mut self) -> io::Result<Option<Mac>> {
        let frame = about(self.ip, self.mac, false);
        for _ in 0..PROBES {
            send(&self.socket, self.device, &[&[0; PREFIX], &frame[..]].concat(), &frame)?;
            let deadline = Instant::now() + PROBE_WAIT;
            while let Some((meaning, _)) = self.next(deadline)? {
                if let Meaning::Claim { by, .. } = meaning {
                    return Ok(Some(by));
                }
            }
        }
        Ok(None)
    }

    /// Waits for another node to announce the address. Returns that node, and the packets that have come before.
    pub fn await_successor(&mut self, deadline: Instant) -> io::Result<Option<(Mac, Vec<Vec<u8>>)>> {
        let (mut held, mut bytes) = (Vec::new(), 0);
        while let Some((meaning, frame)) = self.next(deadline)? {
            bytes += frame.len();
            match meaning {
                Meaning::Claim { by, is_announcement: true } => return Ok(Some((by, held))),
                Meaning::Packet if bytes <= MOST_HELD => held.push(frame),
                _ if Instant::now() > deadline => break,
                _ => {}
            }
        }
        Ok(None)
    }

    /// Sends these packets to an Ethernet address, and those that come until the deadline.
    pub fn pass_on(&mut self, to: Mac, held: Vec<Vec<u8>>, deadline: Instant) -> io::Result<()> {
        held.into_iter().for_each(|frame| self.send_to(to, frame));
        // A sender that has missed the announcement may never pause.
        let latest = deadline + Duration::from_secs(1);
        while let Some((meaning, frame)) = self.next(deadline)?.filter(|_| Instant::now() < latest) {
            if meaning == Meaning::Packet {
                self.send_to(to, frame);
            }
        }
        Ok(())
    }

    /// Gives the packets to the namespace's own sockets, when it is open again.
    pub fn give_back(&mut self) -> io::Result<()> {
        self.pass_on(self.mac, Vec::new(), Instant::now())
    }

    fn send_to(&self, to: Mac, mut bytes: Vec<u8>) {
        bytes[PREFIX..PREFIX + 12].copy_from_slice(&[to, self.mac].concat());
        if let Err(error) = send(&self.socket, self.device, &bytes, &bytes[PREFIX..]) {
            tracing::debug!(%error, "a frame that was held back is lost");
        }
    }

    /// Closes the tap in a thread of its own, as that waits for all CPUs (`packet_release`, net/packet/af_packet.c).
    pub fn close_later(self) {
        let _ = linux::threads::spawn("tap", move || drop(self));
    }
}

/// Tells the local network where the address is.
pub struct Announcer {
    socket: OwnedFd,
    device: u32,
    frame: Vec<u8>,
}

impl Announcer {
    /// Opens a socket in the caller's namespace.
    pub fn open(ip: IpAddr, (device, mac): (u32, Mac)) -> io::Result<Announcer> {
        Ok(Announcer {
            socket: socket::make(libc::AF_PACKET, libc::SOCK_RAW, 0)?,
            device,
            frame: about(ip, mac, true),
        })
    }

    /// Announces the address now, and has a thread repeat that unless the namespace is closed again.
    pub fn announce(self) -> io::Result<()> {
        self.send()?;
        let repeat = move || {
            for pause in REPEATS {
                std::thread::sleep(pause);
                if !self.is_open() || self.send().is_err() {
                    break;
                }
            }
        };
        linux::threads::spawn("announcer", repeat).map(drop)
    }

    /// Announces the address once.
    pub fn send(&self) -> io::Result<()> {
        send(&self.socket, self.device, &self.frame, &self.frame)
    }

    fn is_open(&self) -> bool {
        let flags = netdevice::flags(self.socket.as_fd(), DEVICE);
        flags.is_ok_and(|flags| flags & libc::IFF_NOARP == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(89), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn only_an_announcement_of_the_address_claims_it(ip: IpAddr, other: IpAddr, mac: Mac) {
            prop_assume!(ip != other && !ip.is_unspecified() && !other.is_unspecified());
            prop_assert_eq!(meaning(&about(ip, mac, true), ip), Meaning::Claim { by: mac, is_announcement: true });
            prop_assert_eq!(meaning(&about(ip, mac, false), ip), Meaning::Nothing);
            prop_assert_eq!(meaning(&about(other, mac, true), ip), Meaning::Nothing);
        }

        #[test]
        fn a_frame_that_ends_before_the_address_claims_nothing(ip: IpAddr, mac: Mac, length in 0usize..42) {
            prop_assert_eq!(meaning(&about(ip, mac, true)[..length], ip), Meaning::Nothing);
        }
    }
}

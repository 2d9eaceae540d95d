//! Datagrams of UDP that a guest sends to others. The socket that stands in for the guest's at home sends them.

use crate::mirror::options;
use checkpoint::image::sockets::SocketOption;
use libc::{IPPROTO_IP, IPPROTO_IPV6, SOL_SOCKET};
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrStorage, sendmsg};
use serde::{Deserialize, Serialize};
use std::io::IoSlice;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

/// The options that decide how a datagram is sent, and which errors its sender hears of.
const OF_SENDERS: [(i32, i32); 9] = [
    (SOL_SOCKET, libc::SO_BROADCAST),
    (IPPROTO_IP, libc::IP_TOS),
    (IPPROTO_IP, libc::IP_TTL),
    (IPPROTO_IP, libc::IP_MTU_DISCOVER),
    (IPPROTO_IP, libc::IP_RECVERR),
    (IPPROTO_IPV6, libc::IPV6_TCLASS),
    (IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS),
    (IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER),
    (IPPROTO_IPV6, libc::IPV6_RECVERR),
];

/// A guest's socket of UDP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sender {
    /// Its `struct sockaddr`.
    pub name: Vec<u8>,
    options: Vec<SocketOption>,
}

impl Sender {
    pub fn of(socket: BorrowedFd<'_>) -> Result<Sender, Errno> {
        let options =
            OF_SENDERS.iter().filter_map(|&(level, name)| options::read(socket, level, name)).collect();
        Ok(Sender { name: socket::name(socket)?, options })
    }

    /// Gives the stand-in the options of the guest's socket.
    pub fn liken(&self, stand_in: BorrowedFd<'_>) -> Result<(), Errno> {
        let mut known = self.options.iter().filter(|one| OF_SENDERS.contains(&(one.level, one.name)));
        known.try_for_each(|option| options::set(stand_in, option))
    }
}

/// The settings that the control messages of sendmsg(2) give one datagram.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extras {
    source: Option<IpAddr>,
    class: Option<u8>,
    hops: Option<u8>,
    /// The kernel is to cut the bytes into datagrams of this size.
    segment: Option<u16>,
}

impl Extras {
    /// Reads control messages (cmsg(3)). `None`: there is one of another kind, or a wrong one. The device that `IP_PKTINFO` names is left
    /// out, as a guest knows only that of its sandbox.
    pub fn read(mut control: &[u8]) -> Option<Extras> {
        const HEADER: usize = size_of::<libc::cmsghdr>();
        let mut extras = Extras::default();
        while let Some(header) = control.first_chunk::<HEADER>() {
            let length = usize::from_ne_bytes(*header.first_chunk()?);
            let [level, kind] =
                [8, 12].map(|at| header[at..].first_chunk().map(|word| i32::from_ne_bytes(*word)));
            let value = control.get(HEADER..length)?;
            let byte = || match *value {
                [byte] | [byte, 0, 0, 0] => Some(byte),
                _ => None,
            };
            match (level?, kind?) {
                (IPPROTO_IP, libc::IP_PKTINFO) => {
                    extras.source = Some((*value.get(4..)?.first_chunk::<4>()?).into())
                }
                (IPPROTO_IPV6, libc::IPV6_PKTINFO) => {
                    extras.source = Some(IpAddr::from(*value.first_chunk::<16>()?).to_canonical())
                }
                (IPPROTO_IP, libc::IP_TOS) | (IPPROTO_IPV6, libc::IPV6_TCLASS) => {
                    extras.class = Some(byte()?)
                }
                (IPPROTO_IP, libc::IP_TTL) | (IPPROTO_IPV6, libc::IPV6_HOPLIMIT) => {
                    extras.hops = Some(byte()?)
                }
                (libc::SOL_UDP, libc::UDP_SEGMENT) => {
                    extras.segment = Some(u16::from_ne_bytes(value.try_into().ok()?))
                }
                _ => return None,
            }
            control = control.get(length.next_multiple_of(8)..).unwrap_or_default();
        }
        Some(extras)
    }
}

/// Sends one datagram without waiting.
pub fn send(stand_in: BorrowedFd<'_>, to: SocketAddr, bytes: &[u8], extras: Extras) -> Result<usize, Errno> {
    let (class, hops) = (extras.class.map(i32::from), extras.hops.map(i32::from));
    let of_ipv4 = extras.source.and_then(|source| match source {
        IpAddr::V4(ip) => {
            let own = libc::in_addr { s_addr: ip.to_bits().to_be() };
            Some(libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: own, ipi_addr: own })
        }
        IpAddr::V6(_) => None,
    });
    let of_ipv6 = extras.source.and_then(|source| match source {
        IpAddr::V6(ip) => {
            Some(libc::in6_pktinfo { ipi6_addr: libc::in6_addr { s6_addr: ip.octets() }, ipi6_ifindex: 0 })
        }
        IpAddr::V4(_) => None,
    });
    let mut control = Vec::from_iter(extras.segment.as_ref().map(ControlMessage::UdpGsoSegments));
    control.extend(
        match to {
            SocketAddr::V4(_) => [
                of_ipv4.as_ref().map(ControlMessage::Ipv4PacketInfo),
                extras.class.as_ref().map(ControlMessage::Ipv4Tos),
                hops.as_ref().map(ControlMessage::Ipv4Ttl),
            ],
            SocketAddr::V6(_) => [
                of_ipv6.as_ref().map(ControlMessage::Ipv6PacketInfo),
                class.as_ref().map(ControlMessage::Ipv6TClass),
                hops.as_ref().map(ControlMessage::Ipv6HopLimit),
            ],
        }
        .into_iter()
        .flatten(),
    );
    // A socket of IPv6 takes an address of IPv4 too.
    let to = SockaddrStorage::from(to);
    sendmsg(stand_in.as_raw_fd(), &[IoSlice::new(bytes)], &control, MsgFlags::MSG_DONTWAIT, Some(&to))
}

/// Connects a stand-in to the peer with this `struct sockaddr`, or to nobody. Returns the address that it has afterwards. `bound`: the one
/// to which it was bound.
pub fn connect(stand_in: BorrowedFd<'_>, bound: &[u8], peer: &[u8]) -> Result<Vec<u8>, Errno> {
    socket::connect(stand_in, peer)?;
    // A socket gives up a port that the kernel has chosen when it is connected to nobody.
    if address::read(&socket::name(stand_in)?).is_some_and(|own| own.port() == 0) {
        socket::bind(stand_in, bound)?;
    }
    socket::name(stand_in)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn message(level: i32, kind: i32, value: &[u8]) -> Vec<u8> {
        let mut bytes =
            [&(16 + value.len()).to_ne_bytes()[..], &level.to_ne_bytes(), &kind.to_ne_bytes(), value]
                .concat();
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        bytes
    }

    #[test]
    fn known_control_messages_are_read_and_others_are_not() {
        let source = message(IPPROTO_IP, libc::IP_PKTINFO, &[1, 0, 0, 0, 10, 0, 0, 7, 10, 0, 0, 8]);
        let control = [source.clone(), message(IPPROTO_IP, libc::IP_TOS, &[2])].concat();
        let wanted = Extras { source: Some([10, 0, 0, 7].into()), class: Some(2), ..Extras::default() };
        assert_eq!(Extras::read(&control), Some(wanted));
        assert_eq!(Extras::read(&[source, message(SOL_SOCKET, libc::SO_MARK, &[1, 0, 0, 0])].concat()), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(89), ..ProptestConfig::default() })]
        #[test]
        fn a_message_that_is_cut_is_refused(value in proptest::collection::vec(any::<u8>(), 1..40), kind in 0..60, cut in 1..40usize) {
            let whole = message(IPPROTO_IP, kind, &value);
            prop_assert_eq!(Extras::read(&whole[..16 + value.len().saturating_sub(cut)]), None);
        }
    }
}

//! Packets in the name of a peer, by which a mirror learns how the attempt of its real socket to connect has ended, and other news
//! for which it has no far end.

use super::network::segments;
use crate::mirror::packets::Ends;
use etherparse::icmpv4::DestUnreachableHeader;
use etherparse::icmpv6::DestUnreachableCode;
use etherparse::{Icmpv4Type, Icmpv6Type, IpHeaders, PacketBuilder, PacketBuilderStep, TcpOptionElement};
use std::net::IpAddr;

const HOPS: u8 = 64;

/// The answer to a SYN.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Accepted,
    Refused,
    NoHost,
    NoNetwork,
    Prohibited,
}

impl Verdict {
    /// The answer that gives this result of connect(2). `None`: the mirror gives up by itself, at the same time.
    pub fn of(errno: i32) -> Option<Verdict> {
        Some(match errno {
            0 => Verdict::Accepted,
            libc::ETIMEDOUT => return None,
            libc::EHOSTUNREACH => Verdict::NoHost,
            libc::ENETUNREACH => Verdict::NoNetwork,
            libc::EACCES => Verdict::Prohibited,
            _ => Verdict::Refused,
        })
    }
}

/// Begins a packet. `None`: the addresses are of two families.
pub fn packet(from: IpAddr, to: IpAddr) -> Option<PacketBuilderStep<IpHeaders>> {
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => Some(PacketBuilder::ipv4(from.octets(), to.octets(), HOPS)),
        (IpAddr::V6(from), IpAddr::V6(to)) => Some(PacketBuilder::ipv6(from.octets(), to.octets(), HOPS)),
        _ => None,
    }
}

/// The answer to the SYN before the sequence number `next`. The peer's own numbers begin at 0.
pub fn answer(ends @ Ends { local, peer, .. }: Ends, next: u32, verdict: Verdict) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let segment = packet(peer.ip(), local.ip())?.tcp(peer.port(), local.port(), u32::MAX, u16::MAX).ack(next);
    match verdict {
        Verdict::Accepted => {
            use TcpOptionElement::{MaximumSegmentSize, SelectiveAcknowledgementPermitted, Timestamp};
            let (largest, is_selective) = segments(ends);
            let agreed = [MaximumSegmentSize(largest), Timestamp(0, 0), SelectiveAcknowledgementPermitted];
            segment
                .syn()
                .options(&agreed[..2 + usize::from(is_selective)])
                .ok()?
                .write(&mut bytes, &[])
                .ok()?;
        }
        Verdict::Refused => segment.rst().write(&mut bytes, &[]).ok()?,
        _ => {
            let syn =
                packet(local.ip(), peer.ip())?.tcp(local.port(), peer.port(), next.wrapping_sub(1), 0).syn();
            syn.write(&mut bytes, &[]).ok()?;
            return unreachable(local.ip(), peer.ip(), &bytes, verdict);
        }
    }
    Some(bytes)
}

/// A segment without data that has this sequence number, acknowledges all before another one, and offers a window.
pub fn acknowledgement(
    Ends { local, peer, .. }: Ends,
    [sequence, next]: [u32; 2],
    window: u16,
) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    packet(peer.ip(), local.ip())?
        .tcp(peer.port(), local.port(), sequence, window)
        .ack(next)
        .write(&mut bytes, &[])
        .ok()?;
    Some(bytes)
}

/// The message of ICMP that tells `local` why its packet `sent` has not arrived.
pub fn unreachable(local: IpAddr, peer: IpAddr, sent: &[u8], why: Verdict) -> Option<Vec<u8>> {
    let (of_ipv4, of_ipv6) = match why {
        Verdict::NoHost => (DestUnreachableHeader::Host, DestUnreachableCode::Address),
        Verdict::NoNetwork => (DestUnreachableHeader::Network, DestUnreachableCode::NoRoute),
        Verdict::Prohibited => (DestUnreachableHeader::FilterProhibited, DestUnreachableCode::Prohibited),
        Verdict::Accepted | Verdict::Refused => (DestUnreachableHeader::Port, DestUnreachableCode::Port),
    };
    let (begun, mut bytes) = (packet(peer, local)?, Vec::new());
    match local {
        IpAddr::V4(_) => begun.icmpv4(Icmpv4Type::DestinationUnreachable(of_ipv4)).write(&mut bytes, sent),
        IpAddr::V6(_) => begun.icmpv6(Icmpv6Type::DestinationUnreachable(of_ipv6)).write(&mut bytes, sent),
    }
    .ok()?;
    Some(bytes)
}

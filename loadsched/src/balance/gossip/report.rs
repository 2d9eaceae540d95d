//! The figures that a node tells of itself, and their format on the wire, which is small enough to be sent often.

use crate::{Node, implausible};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// First byte of a datagram. Datagrams with another first byte are refused.
pub(super) const FORMAT: u8 = 1;
/// Longer lists of classes are cut, bytes.
const MAX_CLASSES_BYTES: usize = 48;
const MIB: u64 = 1 << 20;

const BLOCKED: u8 = 1;
const STAY: u8 = 2;
const DRAINING: u8 = 4;
const RESERVED: u8 = 8;
const GUESTS_YIELD: u8 = 16;
const GONE: u8 = 32;

/// A node's figures, in steps that are fine enough for decisions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    flags: u8,
    cpus_hundredths: u32,
    speed_thousandths: u32,
    runnable_hundredths: u32,
    steady_runnable_hundredths: Option<u32>,
    guest_runnable_hundredths: u32,
    work_left_secs: Option<u32>,
    longest_left_secs: Option<u32>,
    mem_total_mib: u32,
    mem_available_mib: u32,
    mem_falls_mib_per_sec: u16,
    swap_total_mib: u32,
    swap_used_mib: u32,
    /// Per cent plus one; 0: the kernel does not tell.
    psi_memory: u8,
    psi_io: u8,
    guests: u16,
    guest_mem_mib: u32,
    max_guests: Option<u16>,
    max_guest_mem_mib: Option<u32>,
    classes: String,
}

/// Longest report on the wire, bytes.
pub(super) const MAX_REPORT: usize = 136;

/// Header of a report on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Head {
    pub node: SocketAddr,
    pub version: u64,
    pub age_ms: u32,
    /// Length of the report, bytes. It lets a reader skip the many reports that are known already.
    pub length: u8,
}

/// A report as it is sent and stored.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Packed {
    length: u8,
    bytes: [u8; MAX_REPORT],
}

impl Packed {
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }

    /// Absent if the bytes are too long, which no report is.
    pub fn of(bytes: &[u8]) -> Option<Packed> {
        let mut packed = Packed { length: u8::try_from(bytes.len()).ok()?, bytes: [0; MAX_REPORT] };
        packed.bytes.get_mut(..bytes.len())?.copy_from_slice(bytes);
        Some(packed)
    }

    pub fn report(&self) -> Option<Report> {
        postcard::from_bytes(self.bytes()).ok()
    }

    /// The node's switches, which are the first byte.
    pub fn flags(&self) -> u8 {
        self.bytes[0]
    }

    pub fn is_gone(&self) -> bool {
        Packed::gone(self.bytes())
    }

    /// Whether a report that is not unpacked says that its node is gone.
    pub fn gone(bytes: &[u8]) -> bool {
        bytes.first().is_some_and(|flags| flags & GONE != 0)
    }

    pub fn lose(&mut self) {
        self.bytes[0] |= GONE;
    }
}

impl Report {
    /// The report on a node's own figures. It leaves out what only others can know: the link, the round trip, and kept
    /// promises.
    pub fn of(node: &Node) -> Report {
        let mib = |bytes: u64| u32::try_from(bytes / MIB).unwrap_or(u32::MAX);
        let psi = |pct: Option<f64>| pct.map_or(0, |pct| pct.clamp(0.0, 100.0) as u8 + 1);
        let flag = |on: bool, flag: u8| if on { flag } else { 0 };
        let mut classes = node.classes.join(",");
        while classes.len() > MAX_CLASSES_BYTES {
            classes.truncate(classes.rfind(',').unwrap_or(0));
        }
        Report {
            flags: flag(node.blocked, BLOCKED)
                | flag(node.stay, STAY)
                | flag(node.draining, DRAINING)
                | flag(node.reserved, RESERVED)
                | flag(node.guests_yield, GUESTS_YIELD)
                | flag(!node.up, GONE),
            cpus_hundredths: (node.cpus * 100.0).round() as u32,
            speed_thousandths: (node.speed * 1000.0).round() as u32,
            runnable_hundredths: (node.runnable * 100.0).round() as u32,
            steady_runnable_hundredths: node.steady_runnable.map(|steady| (steady * 100.0).round() as u32),
            guest_runnable_hundredths: (node.guest_runnable * 100.0).round() as u32,
            work_left_secs: node.work_left_ms.map(|ms| (ms / 1000.0).round() as u32),
            longest_left_secs: node.longest_left_ms.map(|ms| (ms / 1000.0).round() as u32),
            mem_total_mib: mib(node.mem_total_bytes),
            mem_available_mib: mib(node.mem_available_bytes),
            mem_falls_mib_per_sec: (node.mem_falls_bytes_per_sec / MIB).min(u64::from(u16::MAX)) as u16,
            swap_total_mib: mib(node.swap_total_bytes),
            swap_used_mib: mib(node.swap_used_bytes),
            psi_memory: psi(node.psi_memory_pct),
            psi_io: psi(node.psi_io_pct),
            guests: node.guests.min(u32::from(u16::MAX)) as u16,
            guest_mem_mib: mib(node.guest_mem_bytes),
            max_guests: node.max_guests.map(|most| most.min(u32::from(u16::MAX)) as u16),
            max_guest_mem_mib: node.max_guest_mem_bytes.map(mib),
            classes,
        }
    }

    /// The node as the policy wants to see it.
    pub fn node(&self, name: &str, age_ms: u64) -> Node {
        let bytes = |mib: u32| u64::from(mib) * MIB;
        let psi = |pct: u8| (pct > 0).then(|| f64::from(pct - 1));
        let has = |flag: u8| self.flags & flag != 0;
        Node {
            name: name.into(),
            up: !has(GONE),
            blocked: has(BLOCKED),
            stay: has(STAY),
            draining: has(DRAINING),
            reserved: has(RESERVED),
            cpus: f64::from(self.cpus_hundredths) / 100.0,
            speed: f64::from(self.speed_thousandths) / 1000.0,
            runnable: f64::from(self.runnable_hundredths) / 100.0,
            steady_runnable: self.steady_runnable_hundredths.map(|steady| f64::from(steady) / 100.0),
            guest_runnable: f64::from(self.guest_runnable_hundredths) / 100.0,
            work_left_ms: self.work_left_secs.map(|secs| f64::from(secs) * 1000.0),
            longest_left_ms: self.longest_left_secs.map(|secs| f64::from(secs) * 1000.0),
            guests_yield: has(GUESTS_YIELD),
            guests: u32::from(self.guests),
            max_guests: self.max_guests.map(u32::from),
            guest_mem_bytes: bytes(self.guest_mem_mib),
            max_guest_mem_bytes: self.max_guest_mem_mib.map(bytes),
            mem_total_bytes: bytes(self.mem_total_mib),
            mem_available_bytes: bytes(self.mem_available_mib),
            mem_falls_bytes_per_sec: u64::from(self.mem_falls_mib_per_sec) * MIB,
            swap_total_bytes: bytes(self.swap_total_mib),
            swap_used_bytes: bytes(self.swap_used_mib),
            psi_memory_pct: psi(self.psi_memory),
            psi_io_pct: psi(self.psi_io),
            classes: self.classes.split(',').filter(|class| !class.is_empty()).map(String::from).collect(),
            link_bytes_per_sec: None,
            rtt_us: None,
            call_us: None,
            kept_promise: None,
            age_ms,
        }
    }

    pub(super) fn pack(&self) -> Option<Packed> {
        let mut buffer = [0; MAX_REPORT];
        Packed::of(postcard::to_slice(self, &mut buffer).ok()?)
    }

    /// Whether the figures can be true.
    pub(super) fn is_possible(&self) -> bool {
        // This runs for every entry that arrives, so it fills only the figures that are judged.
        let node = Node {
            cpus: f64::from(self.cpus_hundredths) / 100.0,
            speed: f64::from(self.speed_thousandths) / 1000.0,
            runnable: f64::from(self.runnable_hundredths) / 100.0,
            mem_total_bytes: u64::from(self.mem_total_mib) * MIB,
            mem_available_bytes: u64::from(self.mem_available_mib) * MIB,
            ..Node::default()
        };
        self.flags & GONE != 0 || implausible(&node).is_none()
    }
}

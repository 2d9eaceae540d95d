//! Spreads the load of each node by gossip.
//!
//! Each node tells a few others its own load, and what else it has heard lately. Traffic is the same whatever the size
//! of the cluster. In a small cluster, every node knows the load of all others. In a large one, each node knows a fresh
//! part, a different one every second. That is enough to find an idle node, and keeps all nodes from choosing the same
//! one.
//!
//! * A datagram starts with the sender's own entry. Urgent entries follow (a node drained, blocked, gone), then the
//!   freshest that the sender knows, and some chosen by chance, so that no node is forgotten.
//! * An entry carries its age, not a time, so clocks need not agree. The larger version is the newer one. An old entry
//!   is replaced by any version, so that a wrong version does not stay.
//! * The membership protocol knows which nodes are members, which are down, and their names.
//!
//! This module has no clock and no socket: [`Gossip::tick`] returns datagrams to send, [`Gossip::receive`] takes those
//! that arrived.

mod report;

use crate::Node;
use foldhash::fast::RandomState;
pub use report::Report;
use report::{FORMAT, Head, Packed};
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;

/// Limit of what a node sends in a second, bytes.
pub const BYTES_PER_SEC: u64 = 1900;
/// Limit of the allowance that a node saves up for urgent news while it sends less, bytes.
const SAVED_BYTES: u64 = 2 * BYTES_PER_SEC;
/// Cost of a datagram beyond its contents, bytes: headers and encryption.
const OVERHEAD: usize = 60;
/// Longest datagram, bytes.
pub const MAX_DATAGRAM: usize = 1200;
/// A node tells all others directly if there are at most so many.
const FEW: usize = 8;
/// A node tells so many others a second if there are more.
const FANOUT: usize = 4;
/// Limit of nodes whose load is known. The stalest entry makes room for a new one.
const MAX_KNOWN: usize = 512;
/// Entries older than this are ignored, ms.
const MAX_AGE_MS: u64 = 60_000;
/// The most age that a node gives its own figures, ms. One that is too busy to measure must not count as silent, or nothing would leave it.
const MOST_OWN_AGE_MS: u64 = 1500;
/// An entry older than this is replaced by any version, ms.
const REPLACED_MS: u64 = 15_000;
/// Number of last entries among which the freshest are looked for.
const WINDOW: usize = 32;
/// Versions from this one on are refused.
const MAX_VERSION: u64 = u64::MAX / 2;
/// Each node that hears an urgent entry passes it on so many times.
const URGENT_TIMES: u8 = 4;

/// Memory for each known node, bytes: its entry, and its place in a table with room to spare.
pub const STATE_BYTES: usize = size_of::<Known>() + 2 * size_of::<(SocketAddr, Slot)>();

/// A datagram to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Datagram {
    /// The receiver.
    pub to: SocketAddr,
    /// The contents, for [`Gossip::receive`] there.
    pub bytes: Vec<u8>,
}

/// The result of a datagram.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Heard {
    /// Entries that were new.
    pub news: usize,
    /// Some entries must go on at once: call [`Gossip::tick`].
    pub urgent: bool,
    /// Entries that cannot be true.
    pub refused: usize,
}

/// The reason why a datagram was not understood. The entries before the fault count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum GossipError {
    /// The datagram has another version of the protocol, or none at all.
    #[error("news of load in format {0:?}; this node understands {FORMAT}: run the same version everywhere")]
    Format(Option<u8>),
    /// The datagram is longer than any that is sent.
    #[error("news of load of {0} bytes; {MAX_DATAGRAM} are the limit")]
    Long(usize),
    /// The datagram ends in the middle of an entry, or contains no entries.
    #[error("news of load that are damaged")]
    Damaged,
}

/// Place of a node's entry, and its version, which is enough to recognize most arriving entries as old.
#[derive(Debug, Clone, Copy)]
struct Slot {
    at: u32,
    version: u64,
}

#[derive(Debug, Clone, Copy)]
struct Known {
    node: SocketAddr,
    version: u64,
    /// Time at which the node made the entry, by our clock, ms.
    made_ms: u64,
    urgent: u8,
    report: Packed,
}

/// Everything that one node has heard of the others.
#[derive(Debug)]
pub struct Gossip {
    own: SocketAddr,
    version: u64,
    told: Option<Packed>,
    urgent: u8,
    known: Vec<Known>,
    /// A copy of `made_ms` of each known node: most entries are looked at for their age only.
    made_ms: Vec<u64>,
    /// The map has [`MAX_KNOWN`] entries at most, so a quick hasher will do.
    slots: HashMap<SocketAddr, Slot, RandomState>,
    /// Slots of the entries that came last.
    fresh: VecDeque<u32>,
    /// Slot at which the search for an entry to replace begins.
    hand: usize,
    saved: u64,
    filled_ms: Option<u64>,
}

impl Gossip {
    /// `own`: the address by which others know this node; `born`: a number that is larger after every start, such as
    /// the seconds since 1970.
    pub fn new(own: SocketAddr, born: u64) -> Gossip {
        Gossip {
            own,
            version: born.min(u64::MAX / 4) << 1,
            told: None,
            urgent: 0,
            known: Vec::new(),
            made_ms: Vec::new(),
            slots: HashMap::default(),
            fresh: VecDeque::new(),
            hand: 0,
            saved: BYTES_PER_SEC,
            filled_ms: None,
        }
    }

    /// Returns the datagrams to send. The caller runs it every second, and at once when one of this node's switches
    /// changes or [`Heard::urgent`] says so. `now_ms`: a clock that never goes back; `peers`: the nodes that are up;
    /// `random`: any number.
    pub fn tick(&mut self, now_ms: u64, own: &Node, peers: &[SocketAddr], random: u64) -> Vec<Datagram> {
        let since = now_ms.saturating_sub(self.filled_ms.replace(now_ms).unwrap_or(now_ms));
        self.saved = (self.saved + since.saturating_mul(BYTES_PER_SEC) / 1000).min(SAVED_BYTES);
        // Figures that do not fit into a report are not sent.
        let Some(report) = Report::of(own).pack() else { return Vec::new() };
        if self.told.is_some_and(|told| told.flags() != report.flags()) {
            self.urgent = URGENT_TIMES;
        }
        self.told = Some(report);
        self.version += 1;
        // Others add the moves that came after the measurement.
        let age_ms = own.age_ms.min(MOST_OWN_AGE_MS) as u32;
        let head = Head { node: self.own, version: self.version, age_ms, length: 0 };
        let mut dice = Dice(random);
        let to = self.choose(peers, &mut dice);
        if to.is_empty() {
            return Vec::new();
        }
        let room = (self.saved.min(BYTES_PER_SEC) as usize / to.len()).saturating_sub(OVERHEAD);
        let order = self.order();
        let mut datagrams = Vec::with_capacity(to.len());
        for to in to {
            let mut bytes = Vec::with_capacity(room.min(MAX_DATAGRAM));
            bytes.push(FORMAT);
            append(&mut bytes, &head, &report, room.min(MAX_DATAGRAM));
            self.fill(now_ms, &mut bytes, &order, to, room.min(MAX_DATAGRAM), &mut dice);
            let cost = (bytes.len() + OVERHEAD) as u64;
            if bytes.len() > 1 && cost <= self.saved {
                self.saved -= cost;
                datagrams.push(Datagram { to, bytes });
            }
        }
        self.urgent = self.urgent.saturating_sub(1);
        for slot in order {
            let known = &mut self.known[slot as usize];
            known.urgent = known.urgent.saturating_sub(1);
        }
        datagrams
    }

    fn choose(&self, peers: &[SocketAddr], dice: &mut Dice) -> Vec<SocketAddr> {
        if peers.len() <= FEW + 1 {
            return peers.iter().copied().filter(|peer| *peer != self.own).take(FEW).collect();
        }
        let mut chosen: Vec<SocketAddr> = Vec::with_capacity(FANOUT);
        // Chance may hit the same node twice; then one fewer is told.
        for _ in 0..FANOUT + 1 {
            let peer = peers[dice.below(peers.len())];
            if peer != self.own && !chosen.contains(&peer) && chosen.len() < FANOUT {
                chosen.push(peer);
            }
        }
        chosen
    }

    /// Slots of the last entries: urgent ones first, then the freshest.
    fn order(&self) -> Vec<u32> {
        let mut order: Vec<u32> = self.fresh.iter().copied().collect();
        order.sort_unstable();
        order.dedup();
        order.sort_by_key(|slot| {
            let known = &self.known[*slot as usize];
            (known.urgent == 0, u64::MAX - known.made_ms)
        });
        order
    }

    /// Adds further entries while there is room: in this order, but every third one is chosen by chance.
    fn fill(
        &self,
        now_ms: u64,
        bytes: &mut Vec<u8>,
        order: &[u32],
        to: SocketAddr,
        room: usize,
        dice: &mut Dice,
    ) {
        let mut sent = [0_u64; MAX_KNOWN / 64];
        let mut order = order.iter().copied().peekable();
        for turn in 0..self.known.len() * 2 {
            let urgent = order.peek().is_some_and(|slot| self.known[*slot as usize].urgent > 0);
            let next = if turn % 3 == 2 && !urgent { None } else { order.next() };
            let slot = next.unwrap_or_else(|| dice.below(self.known.len()) as u32) as usize;
            let known = &self.known[slot];
            let age_ms = now_ms.saturating_sub(known.made_ms);
            let told = sent[slot / 64] & 1 << (slot % 64) != 0;
            if told || known.node == to || age_ms > MAX_AGE_MS {
                continue;
            }
            sent[slot / 64] |= 1 << (slot % 64);
            let head = Head { node: known.node, version: known.version, age_ms: age_ms as u32, length: 0 };
            if !append(bytes, &head, &known.report, room) {
                return;
            }
        }
    }

    /// Takes in a datagram from another node.
    pub fn receive(&mut self, now_ms: u64, bytes: &[u8]) -> Result<Heard, GossipError> {
        if bytes.len() > MAX_DATAGRAM {
            return Err(GossipError::Long(bytes.len()));
        }
        let Some((&FORMAT, mut rest)) = bytes.split_first() else {
            return Err(GossipError::Format(bytes.first().copied()));
        };
        let mut heard = Heard::default();
        while !rest.is_empty() {
            let (head, body) = postcard::take_from_bytes::<Head>(rest).map_err(|_| GossipError::Damaged)?;
            let (report, left) =
                body.split_at_checked(usize::from(head.length)).ok_or(GossipError::Damaged)?;
            rest = left;
            self.learn(now_ms, head, report, &mut heard)?;
        }
        Ok(heard)
    }

    fn learn(
        &mut self,
        now_ms: u64,
        head: Head,
        report: &[u8],
        heard: &mut Heard,
    ) -> Result<(), GossipError> {
        let made_ms = now_ms.saturating_sub(u64::from(head.age_ms));
        let known = self.slots.get_mut(&head.node);
        if let Some(old) = &known {
            let old_ms = self.made_ms[old.at as usize];
            let stale = || now_ms.saturating_sub(old_ms) > REPLACED_MS && made_ms > old_ms;
            // An entry of the same version is new only if it says that its node is gone.
            let gone = || Packed::gone(report) && !self.known[old.at as usize].report.is_gone();
            if head.version < old.version && !stale() || head.version == old.version && !gone() {
                return Ok(());
            }
        }
        let packed = Packed::of(report).ok_or(GossipError::Damaged)?;
        let readable = packed.report().ok_or(GossipError::Damaged)?;
        if head.node == self.own {
            // Another node knows an earlier life of this node, or takes it for gone. The next version must be above
            // that one.
            if head.version > self.version && head.version < MAX_VERSION || packed.is_gone() {
                self.version = self.version.max(head.version.min(MAX_VERSION - 1));
                heard.urgent |= self.urgent == 0;
                self.urgent = URGENT_TIMES;
            }
            return Ok(());
        }
        if !readable.is_possible() || head.version >= MAX_VERSION {
            heard.refused += 1;
            return Ok(());
        }
        if u64::from(head.age_ms) > MAX_AGE_MS {
            return Ok(());
        }
        let mut new = Known { node: head.node, version: head.version, made_ms, urgent: 0, report: packed };
        let slot = match known {
            Some(slot) => {
                slot.version = head.version;
                let old = &mut self.known[slot.at as usize];
                new.urgent = old.urgent;
                if packed.flags() != old.report.flags() {
                    heard.urgent |= old.urgent == 0;
                    new.urgent = URGENT_TIMES;
                }
                *old = new;
                slot.at
            }
            None => self.admit(new),
        };
        heard.news += 1;
        self.made_ms[slot as usize] = made_ms;
        self.freshen(slot);
        Ok(())
    }

    fn freshen(&mut self, slot: u32) {
        if self.fresh.len() == WINDOW {
            self.fresh.pop_front();
        }
        self.fresh.push_back(slot);
    }

    /// Makes room for a node that was not known. If there is none, the stalest of some entries goes.
    fn admit(&mut self, new: Known) -> u32 {
        if self.known.len() < MAX_KNOWN {
            let slot = self.known.len() as u32;
            self.slots.insert(new.node, Slot { at: slot, version: new.version });
            self.known.push(new);
            self.made_ms.push(new.made_ms);
            return slot;
        }
        let some = (0..8).map(|step| (self.hand + step) % MAX_KNOWN);
        let slot = some.min_by_key(|slot| self.known[*slot].made_ms).unwrap_or(0);
        self.hand = (self.hand + 8) % MAX_KNOWN;
        self.slots.remove(&self.known[slot].node);
        self.slots.insert(new.node, Slot { at: slot as u32, version: new.version });
        self.known[slot] = new;
        slot as u32
    }

    /// Records that a node is down, as the membership protocol says, and tells the others at once.
    pub fn lost(&mut self, node: SocketAddr) {
        let Some(&Slot { at, .. }) = self.slots.get(&node) else { return };
        let known = &mut self.known[at as usize];
        if !known.report.is_gone() {
            known.report.lose();
            known.urgent = URGENT_TIMES;
            self.freshen(at);
        }
    }

    /// The last report of a node, and its age in ms.
    pub fn get(&self, now_ms: u64, node: SocketAddr) -> Option<(Report, u64)> {
        let known = &self.known[self.slots.get(&node)?.at as usize];
        Some((known.report.report()?, now_ms.saturating_sub(known.made_ms)))
    }

    /// All nodes whose reports are at most so old, with the ages in ms.
    pub fn iter(&self, now_ms: u64, newest_ms: u64) -> impl Iterator<Item = (SocketAddr, Report, u64)> {
        let aged = self.made_ms.iter().map(move |made_ms| now_ms.saturating_sub(*made_ms)).enumerate();
        let fresh = aged.filter(move |(_, age_ms)| *age_ms <= newest_ms);
        fresh.filter_map(|(slot, age_ms)| {
            let known = &self.known[slot];
            Some((known.node, known.report.report()?, age_ms))
        })
    }
}

/// Appends an entry if it fits.
fn append(bytes: &mut Vec<u8>, head: &Head, report: &Packed, room: usize) -> bool {
    let mut buffer = [0; 40];
    let head = &Head { length: report.bytes().len() as u8, ..*head };
    let Ok(head) = postcard::to_slice(head, &mut buffer) else { return false };
    let fits = bytes.len() + head.len() + report.bytes().len() <= room;
    if fits {
        bytes.extend_from_slice(head);
        bytes.extend_from_slice(report.bytes());
    }
    fits
}

/// Random numbers from one seed (splitmix64).
struct Dice(u64);

impl Dice {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests;

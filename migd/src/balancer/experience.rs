//! What moves have taught about other nodes: their distance, the speed of transfers, and whether guests get the CPU
//! time that the node's figures promise.
//!
//! Several nodes may share the CPUs of one machine. Each of them then keeps less than it promises as soon as a
//! process runs on any of them. Judged one by one, the node that was just tried would look worse than the next, and
//! processes would go round for ever. Therefore a node starts with the average experience of the others, and only a
//! clear difference counts.

use loadsched::Average;
use std::collections::HashMap;
use std::net::SocketAddr;

/// The smallest move that tells the speed of a link, bytes. Smaller ones tell more of its latency.
const LEAST_BYTES: u64 = 16 << 20;
/// The part of the promised CPU time below which a promise counts as broken. Above it, the difference is noise.
const BROKEN: f64 = 0.75;
/// The weight of one look: it counts as much as so many seconds of the load's average, which is slow enough.
const WEIGHT_SECS: f64 = 0.1;
/// How much less a second weighs in which no process of ours is there. After some ten minutes, a node
/// is believed again.
const FORGIVES: f64 = 0.02;
/// The largest difference between nodes that count as equally reliable, as a part.
const ALIKE: f64 = 0.3;
/// Time that a guest's call takes beside the round trip, µs: two daemons' threads have to wake up, and home's file
/// system answers.
const CALL_US: u32 = 130;
/// The least calls a second of a guest that tell how long one takes.
const MANY_CALLS: f64 = 300.0;
/// The most times the expected duration that a call is taken to last, whatever was measured.
const MOST_CALL: f64 = 8.0;
/// The most nodes that are remembered.
const MAX_NODES: usize = 1024;

/// The experience with other nodes, as the module describes it.
#[derive(Debug, Default)]
pub struct Experience {
    links: HashMap<String, f64>,
    /// Round-trip times, µs, by address.
    pub round_trips: HashMap<SocketAddr, u32>,
    kept: HashMap<String, Kept>,
    /// How long calls of guests on each node take, as measured, µs.
    calls: HashMap<String, f64>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Kept {
    part: Average,
    /// The last look was a disappointment. A single one does not count.
    doubted: bool,
}

impl Experience {
    /// Takes in how long a move has taken that had this node at its other end.
    pub fn moved(&mut self, node: &str, bytes: u64, total_ms: f64) {
        if bytes < LEAST_BYTES || total_ms <= 0.0 || self.links.len() >= MAX_NODES {
            return;
        }
        let rate = bytes as f64 * 1000.0 / total_ms;
        let known = self.links.entry(node.into()).or_insert(rate);
        *known += (rate - *known) * 0.3;
    }

    /// The rate of moves over the slowest link that is known, bytes a second.
    pub fn slowest_rate(&self) -> Option<f64> {
        self.links.values().copied().reduce(f64::min)
    }

    /// Takes in the part of the promised CPU time that a process of ours gets on this node.
    pub fn looked(&mut self, node: &str, part: f64) {
        if !self.kept.contains_key(node) {
            if self.kept.len() >= MAX_NODES {
                return;
            }
            let mut fresh = Kept::default();
            fresh.part.see(self.usual(), 1.0);
            self.kept.insert(node.into(), fresh);
        }
        let Some(kept) = self.kept.get_mut(node) else { return };
        let is_broken = part < BROKEN;
        if !is_broken || kept.doubted {
            kept.part.see(if is_broken { part } else { 1.0 }, WEIGHT_SECS);
        }
        kept.doubted = is_broken;
    }

    /// Lets so much time pass. Nodes that have broken their promises may keep them by then.
    pub fn forgive(&mut self, secs: f64) {
        self.kept.values_mut().for_each(|kept| kept.part.see(1.0, secs * WEIGHT_SECS * FORGIVES));
    }

    /// The part of the promised CPU time to expect of a node that nobody has tried: the average of the others.
    fn usual(&self) -> f64 {
        let sum: f64 = self.kept.values().map(|kept| kept.part.value()).sum();
        if self.kept.is_empty() { 1.0 } else { sum / self.kept.len() as f64 }
    }

    /// Takes in how many calls a second a guest on this node has made, and for which part of the time it waited.
    pub fn called(&mut self, node: &str, calls_per_sec: f64, waited: f64) {
        if calls_per_sec < MANY_CALLS || waited <= 0.0 || self.calls.len() >= MAX_NODES {
            return;
        }
        let us = waited * 1e6 / calls_per_sec;
        let known = self.calls.entry(node.into()).or_insert(us);
        *known += (us - *known) * 0.3;
    }

    /// How long a guest on this node waits for a call that its home has to make, µs.
    pub fn call_us(&self, node: &str, round_trip_us: Option<u32>) -> u32 {
        let expected = round_trip_us.unwrap_or(100).min(1_000_000) + CALL_US;
        let seen = self
            .calls
            .get(node)
            .map(|us| us.clamp(f64::from(expected) / 2.0, f64::from(expected) * MOST_CALL));
        seen.map_or(expected, |us| us as u32)
    }

    /// The speed of transfers with this node, bytes a second, if known.
    pub fn link(&self, node: &str) -> Option<u64> {
        self.links.get(node).map(|rate| *rate as u64)
    }

    /// The round-trip time of this address, µs, if known.
    pub fn round_trip(&self, address: &str) -> Option<u32> {
        self.round_trips.get(&address.parse().ok()?).copied()
    }

    /// The speed of the fastest link that is known, bytes a second.
    pub fn fastest_link(&self) -> Option<u64> {
        self.links.values().copied().reduce(f64::max).map(|rate| rate as u64)
    }

    /// The part of the promised CPU time that guests get on this node, as far as anybody knows.
    pub fn kept_promise(&self, node: &str) -> Option<f64> {
        if self.kept.is_empty() {
            return None;
        }
        let usual = self.usual();
        let own = self.kept.get(node).map(|kept| kept.part.value());
        Some(own.filter(|own| (own / usual - 1.0).abs() > ALIKE).unwrap_or(usual))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_learnt_from_large_moves_only() {
        let mut experience = Experience::default();
        experience.moved("n2", 4096, 30.0);
        assert_eq!((experience.link("n2"), experience.fastest_link()), (None, None));
        experience.moved("n2", 100 << 20, 1000.0);
        experience.moved("n3", 50 << 20, 1000.0);
        assert_eq!((experience.link("n2"), experience.fastest_link()), (Some(100 << 20), Some(100 << 20)));
        experience.moved("n2", 50 << 20, 1000.0);
        assert!(experience.link("n2").is_some_and(|rate| (50 << 20..100 << 20).contains(&rate)));
        experience.round_trips.insert("10.0.0.2:7700".parse().expect("an address"), 250);
        assert_eq!(experience.round_trip("10.0.0.2:7700"), Some(250));
        assert_eq!((experience.round_trip("10.0.0.3:7700"), experience.round_trip("n2")), (None, None));
    }

    #[test]
    fn what_a_call_takes_is_seen_by_who_makes_many() {
        let mut experience = Experience::default();
        experience.called("n2", 10.0, 0.9);
        assert_eq!(experience.call_us("n2", Some(100)), 230, "it may have slept");
        (0..20).for_each(|_| experience.called("n2", 1500.0, 0.9));
        assert_eq!((experience.call_us("n2", Some(100)), experience.call_us("n3", None)), (600, 230));
    }

    #[test]
    fn one_disappointment_is_none_and_what_all_have_in_common_is_no_difference() {
        let mut experience = Experience::default();
        assert_eq!(experience.kept_promise("n2"), None);
        experience.looked("n2", 0.5);
        assert_eq!(experience.kept_promise("n2"), Some(1.0));
        for _ in 0..60 {
            ["n1", "n2"].into_iter().for_each(|node| experience.looked(node, 0.5));
        }
        let tried = experience.kept_promise("n2").expect("known");
        assert!((0.5..0.55).contains(&tried), "{tried}");
        assert_eq!(experience.kept_promise("n3"), Some(tried), "nobody has tried it");
        (0..60).for_each(|_| experience.looked("n1", 1.0));
        assert!(experience.kept_promise("n1") > experience.kept_promise("n2"));
        experience.forgive(3600.0);
        assert!(experience.kept_promise("n2") > Some(0.9));
    }
}

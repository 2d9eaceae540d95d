//! The machines and the network between them: power, cuts, who sees whom, and votes.

use super::{NODES, TICK_MS};
use loadsched::services::{Claim, Ledger, Standing, Votes};
use rand::RngExt;
use rand::rngs::SmallRng;
use std::collections::BTreeSet;

/// The time between two heartbeats, the silences after which a node counts as down, and the longest time that two nodes take to find
/// each other again, ms.
const HEARTBEAT_MS: u64 = 500;
const DOWN_MS: std::ops::Range<u64> = 3000..8000;
const FINDING_MS: u64 = 6000;

pub struct Machine {
    pub is_on: bool,
    /// The side of the cut on which it is.
    pub side: bool,
    votes: Votes,
    /// When each of the others counts as down, unless it is heard again.
    down_ms: Vec<u64>,
    /// From when on it reaches each of the others, if no cut is between them.
    found_ms: Vec<u64>,
}

pub struct Network {
    pub machines: Vec<Machine>,
    all: BTreeSet<String>,
    now_ms: u64,
}

impl Network {
    pub fn new(count: usize, now_ms: u64) -> Network {
        let machine = |name: &&str| Machine {
            is_on: true,
            side: false,
            votes: Votes::new(name, Ledger::default()),
            down_ms: vec![now_ms + DOWN_MS.start; count],
            found_ms: vec![0; count],
        };
        let names = &NODES[..count];
        Network {
            machines: names.iter().map(machine).collect(),
            all: names.iter().map(|name| name.to_string()).collect(),
            now_ms,
        }
    }

    /// Whether packets get from one node to another.
    pub fn joins(&self, one: usize, other: usize) -> bool {
        let (one, other) = (&self.machines[one], &self.machines[other]);
        one.is_on && other.is_on && one.side == other.side
    }

    /// Whether the daemons of two nodes have a connection.
    pub fn reaches(&self, one: usize, other: usize) -> bool {
        self.joins(one, other) && (one == other || self.machines[one].found_ms[other] <= self.now_ms)
    }

    pub fn pass_time(&mut self, now_ms: u64, random: &mut SmallRng) {
        self.now_ms = now_ms;
        let count = self.machines.len();
        for (one, other) in (0..count).flat_map(|one| (0..count).map(move |other| (one, other))) {
            // Each node has its own phase.
            let is_due = (now_ms + 3 * TICK_MS * other as u64).is_multiple_of(HEARTBEAT_MS);
            if self.reaches(one, other) && (is_due || one == other) {
                self.machines[one].down_ms[other] = now_ms + random.random_range(DOWN_MS);
            } else if one < other && !self.joins(one, other) && !self.sees(one, other) {
                let found_ms = now_ms + random.random_range(0..FINDING_MS);
                (self.machines[one].found_ms[other], self.machines[other].found_ms[one]) =
                    (found_ms, found_ms);
            }
        }
    }

    fn sees(&self, one: usize, other: usize) -> bool {
        self.now_ms < self.machines[one].down_ms[other]
    }

    fn standing_of(&self, nodes: impl Iterator<Item = usize>) -> Standing {
        Standing::of(&nodes.flat_map(|node| self.machines[node].votes.held()).collect(), &self.all)
    }

    /// The members, as a node's daemon knows them.
    pub fn members(&self, node: usize) -> (Vec<String>, Standing) {
        let seen = || (0..self.machines.len()).filter(move |other| self.sees(node, *other));
        (seen().map(|other| NODES[other].into()).collect(), self.standing_of(seen()))
    }

    /// Whether a node has connections with most of the votes.
    pub fn is_with_majority(&self, node: usize) -> bool {
        let mut all = 0..self.machines.len();
        let reached = all.clone().filter(|other| self.reaches(node, *other));
        all.all(|other| self.reaches(node, other)) || self.standing_of(reached) == Standing::Majority
    }

    pub fn grants(&mut self, node: usize, claim: &Claim) -> bool {
        let mut agreed = BTreeSet::new();
        for other in Vec::from_iter((0..self.machines.len()).filter(|other| self.reaches(node, *other))) {
            agreed.extend(self.machines[other].votes.ask(claim, self.now_ms).0);
        }
        Standing::of(&agreed, &self.all).is_quorum()
    }

    /// Hands a node's votes to one that it reaches.
    pub fn hand_on(&mut self, from: usize, to: usize) {
        for name in self.machines[from].votes.held() {
            self.machines[from].votes.give(&name, NODES[to]);
        }
        self.deliver(from, to);
    }

    /// Has a node get its own vote back, if it reaches the holder.
    pub fn fetch_vote(&mut self, node: usize) {
        for holder in (0..self.machines.len()).filter(|holder| *holder != node) {
            if self.reaches(node, holder) && self.machines[holder].votes.give(NODES[node], NODES[node]) {
                self.deliver(holder, node);
            }
        }
    }

    fn deliver(&mut self, from: usize, to: usize) {
        for (_, ballot) in self.machines[from].votes.given().into_iter().filter(|(name, _)| name == NODES[to])
        {
            self.machines[to].votes.take(ballot, self.now_ms);
        }
    }
}

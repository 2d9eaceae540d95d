//! The votes from which quorums are counted. Each node has one, with a [`Ledger`] of its promises.
//!
//! A node that leaves in order hands its votes to one that stays, and fetches its own again when it is back. So the others keep their
//! quorum, while the number of votes never changes and needs no agreement. A vote is with at most one node at any time: its holder
//! writes down that it has given it away before it sends it, and a node takes only a vote that has changed hands more often than it
//! knows.

use super::lease::{Claim, Ledger, is_quorum};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How a group of nodes stands to the rest of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// It has less than half of the votes, so the others may give it up.
    Minority,
    /// It has half of the votes, and the other half grants leases.
    OtherHalf,
    /// It has the half with the first vote by name, which grants leases.
    FirstHalf,
    /// It has more than half of the votes.
    Majority,
}

impl Standing {
    /// The standing of the group that has these votes. Votes are named after their nodes.
    pub fn of(held: &BTreeSet<String>, all: &BTreeSet<String>) -> Standing {
        let count = held.intersection(all).count();
        let has_first = all.first().is_some_and(|first| held.contains(first));
        match (2 * count).cmp(&all.len()) {
            std::cmp::Ordering::Less => Standing::Minority,
            std::cmp::Ordering::Greater => Standing::Majority,
            _ if is_quorum(count, all.len(), has_first) => Standing::FirstHalf,
            _ => Standing::OtherHalf,
        }
    }

    /// Whether the group grants leases.
    pub fn is_quorum(self) -> bool {
        self >= Standing::FirstHalf
    }
}

/// A vote on its way to another node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Ballot {
    /// The node whose vote it is.
    pub name: String,
    turn: u64,
    ledger: Ledger,
}

/// What a node knows of one vote.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Seat {
    /// How often the vote has changed hands.
    turn: u64,
    ledger: Ledger,
    /// Absent: the vote is here.
    given_to: Option<String>,
}

/// The votes that a node has or has had. After each change they must be on disk before another node hears of it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Votes(BTreeMap<String, Seat>);

impl Votes {
    /// The votes of a node that has only ever had its own.
    pub fn new(node: &str, ledger: Ledger) -> Votes {
        Votes([(node.into(), Seat { ledger, ..Seat::default() })].into())
    }

    /// Gives a node that was renamed a vote of its new name.
    pub fn ensure_own(&mut self, node: &str) {
        self.0.entry(node.into()).or_default();
    }

    fn here(&mut self) -> impl Iterator<Item = (&String, &mut Seat)> {
        self.0.iter_mut().filter(|(_, seat)| seat.given_to.is_none())
    }

    /// The names of the votes that are here.
    pub fn held(&self) -> BTreeSet<String> {
        self.0.iter().filter(|(_, seat)| seat.given_to.is_none()).map(|(name, _)| name.clone()).collect()
    }

    /// Answers a claim. Returns the votes that agree, and whether that has changed what must be on disk.
    pub fn ask(&mut self, claim: &Claim, now_ms: u64) -> (BTreeSet<String>, bool) {
        let (mut agreed, mut has_changed) = (BTreeSet::new(), false);
        for (name, seat) in self.here() {
            let Some(is_new) = seat.ledger.ask(claim, now_ms) else { continue };
            if is_new {
                seat.ledger.tidy(now_ms);
            }
            has_changed |= is_new;
            agreed.insert(name.clone());
        }
        (agreed, has_changed)
    }

    /// Gives a vote to a node, if it is here. Returns whether it was.
    pub fn give(&mut self, name: &str, to: &str) -> bool {
        let Some((_, seat)) = self.here().find(|(own, _)| *own == name) else { return false };
        seat.turn += 1;
        seat.given_to = Some(to.into());
        true
    }

    /// The votes that were given away, each with the node that is to get it. They can be sent any number of times.
    pub fn given(&self) -> Vec<(String, Ballot)> {
        let ballot = |(name, seat): (&String, &Seat)| {
            let to = seat.given_to.clone()?;
            Some((to, Ballot { name: name.clone(), turn: seat.turn, ledger: seat.ledger.clone() }))
        };
        self.0.iter().filter_map(ballot).collect()
    }

    /// Takes a vote that was sent to this node, unless it has done so before. Returns whether the vote is new.
    pub fn take(&mut self, Ballot { name, turn, mut ledger }: Ballot, now_ms: u64) -> bool {
        let is_new = self.0.get(&name).is_none_or(|seat| seat.turn < turn);
        if is_new {
            ledger.renew_all(now_ms);
            self.0.insert(name, Seat { turn, ledger, given_to: None });
        }
        is_new
    }

    /// Takes a vote back that the administrator has removed from the cluster with its holder. The holder's promises are unknown, so
    /// this is safe only when the last of them is over. Returns whether the vote was away.
    pub fn reclaim(&mut self, name: &str) -> bool {
        let Some(seat) = self.0.get_mut(name).filter(|seat| seat.given_to.is_some()) else { return false };
        // No turn that it has had elsewhere is as large.
        seat.turn += 1 << 32;
        seat.given_to = None;
        true
    }
}

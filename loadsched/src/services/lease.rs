//! The right of one start of a copy to run. It runs for [`LEASE_MS`] from the moment at which it has asked, if a [quorum](is_quorum) of
//! nodes has agreed. A node agrees to a later start only when its promise to the earlier one is over. Any two quorums have a node in
//! common, so two starts never run at one time. No clocks are compared: their rates may differ by a tenth.
//!
//! A start whose lease is over is frozen. It gets the lease again only from nodes that have promised it to no later start, so it never
//! runs after its successor has.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long a lease lasts for its holder, ms.
pub const LEASE_MS: u64 = 4000;
/// How long a node keeps its promise, ms. The rest is for clocks, and for the holder to end the copy.
const PROMISE_MS: u64 = 5000;

/// Whether so many of all nodes decide. Of two halves, the one with the first node does.
pub fn is_quorum(agreed: usize, all: usize, has_first: bool) -> bool {
    2 * agreed > all || 2 * agreed == all && has_first
}

/// The promises of one node. The holders have to outlast a restart. A ledger that was read counts its time from 0 again, and so
/// takes each promise for a new one.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Ledger(BTreeMap<String, Promise>);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Promise {
    holder: u64,
    #[serde(skip)]
    given_ms: u64,
    /// The latest start that has asked. Earlier ones get no renewal.
    #[serde(skip)]
    latest: u64,
}

/// A request for the lease of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The copy.
    pub name: String,
    /// Its start. Later starts have larger numbers.
    pub start: u64,
    /// An earlier start that has surely ended.
    pub ended: Option<u64>,
    /// This start has had the lease before.
    pub has_run: bool,
}

impl Ledger {
    /// Answers a claim. `Some(true)`: the lease has a new holder, which must be on disk before that is told. `None` is a refusal.
    pub fn ask(&mut self, claim: &Claim, now_ms: u64) -> Option<bool> {
        let Claim { ref name, start, ended, has_run } = *claim;
        let new = Promise { holder: start, given_ms: now_ms, latest: start };
        let Some(old) = self.0.get_mut(name) else {
            self.0.insert(name.into(), new);
            return Some(true);
        };
        if has_run && old.holder > start {
            return None;
        }
        old.latest = old.latest.max(old.holder).max(start);
        let is_free = start == old.holder || ended == Some(old.holder) || now_ms > old.given_ms + PROMISE_MS;
        // The order is only for progress. Numbers begin anew with a new database of the queue.
        let is_next = start == old.latest || now_ms > old.given_ms + 2 * PROMISE_MS;
        (is_next && is_free).then(|| std::mem::replace(old, new).holder != start)
    }

    /// Takes each promise for one that was given just now, as the ledger comes from a node with another clock.
    pub(super) fn renew_all(&mut self, now_ms: u64) {
        self.0.values_mut().for_each(|promise| promise.given_ms = now_ms);
    }

    /// Drops the promises that have been over for an hour.
    pub fn tidy(&mut self, now_ms: u64) {
        self.0.retain(|_, promise| now_ms < promise.given_ms + 3_600_000);
    }
}

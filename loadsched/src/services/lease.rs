//! The right of one start of a copy to run. It runs for [`LEASE_MS`] from the moment at which it has asked, if a [quorum](is_quorum) of
//! nodes has agreed. A node agrees to a later start only when its promise to the earlier one is over. Any two quorums have a node in
//! common, so two starts never run at one time. No clocks are compared: their rates may differ by a tenth.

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

impl Ledger {
    /// Answers a start of the copy `name`. Later starts have larger numbers, and `ended` is one that has surely ended.
    /// `Some(true)`: the lease has a new holder, which must be on disk before that is told. `None` is a refusal.
    pub fn ask(&mut self, name: &str, start: u64, ended: Option<u64>, now_ms: u64) -> Option<bool> {
        let new = Promise { holder: start, given_ms: now_ms, latest: start };
        let Some(old) = self.0.get_mut(name) else {
            self.0.insert(name.into(), new);
            return Some(true);
        };
        old.latest = old.latest.max(old.holder).max(start);
        let is_free = start == old.holder || ended == Some(old.holder) || now_ms > old.given_ms + PROMISE_MS;
        // The order is only for progress. Numbers begin anew with a new database of the queue.
        let is_next = start == old.latest || now_ms > old.given_ms + 2 * PROMISE_MS;
        (is_next && is_free).then(|| std::mem::replace(old, new).holder != start)
    }

    /// Drops the promises that have been over for an hour.
    pub fn tidy(&mut self, now_ms: u64) {
        self.0.retain(|_, promise| now_ms < promise.given_ms + 3_600_000);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use std::collections::BTreeSet;

    const STEP_MS: u64 = 100;

    struct Node {
        ledger: Ledger,
        /// When its daemon has started.
        since_ms: u64,
        /// Its clock's rate, per cent.
        rate: u64,
        /// Nodes on different sides hear nothing of each other.
        side: u8,
    }

    struct Start {
        node: usize,
        ended: Option<u64>,
        /// On its node's clock.
        until_ms: u64,
        is_over: bool,
    }

    /// A request for a lease, or its grant.
    struct Message {
        start: usize,
        asked_ms: u64,
        grantor: usize,
        is_grant: bool,
    }

    /// Starts copies at random, under cuts, delays and restarts. Returns how many have run, or `None` if two have at one time.
    fn simulate(seed: u64, is_enough: fn(usize, usize, bool) -> bool) -> Option<usize> {
        let mut random = SmallRng::seed_from_u64(seed);
        let count = random.random_range(2..=5);
        let node =
            |_| Node { ledger: Ledger::default(), since_ms: 0, rate: random.random_range(95..=105), side: 0 };
        let mut nodes = Vec::from_iter((0..count).map(node));
        let (mut starts, mut flying) = (Vec::<Start>::new(), Vec::<(u64, Message)>::new());
        let (mut grants, mut have_run) = (BTreeMap::<_, BTreeSet<usize>>::new(), BTreeSet::new());
        for now_ms in (0..40_000).step_by(STEP_MS as usize) {
            let at = random.random_range(0..count);
            match random.random_range(0..100) {
                0..3 => nodes[at].side = random.random_range(0..2),
                3 => {
                    nodes[at].since_ms = now_ms;
                    nodes[at].ledger.0.values_mut().for_each(|kept| (kept.given_ms, kept.latest) = (0, 0));
                }
                4 | 5 => {
                    let last = starts.last_mut().filter(|_| random.random()).map(|last| last.is_over = true);
                    let ended = last.map(|()| starts.len() as u64 - 1);
                    starts.push(Start { node: at, ended, until_ms: 0, is_over: false });
                }
                _ => {}
            }
            let mut sent = Vec::new();
            for (start, one) in starts.iter().enumerate().filter(|(_, one)| !one.is_over && now_ms % 500 == 0)
            {
                let asked_ms = now_ms * nodes[one.node].rate / 100;
                sent.extend((0..count).map(|grantor| Message { start, asked_ms, grantor, is_grant: false }));
            }
            for (_, message) in flying.extract_if(.., |(due_ms, _)| *due_ms <= now_ms) {
                let start = &mut starts[message.start];
                let is_heard = nodes[start.node].side == nodes[message.grantor].side;
                if is_heard && message.is_grant {
                    let agreed = grants.entry((message.start, message.asked_ms)).or_default();
                    agreed.insert(message.grantor);
                    if is_enough(agreed.len(), count, agreed.contains(&0)) {
                        start.until_ms = start.until_ms.max(message.asked_ms + LEASE_MS);
                    }
                } else if is_heard {
                    let Node { ledger, since_ms, rate, .. } = &mut nodes[message.grantor];
                    let answer =
                        ledger.ask("", message.start as u64, start.ended, (now_ms - *since_ms) * *rate / 100);
                    sent.extend(answer.map(|_| Message { is_grant: true, ..message }));
                }
            }
            let delay = |random: &mut SmallRng| {
                if random.random_ratio(1, 8) { random.random_range(0..9000) } else { 0 }
            };
            flying.extend(sent.into_iter().map(|message| (now_ms + delay(&mut random), message)));
            let mut running = 0;
            for (at, start) in starts.iter_mut().enumerate().filter(|(_, start)| !start.is_over) {
                if now_ms * nodes[start.node].rate / 100 < start.until_ms {
                    have_run.insert(at);
                }
                if have_run.contains(&at) {
                    running += 1;
                    // The launcher ends it a step late.
                    start.is_over = now_ms * nodes[start.node].rate / 100 >= start.until_ms;
                }
            }
            if running > 1 {
                return None;
            }
        }
        Some(have_run.len())
    }

    #[test]
    fn two_starts_never_run_at_one_time() {
        let seeds = 10_000;
        let have_run =
            (0..seeds).map(|seed| simulate(seed, is_quorum).unwrap_or_else(|| panic!("seed {seed}")));
        assert!(have_run.sum::<usize>() > 2 * seeds as usize, "too few copies have run");
    }

    #[test]
    fn the_simulation_finds_two_if_any_half_decides() {
        assert!((0..1000).any(|seed| simulate(seed, |agreed, all, _| 2 * agreed >= all).is_none()));
    }
}

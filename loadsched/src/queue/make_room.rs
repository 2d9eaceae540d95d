//! Finds the cheapest moves, and for an urgent task also parks, after which a task fits.
//!
//! This is a covering problem and a packing problem at once, so the search is greedy: nodes are cleared in the order of
//! their cost for each rank that they gain. Nothing is ordered unless the whole task fits in the end.

use super::amount::cpus;
use super::ledger::Ledger;
use super::place::{Demand, Tally};
use super::{Amount, Running, View};
use crate::Settings;

/// The search gives up after so many tasks for which no node had room.
const MOST_FAILURES: usize = 64;
/// Parking stops a task, so it costs as much as this many moves, beside a fixed part that makes fewer parks cheaper.
const PARK_FACTOR: f64 = 10.0;
const PARK_FIXED_MS: f64 = 3_600_000.0;

/// How long the move of a task with so much memory in use takes, ms.
pub fn move_ms(settings: &Settings, used_bytes: u64) -> u64 {
    let copying = used_bytes as f64 * settings.move_cpu_ms_per_gib as f64 / (1u64 << 30) as f64;
    settings.move_fixed_ms.saturating_add(copying as u64)
}

/// The running tasks that give way.
#[derive(Debug, Default)]
pub struct Clearing {
    /// Each with the node to which it moves. Absent: it is parked.
    pub steps: Vec<(usize, Option<usize>)>,
    /// How long it takes, ms. The tasks of one node leave one after the other.
    pub takes_ms: u64,
}

/// A running task that could give way.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    task: usize,
    node: usize,
    amount: Amount,
    takes_ms: u64,
    cost: f64,
    may_park: bool,
}

/// Makes room by moves, and if they are not enough for an urgent task, by parks too.
pub fn make_room(
    view: &View<'_>,
    ledger: &Ledger<'_>,
    demand: &Demand<'_>,
    is_urgent: bool,
) -> Option<Clearing> {
    let search = |may_park| Search::new(view, ledger, demand).run(&candidates(ledger, may_park));
    // Moves free no CPUs in the sum.
    (cpus(ledger.soon()) >= demand.least().0)
        .then(|| search(false))
        .flatten()
        .or_else(|| is_urgent.then(|| search(true))?)
}

/// The node of `among` to which a task with this amount moves: best fit, after what `harm` says of the node.
pub fn target(
    view: &View<'_>,
    task: &Running<'_>,
    amount: &Amount,
    room: &[Amount],
    among: impl Iterator<Item = usize>,
    harm: impl Fn(usize) -> u32,
) -> Option<usize> {
    let may_go = |&node: &usize| {
        amount.fits(&room[node])
            && task.movable_to.get(node) == Some(&true)
            && view.nodes[node].is_open
            && node != task.shares[0].node
    };
    among.filter(may_go).min_by_key(|&node| (harm(node), room[node].size()))
}

/// The tasks that could give way, sorted by their nodes.
fn candidates(ledger: &Ledger<'_>, may_park: bool) -> Vec<Candidate> {
    let settings = Settings::default();
    let largest = ledger.free().iter().fold(Amount::default(), |largest, &room| largest.max(room));
    let candidate = |(task, running): (usize, &Running<'_>)| {
        let (node, amount) = (running.shares[0].node, running.shares[0].amount);
        let may_move = !running.movable_to.is_empty() && amount.fits(&largest);
        let may_park = may_park && running.can_park && !running.is_urgent;
        (may_move || may_park).then(|| {
            let takes_ms = move_ms(&settings, running.used_bytes);
            let cost = if may_move { takes_ms as f64 } else { PARK_FIXED_MS + PARK_FACTOR * takes_ms as f64 };
            Candidate { task, node, amount, takes_ms, cost, may_park }
        })
    };
    let mut candidates: Vec<Candidate> = ledger.settled().filter_map(candidate).collect();
    candidates.sort_by_cached_key(|candidate| candidate.node);
    candidates
}

/// The nodes as they would be after the steps that are chosen so far.
struct Search<'a> {
    view: &'a View<'a>,
    demand: &'a Demand<'a>,
    /// As [`Ledger::held`].
    held: Vec<Amount>,
    /// The room for tasks that move. A cleared node has none.
    free: Vec<Amount>,
    /// The nodes that had a free CPU at the beginning.
    targets: Vec<usize>,
    tally: Tally,
    failures: usize,
    clearing: Clearing,
}

impl<'a> Search<'a> {
    fn new(view: &'a View<'a>, ledger: &Ledger<'_>, demand: &'a Demand<'a>) -> Search<'a> {
        let (held, free) = (ledger.held().to_vec(), ledger.free().to_vec());
        let targets = (0..free.len()).filter(|&node| free[node].cpus > 0).collect();
        let tally = demand.tally(ledger.soon());
        Search { view, demand, held, free, targets, tally, failures: 0, clearing: Clearing::default() }
    }

    fn run(mut self, candidates: &[Candidate]) -> Option<Clearing> {
        let by_node = || candidates.chunk_by(|one, other| one.node == other.node);
        let mut at_best = self.tally.clone();
        for own in by_node() {
            at_best.change(self.capacity(own[0].node, self.held[own[0].node]), self.capacity_without(own));
        }
        if !at_best.suffices() {
            return None;
        }
        let priced = |own| {
            let (chosen, gain) = self.choose(own)?;
            Some((chosen.iter().map(|candidate| candidate.cost).sum::<f64>() / f64::from(gain), own))
        };
        let mut nodes: Vec<(f64, &[Candidate])> = by_node().filter_map(priced).collect();
        nodes.sort_by(|one, other| one.0.total_cmp(&other.0));
        for (_, own) in nodes {
            self.clear(own.to_vec());
            if self.tally.suffices() {
                return Some(self.clearing);
            }
            if self.failures >= MOST_FAILURES {
                break;
            }
        }
        None
    }

    fn capacity(&self, node: usize, held: Amount) -> u32 {
        self.demand.capacity(node, &(self.view.nodes[node].total - held))
    }

    /// The capacity of a node without these tasks of it.
    fn capacity_without(&self, own: &[Candidate]) -> u32 {
        let node = own[0].node;
        self.capacity(node, own.iter().fold(self.held[node], |held, candidate| held - candidate.amount))
    }

    /// Which of a node's candidates give way, and how many ranks the node gains.
    fn choose(&self, own: &[Candidate]) -> Option<(Vec<Candidate>, u32)> {
        let node = own.first()?.node;
        let before = self.capacity(node, self.held[node]);
        let mut ranks = self.capacity_without(own);
        if self.demand.may_scatter() {
            ranks = (u64::from(before) + self.tally.missing()).min(ranks.into()) as u32;
        }
        if ranks <= before {
            return None;
        }
        let lack = self.held[node] + self.demand.amount(node, ranks) - self.view.nodes[node].total;
        Some((cover(lack, own)?, ranks - before))
    }

    /// Clears a node as far as that brings the task closer to fitting.
    fn clear(&mut self, mut own: Vec<Candidate>) {
        while let Some((mut chosen, _)) = self.choose(&own) {
            chosen.sort_by_key(|candidate| (candidate.may_park, std::cmp::Reverse(candidate.amount.size())));
            let Err(stuck) = self.evict(&chosen) else { return };
            own.retain(|candidate| candidate.task != stuck);
            self.failures += 1;
        }
    }

    /// Takes tasks off their node, unless the room that they need elsewhere undoes the gain. Fails with a task that
    /// has nowhere to go, and then changes nothing.
    fn evict(&mut self, chosen: &[Candidate]) -> Result<(), usize> {
        let (source, missing, kept) = (chosen[0].node, self.tally.missing(), self.clearing.steps.len());
        let mut undo = vec![(source, self.held[source], self.free[source])];
        let mut outcome = Ok(());
        for candidate in chosen {
            let Candidate { task, amount, .. } = *candidate;
            let harm =
                |node| self.capacity(node, self.held[node]) - self.capacity(node, self.held[node] + amount);
            let among = self.targets.iter().copied();
            let to = target(self.view, &self.view.running[task], &amount, &self.free, among, harm)
                .filter(|&node| !candidate.may_park || harm(node) == 0);
            if let Some(node) = to {
                undo.push((node, self.held[node], self.free[node]));
                self.set(node, self.held[node] + amount, self.free[node] - amount);
            } else if !candidate.may_park {
                outcome = Err(task);
                break;
            }
            self.set(source, self.held[source] - amount, Amount::default());
            self.clearing.steps.push((task, to));
        }
        if outcome.is_ok() && self.tally.missing() < missing {
            let takes_ms = chosen.iter().fold(0, |sum, candidate| candidate.takes_ms.saturating_add(sum));
            self.clearing.takes_ms = self.clearing.takes_ms.max(takes_ms);
        } else {
            self.clearing.steps.truncate(kept);
            undo.into_iter().rev().for_each(|(node, held, free)| self.set(node, held, free));
        }
        outcome
    }

    fn set(&mut self, node: usize, held: Amount, free: Amount) {
        self.tally.change(self.capacity(node, self.held[node]), self.capacity(node, held));
        (self.held[node], self.free[node]) = (held, free);
    }
}

/// Cheap candidates that together hold `lack`: the best value first, or a single one if that is cheaper.
fn cover(lack: Amount, own: &[Candidate]) -> Option<Vec<Candidate>> {
    let (mut rest, mut chosen, mut left) = (own.to_vec(), Vec::new(), lack);
    while left != Amount::default() {
        let prices = rest.iter().map(|candidate| candidate.cost / part(&candidate.amount, &left)).enumerate();
        let (best, _) =
            prices.filter(|(_, price)| price.is_finite()).min_by(|one, other| one.1.total_cmp(&other.1))?;
        left -= rest[best].amount;
        chosen.push(rest.swap_remove(best));
    }
    // A later choice may have made an earlier one needless.
    let mut sum = chosen.iter().fold(Amount::default(), |sum, candidate| sum + candidate.amount);
    chosen.retain(|candidate| {
        let is_needed = !lack.fits(&(sum - candidate.amount));
        if !is_needed {
            sum -= candidate.amount;
        }
        is_needed
    });
    let cost: f64 = chosen.iter().map(|candidate| candidate.cost).sum();
    let alone = own.iter().filter(|candidate| candidate.cost <= cost && lack.fits(&candidate.amount));
    Some(alone.min_by(|one, other| one.cost.total_cmp(&other.cost)).map_or(chosen, |&single| vec![single]))
}

/// The parts of `lack` that an amount makes up for, summed over the resources.
fn part(amount: &Amount, lack: &Amount) -> f64 {
    let part = |has: u64, lacks: u64| if lacks == 0 { 0.0 } else { has.min(lacks) as f64 / lacks as f64 };
    let counted = amount.counted.iter().zip(lack.counted).map(|(&has, lacks)| part(has.into(), lacks.into()));
    part(amount.cpus.into(), lack.cpus.into()) + part(amount.memory, lack.memory) + counted.sum::<f64>()
}

//! The room that is kept for the first task that cannot start, so that backfill does not delay it.

use super::amount::cpus;
use super::ledger::Ledger;
use super::limits::{self, Limits};
use super::place::Demand;
use super::{Amount, Share, View};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// When the first task starts at the latest, and what others may hold beyond that time.
pub struct Reservation {
    /// Absent: it waits for tasks without a time limit.
    pub at_ms: Option<u64>,
    /// The room that is free now, and that the first task will not need.
    pub spare: Vec<Amount>,
    /// No more CPUs than these are spare.
    pub spare_cpus: u64,
    /// The limits that are left beside the first task.
    pub limits: Limits,
}

impl Reservation {
    /// Reserves for a task that counts against the limits `which`.
    pub fn new(
        view: &View<'_>,
        ledger: &Ledger<'_>,
        demand: &Demand<'_>,
        limits: &Limits,
        which: &[usize],
    ) -> Reservation {
        let (mut spare, mut limits) = (ledger.free().to_vec(), limits.clone());
        let Some((at_ms, room, shares)) = earliest(view, ledger, demand) else {
            // Any of its nodes may be the first to have room, so its part of each is kept.
            let usable: Vec<Amount> = view.nodes.iter().map(|node| node.total - node.outside).collect();
            for (node, spare) in spare.iter_mut().enumerate() {
                match demand.capacity(node, &usable[node]) {
                    0 => {}
                    ranks => *spare -= demand.amount(node, ranks),
                }
            }
            if !which.is_empty() {
                limits.charge(which, limits::sum(&demand.place(&usable, &usable).unwrap_or_default()));
            }
            return Reservation { at_ms: None, spare_cpus: cpus(&spare), spare, limits };
        };
        for share in &shares {
            spare[share.node] = spare[share.node].min(room[share.node] - share.amount);
        }
        limits.charge(which, limits::sum(&shares));
        Reservation { at_ms: Some(at_ms), spare_cpus: cpus(&spare), spare, limits }
    }

    /// Whether a task that ends at this time may still run when the first one has room.
    pub fn is_outlasted(&self, ends_at_ms: Option<u64>) -> bool {
        ends_at_ms.zip(self.at_ms).is_none_or(|(ends_at_ms, at_ms)| ends_at_ms > at_ms)
    }

    /// Notes a backfilled task that counts against the limits `which`.
    pub fn backfill(&mut self, shares: &[Share], ends_at_ms: Option<u64>, which: &[usize], free: &[Amount]) {
        if self.is_outlasted(ends_at_ms) {
            shares.iter().for_each(|share| self.spare[share.node] -= share.amount);
            self.limits.charge(which, limits::sum(shares));
        }
        for share in shares {
            self.spare[share.node] = self.spare[share.node].min(free[share.node]);
        }
    }
}

/// The first time at which time limits have made room for a task, the room at that time, and the task's shares of it.
fn earliest(
    view: &View<'_>,
    ledger: &Ledger<'_>,
    demand: &Demand<'_>,
) -> Option<(u64, Vec<Amount>, Vec<Share>)> {
    let shares: Vec<(u64, &Share)> = ledger.ends().collect();
    let mut ends: BinaryHeap<_> =
        shares.iter().enumerate().map(|(index, end)| Reverse((end.0, index))).collect();
    if ends.is_empty() {
        return None;
    }
    let (mut held, mut room) = (ledger.held().to_vec(), ledger.soon().to_vec());
    let mut tally = demand.tally(&room);
    let mut at_ms = view.now_ms;
    while let Some(Reverse((ends_at_ms, index))) = ends.pop() {
        if ends_at_ms > at_ms && tally.suffices() {
            break;
        }
        at_ms = at_ms.max(ends_at_ms);
        let Share { node, amount, .. } = *shares[index].1;
        let before = demand.capacity(node, &room[node]);
        held[node] -= amount;
        room[node] = view.nodes[node].total - held[node];
        tally.change(before, demand.capacity(node, &room[node]));
    }
    // The nodes that are busiest now leave the most for backfill.
    let shares = demand.place(&room, ledger.free())?;
    Some((at_ms, room, shares))
}

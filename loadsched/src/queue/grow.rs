//! More memory for a task that has outgrown its share.

use super::ledger::Ledger;
use super::make_room::target;
use super::{Amount, Growth, View};

/// Decides how the task with this place in [`View::running`] gets `more` bytes on `node`.
pub fn grow(view: &View<'_>, task: usize, node: usize, more: u64) -> Growth {
    let running = &view.running[task];
    if running.limits.iter().any(|&limit| view.limits[limit].memory < more) {
        return Growth::Never;
    }
    let ledger = Ledger::new(view);
    if ledger.free()[node].memory >= more {
        return Growth::Here;
    }
    if running.is_leaving || ledger.soon()[node].memory >= more {
        return Growth::Later;
    }
    let first_move = |room| first_move(view, &ledger, room, task, node, more);
    match first_move(ledger.free()) {
        Some((task, to)) => Growth::Move(task, to),
        None if first_move(ledger.soon()).is_some() => Growth::Later,
        None => Growth::Never,
    }
}

/// The cheapest move into `room` that gives the task its memory, or else the first of several that do.
fn first_move(
    view: &View<'_>,
    ledger: &Ledger<'_>,
    room: &[Amount],
    task: usize,
    node: usize,
    more: u64,
) -> Option<(usize, usize)> {
    let lack = ledger.held()[node].memory.saturating_add(more) - view.nodes[node].total.memory;
    let find = |index: usize, amount: &Amount, room: &[Amount]| {
        target(view, &view.running[index], amount, room, 0..room.len(), |_| 0)
    };
    let mut here: Vec<_> = ledger.settled().filter(|(_, other)| other.shares[0].node == node).collect();
    here.sort_by_key(|&(index, other)| (other.used_bytes, index != task));
    let single = here.iter().find_map(|&(index, other)| {
        let mut amount = other.shares[0].amount;
        if index == task {
            amount.memory = amount.memory.saturating_add(more);
        } else if amount.memory < lack {
            return None;
        }
        Some((index, find(index, &amount, room)?))
    });
    if single.is_some() {
        return single;
    }
    here.retain(|&(index, _)| index != task);
    here.sort_by_key(|(_, other)| std::cmp::Reverse(other.shares[0].amount.memory));
    let (mut room, mut freed, mut first) = (room.to_vec(), 0, None);
    for (index, other) in here {
        let amount = other.shares[0].amount;
        let Some(to) = find(index, &amount, &room) else { continue };
        room[to] -= amount;
        freed = amount.memory.saturating_add(freed);
        first.get_or_insert((index, to));
        if freed >= lack {
            return first;
        }
    }
    None
}

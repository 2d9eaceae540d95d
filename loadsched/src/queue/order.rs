//! Whose task is next: urgent ones, then by priority, then by fair share.

use super::{Share, View, Waiting};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A CPU that a user holds counts as if he had used it for so long, ms.
const HELD_MS: u64 = 600_000;

/// A user's next [`Waiting`]. The least goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    class: Reverse<(bool, i32)>,
    /// CPUs times ms.
    used: u64,
    index: usize,
}

/// The waiting tasks, in an order that changes with each task that gets resources.
pub struct Order<'a> {
    waiting: &'a [Waiting<'a>],
    /// For each [`Waiting`], the next of its user.
    next: Vec<Option<usize>>,
    turns: BinaryHeap<Reverse<Turn>>,
}

impl<'a> Order<'a> {
    pub fn new(view: &View<'a>) -> Order<'a> {
        let waiting = view.waiting;
        let mut sorted: Vec<usize> = (0..waiting.len()).collect();
        sorted.sort_by_key(|&index| (waiting[index].user, class(&waiting[index])));
        let mut next = vec![None; waiting.len()];
        let mut turns = Vec::new();
        for own in sorted.chunk_by(|&one, &other| waiting[one].user == waiting[other].user) {
            own.windows(2).for_each(|pair| next[pair[0]] = Some(pair[1]));
            let first = &waiting[own[0]];
            let used = view.usage.of(first.user, view.now_ms) as u64;
            turns.push(Turn { class: class(first), used, index: own[0] });
        }
        if turns.len() > 1 {
            let users: foldhash::HashMap<u32, usize> =
                turns.iter().enumerate().map(|(at, turn)| (waiting[turn.index].user, at)).collect();
            for task in view.running {
                if let Some(&at) = users.get(&task.user) {
                    // A task that moves counts once.
                    turns[at].charge(task.shares.get(usize::from(task.is_leaving)..).unwrap_or_default());
                }
            }
        }
        Order { waiting, next, turns: turns.into_iter().map(Reverse).collect() }
    }

    /// The [`Waiting`] whose turn it is.
    pub fn first(&self) -> Option<usize> {
        self.turns.peek().map(|turn| turn.0.index)
    }

    /// Notes that a task of the first has got these shares.
    pub fn charge(&mut self, shares: &[Share]) {
        if let Some(mut turn) = self.turns.peek_mut() {
            turn.0.charge(shares);
        }
    }

    /// Drops the first.
    pub fn advance(&mut self) {
        if let Some(Reverse(turn)) = self.turns.pop()
            && let Some(index) = self.next[turn.index]
        {
            self.turns.push(Reverse(Turn { class: class(&self.waiting[index]), index, ..turn }));
        }
    }
}

impl Turn {
    fn charge(&mut self, shares: &[Share]) {
        let cpus: u64 = shares.iter().map(|share| u64::from(share.amount.cpus)).sum();
        self.used = self.used.saturating_add(cpus.saturating_mul(HELD_MS));
    }
}

fn class(waiting: &Waiting<'_>) -> Reverse<(bool, i32)> {
    Reverse((waiting.is_urgent, waiting.priority))
}

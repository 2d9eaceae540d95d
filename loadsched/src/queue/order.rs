//! Whose task is next: urgent ones, then by priority, then those that are overdue, then by fair share.

use super::{KINDS, Share, Stalls, View, Waiting};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A CPU that a user holds counts as if he had used it for so long, ms.
const HELD_MS: u64 = 600_000;
/// A user's next task is overdue after so long, ms. Until then, those who have used less take any room that it waits for.
pub const OVERDUE_MS: u64 = 86_400_000;

/// Whether fair share decides about a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Age {
    /// The user settles a tie, as his use changes from one plan to the next.
    Overdue {
        since_ms: u64,
        user: u32,
    },
    Young,
}

/// A user's next [`Waiting`]. The least goes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    class: Reverse<(bool, i32)>,
    age: Age,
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
    now_ms: u64,
    weights: [u32; KINDS],
    /// The stalls of the last plan, for users of whom no task has started or stalled in this one.
    open_stalls: Stalls,
    stalls: Stalls,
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
            let age = match view.stalls.get(&first.user) {
                Some(&since_ms) if view.now_ms.saturating_sub(since_ms) >= OVERDUE_MS => {
                    Age::Overdue { since_ms, user: first.user }
                }
                _ => Age::Young,
            };
            turns.push(Turn { class: class(first), age, used, index: own[0] });
        }
        if turns.len() > 1 {
            let users: foldhash::HashMap<u32, usize> =
                turns.iter().enumerate().map(|(at, turn)| (waiting[turn.index].user, at)).collect();
            for task in view.running {
                if let Some(&at) = users.get(&task.user) {
                    // A task that moves counts once.
                    turns[at].charge(
                        task.shares.get(usize::from(task.is_leaving)..).unwrap_or_default(),
                        &view.weights,
                    );
                }
            }
        }
        let turns = turns.into_iter().map(Reverse).collect();
        Order {
            waiting,
            next,
            turns,
            now_ms: view.now_ms,
            weights: view.weights,
            open_stalls: view.stalls.clone(),
            stalls: Stalls::new(),
        }
    }

    /// The [`Waiting`] whose turn it is.
    pub fn first(&self) -> Option<usize> {
        self.turns.peek().map(|turn| turn.0.index)
    }

    /// Notes that a task of the first starts with these shares.
    pub fn start(&mut self, shares: &[Share]) {
        if let Some(mut turn) = self.turns.peek_mut() {
            self.open_stalls.remove(&self.waiting[turn.0.index].user);
            turn.0.charge(shares, &self.weights);
            turn.0.age = Age::Young;
        }
    }

    /// Notes that a task of the first gets these shares as soon as they are free.
    pub fn promise(&mut self, shares: &[Share]) {
        self.note_stall();
        self.start(shares);
    }

    /// Drops the first, which waits for room or for its turn.
    pub fn stall(&mut self) {
        self.note_stall();
        self.drop_first(|_| Age::Young);
    }

    /// Drops the first, which has no task left that room would help. The next of its user takes its place.
    pub fn skip(&mut self) {
        self.drop_first(|age| age);
    }

    /// The stalls after this plan.
    pub fn into_stalls(self) -> Stalls {
        self.stalls
    }

    fn note_stall(&mut self) {
        if let Some(index) = self.first() {
            let user = self.waiting[index].user;
            self.stalls.entry(user).or_insert(self.open_stalls.remove(&user).unwrap_or(self.now_ms));
        }
    }

    fn drop_first(&mut self, next_age: impl FnOnce(Age) -> Age) {
        if let Some(Reverse(turn)) = self.turns.pop()
            && let Some(index) = self.next[turn.index]
        {
            let (class, age) = (class(&self.waiting[index]), next_age(turn.age));
            self.turns.push(Reverse(Turn { class, age, index, ..turn }));
        }
    }
}

impl Turn {
    fn charge(&mut self, shares: &[Share], weights: &[u32; KINDS]) {
        let cpus = shares.iter().map(|share| share.amount.weight(weights)).fold(0, u64::saturating_add);
        self.used = self.used.saturating_add(cpus.saturating_mul(HELD_MS));
    }
}

fn class(waiting: &Waiting<'_>) -> Reverse<(bool, i32)> {
    Reverse((waiting.is_urgent, waiting.priority))
}

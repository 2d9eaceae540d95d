//! Checks whether this node has memory to spare for what a process may need again.
//!
//! The kernel cannot take retained memory back. It would kill the largest process instead, which may be a job's deputy. So the
//! less memory is free, the more often it is looked at.
//!
//! A node is short if less than a quarter of its memory is available; at home, the job's own control groups count. The
//! shepherd looks every 15 ms at most, so a program that takes the last quarter within that time is still too quick.

use crate::Machine;
use std::time::{Duration, Instant};

/// The least and the longest pause between two looks.
const PAUSES: (Duration, Duration) = (Duration::from_millis(15), Duration::from_secs(1));

/// A node retains nothing when less than a quarter of its memory is available.
const LEFT: u64 = 4;

/// The rate at which programs on several CPUs may take memory, bytes a second.
const FASTEST: f64 = 8e9;

/// Less retained memory than a hundredth of the node's is not worth frequent looks.
const MATTERS: u64 = 100;

/// Decides whether a node has room for retained memory.
#[derive(Default)]
pub struct Room {
    /// The process to whose control groups the memory is charged; `None`: this one.
    payer: Option<i32>,
    machine: Option<Machine>,
    next: Option<Instant>,
}

impl Room {
    /// The room within the limits of another process.
    pub fn of(pid: i32) -> Room {
        Room { payer: Some(pid), ..Room::default() }
    }

    /// Whether there is room at this moment.
    pub fn is_there(&mut self) -> bool {
        self.next = None;
        let (total, available) = self.look();
        available > total / LEFT
    }

    /// Whether there is no room any more. For loops: it looks only now and then. `retained` tells the memory at stake, bytes.
    pub fn is_gone(&mut self, retained: impl FnOnce() -> u64) -> bool {
        if self.next.is_some_and(|next| Instant::now() < next) {
            return false;
        }
        let (total, available) = self.look();
        let pause = Duration::from_secs_f64(available.saturating_sub(total / LEFT) as f64 / FASTEST);
        let is_urgent = pause < PAUSES.1 && retained() > total / MATTERS;
        self.next = Some(Instant::now() + if is_urgent { pause.max(PAUSES.0) } else { PAUSES.1 });
        available <= total / LEFT
    }

    /// The end of a loop's wait for `rest`, or the time of the next look if that comes first.
    pub fn wake_within(&self, rest: Duration) -> Instant {
        let now = Instant::now();
        // Nobody wants a look that is long overdue, as nothing is retained any more.
        self.next
            .filter(|next| *next + PAUSES.0 > now)
            .map_or(now + rest, |next| next.max(now + PAUSES.0).min(now + rest))
    }

    fn look(&mut self) -> (u64, u64) {
        self.machine.get_or_insert_with(|| Machine::of(self.payer)).memory()
    }
}

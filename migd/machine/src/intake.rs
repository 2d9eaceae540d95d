//! Ends a move before its memory fills the target, where the kernel would kill the job or any other process.
//!
//! No estimate beforehand can do that: jobs grow while they move, children may get copies of their parent's pages, and some
//! caches give way although the kernel does not count them as available. So the node is measured while the pages come.
//!
//! The move is given up before less than 2 % is left, but at least 24 MiB and at most 256 MiB.
//!
//! - Free swap counts as room. Limits of control groups hold: at home the job's own, on a host the daemon's. Of a group
//!   that the daemon is not in, 8 MiB stay free.
//! - Pages of a post-copy must have room before the commit. Nothing keeps that room free for them.
//! - The first 4 MiB of a move are not checked.

use crate::{Headroom, Machine};
use parking_lot::Mutex;
use std::io;
use std::time::{Duration, Instant};

/// The reason for which such a move fails. Home knows it by these words, also from another node.
pub const NO_ROOM: &str = "the target has too little free memory for it";

/// Most bytes that should be placed at once, and the least between two looks. A smaller job costs no look.
pub const STEP: u64 = 4 << 20;

/// One look allows this part of the spare memory to be taken, as other moves may be arriving too.
const PART: u64 = 16;

/// Longest time for which a look holds.
const HOLDS: Duration = Duration::from_millis(200);

/// The memory that a move leaves free, bytes. A job may have lived close to a limit of its own, and must get back there.
fn reserve(room: &Headroom) -> u64 {
    if room.is_ours { (room.total / 50).clamp(24 << 20, 256 << 20) } else { STEP * 2 }
}

/// The memory that moves may take, bytes.
pub fn spare(machine: &Machine) -> u64 {
    let each = machine.headrooms().into_iter().map(|room| room.free.saturating_sub(reserve(&room)));
    each.min().unwrap_or(u64::MAX)
}

/// Counts the memory that one move brings.
#[derive(Default)]
pub struct Intake(Mutex<Count>);

#[derive(Default)]
struct Count {
    /// The process to whose control groups the pages are charged; `None`: this one.
    payer: Option<i32>,
    machine: Option<Machine>,
    /// The time of the last look, and the bytes that it has allowed.
    allowed: Option<(Instant, u64)>,
    /// Bytes since the last look.
    taken: u64,
    /// Bytes that will come after the commit.
    promised: u64,
    is_full: bool,
}

impl Intake {
    /// Observes the limits of another process, in which the pages are placed.
    pub fn charge_to(&self, pid: Option<i32>) {
        self.0.lock().payer = pid;
    }

    /// Asks whether so many bytes may be placed. They need not take new memory.
    pub fn take(&self, bytes: u64) -> io::Result<()> {
        let mut count = self.0.lock();
        count.taken = count.taken.saturating_add(bytes);
        let is_allowed = |(at, allowed): (Instant, u64)| count.taken <= allowed && at.elapsed() < HOLDS;
        if count.taken <= STEP || count.allowed.is_some_and(is_allowed) {
            return Ok(());
        }
        let Count { payer, machine, promised, .. } = &mut *count;
        let spare = spare(machine.get_or_insert_with(|| Machine::of(*payer))).saturating_sub(*promised);
        if spare < bytes {
            count.is_full = true;
            return Err(io::Error::new(io::ErrorKind::OutOfMemory, NO_ROOM));
        }
        (count.allowed, count.taken) = (Some((Instant::now(), spare / PART)), 0);
        Ok(())
    }

    /// Whether bytes were refused. The other end may report the broken stream before anybody has looked at this one.
    pub fn is_full(&self) -> bool {
        self.0.lock().is_full
    }

    /// Asks for bytes that come after the commit, when they cannot be refused any more.
    pub fn promise(&self, bytes: u64) -> io::Result<()> {
        self.take(bytes).map(|()| self.0.lock().promised += bytes)
    }
}

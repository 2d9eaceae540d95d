//! Judges whether a run of a program would gain by a move at its start.

use crate::jobs::{HomeCalls, Process};
use std::ops::Range;

/// CPU time of a run at the last look before its end, ms. A shorter run gains nothing by a move, and the balancer is in time
/// for a longer one.
const RUN_MS: Range<u64> = 150..16_000;
/// The most that a run may lose by the transfer of its memory and by calls home, as a part of its CPU time.
const MOST_LOST: f64 = 0.25;
/// A run suffers away if its calls home take so many times its CPU time.
const SUFFERS: f64 = 2.0;
/// Most threads that want to run in a script, whose shell runs beside its program now and then.
const SERIAL: f64 = 1.75;

/// One process, or one with its descendants.
#[derive(Default)]
pub struct Run {
    pub cpu_ms: u64,
    pub bytes: u64,
    /// The run was at work before the last look. A newer run may only be the successor of a run that has ended.
    pub was_busy: bool,
    demand: f64,
    calls: HomeCalls,
    is_away: bool,
    is_tied: bool,
}

impl Run {
    /// A process without its children.
    pub fn of(process: &Process) -> Run {
        Run {
            cpu_ms: process.cpu.total_ms().max(process.cpu.here_ms()).max(process.cpu.away_ms()),
            bytes: process.memory.rss_bytes(),
            was_busy: process.demand.value() > if process.state == 'R' { 0.0 } else { 0.5 },
            demand: process.demand.value(),
            calls: process.home_calls,
            is_away: process.place.root().is_some(),
            is_tied: is_tied(process),
        }
    }

    /// Adds a process with those of its children that it has waited for.
    pub fn add(&mut self, process: &Process) {
        let one = Run::of(process);
        self.cpu_ms += one.cpu_ms + process.children.total_ms;
        self.bytes += one.bytes;
        self.demand = self.demand.max(process.demand.whole());
        self.was_busy |= one.was_busy || self.demand > 0.5;
        self.calls = self.calls.and(one.calls);
        self.is_away |= one.is_away;
        self.is_tied |= one.is_tied;
    }

    /// Whether the run works on one thing at a time.
    pub fn is_serial(&self) -> bool {
        self.demand <= SERIAL
    }

    /// Whether the run's calls are known as well as they will be. A short run that is away mostly ends before they are told.
    pub fn is_known(&self) -> bool {
        self.is_away || self.calls.is_known()
    }

    /// Whether the run would have gained by a move whose memory takes `transfer_ms`.
    pub fn was_worth_a_move(&self, transfer_ms: f64) -> bool {
        RUN_MS.contains(&self.cpu_ms)
            && !self.is_tied
            && waits(&self.calls) + transfer_ms / self.cpu_ms as f64 <= MOST_LOST
    }
}

/// The time of calls home, as a part of the CPU time.
fn waits(calls: &HomeCalls) -> f64 {
    loadsched::waits_for(calls.calls_per_cpu_sec(), calls.bytes_per_cpu_sec())
}

/// Whether a process has proved that it cannot be away by itself.
pub fn is_tied(run: &Process) -> bool {
    let suffers = run.place.root() == Some(run.kept.pid)
        && run.home_calls.is_known()
        && waits(&run.home_calls) > SUFFERS;
    suffers || run.memory.is_joined() || run.holds.retreats() > 0 || run.holds.blocker().is_some()
}

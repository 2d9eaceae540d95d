//! How many threads of a process want to run, as decayed averages.

use crate::jobs::LOOK_MS;
use loadsched::Average;
use std::time::Instant;

#[derive(Debug, Clone, Default)]
pub struct Demand {
    own: Average,
    seen: Option<Instant>,
    /// The threads of the process and of its descendants at home. Programs that end between two looks count too.
    family: Average,
    wide_ms: u64,
    shown: Average,
    runnable: u32,
}

impl Demand {
    pub(super) fn new() -> Demand {
        Demand { shown: Average::of_nothing(), ..Demand::default() }
    }

    /// The process' own threads.
    pub fn value(&self) -> f64 {
        self.own.value()
    }

    /// The process' own threads, or at home those of its whole family.
    pub fn whole(&self) -> f64 {
        self.own.value().max(self.family.value())
    }

    /// The time for which several threads of the family have wanted to run, ms.
    pub fn wide_ms(&self) -> u64 {
        self.wide_ms
    }

    /// The process' part of its home's average.
    pub fn shown(&self) -> f64 {
        self.shown.value()
    }

    /// The runnable processes in its host's last report: itself, and descendants without a deputy.
    pub fn runnable(&self) -> u32 {
        self.runnable
    }

    /// Records how many threads want to run at this moment.
    pub fn wants(&mut self, threads: f64, now: Instant) {
        let elapsed =
            self.seen.replace(now).map_or(1.0, |at| now.saturating_duration_since(at).as_secs_f64());
        self.own.see(threads, elapsed);
    }

    /// Records the threads that a sample of home has counted, with the sample's weight.
    pub fn counted_at_home(&mut self, threads: f64, weight_secs: f64) {
        self.shown.see(threads, weight_secs);
    }

    /// Records how many threads of the process and of its descendants at home want to run.
    pub fn family_wants(&mut self, threads: f64, elapsed_secs: f64) {
        self.family.see(threads, elapsed_secs);
        // An idle node is measured seldom.
        let wide_ms = self.wide_ms + LOOK_MS.min((elapsed_secs * 1000.0) as u64);
        self.wide_ms = if self.family.value() > 1.5 { wide_ms } else { 0 };
    }

    /// Takes in a host's report. Several threads show only in the number of CPUs that the process `uses`.
    pub fn reported(&mut self, runnable: u32, is_running: bool, uses: f64, now: Instant) {
        self.runnable = runnable;
        let wants = f64::from(runnable.max(is_running.into()));
        self.wants(if uses > 1.0 { wants.max(uses.ceil()) } else { wants }, now);
    }

    pub(super) fn recount(&mut self) {
        self.family = Average::default();
    }
}

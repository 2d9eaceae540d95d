//! Follows what a subtree does on its host, as a whole.
//!
//! A script may compute when it leaves home, and walk through files later. The figures of its processes do not show that: most of
//! them end before home has heard of them twice. So the host counts for the whole sandbox.

use loadsched::Average;
use std::time::Instant;

/// The time that a guest loses by a request that its host answers, µs.
const REQUEST_US: f64 = 20.0;
/// A subtree works on files if it loses more than this part of its CPU time by them.
const ON_FILES: f64 = 0.5;
/// Shorter work on files may be the start of a program on a host that does not know its files yet, ms.
const LASTS_MS: f64 = 2500.0;
/// The part of the earlier counts that remains at each report.
const KEEP: f64 = 0.6;
/// The CPU time by which a stay has been of use, ms.
const OF_USE_MS: f64 = 1000.0;
/// A clock tick, ms. A subtree that waits for home may show no CPU time at all.
const TICK_MS: f64 = 10.0;

/// The counters of a subtree on its host.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    /// The CPU time of the subtree, ms.
    pub cpu_ms: u64,
    /// The requests of the host's kernel for home's files.
    pub requests: u64,
    /// The calls that home has made.
    pub calls: u64,
    /// The bytes of these calls.
    pub bytes: u64,
}

/// A time on the host: its length, and its decayed counts.
#[derive(Debug, Clone, Copy, Default)]
struct Phase {
    lasts_ms: f64,
    real_ms: f64,
    cpu_ms: f64,
    requests: f64,
    calls: f64,
    bytes: f64,
}

impl Phase {
    fn add(&mut self, new: Phase) {
        *self = Phase {
            lasts_ms: self.lasts_ms + new.lasts_ms,
            real_ms: self.real_ms * KEEP + new.real_ms,
            cpu_ms: self.cpu_ms * KEEP + new.cpu_ms,
            requests: self.requests * KEEP + new.requests,
            calls: self.calls * KEEP + new.calls,
            bytes: self.bytes * KEEP + new.bytes,
        };
    }

    fn needs(self, call_us: f64) -> (f64, u64) {
        let Phase { real_ms, cpu_ms, requests, calls, bytes, .. } = self;
        let call_us = call_us.max(REQUEST_US);
        // Nobody has waited for more calls than fit into the time: the others were writes that the host has answered early.
        let calls = calls.min(real_ms * 1000.0 / call_us) + requests * REQUEST_US / call_us;
        (calls * 1000.0 / cpu_ms, (bytes * 1000.0 / cpu_ms) as u64)
    }
}

/// See the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct Effort {
    last: Option<(Instant, Counts)>,
    /// The present work on files, since its last break.
    phase: Phase,
    /// All the time on this host.
    stay: Phase,
    /// CPU time outside of work on files, ms.
    computed_ms: f64,
    demand: Average,
}

impl Effort {
    /// Takes in a report of the host, with the number of threads that want to run.
    pub fn see(&mut self, now: Instant, counts: Counts, runnable: u32) {
        let last = self.last.replace((now, counts));
        let seconds = last.map_or(0.0, |(at, _)| now.saturating_duration_since(at).as_secs_f64());
        self.demand.see(runnable.into(), seconds);
        let Some((_, before)) = last else { return };
        let since = |of: fn(&Counts) -> u64| of(&counts).saturating_sub(of(&before)) as f64;
        let (cpu_ms, requests) = (since(|it| it.cpu_ms), since(|it| it.requests));
        let (calls, bytes) = (since(|it| it.calls), since(|it| it.bytes));
        let lost_ms = loadsched::waits_for(calls, bytes as u64) * 1000.0 + requests * REQUEST_US / 1000.0;
        let real_ms = seconds * 1000.0;
        let new = Phase { lasts_ms: real_ms, real_ms, cpu_ms: cpu_ms.max(TICK_MS), requests, calls, bytes };
        self.stay.add(new);
        match lost_ms > ON_FILES * new.cpu_ms {
            true => self.phase.add(new),
            false => (self.phase, self.computed_ms) = (Phase::default(), self.computed_ms + cpu_ms),
        }
    }

    /// Number of threads that want to run, decayed.
    pub fn demand(&self) -> f64 {
        self.demand.value()
    }

    /// Whether the subtree has had a time in which it lost little by being away.
    pub fn has_computed(&self) -> bool {
        self.computed_ms >= OF_USE_MS
    }

    /// Calls and bytes for each second of CPU time, if the subtree has worked on files for longer than it would need to go home
    /// and leave again. Requests count as parts of a call of `call_us`.
    pub fn needs(&self, call_us: f64, move_ms: u64) -> Option<(f64, u64)> {
        (self.phase.lasts_ms >= LASTS_MS.max(2.0 * move_ms as f64)).then(|| self.phase.needs(call_us))
    }

    /// Calls and bytes for each second of CPU time in the last seconds, whatever the work was. `None`: the host has told nothing yet.
    pub fn needs_of_late(&self, call_us: f64) -> Option<(f64, u64)> {
        (self.stay.lasts_ms > 0.0).then(|| self.stay.needs(call_us))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// The counts of one second: CPU time, requests and calls.
    type Second = (u64, u64, u64);
    const COMPILES: Second = (950, 3000, 50);
    const MAKES_FOLDERS: Second = (50, 3000, 3000);
    const READS_AGAIN: Second = (500, 50_000, 0);

    fn after(seconds: &[Second]) -> Effort {
        let (mut effort, mut now, mut counts) = (Effort::default(), Instant::now(), Counts::default());
        for (cpu_ms, requests, calls) in [&[(0, 0, 0)], seconds].concat() {
            counts.cpu_ms += cpu_ms;
            counts.requests += requests;
            counts.calls += calls;
            now += Duration::from_secs(1);
            effort.see(now, counts, 1);
        }
        effort
    }

    fn calls(seconds: &[Second], move_ms: u64) -> Option<f64> {
        after(seconds).needs(200.0, move_ms).map(|(calls, _)| calls.round())
    }

    #[test]
    fn work_on_files_counts_when_it_has_lasted() {
        assert_eq!(calls(&[COMPILES; 9], 50), None);
        assert_eq!(calls(&[MAKES_FOLDERS; 3], 50), Some(66_000.0));
        assert_eq!(calls(&[READS_AGAIN; 3], 50), Some(10_000.0), "the host answers all of it");
        assert_eq!(calls(&[COMPILES, MAKES_FOLDERS, MAKES_FOLDERS].repeat(5), 50), None, "it has breaks");
        assert_eq!(calls(&[MAKES_FOLDERS; 9], 5000), None, "a large job waits for longer");
    }

    #[test]
    fn a_host_also_tells_of_small_needs() {
        let calls = |seconds| after(seconds).needs_of_late(200.0).map(|(calls, _)| calls.round());
        assert_eq!((calls(&[]), calls(&[COMPILES; 2])), (None, Some(368.0)));
    }

    #[test]
    fn only_computing_makes_a_stay_of_use() {
        assert!(after(&[COMPILES, COMPILES, READS_AGAIN]).has_computed());
        assert!(!after(&[READS_AGAIN; 9]).has_computed());
    }
}

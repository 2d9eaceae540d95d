//! The CPU time of a process, on its present node and on all.

use std::time::Instant;

#[derive(Debug, Clone, Default)]
pub struct Cpu {
    here_ms: u64,
    total_ms: u64,
    away_ms: u64,
    is_complete: bool,
    pct: f64,
    /// CPU use of short-lived children at home, per cent of one CPU, decayed.
    children_pct: f64,
    /// The speed of the CPUs where the process runs: 1 is the standard node's.
    speed: f64,
    /// When `here_ms` was measured, unless that was on another node.
    sampled: Option<Instant>,
}

impl Cpu {
    /// `is_complete`: the process has used no other time than `cpu_ms`.
    pub fn new(cpu_ms: u64, is_complete: bool) -> Cpu {
        Cpu { here_ms: cpu_ms, total_ms: cpu_ms, is_complete, speed: 1.0, ..Cpu::default() }
    }

    /// Time used on the present node, ms.
    pub fn here_ms(&self) -> u64 {
        self.here_ms
    }

    /// Time used on all nodes, ms of a standard CPU.
    pub fn total_ms(&self) -> u64 {
        self.total_ms
    }

    /// Whether that total lacks nothing: the daemon was there all the time.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Time that the subtree of this process has used on hosts, ms. Unlike samples, it includes the last moments.
    pub fn away_ms(&self) -> u64 {
        self.away_ms
    }

    /// CPU use, per cent of one CPU, decayed.
    pub fn pct(&self) -> f64 {
        self.pct
    }

    /// The share of a standard CPU that the process gets at present, with its children that have ended.
    pub fn rate(&self) -> f64 {
        (self.pct + self.children_pct) / 100.0 * self.speed
    }

    /// The share of a standard CPU that each of so many threads gets. `None`: they often sleep, or have not been measured.
    pub fn rate_of_busy_thread(&self, threads: f64) -> Option<f64> {
        const BUSY: f64 = 0.8;
        (threads >= BUSY && self.pct > 0.0).then(|| self.pct / 100.0 * self.speed / threads.max(1.0))
    }

    pub fn runs_at(&mut self, speed: f64) {
        self.speed = speed;
    }

    pub fn used_away(&mut self, cpu_ms: u64) {
        self.away_ms = self.away_ms.saturating_add(cpu_ms);
    }

    pub(super) fn children_used(&mut self, cpu_ms: u64, elapsed_secs: f64) {
        self.children_pct = (self.children_pct + cpu_ms as f64 / 10.0 / elapsed_secs.max(0.1)) / 2.0;
    }

    pub(super) fn ms_since_sample(&self, now: Instant) -> Option<f64> {
        self.sampled.map(|at| now.saturating_duration_since(at).as_secs_f64() * 1000.0)
    }

    pub(super) fn sampled(&mut self, here_ms: u64, now: Instant) {
        if let Some(elapsed_ms) = self.ms_since_sample(now) {
            let used_ms = here_ms.saturating_sub(self.here_ms) as f64;
            self.total_ms = self.total_ms.saturating_add((used_ms * self.speed) as u64);
            let pct = used_ms / elapsed_ms * 100.0;
            // The new value counts half each second: that is smooth, but quick to show a change.
            self.pct = if self.pct > 0.0 { (self.pct + pct) / 2.0 } else { pct };
        }
        (self.here_ms, self.sampled) = (here_ms, Some(now));
    }

    pub(super) fn recount(&mut self) {
        (self.sampled, self.children_pct) = (None, 0.0);
    }
}

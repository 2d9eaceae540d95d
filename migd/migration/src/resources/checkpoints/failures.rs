//! Decides when a regular checkpoint is tried again, and when the user is told that there are none.

use std::time::Duration;

/// Time after which a checkpoint that has failed once is tried again. Most obstacles pass.
pub const AGAIN: Duration = Duration::from_secs(1);

/// So many checkpoints in a row have failed when the user is told.
const TOLD: u32 = 3;

/// The number of checkpoints in a row that have failed.
#[derive(Debug, Default)]
pub struct Failures(u32);

impl Failures {
    pub fn are_none(&self) -> bool {
        self.0 == 0
    }

    /// Counts a success, or a failure with its reason. Returns the news for the user, if that is due.
    pub fn note(&mut self, why: Option<&str>) -> Option<String> {
        self.0 = why.map_or(0, |_| self.0.saturating_add(1));
        let next = "it runs on, and is tried again; `mosctl checkpoint PID` tries at once";
        why.filter(|_| self.0 == TOLD)
            .map(|why| format!("gets no checkpoints\n  why:  {why}\n  next: {next}"))
    }

    /// The time until the next attempt of a job with this interval.
    pub fn pause(&self, every: Duration) -> Duration {
        if (1..TOLD).contains(&self.0) { every.min(AGAIN) } else { every }
    }
}

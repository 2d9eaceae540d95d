//! Keeps a process at home for a while after it has come home for a call.

use super::Jobs;
use std::time::{Duration, Instant};

impl Jobs {
    /// Whether a process' job is a [client](super::Job::is_client).
    pub fn is_client(&self, pid: i32) -> bool {
        self.job_of(pid).is_some_and(|job| job.is_client)
    }

    /// Records that a subtree comes home for a new socket there. `false`: that counts as any retreat, as its job is a client already,
    /// or has checkpoints, which could not have the socket.
    pub fn becomes_client(&mut self, pid: i32) -> bool {
        let job = self.processes.get(&pid).and_then(|one| self.jobs.get_mut(&one.kept.job));
        let Some(job) = job.filter(|job| !job.is_client && !job.moves_whole()) else {
            return false;
        };
        (job.is_client, self.changed) = (true, true);
        self.subtree_mut(pid).for_each(|one| one.holds.pass_through_home());
        true
    }

    /// Records that a guest came home for a call that can only be made there. `uptime_ms`: the time since this node's
    /// start.
    pub fn retreated(&mut self, pid: i32, reason: &str, now: Instant, uptime_ms: u64) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        let was_away =
            process.place.moved_at().map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        let keeps_losing =
            process.holds.retreated(reason, now, uptime_ms, was_away, process.kept.last_move_ms);
        if keeps_losing && process.place.is_sent() {
            self.lost_away(pid, 0.0);
        }
    }
}

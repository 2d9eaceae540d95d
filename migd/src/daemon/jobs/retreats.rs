//! Keeps a process at home for a while after it has come home for a call.

use super::Jobs;
use std::time::{Duration, Instant};

/// How long a guest stays at home, at least, after it had to come home for a call. Each further retreat doubles that.
const RETREAT_STAY: Duration = Duration::from_secs(5);
/// A guest that was away for longer than this was worth moving, and its next stay at home is the shortest again. Each
/// retreat doubles this time as well.
const WORTH_GOING: Duration = Duration::from_secs(20);
/// A stay of so many times the cost of the move was worth it too.
const PAYS: f64 = 20.0;
/// The least cost of a move for that rule, as files are new to each house, ms.
const LEAST_MOVE_MS: f64 = 100.0;
/// A guest that is back sooner than this has lost by going. Its first retreats may be for calls that it makes at its
/// start. After [`OFTEN`] of them, processes like it stay at home.
const IN_VAIN: Duration = Duration::from_secs(3);
const OFTEN: u32 = 2;

impl Jobs {
    /// Whether a process' job is a [client](super::Job::is_client).
    pub fn is_client(&self, pid: i32) -> bool {
        self.processes.get(&pid).and_then(|one| self.jobs.get(&one.kept.job)).is_some_and(|job| job.is_client)
    }

    /// Records that a subtree comes home for a new socket there. `false`: that counts as any retreat, as its job is a client already,
    /// or has checkpoints, which could not have the socket.
    pub fn becomes_client(&mut self, pid: i32) -> bool {
        let job = self.processes.get(&pid).and_then(|one| self.jobs.get_mut(&one.kept.job));
        let Some(job) = job.filter(|job| !job.is_client && job.spec.checkpoints.is_none()) else {
            return false;
        };
        (job.is_client, self.changed) = (true, true);
        for pid in self.together(pid) {
            self.processes.entry(pid).and_modify(|one| (one.is_retreating, one.is_passing) = (true, true));
        }
        true
    }

    /// Records that a guest came home for a call that can only be made there. `uptime_ms`: the time since this node's
    /// start.
    pub fn retreated(&mut self, pid: i32, reason: &str, now: Instant, uptime_ms: u64) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        // A waiting call is told again after each stop on its way home.
        if std::mem::replace(&mut process.is_retreating, true) {
            return process.stay_until =
                process.stay_until.max((!process.is_passing).then(|| now + RETREAT_STAY));
        }
        process.returns.seen(uptime_ms);
        let was_away = process.moved_at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        let has_paid = |move_ms: f64| was_away.as_secs_f64() * 1000.0 > PAYS * move_ms.max(LEAST_MOVE_MS);
        if was_away > WORTH_GOING * (1 << process.retreats.min(6))
            || process.kept.last_move_ms.is_some_and(has_paid)
        {
            // The move was worth it, and will be the next time.
            process.retreats = 0;
        } else if was_away < IN_VAIN && process.is_sent && process.retreats >= OFTEN {
            self.habits.lost_away(&process.like(), 0.0);
        }
        let stay = RETREAT_STAY * (1 << process.retreats.min(6));
        process.retreats += 1;
        process.stay_until = Some(now + stay);
        process.cantmove = Some(format!("came home for {reason}: stays for {} s", stay.as_secs()));
    }
}

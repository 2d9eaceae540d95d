//! The time that a move may take if nobody names a limit.
//!
//! A move that stalls fails within seconds. So this limit only has to end one that gets nowhere, and must leave time for any memory.

use crate::Daemon;
use std::time::Duration;

/// The limit of a process without much memory.
pub const MOVE_LIMIT: Duration = Duration::from_mins(5);
/// The rate at which memory still arrives in time, bytes a second.
const SLOWEST: u64 = 500_000;
/// The times that all memory may be sent within `migration_bandwidth`.
const ROUNDS: u64 = 4;

/// The limit for a process with all that moves with it.
pub fn limit_for(daemon: &Daemon, pid: i32) -> Duration {
    let state = daemon.lock();
    let bytes = state.jobs.move_load(pid).unwrap_or_default().apart_bytes;
    of_memory(bytes, state.settings.balancer.migration_bandwidth)
}

fn of_memory(bytes: u64, bandwidth: u64) -> Duration {
    let rate = if bandwidth == 0 { SLOWEST } else { (bandwidth / ROUNDS).clamp(1, SLOWEST) };
    MOVE_LIMIT + Duration::from_secs((bytes / rate).min(u32::MAX.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_memory_has_time_to_cross_a_slow_link() {
        assert_eq!(of_memory(0, 0), MOVE_LIMIT);
        assert!(of_memory(64 << 30, 0).as_secs() > (64 << 30) / 1_250_000, "at 10 Mbit/s");
        assert!(of_memory(1 << 30, 1000).as_secs() > (1 << 30) / 1000);
    }
}

//! Brings this node's processes home, for `mosctl bring` and at the daemon's stop.

use super::eviction;
use crate::Daemon;
use crate::guests::guest::Guest;
use crate::moves::{self, Cause, Wish};
use api::ApiError;
use std::sync::Arc;
use std::time::Duration;

/// Brings back all processes whose home is this node, and keeps them.
pub async fn bring(daemon: &Arc<Daemon>) -> Result<(), ApiError> {
    daemon.lock().own.switch(|switches| switches.lstay = true);
    let home = daemon.config.name.clone();
    let mut last: Option<ApiError> = None;
    // A process that was just under way to somewhere needs another round.
    for round in 0..3 {
        let away: Vec<i32> = {
            let state = daemon.lock();
            let away = state.jobs.all().filter(|p| p.place.node() != home || p.place.moving().is_some());
            away.map(|process| process.kept.pid).collect()
        };
        if away.is_empty() {
            return Ok(());
        }
        if round > 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let mut moving = Vec::new();
        for pid in away {
            let wish = Wish::new(pid, home.clone(), Cause::User, moves::limit_for(daemon, pid));
            match moves::begin(daemon, wish) {
                Ok((_, ends)) => moving.push(ends),
                Err(error) => last = Some(error),
            }
        }
        for ends in moving {
            if let Ok(Err(error)) = ends.await {
                last = Some(error);
            }
        }
    }
    let state = daemon.lock();
    let left = state.jobs.away().count();
    match last {
        Some(last) if left > 0 => {
            let what = format!("{left} processes could not be brought home");
            Err(ApiError { what, ..last })
        }
        _ => Ok(()),
    }
}

/// How long a daemon that stops may take to clear its node. Unless the administrator has set that, it fits the memory that
/// has to move, at the speed that moves have had.
pub fn time_to_stop(daemon: &Daemon) -> Duration {
    const LEAST: Duration = Duration::from_secs(10);
    const MOST_SECS: f64 = 1800.0;
    /// Memory changes while it moves, and all moves share one link.
    const MARGIN: f64 = 3.0;
    let fitting = || {
        let state = daemon.lock();
        let own = state.jobs.away();
        let bytes = own
            .map(|one| one.memory.own_bytes())
            .chain(state.guests.all().map(Guest::rss_bytes))
            .sum::<u64>();
        LEAST
            + Duration::from_secs_f64(
                (MARGIN * bytes as f64 / state.policy.slowest_rate(&state.settings.balancer)).min(MOST_SECS),
            )
    };
    daemon.config.stop_deadline_secs.map_or_else(fitting, Duration::from_secs)
}

/// Brings this node's processes home and sends its guests home, before the daemon ends at the deadline.
pub async fn clear(daemon: &Arc<Daemon>, deadline: Duration) {
    let (brought, expelled) = tokio::join!(bring(daemon), eviction::expel(daemon, Some(deadline)));
    for error in [brought.err(), expelled.err()].into_iter().flatten() {
        tracing::warn!(%error, "stopping");
    }
}

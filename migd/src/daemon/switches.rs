//! The administrator's switches, `bring`, and the daemon's stop: guests go home, and the node's own processes come
//! home.
//!
//! A switch outlives the daemon: a node that is drained for maintenance stays drained after a reboot. The switches that
//! the daemon's stop implies do not.

use super::moves::{self, Cause, Wish};
use super::names::error;
use super::shepherds::Guest;
use super::state::Switches;
use super::{Daemon, eviction};
use api::{ApiError, ErrorKind, NodeSwitch};
use migration::files;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "switches.json";

/// The administrator's orders, as they are kept in the state directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Orders {
    /// The switches that are on.
    pub switches: Switches,
    /// The speed that `mosctl setspeed` has set.
    claimed: Option<Claimed>,
}

/// A speed that was set by hand.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Claimed {
    speed: u32,
    /// The speed in flags and file at that time. A later change there takes precedence.
    instead_of: Option<u32>,
}

impl Orders {
    /// The orders that an earlier daemon has stored.
    pub fn load(state_dir: &Path) -> Orders {
        files::read_json(&state_dir.join(FILE)).ok().flatten().unwrap_or_else(|| {
            if state_dir.join(FILE).exists() {
                tracing::error!("{FILE} is not readable: see `mosctl status`, and set switches again");
            }
            Orders::default()
        })
    }

    /// The speed that was set by hand, if it still counts beside that of flags and file.
    pub fn speed(&self, configured: Option<u32>) -> Option<u32> {
        self.claimed.filter(|claimed| claimed.instead_of == configured).map(|claimed| claimed.speed)
    }
}

/// Carries out an order about switches, and saves it. An error says that only the saving has failed.
pub async fn order(
    daemon: &Arc<Daemon>,
    change: impl Fn(&mut Switches) + Send + 'static,
) -> Result<(), ApiError> {
    daemon.lock().turn(&change);
    daemon.load_now.notify_one();
    keep(daemon, move |orders| change(&mut orders.switches)).await
}

/// Carries out `mosctl setspeed`.
pub async fn claim_speed(daemon: &Arc<Daemon>, speed: u32) -> Result<(), ApiError> {
    let instead_of = daemon.config.speed;
    daemon.lock().own.speed = speed;
    keep(daemon, move |orders| orders.claimed = Some(Claimed { speed, instead_of })).await
}

async fn keep(
    daemon: &Arc<Daemon>,
    change: impl FnOnce(&mut Orders) + Send + 'static,
) -> Result<(), ApiError> {
    let daemon = Arc::clone(daemon);
    let path = daemon.config.state_dir.join(FILE);
    let file = path.clone();
    let kept = tokio::task::spawn_blocking(move || {
        let mut orders = daemon.orders.lock();
        let mut wanted = *orders;
        change(&mut wanted);
        files::write_json_for_good(&file, &wanted)?;
        *orders = wanted;
        Ok::<(), std::io::Error>(())
    });
    let why = match kept.await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    let what = "it is done, but a restart of migd would forget it";
    let why = format!("{} could not be written: {why}", path.display());
    Err(error(ErrorKind::Failed, what, why, "make room there, and repeat it"))
}

/// Turns one of `mosctl`'s switches.
pub fn turn(switches: &mut Switches, switch: NodeSwitch) {
    match switch {
        NodeSwitch::Stay => switches.stay = true,
        NodeSwitch::Nostay => switches.stay = false,
        NodeSwitch::Lstay => switches.lstay = true,
        NodeSwitch::Nolstay => switches.lstay = false,
        NodeSwitch::Block => switches.block = true,
        NodeSwitch::Noblock => switches.block = false,
        NodeSwitch::Quiet => switches.quiet = true,
        NodeSwitch::Noquiet => switches.quiet = false,
    }
}

/// Brings back all processes whose home is this node, and keeps them.
pub async fn bring(daemon: &Arc<Daemon>) -> Result<(), ApiError> {
    daemon.lock().switches.lstay = true;
    let home = daemon.config.name.clone();
    let mut last: Option<ApiError> = None;
    // A process that was just under way to somewhere needs another round.
    for round in 0..3 {
        let away: Vec<i32> = {
            let state = daemon.lock();
            let away = state.jobs.processes.values().filter(|p| p.node != home || p.moving.is_some());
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
            let wish = Wish {
                pid,
                to: home.clone(),
                cause: Cause::User,
                dry_run: false,
                manner: Default::default(),
                limit: moves::limit_for(daemon, pid),
            };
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
    let left = state.jobs.processes.values().filter(|process| process.node != home).count();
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
        let own = state.jobs.processes.values().filter(|one| one.node != daemon.config.name);
        let bytes =
            own.map(|one| one.own_bytes()).chain(state.guests.values().map(Guest::rss_bytes)).sum::<u64>();
        LEAST + Duration::from_secs_f64((MARGIN * bytes as f64 / state.policy.slowest_rate()).min(MOST_SECS))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_outlive_the_daemon_and_a_later_word_counts() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(Orders::load(folder.path()), Orders::default());
        let mut orders = Orders::default();
        for switch in [NodeSwitch::Block, NodeSwitch::Lstay, NodeSwitch::Quiet, NodeSwitch::Noquiet] {
            turn(&mut orders.switches, switch);
        }
        orders.claimed = Some(Claimed { speed: 7000, instead_of: Some(10_000) });
        files::write_json_for_good(&folder.path().join(FILE), &orders).expect("written");
        let orders = Orders::load(folder.path());
        assert_eq!(orders.switches, Switches { block: true, lstay: true, ..Switches::default() });
        assert_eq!(orders.speed(Some(10_000)), Some(7000));
        assert_eq!(orders.speed(Some(20_000)), None, "the file was changed since");
        std::fs::write(folder.path().join(FILE), "{").expect("written");
        assert_eq!(Orders::load(folder.path()), Orders::default());
    }
}

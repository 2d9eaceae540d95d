//! The administrator's switches, and the speed that was set by hand.
//!
//! A switch outlives the daemon: a node that is drained for maintenance stays drained after a reboot. The switches that
//! the daemon's stop implies do not.

use crate::Daemon;
use api::{ApiError, ErrorKind, NodeSwitch, error};
use machine::files;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;

const FILE: &str = "switches.json";

/// The switches of `mosctl`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Switches {
    /// No process leaves by the balancer's choice.
    pub stay: bool,
    /// No process whose home is this node leaves by the balancer's choice.
    pub lstay: bool,
    /// No guest arrives.
    pub block: bool,
    /// No load is told to other nodes.
    pub quiet: bool,
    /// Guests are to leave, and none arrives.
    pub draining: bool,
}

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
    {
        let state = &mut *daemon.lock();
        let before = state.own.switches();
        state.own.switch(&change);
        state.events.switched(before, state.own.switches());
    }
    daemon.load_now.notify_one();
    keep(daemon, move |orders| change(&mut orders.switches)).await
}

/// Ends the drain of a shutdown that was called off. One that the administrator has ordered stays.
pub fn undo_unsaved_drain(daemon: &Daemon) {
    let is_ordered = daemon.orders.lock().switches.draining;
    daemon.lock().own.switch(|switches| switches.draining = is_ordered);
}

/// Carries out `mosctl setspeed`.
pub async fn claim_speed(daemon: &Arc<Daemon>, speed: u32) -> Result<(), ApiError> {
    let instead_of = daemon.config.capacity.speed;
    daemon.lock().own.claim_speed(speed);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orders_outlive_the_daemon_and_a_later_setting_counts() {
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

//! Brings a guest home that waits in a call which only home can make, or has got a restriction that holds only there.

use super::{Cause, Wish, begin, limit_for};
use crate::Daemon;
use migration::preflight::{confinement, limits};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a retreat waits for a move that is under way.
const RETREAT_LIMIT: Duration = Duration::from_mins(2);

/// Calls off a long move from host to host. The guest would wait for all of it, and then for its way home.
async fn call_off_onward_move(daemon: &Daemon, pid: i32) {
    const LONG: Duration = Duration::from_secs(10);
    let onward = || {
        let state = daemon.lock();
        let id = state.jobs.standing_for(pid)?.place.moving()?;
        let info = state.moves.get(id)?.info();
        (info.from != state.own.name && info.to != state.own.name).then_some(id)
    };
    let Some(id) = onward() else { return };
    let begun = Instant::now();
    while onward() == Some(id) {
        if begun.elapsed() >= LONG {
            return daemon.lock().moves.call_off(id);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Brings a process home as soon as it is not moving any more.
pub fn retreat(daemon: &Arc<Daemon>, pid: i32) {
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        let started = Instant::now();
        let served = || daemon.lock().jobs.get(pid).map(|one| one.holds.served_retreats());
        let before = served();
        call_off_onward_move(&daemon, pid).await;
        // Each thread that needs home asks for it, and one move serves them all. The process may leave again at once.
        while served() <= before {
            let to = daemon.config.name.clone();
            let is_away = || {
                daemon.lock().jobs.standing_for(pid).is_some_and(|one| one.place.node() != daemon.config.name)
            };
            match begin(&daemon, Wish::new(pid, to, Cause::Retreat, limit_for(&daemon, pid))) {
                Ok((_, moving)) => {
                    let result = moving.await;
                    if let (Ok(Ok(_)), Some(one)) = (&result, daemon.lock().jobs.get_mut(pid)) {
                        one.holds.retreat_served();
                    }
                    if let Ok(Err(error)) = result
                        && is_away()
                    {
                        tracing::error!(pid, %error, "it could not be brought home");
                    }
                    return;
                }
                Err(error) if started.elapsed() > RETREAT_LIMIT => {
                    return tracing::error!(pid, %error, "it could not be brought home");
                }
                Err(_) if daemon.lock().jobs.has(pid) => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                Err(_) => return,
            }
        }
    });
}

/// Brings subtrees home whose deputies have got a restriction: another limit of their control group, or the label of a new program.
pub async fn watch_confinement(daemon: Arc<Daemon>) {
    const LOOK_EVERY: Duration = Duration::from_secs(2);
    /// A way home may fail, as the job does not fit under its new limit.
    const TRY_EVERY: Duration = Duration::from_mins(1);
    let mut tried = BTreeMap::<i32, Instant>::new();
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let mut subtrees = BTreeMap::<i32, Vec<i32>>::new();
        for process in daemon.lock().jobs.all().filter(|one| one.place.moving().is_none()) {
            process.place.root().inspect(|root| subtrees.entry(*root).or_default().push(process.kept.pid));
        }
        tried.retain(|_, at| at.elapsed() < TRY_EVERY);
        subtrees.retain(|first, _| !tried.contains_key(first));
        for (first, pids) in subtrees {
            let groups = super::prepare::node_groups(&daemon);
            let taken_along = daemon.lock().jobs.get(first).map(|process| process.kept.limits);
            let reason = move || match limits::of(&pids, &groups) {
                Err(why) => Some(why),
                Ok(now) if taken_along.is_some_and(|then| then != now) => {
                    Some("the limits of its control group have changed".into())
                }
                Ok(_) => confinement::beside_limits(&pids).pop().map(|blocker| blocker.what),
            };
            if let Ok(Some(reason)) = tokio::task::spawn_blocking(reason).await {
                tracing::info!(pid = first, reason, "comes home");
                tried.insert(first, Instant::now());
                retreat(&daemon, first);
            }
        }
    }
}

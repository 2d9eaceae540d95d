//! Settings that can change while the daemon runs: by `mosctl policy set`, and in the file below `[policy]`.
//!
//! A value that cannot be read is an error and changes nothing, wherever it comes from.

use super::names::error;
use super::state::State;
use super::{Daemon, guest_priority, membership};
use api::{ApiError, ErrorKind, Response};
use setup::config::Config;
use setup::values::Values;
use std::collections::BTreeMap;
use std::sync::Arc;

fn values_of(state: &State) -> Values {
    let (limits, balancer) = (state.limits.clone(), state.policy.settings.clone());
    Values { balance: state.balance, patience: state.patience, write_lag: state.write_lag, limits, balancer }
}

fn put(values: Values, state: &mut State) {
    (state.balance, state.limits, state.policy.settings) = (values.balance, values.limits, values.balancer);
    if (state.patience, state.write_lag) != (values.patience, values.write_lag) {
        (state.patience, state.write_lag) = (values.patience, values.write_lag);
        state.homes.iter().for_each(|(&pid, shepherd)| shepherd.instruct(state, pid));
    }
}

/// The settings in force, with remarks about those that should be and are not.
pub fn show(state: &State) -> Response {
    let mut settings = values_of(state).show();
    settings.insert("guests_yield".into(), state.guests_yield.to_string());
    let wanted = if state.limits.guests_yield { "guests_yield" } else { "guest_group" };
    let misplaced =
        state.misplaced.iter().map(|why| format!("{wanted} is asked for and not in force: {why}"));
    Response::Policy { settings, remarks: misplaced.collect() }
}

/// Carries out `mosctl policy set`.
pub async fn set(daemon: &Arc<Daemon>, key: &str, value: &str) -> Result<(), ApiError> {
    let what = "the policy was not changed";
    let before = values_of(&daemon.lock());
    let mut values = before.clone();
    let wrong = |why| error(ErrorKind::Usage, what, why, "see `mosctl policy show`");
    values.set(key.trim(), value.trim()).map_err(wrong)?;
    let yields = !before.limits.guests_yield && values.limits.guests_yield;
    put(values, &mut daemon.lock());
    let _ = guest_priority::apply(daemon).await;
    let misplaced = daemon.lock().misplaced.clone();
    match misplaced.filter(|_| yields) {
        Some(why) => {
            put(before, &mut daemon.lock());
            let _ = guest_priority::apply(daemon).await;
            Err(error(ErrorKind::Failed, what, why, "`guests_yield` needs control groups for CPU time"))
        }
        None => Ok(()),
    }
}

/// Takes over the settings that were read from file and flags, and returns what has changed. A setting that was there
/// at the last reading and is gone has its default again. A setting that was only made by hand stays.
pub fn load(state: &mut State, wanted: &BTreeMap<String, String>) -> Result<Vec<String>, String> {
    let before = values_of(state).show();
    let (mut values, defaults) = (values_of(state), Values::default().show());
    for gone in state.loaded.keys().filter(|key| !wanted.contains_key(*key)) {
        if let Some(default) = defaults.get(gone) {
            values.set(gone, default)?;
        }
    }
    for (key, value) in wanted {
        values.set(key, value)?;
    }
    let after = values.show();
    put(values, state);
    state.loaded.clone_from(wanted);
    let changed = after.iter().filter(|(key, value)| before.get(*key) != Some(value));
    Ok(changed.map(|(key, value)| format!("{key}={value}")).collect())
}

/// Reads the settings again. If they cannot be used, all stays as it was, and the error says why.
pub async fn reload(daemon: &Arc<Daemon>) -> Result<Response, ApiError> {
    let read = (daemon.read_settings)().and_then(|config| {
        let changed = load(&mut daemon.lock(), &config.policy).map_err(anyhow::Error::msg)?;
        Ok((config, changed))
    });
    let refused = read.as_ref().err().map(|error| format!("{error:#}"));
    daemon.lock().refused_settings.clone_from(&refused);
    let (config, mut changed) = read.map_err(|why| {
        let (what, why) = ("the settings stay as they were", format!("{why:#}"));
        tracing::error!(why, "{what}");
        error(ErrorKind::Usage, what, why, "correct that, and reload again")
    })?;
    let needs_restart = daemon.config.fixed_differences(&config).into_iter().map(String::from).collect();
    changed.extend(take_seeds(daemon, config));
    let _ = daemon.membership.send(membership::Input::Reload).await;
    let _ = guest_priority::apply(daemon).await;
    daemon.policy_now.notify_one();
    daemon.load_now.notify_one();
    tracing::info!(?changed, ?needs_restart, "settings read again");
    Ok(Response::Reloaded { changed, needs_restart })
}

fn take_seeds(daemon: &Daemon, config: Config) -> Option<String> {
    let mut state = daemon.lock();
    let is_new = state.seeds != config.seeds;
    state.seeds = config.seeds;
    is_new.then(|| format!("join={}", state.seeds.join(",")))
}

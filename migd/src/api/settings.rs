//! Carries out `mosctl policy` and `mosctl reload`.

use crate::cluster::membership;
use crate::guests::priority;
use crate::node::settings::LiveSettings;
use crate::{Daemon, State};
use api::{ApiError, ErrorKind, Response, error};
use std::sync::Arc;

/// Changes the settings, and tells the home shepherds what concerns them.
fn change<T>(daemon: &Daemon, change: impl FnOnce(&mut LiveSettings) -> T) -> T {
    let state = &mut *daemon.lock();
    let before = (state.settings.patience, state.settings.write_lag);
    let result = change(&mut state.settings);
    if before != (state.settings.patience, state.settings.write_lag) {
        state.homes.iter().for_each(|(root, shepherd)| shepherd.instruct(state, root));
    }
    result
}

/// The settings in force, with remarks about those that should be and are not.
pub fn show(state: &State) -> Response {
    let mut settings = state.settings.show();
    settings.insert("guests_yield".into(), state.guests.are_yielding().to_string());
    let wanted = if state.settings.limits.guests_yield { "guests_yield" } else { "guest_group" };
    let misplaced = state
        .guests
        .misplaced()
        .into_iter()
        .map(|why| format!("{wanted} is asked for and not in force: {why}"));
    Response::Policy { settings, remarks: misplaced.collect() }
}

/// Carries out `mosctl policy set`.
pub async fn set(daemon: &Arc<Daemon>, key: &str, value: &str) -> Result<(), ApiError> {
    let what = "the policy was not changed";
    let before = daemon.lock().settings.clone();
    let mut values = before.clone();
    let wrong = |why| error(ErrorKind::Usage, what, why, "see `mosctl policy show`");
    values.set(key.trim(), value.trim()).map_err(wrong)?;
    let yields = !before.limits.guests_yield && values.limits.guests_yield;
    change(daemon, |settings| settings.replace(values));
    let _ = priority::apply(daemon).await;
    let misplaced = daemon.lock().guests.misplaced().map(String::from);
    match misplaced.filter(|_| yields) {
        Some(why) => {
            change(daemon, |settings| settings.replace(before));
            let _ = priority::apply(daemon).await;
            Err(error(ErrorKind::Failed, what, why, "`guests_yield` needs control groups for CPU time"))
        }
        None => Ok(()),
    }
}

/// Reads the settings again. If they cannot be used, all stays as it was, and the error says why.
pub async fn reload(daemon: &Arc<Daemon>) -> Result<Response, ApiError> {
    let read = (daemon.read_settings)().and_then(|config| {
        let changed = change(daemon, |settings| settings.load(&config.policy)).map_err(anyhow::Error::msg)?;
        Ok((config, changed))
    });
    let refused = read.as_ref().err().map(|error| format!("{error:#}"));
    daemon.lock().settings.note_error(refused);
    let (config, mut changed) = read.map_err(|why| {
        let (what, why) = ("the settings stay as they were", format!("{why:#}"));
        tracing::error!(why, "{what}");
        error(ErrorKind::Usage, what, why, "correct that, and reload again")
    })?;
    let needs_restart = daemon.config.fixed_differences(&config).into_iter().map(String::from).collect();
    let join = format!("join={}", config.seeds.join(","));
    changed.extend(daemon.lock().members.set_seeds(config.seeds).then_some(join));
    let _ = daemon.membership.send(membership::Input::Reload).await;
    let _ = priority::apply(daemon).await;
    daemon.policy_now.notify_one();
    daemon.load_now.notify_one();
    tracing::info!(?changed, ?needs_restart, "settings read again");
    Ok(Response::Reloaded { changed, needs_restart })
}

//! Keeps the caches of NFS from showing a job at its new home anything older than it has seen.

use crate::Daemon;
use crate::cluster::protocol::Answer;
use linux::as_user::UserIds;
use linux::rights::Rights;
use migration::resources::folders::caches::Loose;
use wire::control::Owner;

async fn with_mounts<T: Send + 'static>(
    daemon: &Daemon,
    work: impl FnOnce(Loose) -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let shared = daemon.config.shared.clone();
    let done = tokio::task::spawn_blocking(move || Loose::around(shared).and_then(work));
    done.await.map_err(|broken| broken.to_string())?
}

/// The old home's part, when the job is frozen.
pub async fn write_out(daemon: &Daemon) -> Result<(), String> {
    with_mounts(daemon, |mounts| mounts.empty()).await
}

/// The new home's part after that. It finds the files that have been opened for the job by then among those in use.
pub async fn catch_up(daemon: &Daemon, Owner { uid, gid, groups }: Owner) -> Answer {
    let user = Rights { person: UserIds { uid, gid }, groups, capabilities: 0 };
    let refreshed = with_mounts(daemon, move |mounts| mounts.refresh(&user)).await;
    refreshed.map_or_else(|why| Answer::refused("policy", why), |()| Answer::Ok)
}

//! Takes last checkpoints and gives jobs other homes when the machine is about to shut down.
//!
//! systemd ends the users' sessions, and so their jobs, side by side with this daemon. Only a delay lock of logind comes before
//! that (org.freedesktop.login1(5)). systemd's own commands hold the lock and listen, so the daemon needs no D-Bus.

use crate::node::switches;
use crate::{Daemon, checkpoints, rehoming};
use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

/// How often it is looked whether any job needs the lock.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The pause before the lock is taken again: logind is missing, or a shutdown may have been called off.
const AGAIN: Duration = Duration::from_mins(1);
/// How long systemd may take to tell its state.
const ASK_LIMIT: Duration = Duration::from_secs(10);
/// The command that holds the lock, and prints a line when a shutdown begins or is called off. It ends with the daemon.
const HOLDER: [&str; 13] = [
    "setpriv",
    "--pdeathsig=KILL",
    "systemd-inhibit",
    "--what=shutdown",
    "--mode=delay",
    "--who=migd",
    "--why=Jobs get a last checkpoint or another home",
    "busctl",
    "--system",
    "--json=short",
    "--quiet",
    "--match=type='signal',interface='org.freedesktop.login1.Manager',member='PrepareForShutdown'",
    "monitor",
];

/// Holds the lock from the first job with checkpoints on, or the first that may get another home, if systemd has started the daemon.
pub async fn run(daemon: Arc<Daemon>) {
    while std::env::var_os("NOTIFY_SOCKET").is_some() {
        if !is_needed(&daemon) {
            tokio::time::sleep(LOOK_EVERY).await;
            continue;
        }
        if let Err(error) = delay_one(&daemon).await {
            tracing::debug!(%error, "a shutdown does not wait for checkpoints");
        }
        tokio::time::sleep(AGAIN).await;
        daemon.takeovers.set_shutting_down(false);
        switches::undo_unsaved_drain(&daemon);
    }
}

/// The jobs of the queue need no lock: their scope is stopped after the daemon, which evacuates them first.
fn is_needed(daemon: &Daemon) -> bool {
    let jobs = &daemon.lock().jobs;
    let is_detached = |pid| jobs.job_of(pid).is_some_and(|job| job.spec.number.is_some());
    !jobs.checkpointed().is_empty()
        || !daemon.config.shared.is_empty() && jobs.all().any(|one| is_detached(one.kept.pid))
}

/// Whether the daemon is stopped because the machine shuts down, and not for a restart or an upgrade.
pub async fn is_under_way() -> bool {
    let mut command = Command::new("systemctl");
    command.arg("is-system-running").env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true);
    let told = tokio::time::timeout(ASK_LIMIT, command.output()).await;
    told.is_ok_and(|told| told.is_ok_and(|told| told.stdout.trim_ascii() == b"stopping"))
}

async fn delay_one(daemon: &Arc<Daemon>) -> io::Result<()> {
    let mut command = Command::new(HOLDER[0]);
    command.args(&HOLDER[1..]).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).stderr(Stdio::null());
    let mut holder = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(holder.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
    while let Some(line) = lines.next_line().await? {
        if serde_json::from_str::<serde_json::Value>(&line)
            .is_ok_and(|signal| signal["payload"]["data"][0] == true)
        {
            tracing::info!("the machine shuts down: jobs get a last checkpoint");
            daemon.takeovers.set_shutting_down(true);
            checkpoints::take_all(daemon).await;
            rehoming::before_shutdown(daemon).await;
            return Ok(());
        }
    }
    Err(io::Error::other("logind does not answer"))
}

//! Starts the [watcher](migration::watcher), which keeps the journals of jobs with checkpoints at home.

use crate::{Daemon, shepherds};
use linux::fd::{events_now, pidfd_open};
use migration::watcher::Watcher;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use tokio::net::UnixStream;
use wire::control::Destination;

/// The watcher, by a descriptor that becomes readable at its end.
#[derive(Default)]
pub struct WatcherProcess(tokio::sync::Mutex<Option<OwnedFd>>);

/// Whether the watcher that this daemon knows lives.
pub async fn lives(daemon: &Daemon) -> bool {
    let process = daemon.watcher.0.lock().await;
    process.as_ref().is_some_and(|process| events_now(process.as_fd(), nix::libc::POLLIN as u16) == Ok(0))
}

/// Has the job that begins with a process watched. Without that, a restore refuses the job's checkpoints.
pub async fn follow(daemon: &Daemon, pid: i32, destination: Destination) {
    // A watcher without jobs may end at this moment.
    if attempt(daemon, pid, destination.clone()).await.is_err()
        && let Err(error) = attempt(daemon, pid, destination).await
        && checkpoint::inspect::tree::lives(pid)
    {
        tracing::warn!(pid, %error, "its changes of files are not kept");
    }
}

async fn attempt(daemon: &Daemon, pid: i32, destination: Destination) -> io::Result<()> {
    let watcher = Watcher::in_folder(&shepherds::folder(&daemon.config));
    {
        let mut process = daemon.watcher.0.lock().await;
        *process = Some(find(&watcher).await?);
    }
    tokio::task::spawn_blocking(move || watcher.follow(pid, destination)).await?
}

/// The process of the watcher, which an earlier daemon may have started.
async fn find(watcher: &Watcher) -> io::Result<OwnedFd> {
    if let Ok(stream) = UnixStream::connect(watcher.socket()).await {
        return Ok(pidfd_open(stream.peer_cred()?.pid().ok_or(io::ErrorKind::NotFound)?)?);
    }
    let words = ["migd", "shepherd", "watcher", "--control", &watcher.socket().to_string_lossy()];
    let process = pidfd_open(shepherds::spawn(&words, None)?)?;
    shepherds::connect(watcher.socket(), &process).await.map(|_| process)
}

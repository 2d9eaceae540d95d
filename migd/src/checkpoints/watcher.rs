//! Starts the [watcher](migration::watcher), which keeps the journals of jobs with checkpoints at home, and follows those that
//! may get other homes.

use crate::{Daemon, shepherds};
use linux::fd::{events_now, pidfd_open};
use migration::watcher::{Scope, Watcher};
use setup::config::Config;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use tokio::net::UnixStream;
use wire::control::{Destination, Owner};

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
    tell(daemon, pid, move |watcher| watcher.follow(pid, destination)).await;
}

/// Like [`follow`], for a job that is about to come from another home ([`Watcher::go_on`]).
pub async fn go_on(daemon: &Daemon, pid: i32, destination: Destination, secret: [u8; 32]) -> io::Result<()> {
    let ask = move |watcher: Watcher| watcher.go_on(pid, destination, secret);
    match attempt(daemon, ask.clone()).await {
        Err(_) if !lives(daemon).await => attempt(daemon, ask).await,
        told => told,
    }
}

/// See [`Watcher::leave_for_good`].
pub async fn leave_for_good(daemon: &Daemon, pid: i32, series: PathBuf, secret: [u8; 32]) -> bool {
    let watcher = Watcher::in_folder(&shepherds::folder(&daemon.config));
    tokio::task::spawn_blocking(move || watcher.leave_for_good(pid, &series, secret)).await.unwrap_or(false)
}

/// Has noted what the job that begins with a process leaves on this node, if the job may get another home.
pub async fn follow_detached(daemon: &Daemon, pid: i32) {
    let Config { shared, run_dir, state_dir, .. } = &daemon.config;
    let job = daemon.lock().jobs.job_of(pid).and_then(|job| job.spec.number.zip(job.owner.clone()));
    if let Some((number, owner)) = job.filter(|_| !shared.is_empty()) {
        let own = api::jobs::scratch(number);
        let scope =
            Scope { owner, ignored: shared.iter().chain([run_dir, state_dir, &own]).cloned().collect() };
        tell(daemon, pid, move |watcher| watcher.follow_detached(pid, scope)).await;
    }
}

/// Has noted the same for the jobs of the queue's launcher.
pub async fn follow_launcher(daemon: &Daemon, pid: i32) {
    let Config { shared, run_dir, state_dir, .. } = &daemon.config;
    if !shared.is_empty() {
        let ignored = Vec::from_iter(shared.iter().chain([run_dir, state_dir]).cloned());
        tell(daemon, pid, move |watcher| watcher.follow_launcher(pid, ignored, queue::scratch_prefix()))
            .await;
    }
}

/// The ties of such a job, beside the files that its processes have open. `of_queue`: its owner, if it is the launcher's.
pub async fn ties(daemon: &Daemon, pid: i32, of_queue: Option<Owner>) -> Vec<String> {
    let watcher = Watcher::in_folder(&shepherds::folder(&daemon.config));
    let told = tokio::task::spawn_blocking(move || {
        of_queue.map_or_else(|| watcher.ties(pid), |owner| watcher.ties_of_run(pid, owner)).ok()
    })
    .await;
    told.ok().flatten().unwrap_or_else(|| vec!["nothing tells which files it has left on this node".into()])
}

async fn tell(
    daemon: &Daemon,
    pid: i32,
    ask: impl FnOnce(Watcher) -> io::Result<()> + Clone + Send + 'static,
) {
    // A watcher without jobs may end at this moment.
    if attempt(daemon, ask.clone()).await.is_err()
        && let Err(error) = attempt(daemon, ask).await
        && checkpoint::inspect::tree::lives(pid)
    {
        tracing::warn!(pid, %error, "its changes of files are not kept");
    }
}

async fn attempt(
    daemon: &Daemon,
    ask: impl FnOnce(Watcher) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    let watcher = Watcher::in_folder(&shepherds::folder(&daemon.config));
    {
        let mut process = daemon.watcher.0.lock().await;
        *process = Some(find(&watcher).await?);
    }
    tokio::task::spawn_blocking(move || ask(watcher)).await?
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

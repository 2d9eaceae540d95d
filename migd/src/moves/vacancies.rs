//! Gives a program that is placed the sandbox of an earlier one of its job, with both shepherds
//! (`migration/src/home/reuse.rs`). The home shepherd of a vacant sandbox listens at `vacant-JOB-NODE-MOVE.sock`.

use super::home_shepherds;
use crate::{Daemon, State, shepherds};
use machine::process::parent;
use migration::record;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use wire::control::HomeOrder;

/// Gives a process the shepherd for the move `id`, which places it on `node`.
pub async fn give_shepherd(daemon: &Arc<Daemon>, pid: i32, node: &str, id: u64) -> io::Result<()> {
    let Some((job, first)) = job_and_first(&daemon.lock(), pid) else { return Ok(()) };
    let kind = kind_of(job, node);
    if let Err(error) = take_vacant(daemon, pid, &kind).await {
        tracing::debug!(pid, %error, "the shepherd of a vacant sandbox is gone");
    }
    home_shepherds::ensure_home(daemon, pid).await?;
    let socket = shepherds::folder(&daemon.config).join(format!("{kind}{id}.sock"));
    daemon
        .lock()
        .homes
        .get(pid)
        .inspect(|shepherd| _ = shepherd.order(HomeOrder::KeepSandbox { socket, first }));
    Ok(())
}

/// Whether an earlier program of a process' job has left a sandbox on `node`.
pub fn is_vacant(daemon: &Daemon, pid: i32, node: &str) -> bool {
    let job = daemon.lock().spread_job(pid);
    job.is_some_and(|job| vacant(daemon, &kind_of(job, node)).next().is_some())
}

/// The beginning of the names of a job's sockets for a node. The path of a socket has no room for a long name.
fn kind_of(job: u64, node: &str) -> String {
    format!("vacant-{job}-{:x}-", crc32c::crc32c(node.as_bytes()))
}

/// The sockets of vacant sandboxes of a kind.
fn vacant(daemon: &Daemon, kind: &str) -> impl Iterator<Item = PathBuf> {
    let sockets = fs::read_dir(shepherds::folder(&daemon.config)).into_iter().flatten().flatten();
    sockets
        .filter(|socket| socket.file_name().as_encoded_bytes().starts_with(kind.as_bytes()))
        .map(|it| it.path())
}

/// The job of a process that is to be spread, and its oldest ancestor there.
fn job_and_first(state: &State, pid: i32) -> Option<(u64, i32)> {
    let job = state.spread_job(pid)?;
    let ancestors = std::iter::successors(parent(pid), |&pid| parent(pid));
    Some((job, ancestors.filter(|&pid| state.spread_job(pid) == Some(job)).last()?))
}

async fn take_vacant(daemon: &Arc<Daemon>, pid: i32, kind: &str) -> io::Result<()> {
    let control = shepherds::home_socket(&daemon.config, pid);
    if control.exists() || !vacant(daemon, kind).any(|socket| fs::rename(socket, &control).is_ok()) {
        return Ok(());
    }
    let mut stream = UnixStream::connect(&control).await?;
    let order = HomeOrder::Adopt { pid, control, record: record::path(&daemon.config.run_dir, pid) };
    stream.write_all(&[&serde_json::to_vec(&order)?[..], b"\n"].concat()).await?;
    home_shepherds::attach_home(daemon, pid, stream);
    Ok(())
}

//! Starts and ends home shepherds, and serves the connections to them.

use super::homes::HomeShepherd;
use super::{home_events, rescue};
use crate::{Daemon, shepherds};
use api::{ApiError, ErrorKind, error};
use migration::record;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};
use tokio::net::UnixStream;
use wire::control::{HomeEvent, HomeOrder};

/// How long shepherds of a subtree's members may take to end.
const LET_GO_LIMIT: Duration = Duration::from_secs(5);

/// Makes sure that this process has a home shepherd.
pub async fn ensure_home(daemon: &Arc<Daemon>, pid: i32) -> io::Result<()> {
    let has_checkpoints = daemon.lock().jobs.checkpointed_with(pid).is_some();
    let start_lock = daemon.lock().homes.start_lock();
    let _alone = if has_checkpoints { Some(start_lock.lock().await) } else { None };
    if daemon.lock().homes.get(pid).is_some_and(HomeShepherd::is_connected) {
        return Ok(());
    }
    let path = shepherds::home_socket(&daemon.config, pid);
    let stream = match UnixStream::connect(&path).await {
        Ok(stream) => stream,
        Err(_) => {
            let record = record::path(&daemon.config.run_dir, pid);
            let stderr = daemon
                .lock()
                .jobs
                .spec_of(pid)
                .and_then(|spec| spec.stderr)
                .map(|(dev, ino)| format!("{dev}:{ino}"));
            let (number, record) = (pid.to_string(), record.to_string_lossy());
            let mut more = vec!["--pid", &number, "--record", &record];
            more.extend(stderr.iter().flat_map(|stderr| ["--stderr", stderr]));
            more.extend(
                daemon
                    .lock()
                    .jobs
                    .shepherds_plan(pid)
                    .is_some_and(|plan| plan.restarts)
                    .then_some("--restarts"),
            );
            let process = shepherds::start("home", &daemon.config, &more, &path, None)?;
            shepherds::connect(&path, &process).await?
        }
    };
    attach_home(daemon, pid, stream);
    Ok(())
}

/// Whether the process at the other end runs another file than this daemon.
fn runs_other_program(stream: &UnixStream) -> bool {
    let program =
        |pid: i32| fs::metadata(format!("/proc/{pid}/exe")).ok().map(|file| (file.dev(), file.ino()));
    let theirs = stream.peer_cred().ok().and_then(|peer| program(peer.pid()?));
    theirs.is_some() && theirs != program(std::process::id() as i32)
}

/// Serves the connection to the home shepherd of a process.
pub fn attach_home(daemon: &Arc<Daemon>, pid: i32, stream: UnixStream) {
    let is_outdated = runs_other_program(&stream);
    let own_pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    let (orders, mut events) = shepherds::talk(stream);
    let shepherd = HomeShepherd::new(orders, is_outdated, own_pid);
    {
        let mut state = daemon.lock();
        shepherd.instruct(&state, pid);
        state.homes.attach(pid, shepherd.clone());
    }
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        let mut said_good_bye = false;
        while let Some(event) = events.next().await {
            said_good_bye |= matches!(event, HomeEvent::Gone { .. });
            home_events::take_in(&daemon, pid, event);
        }
        {
            let mut state = daemon.lock();
            state.homes.detach(pid, &shepherd);
            state.moves.shepherd_ended(&shepherd);
        }
        if !said_good_bye {
            // The shepherd's standby listens by now, if it takes over.
            match UnixStream::connect(shepherds::home_socket(&daemon.config, pid)).await {
                Ok(stream) => attach_home(&daemon, pid, stream),
                Err(_) => rescue::rescue(daemon, pid).await,
            }
        }
    });
}

/// Lets the shepherds end whose processes have been away by themselves and are to move with `root`. Such a shepherd
/// notes what its process writes, in case that it goes back. Two shepherds that do so in one memory would each miss
/// what the other has seen.
pub async fn be_let_go(daemon: &Daemon, root: i32) {
    let mut members = daemon.lock().jobs.moves_with(root);
    members.retain(|pid| *pid != root);
    end_shepherds(daemon, &members).await;
}

/// Has a shepherd from before an upgrade give way to a new one, which it does only while its processes are at home.
pub async fn replace_outdated(daemon: &Daemon, root: i32, pid: i32, what: &str) -> Result<(), ApiError> {
    let is_outdated = || daemon.lock().homes.get(root).is_some_and(HomeShepherd::is_outdated);
    if is_outdated() && daemon.lock().jobs.has_at_home(pid) {
        end_shepherds(daemon, &[root]).await;
    }
    if is_outdated() {
        let why = "it has left home before migd was upgraded there";
        return Err(error(
            ErrorKind::Refused,
            what,
            why,
            format!("`migrate {pid} home` first; from there it goes anywhere"),
        ));
    }
    Ok(())
}

/// Ends the shepherds of processes that are at home.
pub async fn end_shepherds(daemon: &Daemon, pids: &[i32]) {
    let others = || {
        let state = daemon.lock();
        pids.iter().filter_map(|pid| state.homes.get(*pid)).cloned().collect::<Vec<HomeShepherd>>()
    };
    let deadline = Instant::now() + LET_GO_LIMIT;
    for shepherd in others() {
        shepherd.order(HomeOrder::LetGo);
    }
    while !others().is_empty() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

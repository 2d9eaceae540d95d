//! Rescues a process whose home shepherd has died without notice (killed, or out of memory), unless a standby has taken
//! over.
//!
//! The host sees the link end, stops the guest and ends it within its limits. After that time only this node has
//! anything of the process. The record of the last commit says what: the process itself, frozen in the middle of a
//! move, which is let go; or the deputy of a lost guest, which is ended, so that its parent learns of it.

use crate::jobs::Kept;
use crate::node::unix_ms;
use crate::{Daemon, State, shepherds};
use api::MigrationInfo;
use checkpoint::deputy::{Deputy, segments};
use checkpoint::inspect::tree::descendants;
use checkpoint::tracee::{Recovered, Tracee, TraceeError, recover};
use linux::proc::status::{Stat, Status};
use migration::host::{FENCE_LIMIT, SILENCE_LIMIT};
use migration::notice::{self, FileId};
use migration::record::{self, Record};
use migration::whole_job;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The fate of a process whose shepherd has died.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// The process runs on this node.
    Runs,
    /// The process was lost, and what was left of it is ended.
    Lost,
}

/// Where and what the user of a lost process is told.
struct User {
    stderr: Option<FileId>,
    advice: Option<String>,
    /// The first process of its job.
    first: Option<i32>,
}

/// How long the tracer of the processes may take to be gone after its connection has ended.
const TRACER_LIMIT: Duration = Duration::from_secs(5);
/// The reason that is given for a process whose shepherd was killed while it was away.
const WITH_SHEPHERD: &str = "its home shepherd was killed while it was away, and its guest ended with that";

/// The line in the history for what a fault has done to a process.
fn fault(state: &mut State, pid: i32, phase: &str, why: &str) -> MigrationInfo {
    let id = state.moves.new_id();
    let process = state.jobs.get(pid);
    // The process may be forgotten already. The reason names the node, too.
    let node = process.map_or_else(String::new, |process| process.place.node().into());
    let job = state.jobs.job_of(pid);
    MigrationInfo {
        id,
        pid,
        pids: state.jobs.together(pid),
        job: job.map_or_else(String::new, |job| job.label()),
        uid: process.map_or(0, |process| process.kept.uid),
        from: node.clone(),
        to: node,
        phase: phase.into(),
        cause: "fault".into(),
        error: Some(why.into()),
        ended_unix_ms: unix_ms(),
        ..MigrationInfo::default()
    }
}

/// Notes that a job has started again from a checkpoint. `stderr`: its standard error from now on. `replaced`: its
/// old pipes, each with the new one.
pub fn note_restarted(
    state: &mut State,
    pid: i32,
    why: &str,
    stderr: Option<FileId>,
    replaced: &[[FileId; 2]],
) {
    let info = MigrationInfo { to: state.own.name.clone(), ..fault(state, pid, "restarted", why) };
    state.jobs.restarted(pid, stderr, replaced);
    state.record(info);
}

/// Notes the loss of a process, for `mosctl history` and `mosps`.
pub fn note_lost(state: &mut State, pid: i32, why: &str) {
    tracing::error!(pid, why, "a process was lost");
    let info = fault(state, pid, "lost", why);
    state.jobs.list_as_lost(pid, why);
    // The job ends as a whole. Its first process and the descendants of that have been seen to.
    let (job, first) =
        (state.jobs.get(pid).map(|process| process.kept.job), state.accounts.first_of_job(&state.jobs, pid));
    let is_there =
        |one: &&Kept| Stat::read(one.pid).is_ok_and(|stat| stat.number(22) == Some(one.start_time));
    let rest = state.jobs.all().map(|one| &one.kept).filter(|one| Some(one.job) == job);
    for one in rest.filter(|one| one.pid != pid && Some(one.pid) != first).filter(is_there) {
        let _ = kill(Pid::from_raw(one.pid), Signal::SIGKILL);
    }
    state.record(info);
}

/// Lets a process go whose shepherd has died, or ends what is left of it.
pub async fn rescue(daemon: Arc<Daemon>, pid: i32) {
    daemon.lock().homes.set_rescuing(pid, true);
    see_to(&daemon, pid).await;
    daemon.lock().homes.set_rescuing(pid, false);
}

async fn see_to(daemon: &Daemon, pid: i32) {
    let path = record::path(&daemon.config.run_dir, pid);
    let record = record::read(&path);
    let here = daemon.config.name.clone();
    // A shepherd that ends with its process does not greet a daemon that has just connected.
    if record.is_some() || checkpoint::tracee::goes_on(pid) {
        tracing::error!(pid, ?record, "its shepherd has died");
    }
    if record.as_ref().is_some_and(|record| record.node != here) {
        tokio::time::sleep(SILENCE_LIMIT + FENCE_LIMIT).await;
    }
    let mut pids = record.as_ref().map_or_else(Vec::new, |record| record.pids.clone());
    if !pids.contains(&pid) {
        pids.insert(0, pid);
    }
    let all = pids.clone();
    let user = {
        let State { jobs, accounts, .. } = &*daemon.lock();
        let advice = jobs.plan_of(pid).map(|plan| notice::go_on_from(&plan.destination.folder));
        User {
            stderr: jobs.spec_of(pid).and_then(|spec| spec.stderr),
            first: accounts.first_of_job(jobs, pid),
            advice,
        }
    };
    let task = tokio::task::spawn_blocking(move || settle_all(&all, record.as_ref(), &user));
    let what = match task.await {
        Ok(Ok(Finding::Runs)) => {
            tracing::info!(pid, "it runs on, here");
            let root = migration::preflight::containers::behind_restorers(pid);
            let _ = tokio::task::spawn_blocking(move || crate::addresses::recover(root)).await;
            daemon.lock().jobs.arrived_together(pid, &pids, &here, None, Instant::now());
            record::remove(&path);
            daemon.registry.save_soon();
            return;
        }
        Ok(Ok(Finding::Lost)) => {
            record::remove(&path);
            let _ = std::fs::remove_file(shepherds::home_socket(&daemon.config, pid));
            WITH_SHEPHERD.to_string()
        }
        // The process has ended already.
        Ok(Err(TraceeError::Died { .. })) => return record::remove(&path),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    let mut state = daemon.lock();
    note_lost(&mut state, pid, &what);
    for pid in pids {
        if let Some(process) = state.jobs.get_mut(pid) {
            process.holds.set_blocker(Some("it was lost with its shepherd; see the log of migd".into()));
        }
    }
}

/// Settles all processes of a subtree, children first, so that a parent that waits for a lost child hears of it. Each
/// process is seen to, whatever becomes of the others.
fn settle_all(pids: &[i32], record: Option<&Record>, user: &User) -> Result<Finding, TraceeError> {
    let mut pids = pids.to_vec();
    // A shepherd's connection ends a moment before the shepherd stops being the tracer (do_exit, kernel/exit.c).
    let deadline = Instant::now() + TRACER_LIMIT;
    while pids.iter().any(|&pid| is_traced(pid)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(2));
    }
    // No record says which descendants were frozen with the subtree, or were just being made. A process that is still traced
    // is somebody else's.
    for pid in pids.clone() {
        let is_new = |pid: &i32| !pids.contains(pid) && !is_traced(*pid);
        pids.extend(descendants(pid).into_iter().filter(is_new).collect::<Vec<i32>>());
    }
    let mut doomed = None;
    let mut lose = || _ = doomed.get_or_insert_with(|| whole_job::end(user.first, &pids));
    let found: Vec<_> = pids.iter().rev().map(|&pid| settle(pid, record, user, &mut lose)).collect();
    let mut all = Err(TraceeError::Died { tid: pids.first().copied().unwrap_or(0) });
    for finding in found {
        match (&all, finding) {
            (_, Ok(Finding::Lost)) => all = Ok(Finding::Lost),
            (Err(TraceeError::Died { .. }), finding) => all = finding,
            (Ok(_), Err(error)) if !matches!(error, TraceeError::Died { .. }) => all = Err(error),
            _ => {}
        }
    }
    all
}

fn is_traced(pid: i32) -> bool {
    Status::read(pid).is_ok_and(|status| status.decimal("TracerPid").is_some_and(|tracer| tracer != 0))
}

/// `lose` is called before a lost process is ended.
fn settle(
    pid: i32,
    record: Option<&Record>,
    user: &User,
    lose: &mut dyn FnMut(),
) -> Result<Finding, TraceeError> {
    // The process itself stands here, unless its deputy was being filled again and still lacks something.
    let deputy = record.is_some_and(|record| record.refilling);
    if !deputy && let Err(error) = segments::lift_all(pid) {
        tracing::debug!(pid, %error, "its System V segments were not looked at");
    }
    if !deputy && recover(pid)? != Recovered::Parked {
        return Ok(Finding::Runs);
    }
    lose();
    if record.is_none_or(|record| record.pid == pid) {
        notice::lost(pid, user.first, user.stderr, WITH_SHEPHERD, user.advice.clone());
        if Tracee::freeze(pid).and_then(|frozen| Deputy::end_frozen(frozen, api::LOST)).is_ok() {
            return Ok(Finding::Lost);
        }
    }
    // The process may have ended by itself.
    let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    Ok(Finding::Lost)
}

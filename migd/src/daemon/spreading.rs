//! Places every program of a job that was started with `mosrun --spread`, shortly after its start.
//!
//! The balancer looks once a second, which is too seldom for a compile. Here, new processes are looked at every few
//! milliseconds. One that has children waits for them, and stays. One that has computed for a moment is placed like a
//! new job. Most programs end before that.

use super::moves::{self, Cause, Wish};
use super::processes::Stat;
use super::state::State;
use super::{Daemon, policy, processes};
use api::move_options::Manner;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How often new processes are looked at.
const EVERY: Duration = Duration::from_millis(20);
/// CPU time after which a program is placed, ms. A move costs about as much.
const SHOWS_MS: u64 = 50;

/// Places the programs of such jobs until there is none any more. Nothing happens if that is done already.
pub fn begin(daemon: &Arc<Daemon>) {
    if daemon.is_spreading.swap(true, Ordering::AcqRel) {
        return;
    }
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        // Processes that were placed, by PID and start time.
        let mut placed: HashSet<(i32, u64)> = HashSet::new();
        while has_such_jobs(&daemon) {
            tokio::time::sleep(EVERY).await;
            let found = processes_here(&daemon);
            placed.retain(|(pid, _)| found.contains_key(pid));
            for stat in ready(&found) {
                if placed.insert((stat.pid, stat.start_time)) {
                    place(&daemon, stat);
                }
            }
        }
        daemon.is_spreading.store(false, Ordering::Release);
        // A job may have come since the last look.
        if has_such_jobs(&daemon) {
            begin(&daemon);
        }
    });
}

fn has_such_jobs(daemon: &Daemon) -> bool {
    daemon.lock().jobs.jobs.values().any(|job| job.spec.spread)
}

fn is_spread(state: &State, pid: i32) -> bool {
    let job = state.jobs.processes.get(&pid).and_then(|process| state.jobs.jobs.get(&process.kept.job));
    job.is_some_and(|job| job.spec.spread)
}

/// The processes of such jobs that run here, those included that no look at all of `/proc` has shown yet.
fn processes_here(daemon: &Daemon) -> BTreeMap<i32, Stat> {
    let pids: BTreeSet<i32> = {
        let state = daemon.lock();
        let here = |pid: &i32| {
            let process = state.jobs.processes.get(pid);
            process.is_none_or(|process| process.node == state.own.name && !process.starting)
        };
        let known = state.jobs.processes.keys().copied().filter(|pid| is_spread(&state, *pid));
        let born = daemon.newborns(&state).into_iter().filter(|(_, ancestor)| is_spread(&state, *ancestor));
        known.chain(born.map(|(pid, _)| pid)).filter(here).collect()
    };
    let read = |pid: i32| Some((pid, processes::read(pid, daemon.units).filter(|stat| !stat.has_ended())?));
    pids.into_iter().filter_map(read).collect()
}

/// Those that compute, and wait for no child.
fn ready(found: &BTreeMap<i32, Stat>) -> impl Iterator<Item = &Stat> {
    let parents: HashSet<i32> = found.values().map(|stat| stat.parent).collect();
    found
        .values()
        .filter(move |stat| stat.state == 'R' && stat.cpu_ms >= SHOWS_MS && !parents.contains(&stat.pid))
}

fn place(daemon: &Arc<Daemon>, stat: &Stat) {
    daemon.remember(stat.pid);
    let to = {
        let mut state = daemon.lock();
        let Some(process) = state.jobs.processes.get_mut(&stat.pid) else { return };
        if process.kept.locked || process.moving.is_some() {
            return;
        }
        // The processes that are placed next must find this one counted where it is, or where it goes.
        process.wants(1.0, Instant::now());
        policy::best(&state, stat.pid).filter(|to| *to != state.own.name)
    };
    let Some(to) = to else { return };
    let wish = Wish {
        pid: stat.pid,
        to,
        cause: Cause::Placement,
        dry_run: false,
        // All goes at once: a compiler changes its memory faster than it could be followed, and others use its CPU
        // meanwhile.
        manner: Manner { stop: true, keep_ms: 0, ..Manner::default() },
        limit: moves::MOVE_LIMIT,
    };
    // Whoever cannot be moved, or has ended, needs nothing more. The balancer looks at it again.
    let _ = moves::begin(daemon, wish);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_computes_without_children_is_ready() {
        let stat = |pid, parent, state, cpu_ms| Stat { pid, parent, state, cpu_ms, ..Stat::default() };
        let all = [
            stat(10, 1, 'S', 5000),
            stat(11, 10, 'R', 400),
            stat(12, 11, 'R', SHOWS_MS),
            stat(13, 10, 'R', SHOWS_MS - 1),
            stat(14, 10, 'S', 90),
        ];
        let found: BTreeMap<i32, Stat> = all.into_iter().map(|stat| (stat.pid, stat)).collect();
        assert_eq!(ready(&found).map(|stat| stat.pid).collect::<Vec<_>>(), [12]);
    }
}

//! Sends a signal to all processes of a job, wherever they run.
//!
//! A signal to a deputy reaches its guest. But a child that was born away has no deputy for its first second or two, and
//! a build is made of such children. So the host's daemon signals all processes in the subtree's sandbox, and stops and
//! ends travel home as they always do. If the host cannot be asked, the deputies get the signal.

use crate::Daemon;
use crate::cluster::relay::{self, RelayRequest};
use crate::jobs::lookup;
use crate::node::processes::{self, Stat};
use crate::node::users::Caller;
use api::{ApiError, ErrorKind, Response, error};
use checkpoint::inspect::tree;
use linux::fd::{pidfd_open, pidfd_send_signal};
use linux::proc::status::Status;
use migration::preflight::is_restorer;
use nix::sys::signal::Signal;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a signal waits for a move that is under way. After that it goes to the processes at home and the deputies.
pub const SETTLE_LIMIT: Duration = Duration::from_secs(10);
/// How long a host may take to signal its guests. The balancer leaves the job alone for that long.
const HOST_LIMIT: Duration = Duration::from_secs(3);
/// The most looks for children that were born while their parents were being signalled.
const ROUNDS: usize = 16;
/// The largest signal number (signal(7)).
const MAX_SIGNAL: i32 = 64;

/// Carries out [`api::Request::Signal`].
pub async fn send(
    daemon: &Arc<Daemon>,
    caller: Caller,
    what: &str,
    signal: i32,
) -> Result<Response, ApiError> {
    let failed = format!("{what} got no signal");
    if !(1..=MAX_SIGNAL).contains(&signal) {
        return Err(error(ErrorKind::Usage, failed, format!("there is no signal {signal}"), "see `kill -l`"));
    }
    let named = named(daemon, caller, what, &failed)?;
    if named.values().any(|number| daemon.lock().accounts.is_passing(*number)) {
        return Err(error(ErrorKind::Failed, failed, "it is changing its home", "try again in a moment"));
    }
    let is_stopped = |pid: &i32| daemon.lock().jobs.get(*pid).is_some_and(|process| process.state() == 'T');
    let wakes =
        [Signal::SIGTERM as i32, Signal::SIGHUP as i32].contains(&signal) && named.keys().any(is_stopped);
    let deliver = async |signal: i32| match what.starts_with("job:") {
        true => to_jobs(daemon, caller, named.values().copied().collect(), signal).await,
        false => {
            let stats = named.keys().filter_map(|pid| lookup::living(daemon, *pid));
            stats.filter(|stat| signal_one(daemon, caller, stat, signal)).map(|stat| stat.pid).collect()
        }
    };
    let pids = deliver(signal).await;
    // A stopped process would not act on the signal. A shell's `kill` continues its jobs as well.
    if wakes {
        deliver(Signal::SIGCONT as i32).await;
    }
    if pids.is_empty() {
        return Err(error(ErrorKind::Failed, failed, "it has ended", "see `mosctl jobs`"));
    }
    daemon.lock().events.signalled(what, signal, caller.uid);
    Ok(Response::Signalled { pids: pids.into_iter().collect() })
}

/// The caller's processes that `what` names, each with the number of its job. Users may give their jobs the same name.
fn named(daemon: &Daemon, caller: Caller, what: &str, failed: &str) -> Result<BTreeMap<i32, u64>, ApiError> {
    let state = daemon.lock();
    let pids = match (what.strip_prefix("job:"), what.parse::<i32>()) {
        (Some(job), _) => lookup::members_meant(&state.jobs, job, caller)?,
        (None, Ok(pid)) => vec![pid],
        (None, Err(_)) => {
            let why = "a process is named by its PID at home, or job:NAME";
            return Err(error(ErrorKind::Usage, failed, why, "see `mosps`"));
        }
    };
    let found: Vec<_> = pids.iter().filter_map(|pid| state.jobs.get(*pid)).collect();
    if found.is_empty() {
        let why = format!("no such job or process of a job has its home on {}", state.own.name);
        return Err(error(ErrorKind::Failed, failed, why, "see `mosps --cluster`"));
    }
    let own = found.iter().filter(|process| caller.is_root() || process.kept.uid == caller.uid);
    let own: BTreeMap<i32, u64> = own.map(|process| (process.kept.pid, process.kept.job)).collect();
    if own.is_empty() {
        return Err(error(ErrorKind::Refused, failed, "it is somebody else's", "ask its owner, or root"));
    }
    Ok(own)
}

async fn to_jobs(daemon: &Arc<Daemon>, caller: Caller, jobs: BTreeSet<u64>, signal: i32) -> BTreeSet<i32> {
    let until = Instant::now() + SETTLE_LIMIT;
    while hold(daemon, &jobs) && Instant::now() < until {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let asker = daemon.users.asker(caller.uid).await;
    // A job starts again if its first process is killed on its host, unless the deputy has died before.
    let firsts = if signal == Signal::SIGKILL as i32 { restarting(daemon, &jobs) } else { Vec::new() };
    let subtrees = subtrees(daemon, &jobs);
    let firsts = firsts.into_iter().filter_map(|pid| lookup::living(daemon, pid));
    let mut reached: BTreeSet<i32> =
        firsts.filter(|stat| signal_one(daemon, caller, stat, signal)).map(|stat| stat.pid).collect();
    let mut asking = tokio::task::JoinSet::new();
    for (host, pids) in subtrees {
        let (daemon, asker) = (Arc::clone(daemon), asker.clone());
        asking.spawn(async move {
            let address = daemon.lock().members.address_of(&host, "").ok()?;
            let relayed = RelayRequest::SignalGuests { pids: pids.clone(), signal };
            let reached: Vec<i32> =
                relay::ask(&daemon.peers, address, &asker, &relayed, HOST_LIMIT).await.ok()?;
            // A subtree that has begun to retreat meanwhile may have left the signal behind.
            let state = daemon.lock();
            let mut processes = pids.iter().filter_map(|pid| state.jobs.get(*pid));
            processes
                .all(|process| process.place.node() == host && process.place.moving().is_none())
                .then(|| lookup::outer_pids(&pids, reached))
        });
    }
    reached.extend(asking.join_all().await.into_iter().flatten().flatten());
    let (daemon, away) = (Arc::clone(daemon), reached.clone());
    let at_home = tokio::task::spawn_blocking(move || {
        signal_all(&daemon, caller, signal, |stats| {
            let mut members = members_at_home(&daemon, &jobs, stats);
            members.retain(|pid| {
                !away.contains(pid) && (signal == Signal::SIGKILL as i32 || !stands_for_others(*pid))
            });
            members
        })
    });
    reached.extend(at_home.await.unwrap_or_default());
    reached
}

/// Whether a process is a `migckpt restore` that waits for restored ones. It would pass a signal on, which these have got already.
fn stands_for_others(pid: i32) -> bool {
    is_restorer(pid) && !tree::descendants(pid).into_iter().all(is_restorer)
}

/// The first process of each job in `jobs` that is away and has checkpoints.
fn restarting(daemon: &Daemon, jobs: &BTreeSet<u64>) -> Vec<i32> {
    let state = daemon.lock();
    let away = state.jobs.away().filter(|one| jobs.contains(&one.kept.job));
    away.map(|one| one.kept.pid).filter(|&pid| lookup::begins_checkpoints(&state.jobs, pid)).collect()
}

/// Keeps the balancer from moving these jobs for a moment. Returns whether one of their processes is moving.
fn hold(daemon: &Daemon, jobs: &BTreeSet<u64>) -> bool {
    let mut state = daemon.lock();
    let mut is_moving = false;
    for process in state.jobs.all_mut().filter(|process| jobs.contains(&process.kept.job)) {
        process.holds.stay_for(HOST_LIMIT);
        is_moving |= process.place.moving().is_some();
    }
    is_moving
}

/// The subtrees that are away, at rest, and belong to these jobs alone: the host and the processes of each.
fn subtrees(daemon: &Daemon, jobs: &BTreeSet<u64>) -> Vec<(String, Vec<i32>)> {
    let state = daemon.lock();
    let mut subtrees = state.jobs.subtrees();
    subtrees
        .retain(|_, all| all.iter().all(|one| jobs.contains(&one.kept.job) && one.place.moving().is_none()));
    subtrees
        .into_values()
        .map(|all| (all[0].place.node().into(), all.iter().map(|one| one.kept.pid).collect()))
        .collect()
}

/// The processes and deputies of these jobs, with the children that the sampler has not seen yet.
fn members_at_home(daemon: &Daemon, jobs: &BTreeSet<u64>, stats: &BTreeMap<i32, Stat>) -> Vec<i32> {
    let state = daemon.lock();
    let orphans: BTreeMap<i32, i32> = daemon.lineage.newborns(&state.jobs).into_iter().collect();
    let job_of = |stat: &Stat| {
        let process = state.jobs.get(stat.pid).filter(|one| one.kept.start_time == stat.start_time);
        process.or_else(|| state.jobs.get(*orphans.get(&stat.pid)?)).map(|process| process.kept.job)
    };
    // The nearest ancestor that is known decides.
    let is_member = |stat: &&Stat| {
        processes::line_of(stat, stats).find_map(job_of).is_some_and(|job| jobs.contains(&job))
    };
    stats.values().filter(is_member).map(|stat| stat.pid).collect()
}

/// Signals all processes in the sandbox of a subtree whose home is `from`. Returns their PIDs at home.
pub async fn to_guests(
    daemon: &Arc<Daemon>,
    from: &str,
    caller: Caller,
    pids: &[i32],
    signal: i32,
) -> Vec<i32> {
    let is_meant = |(pid, home): &(i32, String)| home == from && pids.contains(pid);
    let guests: Vec<i32> = {
        let state = daemon.lock();
        let all = state.guests.all().flat_map(|guest| guest.processes());
        all.filter(|(_, at_home)| at_home.is_some_and(is_meant)).map(|(pid, _)| pid).collect()
    };
    let daemon = Arc::clone(daemon);
    let signalled = tokio::task::spawn_blocking(move || {
        let namespace = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let sandbox = guests.iter().find_map(|pid| namespace(*pid))?;
        if Some(&sandbox) == namespace(std::process::id() as i32).as_ref() {
            return None;
        }
        // A process has the same PID in its sandbox as at home. That cannot be read any more once it has ended.
        let mut at_home = BTreeMap::new();
        let ours = processes::read(std::process::id() as i32, daemon.units)?.comm;
        let reached = signal_all(&daemon, caller, signal, |stats| {
            let inside = stats.values().filter(|stat| namespace(stat.pid).as_ref() == Some(&sandbox));
            // The sandbox's PID 1 and the stand-ins for ancestors run the daemon's program.
            let is_ours =
                |stat: &Stat| stat.is_ours() || [ours.as_str(), "exe"].contains(&stat.comm.as_str());
            let members = inside.filter(|stat| guests.contains(&stat.pid) || !is_ours(stat));
            let members: Vec<(i32, i32)> =
                members.filter_map(|stat| Some((stat.pid, innermost(stat.pid)?))).collect();
            at_home.extend(members.iter().copied());
            members
                .into_iter()
                .filter(|(pid, inside)| *inside != 1 || guests.contains(pid))
                .map(|(pid, _)| pid)
                .collect()
        });
        Some(reached.iter().filter_map(|pid| at_home.get(pid).copied()).collect())
    });
    signalled.await.ok().flatten().unwrap_or_default()
}

/// The PID of a process in its own namespace.
fn innermost(pid: i32) -> Option<i32> {
    Status::read(pid).ok()?.inner_id()
}

/// Signals the processes that `find` picks from a look at `/proc`, and returns those that got the signal.
fn signal_all(
    daemon: &Daemon,
    caller: Caller,
    signal: i32,
    mut find: impl FnMut(&BTreeMap<i32, Stat>) -> Vec<i32>,
) -> Vec<i32> {
    // After another signal, a new child may be part of the answer to it, such as a script's cleaning up.
    let rounds = if [Signal::SIGKILL as i32, Signal::SIGSTOP as i32].contains(&signal) { ROUNDS } else { 1 };
    let (mut tried, mut reached) = (HashSet::new(), Vec::new());
    for _ in 0..rounds {
        let stats = processes::scan(daemon.units).unwrap_or_default();
        let found = find(&stats).into_iter().filter_map(|pid| stats.get(&pid));
        let mut fresh: Vec<&Stat> = found.filter(|stat| tried.insert((stat.pid, stat.start_time))).collect();
        if fresh.is_empty() {
            break;
        }
        // Parents come first, so that they do not see their children end, and start the next. A parent that goes on
        // comes last, so that it does not find its children stopped.
        fresh.sort_by_cached_key(|stat| processes::line_of(stat, &stats).count());
        if signal == Signal::SIGCONT as i32 {
            fresh.reverse();
        }
        reached.extend(
            fresh.into_iter().filter(|stat| signal_one(daemon, caller, stat, signal)).map(|stat| stat.pid),
        );
    }
    reached
}

/// Signals a process if it is still the same, and the caller's own.
fn signal_one(daemon: &Daemon, caller: Caller, stat: &Stat, signal: i32) -> bool {
    // The descriptor comes first: what is read after it is about the process that it names, or that one has ended.
    let Ok(pidfd) = pidfd_open(stat.pid) else { return false };
    let now = processes::read(stat.pid, daemon.units);
    now.is_some_and(|now| now.start_time == stat.start_time && !now.has_ended())
        && (caller.is_root() || processes::owner(stat.pid) == Some(caller.uid))
        && pidfd_send_signal(pidfd.as_fd(), signal).is_ok()
}

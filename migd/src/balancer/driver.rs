//! Decides again and again, and begins the moves.

use super::learning::learn;
use super::refusals::siblings_of;
use super::{Needs, spreading, view};
use crate::cluster::load_gossip;
use crate::moves::{self, Cause, Wish};
use crate::node::unix_ms;
use crate::{Daemon, State};
use api::decisions::{Log, Record};
use api::{ApiError, Blocker, ErrorKind, NodeInfo};
use loadsched::{Action, Cluster, Decision, Reason};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the balancer decides if nothing happens.
const EVERY: Duration = Duration::from_secs(1);
/// That a younger process stays is not recorded: a record is many times as large as all else that a short job makes the daemon write.
const RECORDED_FROM_MS: u64 = 2000;
/// The least pause between two decisions.
const PAUSE: Duration = Duration::from_millis(300);
/// The least pause while processes wait for their turn to leave, and how many times as long as a decision it is at least.
const PAUSE_IN_CROWD: (Duration, u32) = (Duration::from_millis(30), 10);
/// How often the balancer looks while there are no jobs, in case it has missed that one has come.
const EVERY_IDLE: Duration = Duration::from_secs(10);

/// Decides for ever, and begins the moves.
pub async fn run(daemon: Arc<Daemon>) {
    let mut log = Log::open(&daemon.config.state_dir);
    loop {
        let patience = patience(&daemon.lock());
        let _ = tokio::time::timeout(patience, daemon.policy_now.notified()).await;
        load_gossip::ask_hosts(&daemon).await;
        let begun = Instant::now();
        let (all_planned, record) = tick(&daemon);
        let pause = match daemon.lock().policy.has_crowd() {
            true => (begun.elapsed() * PAUSE_IN_CROWD.1).clamp(PAUSE_IN_CROWD.0, PAUSE),
            false => PAUSE,
        };
        spreading::begin(&daemon);
        for planned in all_planned {
            tracing::info!(planned.pid, planned.to, planned.reason, "the balancer moves");
            carry_out(&daemon, planned);
        }
        if let Some(record) = record {
            log.add(&record.in_part());
        }
        tokio::time::sleep(pause).await;
    }
}

/// The time until the next decision if nothing happens. It ends when a process that was too young may leave.
fn patience(state: &State) -> Duration {
    if !state.jobs.has_processes() {
        return EVERY_IDLE;
    }
    let decisions = state.policy.last.iter().flat_map(|(_, record)| &record.decisions);
    let until_of_age = |decision: &Decision| {
        let Reason::Young(least_ms) = decision.reason else { return None };
        let age_ms = view::present_age_ms(state, state.jobs.get(decision.pid)?);
        Some(Duration::from_millis(least_ms.saturating_sub(age_ms)))
    };
    decisions.filter_map(until_of_age).fold(EVERY, Duration::min)
}

/// A move that the balancer wants.
struct Planned {
    pid: i32,
    to: String,
    reason: String,
    /// The share of a standard CPU that the process gets where it is.
    rate: f64,
    /// How many times as much the process should get at the target; 0: it goes for other reasons.
    gain: f64,
    leaves_home: bool,
    /// Needs of the process, or of the family for which it stands.
    needs: Needs,
    /// The share of a standard CPU that the process gets where it is, if it goes home because that is too little.
    loses: Option<f64>,
    /// The processes that come home to part.
    parting: Vec<i32>,
}

impl Planned {
    fn of(state: &State, cluster: &Cluster, to: &NodeInfo, decision: &Decision) -> Planned {
        let is_parting = matches!(decision.reason, Reason::Parts(_) | Reason::PartsForMemory);
        // Their way home promises nothing, but the next move does.
        let gain = if is_parting { 0.0 } else { decision.numbers.gain() };
        let members = state.jobs.moves_with(decision.pid);
        let rate = members.iter().filter_map(|pid| state.jobs.get(*pid)).map(|one| one.cpu.rate()).sum();
        let leaves_home = members
            .iter()
            .all(|pid| state.jobs.get(*pid).is_some_and(|process| process.place.node() == state.own.name));
        // A job that has computed away before it turned to its files has not lost by leaving, and will compute again.
        let has_gained = state.jobs.get(decision.pid).is_some_and(|first| first.effort.has_computed());
        let gives_up = decision.reason == Reason::ToItsFiles && !has_gained;
        // The average still contains the time that the process had at home. That of a family lacks the programs that have
        // just begun.
        let seen = if members.len() == 1 { rate } else { f64::INFINITY };
        let loses = decision.numbers.rate_here.filter(|_| gives_up).map(|expected| expected.min(seen));
        let process = &cluster.processes[decision.process];
        let (calls, bytes) = (process.home_calls_per_sec, process.home_io_bytes_per_sec);
        let starts_programs = |pid: &i32| state.jobs.get(*pid).is_some_and(|one| one.children.total_ms > 0);
        let is_family = members.len() > 1 || members.iter().any(starts_programs);
        let needs = Needs { calls, bytes, demand: process.demand, is_family };
        let parting = if is_parting { members } else { Vec::new() };
        let (pid, to, reason) = (decision.pid, to.name.clone(), decision.explain(cluster));
        Planned { pid, to, reason, rate, gain, needs, loses, leaves_home, parting }
    }
}

/// Decides once. Returns the moves to be made. If a decision has changed, the record of this moment is returned as
/// well, to be kept for good.
fn tick(daemon: &Daemon) -> (Vec<Planned>, Option<Record>) {
    let mut state = daemon.lock();
    if !state.jobs.has_processes() {
        state.policy.last = None;
        return (Vec::new(), None);
    }
    let nodes = state.nodes();
    state.policy.experience.round_trips = daemon.peers.round_trips();
    learn(&mut state, &nodes);
    let cluster = view::view(&state, &nodes, None);
    let settings = state.policy.measured(&state.settings.balancer);
    let decisions = loadsched::decide(&cluster, &settings);
    let moves = decisions.iter().filter_map(|decision| match decision.action {
        Action::Move(to) => Some(Planned::of(&state, &cluster, nodes.get(to)?, decision)),
        Action::Stay => None,
    });
    let moves = moves.collect();
    let is_news = |one: &Decision| {
        one.action != Action::Stay || cluster.processes[one.process].age_ms >= RECORDED_FROM_MS
    };
    let changed = state.policy.changes.changed(&Vec::from_iter(decisions.iter().copied().filter(is_news)));
    let record = Record { unix_ms: unix_ms(), changed, settings, cluster, decisions, ..Record::default() };
    let kept = (!record.changed.is_empty()).then(|| record.clone());
    state.policy.last = Some((Instant::now(), record));
    (moves, kept)
}

fn carry_out(daemon: &Arc<Daemon>, planned: Planned) {
    let Planned { pid, to, rate, gain, needs, loses, leaves_home, parting, .. } = planned;
    let wish = Wish::new(pid, to, Cause::Balancer, moves::limit_for(daemon, pid));
    let Ok((_, moving)) = moves::begin(daemon, wish) else { return };
    // The end of the move wakes the balancer, which has to know them by then.
    daemon.lock().policy.parting.extend(&parting);
    let daemon = Arc::clone(daemon);
    tokio::spawn(async move {
        let result = moving.await;
        if !matches!(result, Ok(Ok(_))) {
            daemon.lock().policy.parting.retain(|pid| !parting.contains(pid));
        }
        if let Ok(Err(error)) = &result
            && error.kind == ErrorKind::NotMigratable
            && !has_passed(&daemon, pid, error).await
        {
            return not_migratable(&daemon, pid, error).await;
        }
        let mut state = daemon.lock();
        let State { jobs, policy, .. } = &mut *state;
        let Some(process) = jobs.get_mut(pid) else { return };
        match result {
            Ok(Ok(_)) => {
                process.holds.move_succeeded();
                policy.refusals.moved(&siblings_of(process));
                policy.outcomes.moved(pid, rate, gain);
                if leaves_home {
                    policy.outcomes.left_home(pid, rate);
                    policy.parting.remove(&pid);
                    policy.needs.insert(pid, needs);
                }
                if let Some(rate) = loses {
                    policy.outcomes.gave_up(pid, rate);
                    jobs.lost_away(pid, rate);
                }
            }
            Ok(Err(error)) if error.kind == ErrorKind::Refused => process.holds.move_refused(),
            _ => process.holds.move_failed(),
        }
    });
}

/// Whether a process at home was refused for descriptors that it has closed since, such as a file of `/proc` that it was reading. That says
/// nothing of its siblings, unless it happens again and again.
async fn has_passed(daemon: &Daemon, pid: i32, error: &ApiError) -> bool {
    const MOST: u32 = 2;
    let home = &daemon.config.name;
    let is_rare = daemon
        .lock()
        .jobs
        .get(pid)
        .is_some_and(|one| one.place.node() == *home && one.holds.failures() < MOST);
    is_rare
        && error.blockers.iter().all(|blocker| blocker.kind == "fd")
        && moves::look(daemon, pid, home).await.is_ok_and(|found| found.explanation.blockers.is_empty())
}

/// Remembers a blocker of a process. A node that does not meet its needs does not count as one.
async fn not_migratable(daemon: &Arc<Daemon>, pid: i32, error: &ApiError) {
    let parent = {
        let mut state = daemon.lock();
        let State { jobs, policy, .. } = &mut *state;
        let Some(process) = jobs.get(pid) else { return };
        let by_node = |blocker: &Blocker| blocker.what.starts_with("node ");
        if !error.blockers.is_empty() && error.blockers.iter().all(by_node) {
            // Other nodes may take the process.
            return;
        }
        let was_group = policy.refusals.is_group(pid);
        policy.refusals.ungroup(pid);
        policy.refusals.blocked(siblings_of(process), &error.why, Instant::now());
        let parent = process.parent();
        jobs.get(parent).filter(|_| !was_group).map(|parent| parent.kept.pid)
    };
    // Something that the process shares with its relatives does not block all of them together.
    let Some(parent) = parent else { return };
    let home = daemon.config.name.clone();
    if let Ok(found) = moves::look(daemon, parent, &home).await
        && found.explanation.blockers.is_empty()
    {
        tracing::info!(parent, pid, why = error.why, "they can only move together");
        daemon.lock().policy.refusals.group(parent);
    }
}

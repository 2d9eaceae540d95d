//! The policy's driver: shows [`loadsched`] the cluster, and carries out its decisions.
//!
//! Each home decides for its own processes, wherever they run. A blocker or a refusal keeps the balancer from the
//! same process for a while, longer each time ([`refusals`]). Each move is judged soon after: a process that has lost
//! by it goes home, and does not leave again for as little.

mod decision_changes;
mod experience;
mod failing;
mod families;
mod refusals;
mod under_way;
mod view;

use super::Daemon;
use super::jobs::{Burden, Process};
use super::load_gossip;
use super::moves::{self, Cause, Wish};
use super::state::State;
use api::decisions::{Log, Record};
use api::move_options::Manner;
use api::{ApiError, Blocker, ErrorKind, NodeInfo, WhyCandidate, WhyReport};
use decision_changes::Minds;
use experience::Experience;
use loadsched::{Action, Cluster, Decision, Gate, Hopes, Reason, Settings};
use migration::machine::STANDARD_SPEED;
use refusals::{Kin, Refusals};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
pub use view::seen_nodes;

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
/// How long a move counts as load under way: until the averages surely show it.
const REMEMBER: Duration = Duration::from_secs(45);

/// How long a process is left alone after a refusal. The time doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(3);
const MAX_DOUBLINGS: u32 = 7;
/// How long a process has to be on a node before the CPU time that it gets there says anything.
const SETTLED: Duration = Duration::from_secs(5);
/// How long a guest has to be away before it is judged by its calls, which show sooner what it gets.
const SETTLED_CALLER: Duration = Duration::from_secs(2);
/// A guest that wants to run for more than this part of the time does not wait for its home, however little CPU time its
/// host has for it.
const HARDLY_WAITS: f64 = 0.5;
/// The least calls a second that can harm a guest. With fewer it does not suffer, however long they take.
const FEW_CALLS: f64 = 10.0;
/// The age up to which a node's figures say what it promises at present, ms.
const FRESH_MS: u64 = 3000;
/// The longest freeze that counts, ms. One move that froze its process for very long must not stop the
/// balancer for good.
const MAX_FREEZE_MS: f64 = 10_000.0;

/// The balancer's memory.
#[derive(Debug, Default)]
pub struct Policy {
    /// The policy's settings.
    pub settings: Settings,
    /// The experience of earlier moves with other nodes.
    pub experience: Experience,
    /// The outcomes of moves: whether they helped the processes.
    hopes: Hopes,
    /// The blockers and refusals that stand in the way of moves.
    pub refusals: Refusals,
    /// The nodes to which moves keep failing.
    pub failing: failing::Failing,
    /// The time at which the balancer last looked at what the processes get.
    learnt: Option<Instant>,
    /// The last decisions with all that they were based on, and their time.
    last: Option<(Instant, Record)>,
    minds: Minds,
    /// Needs of families that are away, as measured before they left, by their first process.
    needs: BTreeMap<i32, Needs>,
    /// Processes that the balancer has brought home to part from their family. They may leave again at once.
    parting: BTreeSet<i32>,
    recent: Vec<Recent>,
    /// How long moves freeze their processes at present, ms. On busy nodes it is longer.
    freeze_ms: f64,
    /// Lets one home at a time change the load of this node.
    pub gate: Gate,
}

/// Needs of a family.
#[derive(Debug, Clone, Copy, Default)]
struct Needs {
    /// Calls that its home makes for each second of CPU time, and their bytes.
    calls: f64,
    bytes: u64,
    /// Threads that want to run.
    demand: f64,
    /// Whether it starts programs. What one of its processes gets then says nothing of the others.
    is_family: bool,
}

#[derive(Debug)]
struct Recent {
    from: String,
    to: String,
    demand: f64,
    left_ms: u64,
    mem_bytes: u64,
    at: Instant,
}

impl Policy {
    /// Takes in how long a move has frozen its process.
    pub fn froze(&mut self, freeze_ms: f64) {
        self.freeze_ms += (freeze_ms.clamp(0.0, MAX_FREEZE_MS) - self.freeze_ms) * 0.3;
    }

    /// CPU time that it takes to copy so much memory, ms.
    pub fn copying_ms(&self, bytes: u64) -> f64 {
        bytes as f64 * self.settings.move_cpu_ms_per_gib as f64 / (1u64 << 30) as f64
    }

    /// The least that a move is expected to carry, bytes a second.
    pub fn slowest_rate(&self) -> f64 {
        let set = [self.settings.bytes_per_sec, self.settings.migration_bandwidth].into_iter();
        let set = set.filter(|rate| *rate > 0).map(|rate| rate as f64);
        set.chain(self.experience.slowest_rate()).fold(f64::MAX, f64::min)
    }

    /// Whether the last decisions have left a process for later, as others were leaving its node.
    fn has_crowd(&self) -> bool {
        let mut decisions = self.last.iter().flat_map(|(_, record)| &record.decisions);
        decisions.any(|decision| matches!(decision.reason, Reason::Crowd(_)))
    }

    /// The settings, with the measured cost of moves.
    fn measured(&self) -> Settings {
        let fixed = self.settings.move_fixed_ms.max(self.freeze_ms as u64);
        Settings { move_fixed_ms: fixed, ..self.settings.clone() }
    }

    /// The settings for a choice that is made only once. A node must not be passed over because others are on their way to it.
    fn for_placing(&self) -> Settings {
        Settings { max_arrivals: u64::MAX, ..self.measured() }
    }

    /// Records that a move was committed.
    pub fn arrived(&mut self, from: &str, to: &str, burden: Burden) {
        self.recent.retain(|recent| recent.at.elapsed() < REMEMBER);
        self.recent.push(Recent {
            from: from.into(),
            to: to.into(),
            demand: burden.demand,
            left_ms: burden.cpu_ms,
            mem_bytes: burden.rss_bytes,
            at: Instant::now(),
        });
    }
}

/// A move is not worth a smaller gain.
const CHEAPER: f64 = 0.9;

/// The threads that a move by hand takes along. In the balancer's view they may count for relatives.
fn demand_of_move(state: &State, process: &loadsched::Process) -> f64 {
    state.jobs.burden(process.pid).map_or(0.0, |burden| burden.demand).max(process.demand)
}

/// The node on which this process would be best. Its own node is among the candidates if it may be there. `has_run`: the load
/// of that node shows the process.
pub fn best(state: &State, pid: i32, has_run: bool) -> Option<String> {
    let nodes = state.nodes();
    let cluster = view::view(state, &nodes, (!has_run).then_some(state.jobs.processes.get(&pid)?.kept.job));
    let process = cluster.processes.iter().find(|process| process.pid == pid)?;
    let process = &loadsched::Process { demand: demand_of_move(state, process), ..process.clone() };
    let mut cluster = if has_run { without(&cluster, process) } else { cluster };
    if let Some(series) = state.series.as_ref().filter(|_| !has_run) {
        series.correct(&mut cluster);
    }
    let placement = loadsched::place(&cluster, &state.policy.for_placing(), process)?;
    let may = |node: usize| process.allowed.is_empty() || process.allowed.contains(&node);
    let mut allowed = placement.candidates.iter().filter(|candidate| may(candidate.node));
    let here = allowed.clone().find(|one| has_run && one.node == process.node);
    let best = allowed.next()?;
    // A slower node looks as cheap, as its cost counts on a return.
    let best = here.filter(|here| best.cost_ms >= CHEAPER * here.cost_ms).unwrap_or(best);
    nodes.get(best.node).map(|node| node.name.clone())
}

/// The node to which a new program of a job that is spread is to go, by the figures as `correct` leaves them. `None`: it stays.
pub fn best_for_program(state: &State, pid: i32, correct: impl FnOnce(&mut Cluster)) -> Option<String> {
    let mut cluster = view::view(state, &state.nodes(), Some(state.jobs.processes.get(&pid)?.kept.job));
    correct(&mut cluster);
    let process = cluster.processes.iter().find(|process| process.pid == pid)?;
    let grown = state.jobs.grows_to(state.jobs.processes.get(&pid)?).unwrap_or(0);
    let process = &loadsched::Process { mem_bytes: process.mem_bytes.max(grown), ..process.clone() };
    let mut candidates = loadsched::place(&cluster, &state.policy.for_placing(), process)?.candidates;
    candidates.retain(|one| process.allowed.is_empty() || process.allowed.contains(&one.node));
    let (best, here) = (candidates.first()?, candidates.iter().find(|one| one.node == process.node));
    // The cost of another node counts on a return when home gets room, for which most programs are too short.
    here.is_none_or(|here| best.cost_ms < CHEAPER * here.cost_ms && best.rate > here.rate)
        .then(|| cluster.nodes[best.node].name.clone())
}

/// The node where the balancer wants a process, whatever its age, residency or lock. `None`: the one where it is.
pub fn wanted(state: &State, pid: i32) -> Option<String> {
    let nodes = state.nodes();
    let mut cluster = view::view(state, &nodes, None);
    cluster.processes.retain(|process| process.pid == pid);
    for process in &mut cluster.processes {
        (process.held, process.settled) = (None, None);
        (process.resident_ms, process.terminal_ms) = (None, None);
        process.demand = demand_of_move(state, process).max(1.0);
    }
    let settings = Settings { min_age_ms: 0, gain_factor: 0.0, ..state.policy.measured() };
    match loadsched::decide(&cluster, &settings).pop()?.action {
        Action::Move(to) => nodes.get(to).map(|node| node.name.clone()),
        Action::Stay => None,
    }
}

/// The last decision about a process, with the scores of all nodes that were compared.
pub fn why(state: &State, pid: i32) -> WhyReport {
    let nothing_yet = || WhyReport {
        pid,
        decision: "stay".into(),
        reason: "the balancer has not looked at it yet".into(),
        ..WhyReport::default()
    };
    let Some((at, Record { cluster, decisions, settings, .. })) = &state.policy.last else {
        return nothing_yet();
    };
    let Some(decision) = decisions.iter().find(|decision| decision.pid == pid) else { return nothing_yet() };
    let name = |index: usize| cluster.nodes.get(index).map(|node| node.name.clone());
    let process = cluster.processes.get(decision.process);
    let placement =
        process.and_then(|process| loadsched::place(&without(cluster, process), settings, process));
    let candidates = placement.into_iter().flat_map(|placement| placement.candidates);
    let candidates = candidates
        .filter_map(|one| Some(WhyCandidate { node: name(one.node)?, rate: one.rate, cost_ms: one.cost_ms }));
    let mut reason = decision.explain(cluster);
    for (node, why) in state.policy.refusals.nodes() {
        reason.push_str(&format!("; {node} can take none from here: {why}"));
    }
    let owner = state.jobs.processes.get(&pid).map(|process| process.kept.uid);
    for (_, why) in owner.into_iter().flat_map(|uid| state.policy.failing.avoided(uid, Instant::now())) {
        reason.push_str(&format!("; {why}"));
    }
    WhyReport {
        pid,
        decision: if decision.action == Action::Stay { "stay" } else { "move" }.into(),
        reason,
        target: decision.best.and_then(name),
        numbers: decision.numbers.pairs().map(|(name, number)| (name.to_string(), number)).collect(),
        candidates: candidates.collect(),
        age_ms: at.elapsed().as_millis() as u64,
    }
}

/// The cluster as it would be if a process left its node. Otherwise the process would be its own rival there.
fn without(cluster: &Cluster, process: &loadsched::Process) -> Cluster {
    let mut cluster = cluster.clone();
    cluster.under_way.push(loadsched::UnderWay {
        from: process.node,
        to: usize::MAX,
        demand: process.demand,
        left_ms: process.left_ms() as u64,
        mem_bytes: process.mem_bytes,
        arrived_ms: None,
    });
    cluster
}

/// Decides for ever, and begins the moves.
pub async fn run(daemon: Arc<Daemon>) {
    let mut log = Log::open(&daemon.config.state_dir);
    loop {
        let patience = patience(&daemon.lock());
        let _ = tokio::time::timeout(patience, daemon.policy_now.notified()).await;
        load_gossip::ask_hosts(&daemon).await;
        let begun = Instant::now();
        let (errands, record) = tick(&daemon);
        let pause = match daemon.lock().policy.has_crowd() {
            true => (begun.elapsed() * PAUSE_IN_CROWD.1).clamp(PAUSE_IN_CROWD.0, PAUSE),
            false => PAUSE,
        };
        super::spreading::begin(&daemon);
        for errand in errands {
            tracing::info!(errand.pid, errand.to, errand.reason, "the balancer moves");
            carry_out(&daemon, errand);
        }
        if let Some(record) = record {
            log.add(&record.in_part());
        }
        tokio::time::sleep(pause).await;
    }
}

/// The time until the next decision if nothing happens. It ends when a process that was too young may leave.
fn patience(state: &State) -> Duration {
    if state.jobs.processes.is_empty() {
        return EVERY_IDLE;
    }
    let decisions = state.policy.last.iter().flat_map(|(_, record)| &record.decisions);
    let until_of_age = |decision: &Decision| {
        let Reason::Young(least_ms) = decision.reason else { return None };
        let age_ms = view::present_age_ms(state, state.jobs.processes.get(&decision.pid)?);
        Some(Duration::from_millis(least_ms.saturating_sub(age_ms)))
    };
    decisions.filter_map(until_of_age).fold(EVERY, Duration::min)
}

/// A move that the balancer wants.
struct Errand {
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

impl Errand {
    fn of(state: &State, cluster: &Cluster, to: &NodeInfo, decision: &Decision) -> Errand {
        let is_parting = matches!(decision.reason, Reason::Parts(_) | Reason::PartsForMemory);
        // Their way home promises nothing, but the next move does.
        let gain = if is_parting { 0.0 } else { decision.numbers.gain() };
        let members = state.jobs.moves_with(decision.pid);
        let rate = members.iter().filter_map(|pid| state.jobs.processes.get(pid)).map(Process::rate).sum();
        let leaves_home = members
            .iter()
            .all(|pid| state.jobs.processes.get(pid).is_some_and(|process| process.node == state.own.name));
        // A job that has computed away before it turned to its files has not lost by leaving, and will compute again.
        let has_gained =
            state.jobs.processes.get(&decision.pid).is_some_and(|first| first.effort.has_computed());
        let gives_up = decision.reason == Reason::ToItsFiles && !has_gained;
        // The average still contains the time that the process had at home. That of a family lacks the programs that have
        // just begun.
        let seen = if members.len() == 1 { rate } else { f64::INFINITY };
        let loses = decision.numbers.rate_here.filter(|_| gives_up).map(|expected| expected.min(seen));
        let process = &cluster.processes[decision.process];
        let (calls, bytes) = (process.home_calls_per_sec, process.home_io_bytes_per_sec);
        let starts_programs =
            |pid| state.jobs.processes.get(pid).is_some_and(|one| one.children.total_ms > 0);
        let is_family = members.len() > 1 || members.iter().any(starts_programs);
        let needs = Needs { calls, bytes, demand: process.demand, is_family };
        let parting = if is_parting { members } else { Vec::new() };
        let (pid, to, reason) = (decision.pid, to.name.clone(), decision.explain(cluster));
        Errand { pid, to, reason, rate, gain, needs, loses, leaves_home, parting }
    }
}

/// Decides once. Returns the moves to be made. If a decision has changed, the record of this moment is returned as
/// well, to be kept for good.
fn tick(daemon: &Daemon) -> (Vec<Errand>, Option<Record>) {
    let mut state = daemon.lock();
    if state.jobs.processes.is_empty() {
        state.policy.last = None;
        return (Vec::new(), None);
    }
    let nodes = state.nodes();
    state.policy.experience.round_trips = daemon.peers.round_trips();
    learn(&mut state, &nodes);
    let cluster = view::view(&state, &nodes, None);
    let settings = state.policy.measured();
    let decisions = loadsched::decide(&cluster, &settings);
    let moves = decisions.iter().filter_map(|decision| match decision.action {
        Action::Move(to) => Some(Errand::of(&state, &cluster, nodes.get(to)?, decision)),
        Action::Stay => None,
    });
    let moves = moves.collect();
    let is_news = |one: &Decision| {
        one.action != Action::Stay || cluster.processes[one.process].age_ms >= RECORDED_FROM_MS
    };
    let changed = state.policy.minds.changed(&Vec::from_iter(decisions.iter().copied().filter(is_news)));
    let record =
        Record { unix_ms: moves::unix_ms(), changed, settings, cluster, decisions, ..Record::default() };
    let kept = (!record.changed.is_empty()).then(|| record.clone());
    state.policy.last = Some((Instant::now(), record));
    (moves, kept)
}

/// Learns what the nodes are worth from what our processes get there.
fn learn(state: &mut State, nodes: &[NodeInfo]) {
    let State { jobs, policy, own, .. } = state;
    let passed = policy.learnt.replace(Instant::now()).map_or(0.0, |at| at.elapsed().as_secs_f64());
    policy.experience.forgive(passed);
    policy.parting.retain(|pid| jobs.processes.contains_key(pid));
    policy.needs.retain(|root, _| !jobs.together(*root).is_empty());
    policy.hopes.keep(|pid| jobs.processes.contains_key(&pid));
    policy.hopes.forgive((passed * 1000.0) as u64);
    policy.refusals.keep(|pid| jobs.processes.contains_key(&pid));
    policy.refusals.keep_nodes(|name| nodes.iter().any(|node| node.name == name && node.state != "down"));
    // What each process of a family gets away says nothing beside what all of them had at home.
    let in_company: BTreeSet<i32> = jobs
        .processes
        .values()
        .filter_map(|process| process.with.filter(|root| *root != process.kept.pid))
        .collect();
    for process in jobs.processes.values_mut() {
        let root = process.with.unwrap_or(process.kept.pid);
        let is_alone =
            !in_company.contains(&root) && !policy.needs.get(&root).is_some_and(|needs| needs.is_family);
        let Some(node) = nodes.iter().find(|node| node.name == process.node) else { continue };
        if node.speed > 0 {
            process.speed = f64::from(node.speed) / f64::from(STANDARD_SPEED);
        }
        let been_there = process.moved_at.map_or(Duration::from_millis(process.age_ms), |at| at.elapsed());
        if node.name != own.name && been_there > SETTLED_CALLER {
            look_at_calls(policy, process, node, is_alone);
        }
        // Only a process with one thread that always wants to run is judged. How much others wanted is not known.
        let wants_all = (0.95..=1.05).contains(&process.demand.value().max(process.effort.demand()));
        if been_there <= SETTLED || !wants_all {
            continue;
        }
        policy.hopes.looked(process.kept.pid, process.rate());
        if let Some(promised) = promised(node, node.name == own.name) {
            policy.experience.looked(&node.name, process.cpu_pct / 100.0 / promised);
        }
    }
}

/// Learns from a guest that waits for its home: how long a call takes there, and whether the guest has lost by leaving.
fn look_at_calls(policy: &mut Policy, process: &Process, node: &NodeInfo, is_alone: bool) {
    let uses = process.cpu_pct / 100.0;
    let calls_per_sec = process.home_calls.calls_per_sec();
    if calls_per_sec < FEW_CALLS || process.demand.value() > HARDLY_WAITS {
        return;
    }
    if !is_alone {
        // The guest may wait for its relatives.
        return;
    }
    policy.hopes.looked_away(process.kept.pid, process.rate());
    if let Some(promised) = promised(node, false) {
        policy.experience.called(&node.name, calls_per_sec, 1.0 - uses / promised);
    }
}

/// The part of a CPU that a thread should get on a node, by the node's figures. Home is judged like the other nodes:
/// otherwise a busy machine would make it look better than they are.
fn promised(node: &NodeInfo, is_home: bool) -> Option<f64> {
    // Where guests yield, they are promised nothing, and are in nobody's way.
    let rivals = match (node.guests_yield, is_home) {
        (true, false) => return None,
        (true, true) => node.runnable - node.guest_runnable,
        _ => node.runnable,
    };
    (node.age_ms <= FRESH_MS && node.cpus > 0.0).then(|| (node.cpus / rivals.max(1.0)).min(1.0))
}

fn carry_out(daemon: &Arc<Daemon>, errand: Errand) {
    let Errand { pid, to, rate, gain, needs, loses, leaves_home, parting, .. } = errand;
    let wish = Wish {
        pid,
        to,
        cause: Cause::Balancer,
        dry_run: false,
        manner: Manner::default(),
        limit: moves::limit_for(daemon, pid),
    };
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
        let Some(process) = jobs.processes.get_mut(&pid) else { return };
        match result {
            Ok(Ok(_)) => {
                process.refusals = 0;
                policy.refusals.moved(&kin(process));
                policy.hopes.moved(pid, rate, gain);
                if leaves_home {
                    policy.hopes.left_home(pid, rate);
                    policy.parting.remove(&pid);
                    policy.needs.insert(pid, needs);
                }
                if let Some(rate) = loses {
                    policy.hopes.gave_up(pid, rate);
                    jobs.lost_away(pid, rate);
                }
            }
            // Another home was first, or there is no room just now. That is not this process' fault.
            Ok(Err(error)) if error.kind == ErrorKind::Refused => {
                process.stay_until = Some(Instant::now() + FIRST_PAUSE);
            }
            _ => {
                let pause = FIRST_PAUSE * (1 << process.refusals.min(MAX_DOUBLINGS));
                process.refusals += 1;
                let until = Instant::now() + pause;
                process.stay_until = Some(process.stay_until.map_or(until, |other| other.max(until)));
            }
        }
    });
}

/// The key of the processes that have the same blockers as this one.
fn kin(process: &Process) -> Kin {
    (process.parent, process.command.clone())
}

/// Whether a process at home was refused for descriptors that it has closed since, such as a file of `/proc` that it was reading. That says
/// nothing of its siblings, unless it happens again and again.
async fn has_passed(daemon: &Daemon, pid: i32, error: &ApiError) -> bool {
    const MOST: u32 = 2;
    let home = &daemon.config.name;
    let is_rare =
        daemon.lock().jobs.processes.get(&pid).is_some_and(|one| one.node == *home && one.refusals < MOST);
    is_rare
        && error.blockers.iter().all(|blocker| blocker.kind == "fd")
        && moves::look(daemon, pid, home).await.is_ok_and(|found| found.explanation.blockers.is_empty())
}

/// The parents at home that the balancer does not try to move for now, because of a blocker.
pub fn refused_parents(state: &State, now: Instant) -> Vec<i32> {
    let parents = state.jobs.processes.values().filter(|one| one.was_parent && one.with.is_none());
    parents
        .filter(|one| state.policy.refusals.why(&kin(one), now).is_some())
        .map(|one| one.kept.pid)
        .collect()
}

/// Remembers a blocker of a process. A node that does not meet its needs does not count as one.
async fn not_migratable(daemon: &Arc<Daemon>, pid: i32, error: &ApiError) {
    let parent = {
        let mut state = daemon.lock();
        let State { jobs, policy, .. } = &mut *state;
        let Some(process) = jobs.processes.get(&pid) else { return };
        let by_node = |blocker: &Blocker| blocker.what.starts_with("node ");
        if !error.blockers.is_empty() && error.blockers.iter().all(by_node) {
            // Other nodes may take the process.
            return;
        }
        let was_group = policy.refusals.is_group(pid);
        policy.refusals.ungroup(pid);
        policy.refusals.blocked(kin(process), &error.why, Instant::now());
        let parent = process.parent;
        jobs.processes.get(&parent).filter(|_| !was_group).map(|parent| parent.kept.pid)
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

#[cfg(test)]
mod tests;

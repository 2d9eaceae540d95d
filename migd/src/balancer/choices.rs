//! Asks the policy about one process: for a new job, a move by hand, or `mosctl why`.

use super::view;
use crate::State;
use crate::jobs::batch;
use api::decisions::Record;
use api::{WhyCandidate, WhyReport};
use loadsched::{Action, Cluster, Settings};
use std::time::Instant;

/// A move is not worth a smaller gain.
const CHEAPER: f64 = 0.9;

/// The threads that a move by hand takes along. In the balancer's view they may count for relatives.
fn demand_of_move(state: &State, process: &loadsched::Process) -> f64 {
    state.jobs.move_load(process.pid).map_or(0.0, |load| load.demand).max(process.demand)
}

/// The node on which this process would be best. Its own node is among the candidates if it may be there. `has_run`: the load
/// of that node shows the process.
pub fn best(state: &State, pid: i32, has_run: bool) -> Option<String> {
    let nodes = state.nodes();
    let cluster = view::view(state, &nodes, (!has_run).then_some(state.jobs.get(pid)?.kept.job));
    let process = cluster.processes.iter().find(|process| process.pid == pid)?;
    let process = &loadsched::Process { demand: demand_of_move(state, process), ..process.clone() };
    let mut cluster = if has_run { without(&cluster, process) } else { cluster };
    if let Some(series) = state.policy.series.as_ref().filter(|_| !has_run) {
        series.correct(&mut cluster);
    }
    let placement = loadsched::place(&cluster, &state.policy.for_placing(&state.settings.balancer), process)?;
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
    let mut cluster = view::view(state, &state.nodes(), Some(state.jobs.get(pid)?.kept.job));
    correct(&mut cluster);
    let process = cluster.processes.iter().find(|process| process.pid == pid)?;
    let grown = batch::grows_to(&state.jobs, state.jobs.get(pid)?).unwrap_or(0);
    let process = &loadsched::Process { mem_bytes: process.mem_bytes.max(grown), ..process.clone() };
    let mut candidates =
        loadsched::place(&cluster, &state.policy.for_placing(&state.settings.balancer), process)?.candidates;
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
    let settings =
        Settings { min_age_ms: 0, gain_factor: 0.0, ..state.policy.measured(&state.settings.balancer) };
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
    let owner = state.jobs.get(pid).map(|process| process.kept.uid);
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

//! Translates what this node knows of the cluster into the policy's input.

use super::Needs;
use super::families::Families;
use super::refusals::siblings_of;
use super::under_way::under_way;
use crate::State;
use crate::cluster::figures;
use crate::cluster::names::means;
use crate::jobs::{HomeCalls, Job, Process};
use crate::node::processes;
use api::NodeInfo;
use loadsched::family::Part;
use loadsched::{Cluster, Node};
use migration::preflight;
use std::collections::HashMap;
use std::time::Instant;

/// The time by which a host has sent its first counts, ms.
const FIRST_COUNTS_MS: u64 = 3000;
/// The time in which children that run side by side turn out to be workers or a batch, ms.
const PARTS_WITHIN_MS: u64 = 5500;

/// Builds the policy's input. `nodes` are [`State::nodes`], and all indices are theirs. `new`: a job that has no place yet.
pub fn view(state: &State, nodes: &[NodeInfo], new: Option<u64>) -> Cluster {
    let own = &state.own.name;
    let now_ms = processes::uptime_ms();
    let families = Families::of(state);
    let mut seen_nodes = seen_nodes(state, nodes);
    reserve(state, &mut seen_nodes, new);
    let processes = state.jobs.all().filter_map(|process| {
        let job = state.jobs.job(process.kept.job)?;
        let alone = seen(state, nodes, process, job, &families, now_ms);
        let mut seen = match families.part(process.kept.pid) {
            Part::Leads => whole(state, nodes, &families, alone),
            Part::Follows(leader) => follower(state, &families, leader, alone),
            Part::LetsGo => loadsched::Process { demand: process.demand.value(), ..alone },
            Part::Alone => alone,
        };
        if matches!(families.part(process.kept.pid), Part::Leads | Part::Alone)
            && is_worth_a_try(state, process)
        {
            (seen.home_calls_per_sec, seen.home_io_bytes_per_sec) = (0.0, 0);
        }
        heed_effort(&mut seen, process, &seen_nodes);
        Some(seen)
    });
    let processes = processes.collect();
    let may_take = |mut node: Node| {
        node.blocked |= state.policy.refusals.cannot(&node.name).is_some();
        node
    };
    Cluster {
        nodes: seen_nodes.into_iter().map(may_take).collect(),
        home: nodes.iter().position(|node| node.name == *own),
        processes,
        under_way: under_way(state, nodes),
        dice: rand::random(),
    }
}

/// All nodes, with what this one has learnt about the others.
pub fn seen_nodes(state: &State, nodes: &[NodeInfo]) -> Vec<Node> {
    let experience = &state.policy.experience;
    let seen = |info: &NodeInfo| {
        let node = Node { kept_promise: experience.kept_promise(&info.name), ..figures::node(info) };
        if info.name == state.own.name {
            // Processes of this home come back whatever blocks guests here. This node's link is at least as fast as any
            // that leads to it.
            return Node { blocked: false, link_bytes_per_sec: experience.fastest_link(), ..node };
        }
        let rtt_us = experience.round_trip(&info.address);
        let call_us = Some(experience.call_us(&info.name, rtt_us));
        Node { link_bytes_per_sec: experience.link(&info.name), rtt_us, call_us, ..node }
    };
    nodes.iter().map(seen).collect()
}

/// Counts the memory that a job has declared (`mosrun -m`) and does not use yet, if all of the job is on one node.
fn reserve(state: &State, nodes: &mut [Node], new: Option<u64>) {
    let mut unused: HashMap<u64, (&str, u64)> = HashMap::new();
    for process in state.jobs.all().filter(|one| Some(one.kept.job) != new) {
        let Some(declared) = state.jobs.job(process.kept.job).and_then(|job| job.spec.mem_bytes) else {
            continue;
        };
        let place = state.node_of(process);
        let (node, bytes) = unused.entry(process.kept.job).or_insert((place, declared));
        *bytes = if *node == place { bytes.saturating_sub(process.memory.own_bytes()) } else { 0 };
    }
    for (name, bytes) in unused.into_values() {
        if let Some(node) = nodes.iter_mut().find(|node| node.name == name) {
            node.mem_available_bytes = node.mem_available_bytes.saturating_sub(bytes);
        }
    }
}

/// Makes the first process of a family stand for all that move with it.
fn whole(
    state: &State,
    nodes: &[NodeInfo],
    families: &Families,
    first: loadsched::Process,
) -> loadsched::Process {
    let members = families.led_by(first.pid);
    let home_calls = calls_of_all(state, members);
    let load = state.jobs.move_load_of(first.pid, members).unwrap_or_default();
    let (calls, bytes) = (home_calls.calls_per_cpu_sec(), home_calls.bytes_per_cpu_sec());
    let measured = Needs { calls, bytes, ..Needs::default() };
    // Away from home, nobody counts the calls of each process of a family: it has its needs from home, and `heed_effort`.
    let needs = state.policy.needs.get(&first.pid).copied().unwrap_or(measured);
    // Programs that live for a moment are seldom seen. The node's own figure has all that its guests want.
    let host = nodes.get(first.node).filter(|node| node.name != state.own.name);
    let of_host = |node: &NodeInfo| {
        if node.guests_in == 1 { node.guest_runnable } else { needs.demand.min(node.guest_runnable) }
    };
    let demand = load.demand.max(host.map_or(0.0, of_host));
    let (movers, mover_ms) = families.movers(members);
    let growths = || members.iter().filter_map(|pid| Some(state.jobs.get(*pid)?.memory.growth()));
    loadsched::Process {
        movers,
        mover_ms,
        has_batch: families.has_batch(members),
        may_part: host.is_none()
            && state.jobs.get(first.pid).is_some_and(|one| one.demand.wide_ms() < PARTS_WITHIN_MS)
            && members.len() > 2,
        grows_bytes_per_sec: growths().map(|growth| growth.bytes_per_sec()).sum(),
        has_grown_ms: growths()
            .max_by_key(|growth| growth.bytes_per_sec())
            .map_or(0, |growth| growth.lasts_ms),
        is_divisible: families.is_divisible(first.pid),
        demand: if first.cpu_bound { demand.max(1.0) } else { demand },
        mem_bytes: load.rss_bytes.max(first.mem_bytes),
        cpu_ms: load.cpu_ms,
        home_calls_per_sec: needs.calls,
        home_io_bytes_per_sec: needs.bytes,
        expected_cpu_ms: None,
        ..first
    }
}

fn follows(leader: i32) -> String {
    format!("it moves together with process {leader}")
}

/// Leaves the moves of a process to the first one of its family, unless memory is short.
fn follower(
    state: &State,
    families: &Families,
    leader: i32,
    mut seen: loadsched::Process,
) -> loadsched::Process {
    // The policy adds up the threads and the lasting growth on each node, so none may count twice.
    (seen.demand, seen.has_grown_ms) = (0.0, 0);
    let why = follows(leader);
    if families.may_break_away(seen.pid) {
        seen.mem_bytes = state.jobs.move_load(seen.pid).unwrap_or_default().rss_bytes;
        seen.settled = Some(why);
    } else {
        seen.held.get_or_insert(why);
    }
    seen
}

/// Whether a job may need no home for its work on files. Home cannot see which files these are, so a whole job that works in a shared folder
/// leaves once as if it had none. Its host's counts bring it back if that was wrong.
fn is_worth_a_try(state: &State, first: &Process) -> bool {
    let pid = first.kept.pid;
    first.home_calls.works_in_shared()
        && first.kept.migrations == 0
        && state.jobs.plan_of(pid).is_none()
        && state.jobs.relatives(pid).is_empty()
}

/// Corrects the needs of a process or family that the balancer has sent away by its host's counts. Home's estimate may have been
/// wrong, and the job may have turned to other work since.
fn heed_effort(seen: &mut loadsched::Process, first: &Process, nodes: &[Node]) {
    let Some(call_us) = nodes.get(seen.node).and_then(|node| node.call_us).filter(|_| seen.is_sent) else {
        return;
    };
    if let Some((calls, bytes)) = first.effort.needs(call_us.into(), seen.last_move_ms) {
        seen.home_calls_per_sec = seen.home_calls_per_sec.max(calls);
        seen.home_io_bytes_per_sec = seen.home_io_bytes_per_sec.max(bytes);
    } else if let Some((calls, bytes)) = first.effort.needs_of_late(call_us.into()) {
        seen.home_calls_per_sec = seen.home_calls_per_sec.min(calls);
        seen.home_io_bytes_per_sec = seen.home_io_bytes_per_sec.min(bytes);
    } else {
        // The estimate with which it has left is no reason to cut its least stay short.
        seen.is_sent = seen.resident_ms.is_none_or(|ms| ms > FIRST_COUNTS_MS);
    }
}

/// How much these processes need their home, taken together.
fn calls_of_all(state: &State, pids: &[i32]) -> HomeCalls {
    let calls = pids.iter().filter_map(|pid| Some(state.jobs.get(*pid)?.home_calls));
    HomeCalls::of_family(&calls.collect::<Vec<_>>())
}

/// Whether a process has run for long enough to show what it does, or a family has in all. At each look, all programs of a
/// build may have just begun.
fn is_known(state: &State, process: &Process, family: &[i32]) -> bool {
    process.home_calls.is_known()
        || state.jobs.show_what_they_do(family)
        || calls_of_all(state, family).is_known()
}

fn seen(
    state: &State,
    nodes: &[NodeInfo],
    process: &Process,
    job: &Job,
    families: &Families,
    now_ms: u64,
) -> loadsched::Process {
    let part = families.part(process.kept.pid);
    let mut allowed: Vec<usize> =
        (0..nodes.len()).filter(|&at| means(&job.spec.any_of, &nodes[at])).collect();
    // If none of the names is known, the process stays, rather than being allowed everywhere.
    if allowed.is_empty() && !job.spec.any_of.is_empty() {
        allowed.push(usize::MAX);
    }
    let is_away = process.place.node() != state.own.name;
    // A guest that waits for its home is seldom seen running, but it does run.
    let uses = if is_away { (process.cpu.pct() / 100.0).min(1.0) } else { 0.0 };
    let demand = process.demand.whole().max(uses).max(process.effort.demand());
    let lost = [state.policy.outcomes.away_rate(process.kept.pid), process.program.away_rate()];
    let is_parting = !is_away && state.policy.parting.contains(&process.kept.pid);
    let is_passing = is_parting || !is_away && process.holds.is_passing();
    let failing = state.policy.failing.avoided(process.kept.uid, Instant::now());
    let is_lstay = !is_away && state.own.switches().lstay;
    loadsched::Process {
        pid: process.kept.pid,
        node: nodes.iter().position(|node| node.name == process.place.node()).unwrap_or(usize::MAX),
        demand: if job.spec.cpu_bound { demand.max(1.0) } else { demand },
        mem_bytes: process.memory.rss_bytes().max(job.spec.mem_bytes.unwrap_or(0)),
        grows_bytes_per_sec: process.memory.growth().bytes_per_sec(),
        has_grown_ms: process.memory.growth().lasts_ms,
        dirty_bytes_per_sec: process.memory.dirty_bytes_per_sec(),
        cpu_ms: process.whole_cpu_ms(),
        expected_cpu_ms: process.program.expected_cpu_ms(),
        age_ms: present_age_ms(state, process),
        resident_ms: process
            .place
            .moved_at()
            .filter(|_| !is_passing)
            .map(|at| at.elapsed().as_millis() as u64),
        last_move_ms: process.kept.last_move_ms.map_or(0, |ms| ms as u64),
        stay_ms: state.policy.outcomes.stay_ms(process.kept.pid),
        home_io_bytes_per_sec: process.home_calls.bytes_per_cpu_sec(),
        home_calls_per_sec: process.home_calls.calls_per_cpu_sec(),
        away_rate: lost.into_iter().flatten().reduce(f64::min),
        home_rate: process.cpu.rate_of_busy_thread(process.demand.value()).filter(|_| !is_away),
        away_ms: process.holds.away_ms(now_ms),
        is_sent: is_away && process.place.is_sent(),
        terminal_ms: process.terminal_ms(),
        cpu_bound: job.spec.cpu_bound,
        io_bound: job.spec.io_bound,
        held: held(state, process, job, part).or_else(|| {
            is_lstay.then(|| "processes of this node stay here (`mosctl nolstay` lets them go)".to_string())
        }),
        // Lack of memory may still move the process: without memory it is lost, balancer or not.
        settled: if !state.settings.balance {
            Some("the balancer is off (`mosctl policy set balance=on`)".to_string())
        } else if process.holds.is_being_spread() {
            Some("it, or a program that it has started, has just been placed".to_string())
        } else if is_away || is_parting || job.spec.cpu_bound {
            None
        } else if !is_known(state, process, families.led_by(process.kept.pid)) {
            Some("it has had too little CPU time to show what it does".to_string())
        } else {
            (part == Part::Alone && families.may_end_soon(process.kept.pid))
                .then(|| "it may end soon, as a child process that has just begun".to_string())
        },
        allowed,
        avoided: failing.filter_map(|(name, _)| nodes.iter().position(|node| node.name == name)).collect(),
        ..loadsched::Process::default()
    }
}

/// The age of a process. The time since the last look counts if that look has seen enough of it. Otherwise a job would wait up to a
/// second longer than `min_age_ms` for its first move.
pub fn present_age_ms(state: &State, process: &Process) -> u64 {
    const LEAST_PART: u64 = 4;
    match process.age_ms() >= state.settings.balancer.min_age_ms / LEAST_PART {
        true => process.age_ms() + state.own.measured_ms_ago(),
        false => process.age_ms(),
    }
}

/// The reason why the balancer leaves a process alone, if there is one.
fn held(state: &State, process: &Process, job: &Job, part: Part) -> Option<String> {
    if let Some(id) = process.place.moving() {
        let to = state.moves.get(id).map_or("", |flight| flight.info().to.as_str());
        return Some(format!("it is on its way to {to}"));
    }
    if job.spec.home {
        return Some("it was started to stay at home (`-h`)".into());
    }
    if process.kept.locked {
        return Some("it is pinned (`mosctl unpin` lets it go)".into());
    }
    if job.spec.io_bound {
        return Some("it is I/O bound, or was not started by mosrun: it moves by hand only".into());
    }
    if process.holds.stay_until().is_some_and(|until| until > Instant::now()) {
        let why = process.holds.blocker().map(String::from);
        return Some(
            why.unwrap_or_else(|| "its last move did not succeed; it is left alone for a while".into()),
        );
    }
    match part {
        Part::LetsGo if state.policy.refusals.is_group(process.kept.pid) => {
            return Some("its child processes are elsewhere, and it only moves together with them".into());
        }
        Part::LetsGo => return Some("its child processes move by themselves, and it waits for them".into()),
        Part::Alone | Part::Leads | Part::Follows(_) => {}
    }
    if let Some(why) = state.policy.refusals.why(&siblings_of(process), Instant::now()) {
        return Some(if let Part::Follows(leader) = part { follows(leader) } else { why });
    }
    let limit = job.spec.max_downtime_ms?;
    // The freeze that a process of this size is expected to have, or the usual one of late, if that is longer.
    let freeze_ms =
        preflight::predicted_freeze_ms(process.memory.rss_bytes()).max(state.policy.freeze_ms as u64);
    (freeze_ms > limit)
        .then(|| format!("moving would freeze it for some {freeze_ms} ms; {limit} ms are allowed"))
}

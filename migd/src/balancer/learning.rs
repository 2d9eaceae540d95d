//! Learns what nodes and moves are worth from the CPU time that our processes get.

use super::Policy;
use crate::State;
use crate::jobs::Process;
use api::NodeInfo;
use machine::STANDARD_SPEED;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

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

/// Learns what the nodes are worth from what our processes get there.
pub fn learn(state: &mut State, nodes: &[NodeInfo]) {
    let State { jobs, policy, own, .. } = state;
    let passed = policy.learnt.replace(Instant::now()).map_or(0.0, |at| at.elapsed().as_secs_f64());
    policy.experience.forgive(passed);
    policy.parting.retain(|pid| jobs.has(*pid));
    policy.needs.retain(|root, _| !jobs.together(*root).is_empty());
    policy.outcomes.keep(|pid| jobs.has(pid));
    policy.outcomes.forgive((passed * 1000.0) as u64);
    policy.refusals.keep(|pid| jobs.has(pid));
    policy.refusals.keep_nodes(|name| nodes.iter().any(|node| node.name == name && node.state != "down"));
    // What each process of a family gets away says nothing beside what all of them had at home.
    let in_company: BTreeSet<i32> = jobs
        .all()
        .filter_map(|process| process.place.root().filter(|root| *root != process.kept.pid))
        .collect();
    for process in jobs.all_mut() {
        let root = process.place.root().unwrap_or(process.kept.pid);
        let is_alone =
            !in_company.contains(&root) && !policy.needs.get(&root).is_some_and(|needs| needs.is_family);
        let Some(node) = nodes.iter().find(|node| node.name == process.place.node()) else { continue };
        if node.speed > 0 {
            process.cpu.runs_at(f64::from(node.speed) / f64::from(STANDARD_SPEED));
        }
        let been_there =
            process.place.moved_at().map_or(Duration::from_millis(process.age_ms()), |at| at.elapsed());
        if node.name != own.name && been_there > SETTLED_CALLER {
            look_at_calls(policy, process, node, is_alone);
        }
        // Only a process with one thread that always wants to run is judged. How much others wanted is not known.
        let wants_all = (0.95..=1.05).contains(&process.demand.value().max(process.effort.demand()));
        if been_there <= SETTLED || !wants_all {
            continue;
        }
        policy.outcomes.looked(process.kept.pid, process.cpu.rate());
        if let Some(promised) = promised(node, node.name == own.name) {
            policy.experience.looked(&node.name, process.cpu.pct() / 100.0 / promised);
        }
    }
}

/// Learns from a guest that waits for its home: how long a call takes there, and whether the guest has lost by leaving.
fn look_at_calls(policy: &mut Policy, process: &Process, node: &NodeInfo, is_alone: bool) {
    let uses = process.cpu.pct() / 100.0;
    let calls_per_sec = process.home_calls.calls_per_sec();
    if calls_per_sec < FEW_CALLS || process.demand.value() > HARDLY_WAITS {
        return;
    }
    if !is_alone {
        // The guest may wait for its relatives.
        return;
    }
    policy.outcomes.looked_away(process.kept.pid, process.cpu.rate());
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

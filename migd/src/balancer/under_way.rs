//! Lists the changes of load that the nodes' averages do not show yet.

use super::REMEMBER;
use crate::State;
use crate::jobs::{Jobs, LOOK_MS, Process};
use api::NodeInfo;
use loadsched::UnderWay;
use std::cmp::Reverse;
use std::time::Instant;

fn index(nodes: &[NodeInfo], name: &str) -> usize {
    nodes.iter().position(|node| node.name == name).unwrap_or(usize::MAX)
}

/// Moves, starts and ends that the nodes' averages do not show yet, the oldest first.
pub fn under_way(state: &State, nodes: &[NodeInfo]) -> Vec<UnderWay> {
    let index = |name: &str| index(nodes, name);
    let since = |at: Instant| Some(at.elapsed().as_millis() as u64);
    let moving = state.moves.under_way().filter_map(|flight| {
        let load = state.jobs.move_load(flight.info().pid)?;
        Some(UnderWay {
            from: index(&flight.info().from),
            to: index(&flight.info().to),
            demand: load.demand,
            left_ms: load.cpu_ms,
            mem_bytes: load.rss_bytes,
            arrived_ms: None,
        })
    });
    let recent = state.policy.recent.iter().map(|recent| UnderWay {
        from: index(&recent.from),
        to: index(&recent.to),
        demand: recent.demand,
        left_ms: recent.left_ms,
        mem_bytes: recent.mem_bytes,
        arrived_ms: since(recent.at),
    });
    // Guests of other homes that were promised a place here.
    let coming = state.guests.announced().filter(|a| a.at.elapsed() < REMEMBER).map(|announced| UnderWay {
        from: usize::MAX,
        to: index(&state.own.name),
        demand: 1.0,
        left_ms: state.guests.worked_ms(Some(&(announced.pid, announced.home.clone()))),
        mem_bytes: announced.bytes,
        arrived_ms: None,
    });
    let came = state.guests.all().filter(|guest| guest.since.elapsed() < REMEMBER).map(|guest| UnderWay {
        from: usize::MAX,
        to: index(&state.own.name),
        demand: 1.0,
        left_ms: state.guests.worked_ms(guest.at_home.as_ref()),
        mem_bytes: 0,
        arrived_ms: since(guest.since),
    });
    let mut all = starts_and_ends(&state.jobs, nodes);
    all.extend(moving.chain(recent).chain(coming).chain(came));
    // No load falls below zero, so a departure would be lost if it came before its arrival.
    all.sort_by_key(|change| Reverse(change.arrived_ms));
    all
}

/// The starts and ends of this home's processes, which show in a node's memory at once. Each start counts on the node
/// where it happened, as the moves are counted too.
fn starts_and_ends(jobs: &Jobs, nodes: &[NodeInfo]) -> Vec<UnderWay> {
    let young = jobs.all().filter(|process| process.age_ms() < REMEMBER.as_millis() as u64);
    let started = young.filter(|process| !process.started_on_host()).map(|process| UnderWay {
        from: usize::MAX,
        to: index(nodes, process.place.first_node().unwrap_or(process.place.node())),
        demand: unseen_demand(process),
        left_ms: process.cpu.total_ms(),
        mem_bytes: 0,
        arrived_ms: Some(process.least_age_ms()),
    });
    // The averages contain a process that has ended only as far as it has lived. Without its start, the ends of many short
    // programs would make a busy node look idle.
    let ended = jobs.ended().filter(|ended| ended.at.elapsed() < REMEMBER).flat_map(|ended| {
        let node = index(nodes, &ended.node);
        let slower = nodes.get(node).map_or(1.0, |node| (node.runnable / node.cpus.max(0.01)).max(1.0));
        let (first, lived_ms) = match &ended.origin {
            Some((first, age_ms)) => (index(nodes, first), *age_ms),
            // A process ends halfway between two looks, on average.
            None => (node, (ended.left_ms as f64 * slower) as u64 + LOOK_MS / 2),
        };
        let ago_ms = ended.at.elapsed().as_millis() as u64;
        let change = |from: usize, to: usize, ago_ms: u64| UnderWay {
            from,
            to,
            demand: ended.demand,
            left_ms: ended.left_ms,
            mem_bytes: 0,
            arrived_ms: Some(ago_ms),
        };
        [change(usize::MAX, first, ago_ms + lived_ms), change(node, usize::MAX, ago_ms)]
    });
    started.chain(ended).collect()
}

/// The demand with which the start of a process counts. A new process at home counts only with the part that the
/// average lacks. Otherwise a family would seem to have rivals on a node that it has to itself.
fn unseen_demand(process: &Process) -> f64 {
    const NEW_MS: u64 = 4000;
    let demand = process.demand.value();
    if process.age_ms() >= NEW_MS || process.place.moved_at().is_some() {
        return demand;
    }
    ((demand - process.demand.shown()) / loadsched::not_seen_after(process.age_ms() as f64 / 1000.0))
        .clamp(0.0, demand)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::Took;
    use crate::node::processes::Stat;

    #[test]
    fn a_start_counts_only_as_far_as_the_average_lacks_it() {
        let mut jobs = Jobs::new("home");
        jobs.register(&Stat { pid: 10, ..Stat::default() }, 0, api::JobSpec::default());
        let process = jobs.get_mut(10).expect("registered");
        process.demand.wants(1.0, Instant::now());
        assert_eq!(unseen_demand(process), 1.0);
        // An idle node looks seldom, so that one sample makes nearly all of its average.
        process.demand.counted_at_home(1.0, 10.0);
        assert!(unseen_demand(process) < 0.01);
    }

    #[test]
    fn a_process_that_has_moved_starts_at_home_and_ends_away() {
        let nodes = ["home", "host"].map(|name| NodeInfo { name: name.into(), ..NodeInfo::default() });
        let ways = |jobs: &Jobs| -> Vec<_> {
            starts_and_ends(jobs, &nodes).iter().map(|one| (one.from, one.to)).collect()
        };
        let (mut jobs, now, stat) = (Jobs::new("home"), Instant::now(), Stat { pid: 10, ..Stat::default() });
        jobs.register(&stat, 0, api::JobSpec::default());
        jobs.scanned(&[(10, stat)].into(), now);
        jobs.arrived(10, "host", Some(Took { freeze_ms: 3.0, cost_ms: 5.0 }), now);
        assert_eq!(ways(&jobs), [(usize::MAX, 0)]);
        jobs.scanned(&[].into(), now);
        assert_eq!(ways(&jobs), [(usize::MAX, 0), (1, usize::MAX)]);
    }
}

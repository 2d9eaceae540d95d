//! Plans which guests leave a node that must be empty by a deadline, where they go, and in which order.
//!
//! All of them use the node's one link. Small guests go first, so that as many as possible are out in time. A guest
//! that is too large for the remaining time, or for the memory of the other nodes, is named with the reason.

use crate::balance::cost::{Load, Places};
use crate::balance::decision::time;
use crate::{Cluster, Settings};

/// The planned move of one process.
#[derive(Debug, Clone, PartialEq)]
pub struct Departure {
    /// PID at home.
    pub pid: i32,
    /// Index of the process in [`Cluster::processes`].
    pub process: usize,
    /// The target: an index into the nodes.
    pub to: usize,
    /// Planned start of the move, ms from now.
    pub start_ms: u64,
    /// Expected end of the move, ms from now.
    pub done_ms: u64,
}

/// A process that cannot leave in time.
#[derive(Debug, Clone, PartialEq)]
pub struct Left {
    /// PID at home.
    pub pid: i32,
    /// Index of the process in [`Cluster::processes`].
    pub process: usize,
    /// The reason, as a sentence.
    pub reason: String,
}

/// The plan by which a node is emptied.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Plan {
    /// The moves, in this order.
    pub departures: Vec<Departure>,
    /// The processes that have to stay.
    pub left: Vec<Left>,
}

/// Plans how all of `cluster.processes` that are on `node` leave it within `deadline_ms`. The rules on residency and
/// age, and the limits on simultaneous moves, do not count. The limits of a target (memory, guests, classes, blocked)
/// do.
pub fn evict(cluster: &Cluster, settings: &Settings, node: usize, deadline_ms: u64) -> Plan {
    let mut plan = Plan::default();
    if node >= cluster.nodes.len() {
        return plan;
    }
    // The moves follow one another, so no target gets many at once.
    let settings = Settings { max_arrivals: u64::MAX, ..settings.clone() };
    let mut places = Places::new(cluster, &settings);
    let own_link = places.get(node).link;
    let mut guests: Vec<usize> =
        (0..cluster.processes.len()).filter(|index| cluster.processes[*index].node == node).collect();
    guests.sort_by_key(|index| (cluster.processes[*index].mem_bytes, cluster.processes[*index].pid));
    // The times at which the node's link is free for the next move, and each target has finished the one before.
    let mut link_free = 0.0_f64;
    let mut busy = std::collections::HashMap::<usize, f64>::new();
    for index in guests {
        let process = &cluster.processes[index];
        let mut leave = |reason: String| plan.left.push(Left { pid: process.pid, process: index, reason });
        if let Some(held) = &process.held {
            leave(held.clone());
            continue;
        }
        let who = Load::of(process);
        let candidates = places.compare(process, &who);
        let mut when = |to: usize| {
            let link = places.get(to).link.min(own_link);
            let start = busy.get(&to).copied().unwrap_or(0.0).max(link_free);
            let again = (process.dirty_bytes_per_sec as f64 / link).min(0.75);
            let bytes = who.bytes / (1.0 - again);
            let takes = |link: f64| bytes / link * 1000.0;
            (start, start + takes(link) + settings.move_fixed_ms as f64, start + takes(own_link))
        };
        // The best target that is reached in time. If none is, the one reached soonest, to tell the user by how much it
        // is late.
        let chosen = candidates.iter().map(|candidate| (candidate, when(candidate.node))).min_by(|a, b| {
            let late = |done: f64| if done > deadline_ms as f64 { done } else { 0.0 };
            late(a.1.1).total_cmp(&late(b.1.1)).then(a.0.cost_ms.total_cmp(&b.0.cost_ms))
        });
        let Some((candidate, (start, done, free))) = chosen else {
            leave("no other node that it may use has room for it".into());
            continue;
        };
        if done > deadline_ms as f64 {
            let name = &cluster.nodes[candidate.node].name;
            let (done, limit) = (time(done), time(deadline_ms as f64));
            leave(format!("it would be on {name} after {done}; there are {limit}"));
            continue;
        }
        link_free = free;
        busy.insert(candidate.node, done);
        plan.departures.push(Departure {
            pid: process.pid,
            process: index,
            to: candidate.node,
            start_ms: start as u64,
            done_ms: done.ceil() as u64,
        });
        places.depart(process, candidate.node);
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Node, Process};

    fn node(name: &str, free_gib: u64) -> Node {
        Node {
            name: name.into(),
            cpus: 8.0,
            mem_total_bytes: 64 << 30,
            mem_available_bytes: free_gib << 30,
            link_bytes_per_sec: Some(1 << 30),
            ..Node::default()
        }
    }

    fn cluster(free_gib: &[u64], guests_gib: &[u64]) -> Cluster {
        let others =
            free_gib.iter().enumerate().map(|(index, free)| node(&format!("node{}", index + 2), *free));
        let guest = |(index, gib): (usize, &u64)| Process {
            pid: index as i32 + 1,
            mem_bytes: gib << 30,
            demand: 1.0,
            ..Process::default()
        };
        Cluster {
            nodes: std::iter::once(node("node1", 0)).chain(others).collect(),
            processes: guests_gib.iter().enumerate().map(guest).collect(),
            home: Some(1),
            ..Cluster::default()
        }
    }

    #[test]
    fn as_many_as_possible_are_out_in_time() {
        let cluster = cluster(&[60, 60], &[30, 2, 9, 1, 4]);
        let plan = evict(&cluster, &Settings::default(), 0, 17_000);
        let pids: Vec<i32> = plan.departures.iter().map(|departure| departure.pid).collect();
        assert_eq!(pids, [4, 2, 5, 3], "the small ones first: 1 + 2 + 4 + 9 s over a link of 1 GiB a second");
        assert!(plan.departures.is_sorted_by_key(|departure| departure.start_ms));
        assert!(plan.departures.iter().all(|departure| departure.done_ms <= 17_000 && departure.to != 0));
        assert_eq!(plan.left.len(), 1);
        assert!(plan.left[0].reason.contains("there are 17.0 s"), "{:?}", plan.left);
        assert_eq!(evict(&cluster, &Settings::default(), 0, 60_000).left, []);
    }

    #[test]
    fn memory_of_the_others_and_what_holds_somebody_are_told() {
        let mut cluster = cluster(&[10, 9], &[5, 5, 5]);
        cluster.processes[0].held = Some("it is pinned".into());
        let plan = evict(&cluster, &Settings::default(), 0, 600_000);
        assert_eq!(plan.departures.len(), 2);
        assert_ne!(plan.departures[0].to, plan.departures[1].to, "both would not fit on one");
        assert_eq!(plan.left[0].reason, "it is pinned");
        cluster.nodes[1].up = false;
        cluster.nodes[2].blocked = true;
        let plan = evict(&cluster, &Settings::default(), 0, 600_000);
        assert!(plan.departures.is_empty() && plan.left[1].reason.contains("no other node"), "{plan:?}");
        assert_eq!(evict(&cluster, &Settings::default(), 9, 1), Plan::default());
    }
}

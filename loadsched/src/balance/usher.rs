//! Memory ushering: processes leave a node that is short of memory before the kernel kills one.

use crate::balance::cost::{Load, Places};
use crate::balance::decision::{Action, Candidate, Decision, Numbers, Reason};
use crate::balance::memory::AHEAD_SECS;
use crate::balance::sane::amount;
use crate::{Cluster, Process, Settings};

/// The growth of a process is projected further, by so many times its transfer: it grows meanwhile, and others may be first.
const TRANSFERS: f64 = 2.0;
/// A process goes to a node that will be short too only if that one lacks less, by this part of the process' memory.
const LESS_SHORT: f64 = 0.25;
/// A process that would free less than this part of the deficit is left alone.
const HELPS: f64 = 1.0 / 16.0;
/// Swap space counts as full if more than this part of it is used.
const SWAPPED: f64 = 0.8;
/// If processes wait for memory for longer than this part of the time, the node has too little, whatever is said to be
/// free, per cent.
const STALLED_PCT: f64 = 20.0;

/// Sends away the smallest process that clears the deficit of a node short of memory, or else the largest.
pub(crate) fn usher(
    cluster: &Cluster,
    settings: &Settings,
    places: &mut Places,
    order: &[usize],
) -> Vec<Decision> {
    order.iter().for_each(|index| places.expect_growth(&cluster.processes[*index]));
    let mut nodes: Vec<usize> = order.iter().map(|index| cluster.processes[*index].node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.retain(|node| places.deficit(settings, *node) > 0.0);
    let decisions =
        nodes.into_iter().filter_map(|node| relieve(cluster, settings, places, order, node)).collect();
    // No other rule may send a process to a node from which this one would send it on.
    places.heeds_growth = true;
    decisions
}

fn relieve(
    cluster: &Cluster,
    settings: &Settings,
    places: &mut Places,
    order: &[usize],
    node: usize,
) -> Option<Decision> {
    let deficit = places.deficit(settings, node);
    let movable = |index: &&usize| {
        let process = &cluster.processes[**index];
        process.node == node
            && process.held.is_none()
            && !cluster.nodes[node].stay
            && process.resident_ms.is_none_or(|ms| ms >= settings.min_residency_ms)
            && process.mem_bytes as f64 > deficit * HELPS
    };
    let mut fitting: Vec<usize> = order.iter().filter(movable).copied().collect();
    fitting.sort_by_key(|index| {
        let Process { mem_bytes: bytes, is_divisible, .. } = cluster.processes[*index];
        let clears = bytes as f64 >= deficit;
        (is_divisible, !clears, if clears { bytes } else { u64::MAX - bytes })
    });
    fitting.into_iter().find_map(|index| {
        let process = &cluster.processes[index];
        let who = Load::of(process);
        let (there, reason) = refuge(settings, places, process, deficit)?;
        let load_here = places.get(node).load();
        let load_there = Some(places.get(there.node).load());
        places.depart(process, there.node);
        Some(Decision {
            pid: process.pid,
            process: index,
            action: Action::Move(there.node),
            best: Some(there.node),
            reason,
            numbers: Numbers {
                demand: who.demand,
                left_ms: who.left_ms,
                mem_bytes: who.bytes,
                load_here,
                load_there,
                rate_there: Some(there.rate),
                deficit_bytes: Some(deficit),
                ..Numbers::default()
            },
        })
    })
}

/// The node to which a process goes from one with this deficit. The process takes its growth along.
fn refuge(
    settings: &Settings,
    places: &mut Places,
    process: &Process,
    deficit: f64,
) -> Option<(Candidate, Reason)> {
    let who = Load::of(process);
    let of_late =
        (process.grows_bytes_per_sec as f64).min(places.get(process.node).memory.falls()) * AHEAD_SECS;
    let needs = who.bytes + places.lasting_growth(process).max(of_late);
    let candidates = places.compare(process, &who);
    let mut lacks =
        |node| (places.deficit(settings, node) + places.get(node).memory.coming() + needs).max(0.0);
    let judged = candidates.iter().map(|one| (lacks(one.node), *one));
    let (lacks, best) =
        judged.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cost_ms.total_cmp(&b.1.cost_ms)))?;
    let home = process.home.or(places.cluster().home);
    match candidates.iter().find(|one| Some(one.node) == home) {
        Some(home) if lacks > 0.0 && process.is_divisible => Some((*home, Reason::PartsForMemory)),
        _ => (lacks <= (deficit - who.bytes * LESS_SHORT).max(0.0)).then_some((best, Reason::Memory)),
    }
}

impl Places<'_> {
    /// Memory that a process is expected to take before its move could end, bytes. A short growth counts only in its node's figure,
    /// where the ends of other programs make up for it.
    pub fn lasting_growth(&mut self, process: &Process) -> f64 {
        let grown_secs = process.has_grown_ms as f64 / 1000.0;
        if grown_secs < AHEAD_SECS {
            return 0.0;
        }
        let transfer_secs = process.mem_bytes as f64 / self.get(process.node).link;
        process.grows_bytes_per_sec as f64 * (AHEAD_SECS + (TRANSFERS * transfer_secs).min(grown_secs))
    }

    fn expect_growth(&mut self, process: &Process) {
        let growth = self.lasting_growth(process);
        if growth > 0.0 {
            self.get(process.node).memory.expect_growth(growth, process.grows_bytes_per_sec as f64);
        }
    }

    /// Memory that a node lacks, or will lack before a move could help, bytes. If it is not above 0, the node has
    /// enough.
    fn deficit(&mut self, settings: &Settings, node: usize) -> f64 {
        let seen = &self.cluster().nodes[node];
        if !self.get(node).reachable {
            return 0.0;
        }
        let stalled = seen.psi_memory_pct.is_some_and(|pct| amount(pct) > STALLED_PCT);
        let swapped = seen.swap_used_bytes as f64 > seen.swap_total_bytes.max(1) as f64 * SWAPPED;

        let place = self.get(node);
        let (wanted, lacks) = (place.memory.reserve(settings), place.memory.lacks(settings));
        // Swap space stays in use long after it was needed, so it counts only while little memory is free.
        let tight = stalled || swapped && place.memory.is_low(settings);
        if tight && place.leaving == 0 { lacks.max(wanted) } else { lacks }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Action, Cluster, Node, Process, Reason, Settings, UnderWay, decide};

    /// Nodes of 16 GiB with so many of them free. The first one is home.
    fn cluster(free_gib: [u64; 3], process: Process) -> Cluster {
        let node =
            |gib: u64| Node { mem_total_bytes: 16 << 30, mem_available_bytes: gib << 30, ..Node::default() };
        let mut nodes = free_gib.map(node);
        nodes[process.node].mem_falls_bytes_per_sec = process.grows_bytes_per_sec;
        Cluster { nodes: nodes.into(), home: Some(0), processes: vec![process], ..Cluster::default() }
    }

    fn decided(cluster: &Cluster) -> (Action, Reason) {
        let decision = decide(cluster, &Settings::default())[0];
        (decision.action, decision.reason)
    }

    fn growing(gib: u64) -> Process {
        Process {
            mem_bytes: gib << 30,
            grows_bytes_per_sec: 50 << 20,
            has_grown_ms: 100_000,
            age_ms: 100_000,
            cpu_ms: 900_000,
            ..Process::default()
        }
    }

    #[test]
    fn a_large_process_that_keeps_growing_leaves_in_time_for_its_transfer() {
        assert_eq!(decided(&cluster([3, 8, 15], growing(6))), (Action::Move(2), Reason::Memory));
        let sudden = Process { has_grown_ms: 2000, ..growing(6) };
        assert_eq!(decided(&cluster([3, 8, 15], sudden)).0, Action::Stay);
    }

    #[test]
    fn a_process_does_not_take_its_shortage_to_an_equal_node() {
        for has_grown_ms in [2000, 100_000] {
            assert_eq!(
                decided(&cluster([1, 15, 15], Process { has_grown_ms, ..growing(14) })).0,
                Action::Stay
            );
        }
    }

    #[test]
    fn a_family_that_outgrows_every_node_comes_home_to_part() {
        let family = |gib| Process { node: 1, is_divisible: true, ..growing(gib) };
        assert_eq!(decided(&cluster([14, 3, 15], family(12))), (Action::Move(0), Reason::PartsForMemory));
        assert_eq!(decided(&cluster([8, 3, 15], family(6))), (Action::Move(2), Reason::Memory));
    }

    #[test]
    fn a_free_cpu_draws_no_process_to_a_node_that_it_would_outgrow() {
        for (free_gib, wanted) in [(8, Action::Stay), (15, Action::Move(1))] {
            let mut cluster = cluster([9, free_gib, 0], Process { demand: 1.0, ..growing(6) });
            cluster.nodes[0].runnable = 8.0;
            assert_eq!(decided(&cluster).0, wanted);
        }
    }

    #[test]
    fn memory_that_has_partly_arrived_drives_nobody_out() {
        let mut cluster = cluster([15, 4, 15], Process { node: 1, mem_bytes: 4 << 30, ..Process::default() });
        cluster.nodes[1].age_ms = 500;
        for arrived_ms in [None, Some(100)] {
            cluster.under_way =
                vec![UnderWay { from: 0, to: 1, mem_bytes: 9 << 30, arrived_ms, ..UnderWay::default() }];
            assert_eq!(decided(&cluster).0, Action::Stay, "{arrived_ms:?}");
        }
    }
}

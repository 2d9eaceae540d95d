//! Memory ushering: processes leave a node that is short of memory before the kernel kills one.

use crate::cost::{Load, Places};
use crate::decision::{Action, Decision, Numbers, Reason};
use crate::sane::amount;
use crate::{Cluster, Process, Settings};

/// Falling memory is projected so far ahead, s, because a move takes its time.
const AHEAD_SECS: f64 = 5.0;
/// A process that would free less than this part of the deficit is left alone.
const HELPS: f64 = 1.0 / 16.0;
/// Swap space counts as full if more than this part of it is used.
const SWAPPED: f64 = 0.8;
/// Full swap space is a sign of shortage only if less free memory than so many times the reserve is left.
const NEAR: f64 = 4.0;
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
    let mut nodes: Vec<usize> = order.iter().map(|index| cluster.processes[*index].node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes.retain(|node| places.deficit(settings, *node) > 0.0);
    nodes.into_iter().filter_map(|node| relieve(cluster, settings, places, order, node)).collect()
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
        let there = places.best(process, &who)?;
        let load_here = places.get(node).load();
        let load_there = Some(places.get(there.node).load());
        places.depart(process, there.node);
        Some(Decision {
            pid: process.pid,
            process: index,
            action: Action::Move(there.node),
            best: Some(there.node),
            reason: Reason::Memory,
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

impl Places<'_> {
    /// Memory that a node lacks, or will lack before a move could help, bytes. If it is not above 0, the node has
    /// enough.
    fn deficit(&mut self, settings: &Settings, node: usize) -> f64 {
        let seen = &self.cluster().nodes[node];
        if !self.get(node).reachable {
            return 0.0;
        }
        let stalled = seen.psi_memory_pct.is_some_and(|pct| amount(pct) > STALLED_PCT);
        let swapped = seen.swap_used_bytes as f64 > seen.swap_total_bytes.max(1) as f64 * SWAPPED;
        let falls = seen.mem_falls_bytes_per_sec as f64 * AHEAD_SECS;
        let place = self.get(node);
        let wanted = place.mem_total * settings.reserve_pct / 100.0;
        let lacks = wanted + falls - place.mem_free;
        // Swap space stays in use long after it was needed, so it counts only while little memory is free.
        let tight = stalled || swapped && place.mem_free < wanted * NEAR;
        if tight && place.leaving == 0 { lacks.max(wanted) } else { lacks }
    }
}

//! Finds the best place for a process that starts.

use crate::balance::cost::{Load, Places};
use crate::balance::decision::{Placement, time};
use crate::{Cluster, Process, Settings};

/// The best place for a process that is about to start, or has just started at `process.node`; absent: that node is
/// unknown.
pub fn place(cluster: &Cluster, settings: &Settings, process: &Process) -> Option<Placement> {
    let here = cluster.nodes.get(process.node)?;
    let mut places = Places::new(cluster, settings);
    // The process has hardly run. It will use a CPU, and its node's average does not show it.
    let mut who = Load::of(process);
    who.demand = who.demand.max(1.0);
    let mut candidates = places.compare(process, &who);
    candidates.push(places.cost(process, &who, process.node, false, None));
    // Among equal nodes, the process' own node is the best, as there is nothing to send. Otherwise the dice decide.
    let own = |node: usize| node != process.node;
    candidates.sort_by(|a, b| a.cost_ms.total_cmp(&b.cost_ms).then(own(a.node).cmp(&own(b.node))));
    let best = candidates[0];
    let name = &cluster.nodes[best.node].name;
    let reason = match candidates.iter().find(|candidate| candidate.node == process.node) {
        Some(own) if own.node != best.node => format!(
            "it would get {:.0} % of a CPU on {name}, and {:.0} % on {}; there it takes {} of everybody's time less",
            best.rate * 100.0,
            own.rate * 100.0,
            here.name,
            time(own.cost_ms - best.cost_ms)
        ),
        _ => format!("nothing is better than {name}, where it would get {:.0} % of a CPU", best.rate * 100.0),
    };
    Some(Placement { node: best.node, reason, candidates })
}

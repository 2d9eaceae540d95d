//! Parts a family that is away, if its processes run for long and other nodes have room for them.
//!
//! Processes that have left home together move on together. They part at home, from where each goes to a node of its
//! own. That takes a move more, and some time on a home that may be busy.

use crate::balance::cost::{Load, Places};
use crate::balance::decision::Candidate;
use crate::balance::move_cost::{move_ms, residency_left};
use crate::{Cluster, Process, Settings};

/// A process must get at least so many times as much by itself on another node.
const WORTH_PARTING: f64 = 1.5;
/// A smaller factor is enough for long runs that outnumber their host's CPUs, if they save so many times the cost.
const IN_THE_LONG_RUN: (f64, f64) = (1.1, 3.0);
/// A family that may soon part leaves as a whole only for so many times as much.
const WORTH_LEAVING_WHOLE: f64 = 1.3;
/// Time that the processes spend at home before the last one has left, ms.
const AT_HOME_MS: f64 = 1000.0;

/// The way home of a family that is to part: the present place of each of its processes, the best place for the next one
/// that leaves, and the cost of the move home, ms.
pub(crate) fn apart(
    cluster: &Cluster,
    settings: &Settings,
    places: &mut Places,
    process: &Process,
    who: &Load,
) -> Option<(usize, Candidate, Candidate, f64)> {
    let home = process.home.or(cluster.home).filter(|home| *home != process.node)?;
    let is_open = home < cluster.nodes.len() && places.fits(process, who, home);
    if process.movers < 2 || !is_open || residency_left(settings, process).is_some() {
        return None;
    }
    let count = f64::from(process.movers);
    let one = Load { demand: 1.0, left_ms: process.mover_ms as f64, bytes: who.bytes / count };
    let here = places.cost(process, who, process.node, true, None);
    let there = places.best(process, &one)?;
    let move_ms = move_ms(settings, places, process, home);
    // Each process moves twice, and waits for the others at home.
    let saves_ms = one.left_ms * (1.0 / here.rate - 1.0 / there.rate);
    let costs_ms = 2.0 * move_ms * settings.gain_factor + AT_HOME_MS;
    let pays = |(gain, times): (f64, f64)| there.rate >= here.rate * gain && saves_ms > costs_ms * times;
    let has_outgrown = !process.has_batch
        && count > places.get(process.node).cpus.max(2.0)
        && places.has_room(there.node, &one);
    (pays((WORTH_PARTING, 1.0)) || has_outgrown && pays(IN_THE_LONG_RUN))
        .then_some((home, here, there, move_ms))
}

/// Whether a family at home should wait for its members to leave by themselves. As a whole, it would gain little on the other node, and
/// would have to come home to part.
pub(crate) fn had_better_part(
    places: &mut Places,
    process: &Process,
    here: &Candidate,
    there: &Candidate,
) -> bool {
    process.may_part
        && process.demand > places.get(there.node).cpus * WORTH_PARTING
        && there.rate < here.rate * WORTH_LEAVING_WHOLE
}

#[cfg(test)]
mod tests {
    use crate::{Action, Cluster, Node, Process, Reason, Settings, decide};

    /// The decision on a family of three that run for long, away on a node of its own, with a busy home and a third node.
    fn decided(others_there: f64, family: Process) -> (Action, Reason, String) {
        let node = |name: &str, runnable: f64| Node {
            name: name.into(),
            runnable,
            mem_total_bytes: 4 << 30,
            mem_available_bytes: 3 << 30,
            ..Node::default()
        };
        let family = Process {
            pid: 1,
            node: 1,
            demand: 3.0,
            mem_bytes: 30 << 20,
            cpu_ms: 24_000,
            age_ms: 30_000,
            resident_ms: Some(28_000),
            mover_ms: 8000,
            ..family
        };
        let cluster = Cluster {
            nodes: vec![node("home", 2.0), node("host", 3.0), node("third", others_there)],
            home: Some(0),
            processes: vec![family],
            ..Cluster::default()
        };
        let decision = decide(&cluster, &Settings::default()).remove(0);
        (decision.action, decision.reason, decision.explain(&cluster))
    }

    /// The reason for the decision on a family, on nodes of eight CPUs with these loads. The first node is its home.
    fn among_large_nodes(loads: [f64; 3], family: Process) -> Reason {
        let node = |runnable| Node {
            cpus: 8.0,
            runnable,
            mem_total_bytes: 4 << 30,
            mem_available_bytes: 3 << 30,
            ..Node::default()
        };
        let processes = vec![Process { cpu_ms: 90_000, age_ms: 90_000, ..family }];
        decide(
            &Cluster { nodes: loads.map(node).into(), home: Some(0), processes, ..Cluster::default() },
            &Settings::default(),
        )[0]
        .reason
    }

    #[test]
    fn a_few_workers_too_many_part_in_the_long_run() {
        let parts = |mover_ms, has_batch| {
            let pool =
                Process { node: 1, demand: 10.0, movers: 10, mover_ms, has_batch, ..Process::default() };
            among_large_nodes([0.0, 10.0, 0.0], pool) == Reason::Parts(10)
        };
        assert_eq!([parts(60_000, false), parts(8000, false), parts(60_000, true)], [true, false, false]);
    }

    #[test]
    fn a_young_pool_does_not_leave_as_a_whole_for_a_small_gain() {
        let with = |rivals: f64, may_part| {
            among_large_nodes(
                [24.0 + rivals, 0.0, 0.0],
                Process { demand: 24.0, may_part, ..Process::default() },
            )
        };
        assert_eq!(with(2.0, true), Reason::MayPart);
        assert_eq!([with(2.0, false), with(16.0, true)], [Reason::Cheaper; 2]);
    }

    #[test]
    fn who_runs_for_long_comes_home_to_part() {
        let (action, reason, why) = decided(0.0, Process { movers: 3, ..Process::default() });
        assert_eq!((action, reason), (Action::Move(0), Reason::Parts(3)));
        assert!(why.contains("3 of its family run for long") && why.contains("on third"), "{why}");
        let others = Process { movers: 1, ..Process::default() };
        assert_ne!(decided(0.0, others).0, Action::Move(0), "the others end soon");
        let lately_used = decided(0.2, Process { movers: 3, ..Process::default() });
        assert_eq!(lately_used.1, Reason::Parts(3), "a little load is no obstacle: {}", lately_used.2);
        let crowded = decided(2.0, Process { movers: 3, ..Process::default() });
        assert_eq!(crowded.0, Action::Stay, "no node has room: {}", crowded.2);
    }
}

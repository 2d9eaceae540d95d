//! What holds for any cluster and any tasks. [`Cluster`] checks nodes and limits at each step.

use super::cluster::{Cluster, GIB, Task, task};
use crate::queue::order::OVERDUE_MS;
use crate::queue::*;
use proptest::collection::vec;
use proptest::option::weighted as maybe;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

const MOST_NODES: usize = 5;

fn amount(cpus: u32, gib: u64, gpus: u32) -> Amount {
    Amount { cpus, memory: gib * GIB, counted: std::array::from_fn(|kind| if kind == 0 { gpus } else { 0 }) }
}

prop_compose! {
    fn node()(cpus in 2..9u32, gib in 4..17u64, gpus in 0..3u32, outside in maybe(0.2, 0..10u32), open in 0..10) -> Node {
        let outside = outside.map_or(Amount::default(), |cpus| amount(cpus, cpus.into(), 0));
        Node { total: amount(cpus, gib, gpus), outside, is_open: open > 0 }
    }
}

prop_compose! {
    fn shape()(
        ranks in maybe(0.4, 1..9u32),
        nodes in maybe(0.3, (1..4u32, 0..3u32)),
        ranks_per_node in maybe(0.2, 1..4u32),
        (cpus_per_rank, gib, per_cpu) in (1..4u32, 0..4u64, 0..2u64),
        rare in 0..15,
        per_gpu in 0..12,
    ) -> Shape {
        Shape {
            ranks,
            nodes: nodes.map(|(least, more)| (least, least + more)),
            ranks_per_node,
            cpus_per_rank: if per_gpu == 0 { 0 } else { cpus_per_rank },
            cpus_per_node: if per_gpu < 2 { cpus_per_rank } else { 0 },
            memory_per_rank: if per_gpu == 2 { GIB } else { 0 },
            counted_per_rank: amount(0, 0, u32::from(per_gpu < 3)).counted,
            memory_per_node: if rare == 0 { u64::MAX } else { gib * GIB },
            memory_per_cpu: per_cpu * GIB,
            counted: amount(0, 0, u32::from(rare == 1)).counted,
            is_exclusive: rare == 2,
        }
    }
}

prop_compose! {
    fn any_task()(
        shape in shape(),
        (user, count, priority, urgency) in (0..3u32, 1..4u64, 0..2, 0..8),
        (left_ms, slack_ms) in (1..60_000u64, maybe(0.8, 0..60_000u64)),
        (can_move, can_park) in (prop::bool::weighted(0.8), prop::bool::weighted(0.8)),
        allowed in vec(prop::bool::weighted(0.9), MOST_NODES),
        limits in vec(Just(0), 0..2),
    ) -> Task {
        let (time_ms, is_urgent) = (slack_ms.map(|ms| left_ms + ms), urgency == 0);
        Task { shape, user, count, priority, is_urgent, left_ms, time_ms, can_move, can_park, allowed, limits, ..task(1, 0) }
    }
}

prop_compose! {
    fn cluster()(nodes in vec(node(), 1..=MOST_NODES), tasks in 1..9u64, cpus in 4..30u64, gib in 8..60u64) -> Cluster {
        Cluster { nodes, limits: vec![Limit { tasks, cpus, memory: gib * GIB }], ..Cluster::default() }
    }
}

/// What ranks take of a node, if the shape allows that many there.
fn taken(shape: &Shape, node: &Node, ranks: u32) -> Option<Amount> {
    let is_allowed = match shape.ranks {
        Some(_) => shape.ranks_per_node.is_none_or(|most| ranks <= most),
        None => ranks == shape.ranks_per_node.unwrap_or(1),
    };
    let cpus = ranks * shape.cpus_per_rank + shape.cpus_per_node;
    let for_cpus = shape.memory_per_cpu * u64::from(cpus) + shape.memory_per_rank * u64::from(ranks);
    let (memory, least) = match shape.memory_per_node {
        u64::MAX => (node.total.memory, for_cpus),
        each => (each + for_cpus, 0),
    };
    let amount = Amount {
        cpus: if shape.is_exclusive { node.total.cpus } else { cpus },
        memory,
        counted: std::array::from_fn(|kind| shape.counted[kind] + ranks * shape.counted_per_rank[kind]),
    };
    (is_allowed && node.is_open && cpus <= amount.cpus && least <= memory).then_some(amount)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn placement_agrees_with_exhaustive_search(nodes in vec(node(), 1..=MOST_NODES), shape in shape()) {
        let room: Vec<Amount> = nodes.iter().map(|node| node.total - node.outside).collect();
        let fitting = |node: usize, ranks| taken(&shape, &nodes[node], ranks).filter(|amount| amount.fits(&room[node]));
        let mut ways = std::collections::BTreeSet::from([(0, 0)]);
        for node in 0..nodes.len() {
            for (count, sum) in ways.clone() {
                ways.extend((1..9).filter(|&ranks| fitting(node, ranks).is_some()).map(|ranks| (count + 1, sum + ranks)));
            }
        }
        let (least, most) = shape.nodes.unwrap_or((1, shape.ranks.unwrap_or(1)));
        ways.retain(|&(count, sum)| (least..=most).contains(&count) && shape.ranks.is_none_or(|ranks| ranks == sum));
        let best = if shape.ranks.is_some() { ways.first() } else { ways.last() };
        let shares = place(&shape, &nodes, &room, &[true; MOST_NODES]);
        let found = shares.as_ref().map(|shares| (shares.len() as u32, shares.iter().map(|share| share.ranks).sum()));
        prop_assert_eq!(found, best.copied());
        for share in shares.unwrap_or_default() {
            prop_assert_eq!(Some(share.amount), fitting(share.node, share.ranks));
        }
    }

    #[test]
    fn all_that_can_run_ends_after_few_moves(mut cluster in cluster(), tasks in vec((any_task(), 0..10_000u64), 1..20)) {
        let count: u64 = tasks.iter().map(|(task, _)| task.count).sum();
        let mut coming = tasks.into_iter();
        let mut displaced = 0;
        loop {
            let gap_ms = coming.next().map(|(task, gap_ms)| { cluster.waiting.push(task); gap_ms });
            let plan = cluster.step();
            displaced += (plan.moves.len() + plan.parks.len()) as u64;
            prop_assert!(displaced <= 2 * count);
            if gap_ms.is_none() && cluster.running.is_empty() {
                break;
            }
            cluster.pass(gap_ms.unwrap_or(100_000));
        }
        let room: Vec<Amount> = cluster.nodes.iter().map(|node| node.total - node.outside).collect();
        for task in cluster.waiting.iter().filter(|task| task.limits.is_empty()) {
            prop_assert_eq!(place(&task.shape, &cluster.nodes, &room, &task.allowed), None);
        }
    }

    #[test]
    fn those_who_have_used_less_do_not_starve_a_task(
        mut cluster in cluster(),
        own in any_task(),
        others in vec(any_task(), 1..6),
    ) {
        // Each task runs for an hour or two, and is allowed three at most.
        const HOUR_MS: u64 = 3_600_000;
        let slow = |task: Task| {
            let [left_ms, time_ms] = [Some(task.left_ms), task.time_ms].map(|ms| ms.map(|ms| HOUR_MS + 60 * ms));
            Task { is_urgent: false, priority: 0, limits: Vec::new(), left_ms: left_ms.unwrap_or(0), time_ms, ..task }
        };
        let room: Vec<Amount> = cluster.nodes.iter().map(|node| node.total - node.outside).collect();
        if place(&own.shape, &cluster.nodes, &room, &own.allowed).is_none() {
            return Ok(());
        }
        cluster.waiting = others.into_iter().map(|task| Task { count: 1_000_000, ..slow(task) }).collect();
        cluster.step();
        cluster.usage.add(9, 1e15, 0);
        cluster.waiting.push(Task { user: 9, count: 1, ..slow(own) });
        while cluster.waiting.iter().any(|task| task.user == 9) {
            // The next tasks of the three other users may be as old.
            prop_assert!(cluster.now_ms <= OVERDUE_MS + 4 * 3 * HOUR_MS);
            cluster.step();
            cluster.pass(HOUR_MS);
        }
    }

    #[test]
    fn overdue_users_take_one_turn_each(users in 2..6u32, overdue in vec(any::<bool>(), 6), cpus in 1..12u32) {
        let mut cluster = Cluster { now_ms: OVERDUE_MS, ..Cluster::new(1, cpus, 4) };
        (1..users).for_each(|user| cluster.usage.add(user, 1e12, 0));
        cluster.stalls = (1..users).map(|user| (user, u64::from(!overdue[user as usize]))).collect();
        cluster.waiting = (0..users).map(|user| Task { user, count: 99, ..task(1, 0) }).collect();
        let turns = (1..users as usize).filter(|&user| overdue[user]).chain(std::iter::repeat(0));
        let started = cluster.step().starts.into_iter().map(|start| start.0);
        prop_assert_eq!(Vec::from_iter(started), Vec::from_iter(turns.take(cpus as usize)));
    }

    #[test]
    fn backfill_does_not_delay_the_first_task(
        mut cluster in cluster(),
        before in vec(any_task(), 1..10),
        first in any_task(),
        behind in vec(any_task(), 1..10),
    ) {
        let plain = |task: Task| Task { is_urgent: false, can_move: false, ..task };
        cluster.waiting = before.into_iter().map(plain).collect();
        cluster.step();
        // It is not bound by a limit, which would let others pass.
        cluster.waiting = vec![Task { priority: 9, count: 1, limits: Vec::new(), ..plain(first) }];
        let room: Vec<Amount> = cluster.nodes.iter().map(|node| node.total - node.outside).collect();
        if place(&cluster.waiting[0].shape, &cluster.nodes, &room, &cluster.waiting[0].allowed).is_none() {
            return Ok(());
        }
        cluster.waiting.extend(behind.into_iter().map(|task| Task { count: 1_000_000, ..plain(task) }));
        // No task runs or is allowed longer than two minutes.
        let mut latest_ms = 240_000;
        loop {
            let plan = cluster.step();
            prop_assert!(cluster.now_ms <= latest_ms);
            match plan.waits[0] {
                None => break,
                Some(Wait::Room(at_ms)) => latest_ms = latest_ms.min(at_ms.unwrap_or(u64::MAX)),
                other => prop_assert!(false, "it waits for {other:?}"),
            }
            cluster.pass(100_000);
        }
    }
}

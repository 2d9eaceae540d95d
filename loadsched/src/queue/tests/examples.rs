//! One example for each rule.

use super::cluster::{Cluster, GIB, Task, task};
use crate::queue::order::OVERDUE_MS;
use crate::queue::*;

fn started(plan: &Plan) -> Vec<usize> {
    plan.starts.iter().map(|start| start.0).collect()
}

fn movable(cpus: u32, gib: u64, used_bytes: u64) -> Task {
    Task { can_move: true, can_park: true, used_bytes, ..task(cpus, gib) }
}

#[test]
fn a_second_user_overtakes_a_long_array() {
    let mut cluster = Cluster::new(3, 2, 4);
    (0..2).for_each(|_| cluster.run(0, task(1, 0)));
    cluster.waiting = vec![Task { count: 1_000_000, ..task(1, 0) }, Task { user: 1, count: 5, ..task(1, 0) }];
    assert_eq!(started(&cluster.step()), [1, 1, 0, 1]);
}

#[test]
fn a_counted_resource_weighs_as_many_cpus() {
    let mut cluster = Cluster::new(1, 4, 4);
    cluster.nodes[0].total.counted[0] = 2;
    let mut with_gpu = Task { count: 2, ..task(1, 0) };
    with_gpu.shape.counted[0] = 1;
    cluster.waiting = vec![with_gpu, Task { user: 1, count: 5, ..task(1, 0) }];
    assert_eq!(started(&cluster.step()), [0, 1, 1, 1]);
}

#[test]
fn urgency_and_priority_come_before_fair_share() {
    let mut cluster = Cluster::new(1, 4, 4);
    cluster.usage.add(0, 1e12, 0);
    let one = || task(1, 0);
    cluster.waiting = vec![
        one(),
        Task { user: 1, ..one() },
        Task { priority: 1, ..one() },
        Task { is_urgent: true, ..one() },
    ];
    assert_eq!(started(&cluster.step()), [3, 2, 1, 0]);
}

#[test]
fn an_overdue_user_gets_one_turn_within_his_priority() {
    let mut cluster = Cluster::new(1, 4, 4);
    cluster.usage.add(0, 1e12, 0);
    (cluster.now_ms, cluster.stalls) = (OVERDUE_MS, Stalls::from([(0, 0), (1, 1)]));
    let many = || Task { count: 9, ..task(1, 0) };
    cluster.waiting =
        vec![task(5, 0), many(), Task { user: 1, ..many() }, Task { user: 2, priority: 1, ..task(1, 0) }];
    assert_eq!(started(&cluster.step()), [3, 1, 2, 2]);
    assert_eq!(cluster.stalls, Stalls::from([(0, OVERDUE_MS), (1, OVERDUE_MS)]));
}

#[test]
fn backfill_does_not_end_a_stall_and_a_limit_does() {
    let mut cluster = Cluster::new(1, 4, 4);
    let timed = |ms| Task { time_ms: Some(ms), ..task(1, 0) };
    cluster.run(0, timed(1000));
    (cluster.now_ms, cluster.stalls) = (5, Stalls::from([(0, 1), (1, 2), (2, 3)]));
    cluster.limits = vec![Limit { tasks: 0, cpus: 0, memory: 0 }];
    cluster.waiting = vec![task(4, 0), timed(10), Task { user: 1, limits: vec![0], ..timed(10) }];
    assert_eq!(started(&cluster.step()), [1]);
    assert_eq!(cluster.stalls, Stalls::from([(0, 1)]));
}

#[test]
fn an_overdue_task_keeps_the_room_that_is_made_for_it() {
    let mut cluster = Cluster::new(2, 2, 4);
    (0..2).for_each(|node| cluster.run(node, movable(1, 1, 0)));
    cluster.usage.add(0, 1e12, 0);
    (cluster.now_ms, cluster.stalls) = (OVERDUE_MS, Stalls::from([(0, 0)]));
    cluster.waiting = vec![task(2, 1), Task { user: 1, count: 9, ..task(1, 0) }];
    assert_eq!(cluster.step().moves.len(), 1);
    assert!(cluster.step().starts.is_empty());
    cluster.pass(u64::MAX);
    assert_eq!(started(&cluster.step()), [0]);
}

#[test]
fn tasks_that_room_would_not_help_block_nobody() {
    let mut cluster = Cluster::new(1, 4, 4);
    cluster.nodes[0].outside.cpus = 1;
    cluster.limits = vec![Limit { tasks: 1, cpus: 9, memory: 0 }];
    cluster.waiting =
        vec![task(5, 0), Task { count: 3, limits: vec![0], ..task(1, 0) }, task(4, 0), task(2, 0)];
    assert_eq!(cluster.step().waits, [Some(Wait::Nodes), Some(Wait::Limit), Some(Wait::Room(None)), None]);
}

#[test]
fn ranks_take_few_nodes_by_best_fit() {
    let nodes = Cluster::new(4, 8, 8).nodes;
    let room = [8, 3, 8, 2].map(|cpus| Amount { cpus, ..nodes[0].total });
    let placed = |shape: Shape| {
        let shares =
            place(&Shape { cpus_per_rank: 1, ..shape }, &nodes, &room, &[true; 4]).unwrap_or_default();
        shares.iter().map(|share| (share.node, share.ranks)).collect::<Vec<_>>()
    };
    let ranks = |ranks| Shape { ranks: Some(ranks), ..Shape::default() };
    assert_eq!(placed(ranks(3)), [(1, 3)]);
    assert_eq!(placed(ranks(10)), [(0, 8), (3, 2)]);
    assert_eq!(placed(Shape { nodes: Some((2, 2)), ..ranks(4) }), [(1, 3), (3, 1)]);
    assert_eq!(placed(Shape { nodes: Some((1, 2)), ..ranks(17) }), []);
    assert_eq!(placed(Shape { is_exclusive: true, ..ranks(1) }), [(0, 1)]);
    assert_eq!(placed(Shape { memory_per_cpu: 2 * GIB, ..ranks(8) }), [(0, 4), (2, 4)]);
    let each = Shape { nodes: Some((2, 4)), ranks_per_node: Some(3), ..Shape::default() };
    assert_eq!(placed(each), [(0, 3), (1, 3), (2, 3)]);
}

#[test]
fn backfill_ends_before_the_first_task_has_room() {
    let mut cluster = Cluster::new(1, 4, 4);
    let timed = |ms| Task { time_ms: Some(ms), ..task(1, 0) };
    cluster.run(0, timed(1000));
    cluster.waiting = vec![task(4, 0), timed(1001), task(1, 0), timed(1000)];
    assert_eq!(
        cluster.step().waits,
        [Some(Wait::Room(Some(1000))), Some(Wait::Order), Some(Wait::Order), None]
    );
}

#[test]
fn without_time_limits_only_nodes_that_the_first_cannot_use_are_backfilled() {
    let mut cluster = Cluster::new(2, 4, 4);
    cluster.nodes[1].total.cpus = 2;
    cluster.run(0, task(1, 0));
    cluster.waiting = vec![task(4, 0), Task { count: 100, ..task(1, 0) }];
    assert_eq!(cluster.step().starts.iter().map(|start| start.1[0].node).collect::<Vec<_>>(), [1, 1]);
}

#[test]
fn the_smallest_task_moves_and_its_room_is_kept() {
    let mut cluster = Cluster::new(3, 2, 4);
    [3, 1, 2].into_iter().enumerate().for_each(|(node, used)| cluster.run(node, movable(1, 1, used << 20)));
    cluster.waiting = vec![task(2, 1), Task { count: 9, ..task(1, 0) }];
    assert_eq!(cluster.step().moves, [(1, 0)]);
    let meanwhile = cluster.step();
    assert!(meanwhile.moves.is_empty() && meanwhile.starts.is_empty());
    cluster.pass(u64::MAX);
    assert_eq!(started(&cluster.step()), [0]);
}

#[test]
fn nothing_moves_if_waiting_is_faster() {
    let mut cluster = Cluster::new(2, 2, 4);
    cluster.run(0, movable(1, 1, GIB));
    cluster.run(1, Task { time_ms: Some(1000), ..movable(1, 1, GIB) });
    cluster.waiting = vec![task(2, 1)];
    let Plan { moves, waits, .. } = cluster.step();
    assert_eq!((moves, waits), (vec![], vec![Some(Wait::Room(Some(1000)))]));
}

#[test]
fn an_urgent_task_parks_the_cheapest_and_only_if_that_helps() {
    let mut cluster = Cluster::new(3, 2, 4);
    [3, 1, 2].into_iter().enumerate().for_each(|(node, used)| cluster.run(node, movable(2, 3, used << 20)));
    cluster.running[0].is_urgent = true;
    let urgent = Task { is_urgent: true, ..task(2, 3) };
    cluster.waiting = vec![Task { shape: Shape { ranks: Some(3), ..urgent.shape }, ..urgent.clone() }];
    assert!(cluster.step().parks.is_empty());
    cluster.waiting = vec![urgent];
    assert_eq!(cluster.step().parks, [1]);
    assert!(cluster.step().parks.is_empty());
    cluster.pass(u64::MAX);
    assert_eq!(cluster.step().waits, [Some(Wait::Room(None)), None]);
}

#[test]
fn a_task_grows_in_place_or_the_cheaper_one_moves() {
    let mut cluster = Cluster::new(2, 2, 8);
    cluster.run(0, movable(1, 3, 2 * GIB));
    cluster.run(0, movable(1, 4, GIB));
    let grown = |cluster: &Cluster, gib| cluster.with_view(|view| grow(view, 0, 0, gib * GIB));
    assert_eq!([1, 2, 6].map(|gib| grown(&cluster, gib)), [Growth::Here, Growth::Move(1, 1), Growth::Never]);
    cluster.running[1].can_move = false;
    assert_eq!(grown(&cluster, 2), Growth::Move(0, 1));
    cluster.running[1].leaving_ms = Some(1);
    assert_eq!(grown(&cluster, 2), Growth::Later);
    cluster.limits = vec![Limit { tasks: 1, cpus: 1, memory: 3 * GIB }];
    cluster.running[0].limits = vec![0];
    assert_eq!(grown(&cluster, 1), Growth::Never);
}

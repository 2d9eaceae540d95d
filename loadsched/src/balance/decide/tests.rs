use super::*;
use crate::{Node, UnderWay, place};

fn node(name: &str, cpus: f64, runnable: f64) -> Node {
    Node {
        name: name.into(),
        cpus,
        runnable,
        mem_total_bytes: 4 << 30,
        mem_available_bytes: 3 << 30,
        age_ms: 300,
        ..Node::default()
    }
}

fn process(pid: i32) -> Process {
    Process {
        pid,
        node: 0,
        demand: 1.0,
        mem_bytes: 10 << 20,
        cpu_ms: 3000,
        age_ms: 10_000,
        ..Process::default()
    }
}

/// A cluster without a home, with so many equal processes on its first node.
fn homeless(nodes: Vec<Node>, processes: i32) -> Cluster {
    Cluster { nodes, processes: (1..=processes).map(process).collect(), ..Cluster::default() }
}

/// Carries out every decision and decides again, until no process moves.
fn settle(mut cluster: Cluster, settings: &Settings) -> (Cluster, usize) {
    let mut moves = 0;
    for _ in 0..100 {
        let decided = decide(&cluster, settings);
        let before = moves;
        for decision in decided {
            let Action::Move(to) = decision.action else { continue };
            moves += 1;
            let moved = cluster.processes.iter_mut().find(|p| p.pid == decision.pid).expect("known");
            cluster.nodes[moved.node].runnable -= moved.demand;
            cluster.nodes[to].runnable += moved.demand;
            moved.node = to;
        }
        if moves == before {
            return (cluster, moves);
        }
    }
    panic!("it never settles");
}

fn counts(cluster: &Cluster) -> Vec<usize> {
    (0..cluster.nodes.len())
        .map(|n| cluster.processes.iter().filter(|process| process.node == n).count())
        .collect()
}

#[test]
fn eight_jobs_spread_over_three_nodes_and_then_rest() {
    for cpus in [0.5, 0.6, 1.0, 2.0] {
        let cluster = homeless(vec![node("a", cpus, 8.0), node("b", cpus, 0.0), node("c", cpus, 0.0)], 8);
        let (cluster, moves) = settle(cluster, &Settings::default());
        let counts = counts(&cluster);
        assert!(counts.iter().all(|count| (2..=3).contains(count)), "{cpus} CPUs: {counts:?}");
        assert!(moves <= 6, "{moves} moves");
    }
}

#[test]
fn a_parallel_job_goes_to_a_node_with_more_cpus_if_it_can_use_them() {
    let ends_on = |demand: f64, cpus: f64, home_io_bytes_per_sec: u64| {
        let cluster = Cluster {
            nodes: vec![node("a", 4.0, demand), node("b", cpus, 0.0)],
            processes: vec![Process { demand, cpu_ms: 30_000, home_io_bytes_per_sec, ..process(1) }],
            home: Some(0),
            ..Cluster::default()
        };
        settle(cluster, &Settings::default()).0.processes[0].node
    };
    assert_eq!([2.0, 4.0, 8.0, 64.0].map(|cpus| ends_on(16.0, cpus, 0)), [0, 0, 1, 1]);
    assert_eq!(ends_on(4.0, 64.0, 0), 0);
    assert_eq!(ends_on(16.0, 64.0, Settings::default().bytes_per_sec / 3), 0, "the link feeds three threads");
}

#[test]
fn two_on_one_cpu_and_an_idle_node() {
    let cluster = homeless(vec![node("a", 1.0, 2.0), node("b", 1.0, 0.0)], 2);
    assert_eq!(counts(&settle(cluster, &Settings::default()).0), [1, 1]);
}

#[test]
fn a_faster_node_gets_more() {
    let mut fast = node("fast", 1.0, 0.0);
    fast.speed = 3.0;
    let cluster = homeless(vec![node("slow", 1.0, 8.0), fast], 8);
    let counts = counts(&settle(cluster, &Settings::default()).0);
    assert!(counts[1] > counts[0], "{counts:?}");
}

#[test]
fn who_may_not_move_is_told_why() {
    let mut cluster = homeless(vec![node("a", 1.0, 4.0), node("b", 1.0, 0.0)], 1);
    let settings = Settings::default();
    let reason = |cluster: &Cluster| {
        let decision = decide(cluster, &settings).remove(0);
        assert_eq!(decision.action, Action::Stay, "{decision:?}");
        decision.explain(cluster)
    };
    cluster.processes[0].held = Some("it is pinned".into());
    assert_eq!(reason(&cluster), "it is pinned");
    cluster.processes[0] = Process { resident_ms: Some(100), ..process(1) };
    assert!(reason(&cluster).contains("moved less than 3000 ms"));
    cluster.processes[0] = Process { resident_ms: Some(5000), last_move_ms: 800, ..process(1) };
    assert!(reason(&cluster).contains("moved less than 8000 ms"), "a dear move has to pay first");
    cluster.processes[0] = Process { demand: 0.1, ..process(1) };
    assert!(reason(&cluster).contains("hardly runs"));
    cluster.processes[0] = Process { allowed: vec![0], ..process(1) };
    assert!(reason(&cluster).contains("no other node"));
    cluster.processes[0] = Process { mem_bytes: 4 << 30, ..process(1) };
    assert!(reason(&cluster).contains("no other node"), "it does not fit there");
    cluster.processes[0] = process(1);
    cluster.nodes[1].blocked = true;
    assert!(reason(&cluster).contains("no other node"));
    cluster.nodes[1] = Node { age_ms: 60_000, ..node("b", 1.0, 0.0) };
    assert!(reason(&cluster).contains("no other node"), "nothing was heard of it for long");
    cluster.nodes[1] = node("b", 1.0, 3.0);
    assert!(reason(&cluster).contains("hardly better"));
    cluster.nodes[0].stay = true;
    assert!(reason(&cluster).contains("stay"));
}

#[test]
fn what_is_under_way_counts_already() {
    let under_way = |arrived_ms| UnderWay { from: 0, to: 1, demand: 1.0, arrived_ms, ..UnderWay::default() };
    let mut cluster = homeless(vec![node("a", 1.0, 2.0), node("b", 1.0, 0.0)], 1);
    let settings = Settings::default();
    assert_eq!(decide(&cluster, &settings)[0].action, Action::Move(1));
    for arrived in [None, Some(0), Some(1000)] {
        cluster.under_way = vec![under_way(arrived)];
        assert_eq!(decide(&cluster, &settings)[0].action, Action::Stay, "{arrived:?}");
    }
    cluster.under_way = vec![under_way(Some(20_000))];
    assert_eq!(decide(&cluster, &settings)[0].action, Action::Move(1), "the averages show it by now");
}

#[test]
fn processes_that_have_left_at_their_start_are_rivals_on_their_node() {
    let mut cluster = two(2.0, 0.0);
    (cluster.nodes[0].work_left_ms, cluster.nodes[1].work_left_ms) = (Some(2000.0), Some(0.0));
    cluster.processes[0].cpu_ms = 100;
    cluster.under_way =
        vec![
            UnderWay { from: usize::MAX, to: 1, demand: 1.0, arrived_ms: Some(100), ..UnderWay::default() };
            2
        ];
    assert_eq!(first(&cluster).0, Action::Stay);
}

#[test]
fn a_process_must_outlast_its_transfer() {
    for (cpu_ms, wanted) in [(20_000, Reason::TooFar), (200_000, Reason::Cheaper)] {
        let mut cluster = two(2.0, 0.0);
        cluster.nodes[1].link_bytes_per_sec = Some(10 << 20);
        cluster.processes[0] = Process { cpu_ms, mem_bytes: 1 << 30, ..process(1) };
        assert_eq!(decide(&cluster, &Settings::default())[0].reason, wanted);
    }
}

#[test]
fn memory_goes_before_load() {
    let mut full = node("full", 4.0, 0.0);
    full.mem_available_bytes = 100 << 20;
    let cluster = Cluster {
        nodes: vec![full, node("empty", 1.0, 3.0)],
        processes: vec![
            Process { mem_bytes: 50 << 20, ..process(1) },
            Process { mem_bytes: 200 << 20, ..process(2) },
            Process { mem_bytes: 900 << 20, ..process(3) },
        ],
        ..Cluster::default()
    };
    let moved: Vec<i32> = decide(&cluster, &Settings::default())
        .into_iter()
        .filter(|decision| decision.action == Action::Move(1))
        .map(|decision| decision.pid)
        .collect();
    assert_eq!(moved, [2], "the smallest that clears the deficit of some 105 MiB");
}

#[test]
fn a_member_leaves_for_memory_before_its_whole_family() {
    let mut cluster = two(1.0, 0.0);
    cluster.nodes[0].mem_available_bytes = 100 << 20;
    cluster.processes = vec![
        Process { mem_bytes: 150 << 20, is_divisible: true, ..process(1) },
        Process { mem_bytes: 50 << 20, settled: Some("it follows".into()), ..process(2) },
    ];
    let decision = decide(&cluster, &Settings::default())[0];
    assert_eq!((decision.pid, decision.reason), (2, Reason::Memory));
}

#[test]
fn a_process_leaves_an_idle_home_that_is_not_among_its_nodes() {
    let mut cluster = Cluster { home: Some(0), ..two(1.0, 2.0) };
    assert_eq!(first(&cluster).0, Action::Stay);
    cluster.processes[0].allowed = vec![1];
    assert_eq!(first(&cluster).0, Action::Move(1));
}

#[test]
fn a_guest_on_its_way_counts_for_the_limit() {
    let mut cluster = two(8.0, 0.0);
    cluster.under_way.push(UnderWay { from: 0, to: 1, demand: 1.0, ..UnderWay::default() });
    for (most, wanted) in [(2, Action::Move(1)), (1, Action::Stay)] {
        cluster.nodes[1].max_guests = Some(most);
        assert_eq!(first(&cluster).0, wanted);
    }
}

#[test]
fn who_is_settled_leaves_for_memory_only() {
    let mut cluster = two(4.0, 0.0);
    cluster.processes[0].settled = Some("the balancer is off".into());
    assert_eq!(first(&cluster), (Action::Stay, "the balancer is off".into()));
    (cluster.nodes[0].mem_available_bytes, cluster.processes[0].mem_bytes) = (1 << 20, 100 << 20);
    assert_eq!(first(&cluster).0, Action::Move(1));
    cluster.processes[0].held = Some("it is pinned".into());
    assert_eq!(first(&cluster), (Action::Stay, "it is pinned".into()));
}

#[test]
fn who_has_moved_for_nothing_stays_longer() {
    let mut cluster = two(4.0, 0.0);
    cluster.processes[0].resident_ms = Some(10_000);
    assert_eq!(first(&cluster).0, Action::Move(1));
    cluster.processes[0].stay_ms = 15_000;
    for kept in [None, Some(0.5)] {
        cluster.nodes[1].kept_promise = kept;
        let (action, why) = first(&cluster);
        assert!(action == Action::Stay && why.contains("15.0 s ago, and gained nothing"), "{why}");
    }
    cluster.nodes[1].kept_promise = Some(1.0);
    assert_eq!(first(&cluster).0, Action::Move(1), "a CPU of its own where nobody was disappointed");
}

#[test]
fn placement_takes_the_emptiest_and_equals_share() {
    let mut cluster = homeless(vec![node("a", 1.0, 1.0), node("b", 1.0, 0.0), node("c", 1.0, 0.0)], 0);
    let settings = Settings::default();
    let mut seen = std::collections::BTreeSet::new();
    for dice in 0..6 {
        cluster.dice = dice;
        seen.extend(place(&cluster, &settings, &process(1)).map(|placement| placement.node));
    }
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), [1, 2]);
    cluster.nodes.truncate(1);
    assert_eq!(place(&cluster, &settings, &process(1)).map(|placement| placement.node), Some(0));
}

#[test]
fn absurd_figures_do_no_harm() {
    let mut bad = node("bad", f64::NAN, f64::INFINITY);
    bad.speed = 0.0;
    bad.mem_total_bytes = 0;
    bad.mem_available_bytes = u64::MAX;
    let cluster = Cluster {
        nodes: vec![bad, node("b", 0.0, -5.0)],
        processes: vec![
            process(1),
            Process { node: 77, ..process(2) },
            Process { demand: f64::NAN, ..process(3) },
        ],
        under_way: vec![UnderWay { from: 9, to: 12, demand: f64::NAN, mem_bytes: 1, ..UnderWay::default() }],
        dice: u64::MAX,
        ..Cluster::default()
    };
    assert_eq!(decide(&cluster, &Settings::default()).len(), 2);
    assert_eq!(decide(&Cluster::default(), &Settings::default()), []);
}

fn two(a: f64, b: f64) -> Cluster {
    Cluster {
        nodes: vec![node("a", 1.0, a), node("b", 1.0, b)],
        processes: vec![Process { cpu_ms: 60_000, ..process(1) }],
        home: Some(0),
        ..Cluster::default()
    }
}

fn first(cluster: &Cluster) -> (Action, String) {
    let decision = decide(cluster, &Settings::default()).remove(0);
    (decision.action, decision.explain(cluster))
}

#[test]
fn dead_lying_and_silent_nodes_neither_attract_nor_repel() {
    let good = two(3.0, 0.0).nodes.remove(1);
    let wrong = [
        Node { up: false, ..good.clone() },
        Node { age_ms: 60_000, ..good.clone() },
        Node { cpus: 1e9, ..good.clone() },
        Node { speed: f64::INFINITY, ..good.clone() },
        Node { runnable: -50.0, ..good.clone() },
        Node { mem_available_bytes: u64::MAX, ..good.clone() },
        Node { mem_total_bytes: 0, mem_available_bytes: 0, ..good.clone() },
    ];
    for wrong in wrong {
        // No process goes to the wrong node.
        let mut cluster = two(3.0, 0.0);
        cluster.nodes[1] = wrong.clone();
        assert_eq!(first(&cluster).0, Action::Stay, "{wrong:?}");
        // A good node beside it gets the process.
        cluster.nodes.push(node("c", 1.0, 0.0));
        assert_eq!(first(&cluster).0, Action::Move(2), "{wrong:?}");
        // No process flees from the wrong node either.
        cluster.processes[0].node = 1;
        assert_eq!(first(&cluster).0, Action::Stay, "{wrong:?}");
        assert_eq!(place(&cluster, &Settings::default(), &process(9)).expect("known").node, 2);
    }
}

#[test]
fn who_does_not_keep_its_promises_is_not_believed() {
    let mut cluster = two(2.0, 0.0);
    assert_eq!(first(&cluster).0, Action::Move(1));
    cluster.nodes[1].kept_promise = Some(0.2);
    assert_eq!(first(&cluster).0, Action::Stay);
}

#[test]
fn limits_of_nodes_are_kept() {
    let limits: [fn(&mut Cluster); 7] = [
        |cluster| cluster.processes[0].io_bound = true,
        |cluster| cluster.nodes[1].draining = true,
        |cluster| cluster.nodes[1].reserved = true,
        |cluster| (cluster.nodes[1].guests, cluster.nodes[1].max_guests) = (3, Some(3)),
        |cluster| cluster.nodes[1].max_guest_mem_bytes = Some(1 << 20),
        |cluster| cluster.processes[0].classes = vec!["gpu".into()],
        |cluster| cluster.processes[0].terminal_ms = Some(500),
    ];
    for (index, limit) in limits.into_iter().enumerate() {
        let mut cluster = two(3.0, 0.0);
        assert_eq!(first(&cluster).0, Action::Move(1));
        limit(&mut cluster);
        assert_eq!(first(&cluster).0, Action::Stay, "limit {index}");
    }
    let mut cluster = two(3.0, 0.0);
    cluster.nodes[1].reserved = true;
    cluster.processes[0].allowed = vec![1];
    assert_eq!(first(&cluster).0, Action::Move(1), "named, it may be used");
}

#[test]
fn guests_that_yield_get_what_the_owner_leaves() {
    let mut cluster = two(2.0, 1.0);
    cluster.nodes.push(node("c", 1.0, 1.0));
    (cluster.nodes[1].guests_yield, cluster.nodes[2].guests_yield) = (true, true);
    // On `c` the load is a guest's, on `b` the owner's.
    cluster.nodes[2].guest_runnable = 1.0;
    let placement = place(&cluster, &Settings::default(), &process(9)).expect("known");
    let cost = |node| placement.candidates.iter().find(|c| c.node == node).expect("looked at").cost_ms;
    assert!(cost(1) > 5.0 * cost(2), "{placement:?}");
}

#[test]
fn files_at_home_draw_a_process_there() {
    let mut cluster = two(0.2, 0.2);
    cluster.processes[0] = Process {
        node: 1,
        demand: 0.2,
        home_calls_per_sec: 5000.0,
        home_io_bytes_per_sec: 100 << 20,
        cpu_ms: 60_000,
        ..process(1)
    };
    let (action, reason) = first(&cluster);
    assert_eq!(action, Action::Move(0), "{reason}");
    assert!(reason.contains("files"), "{reason}");
    cluster.processes[0].node = 0;
    cluster.nodes[0].runnable = 1.4;
    assert_eq!(first(&cluster).0, Action::Stay, "a little load does not drive it away from them");
}

#[test]
fn a_small_difference_has_to_last() {
    let mut cluster = two(9.0, 7.0);
    for node in &mut cluster.nodes {
        (node.cpus, node.steady_runnable) = (8.0, Some(8.0));
    }
    let (action, reason) = first(&cluster);
    assert_eq!(action, Action::Stay, "{reason}");
    assert!(reason.contains("not for long enough"), "{reason}");
    (cluster.nodes[0].steady_runnable, cluster.nodes[1].steady_runnable) = (Some(9.0), Some(7.0));
    assert_eq!(first(&cluster).0, Action::Move(1));
}

#[test]
fn jobs_take_turns_on_the_faster_cpu() {
    let mut cluster = two(1.0, 1.0);
    cluster.nodes[1].speed = 2.0;
    let job = |pid, node, cpu_ms| Process { node, cpu_ms, ..process(pid) };
    cluster.processes = vec![job(1, 0, 60_000), job(2, 1, 120_000)];
    let decisions = decide(&cluster, &Settings::default());
    let moved = |pid| decisions.iter().find(|decision| decision.pid == pid).expect("decided").action;
    assert_eq!((moved(1), moved(2)), (Action::Move(1), Action::Move(0)));
    let all_stay = |cluster: &Cluster| {
        decide(cluster, &Settings::default()).iter().all(|decision| decision.action == Action::Stay)
    };
    let age_ms = std::mem::replace(&mut cluster.processes[1].age_ms, 600_000);
    assert!(all_stay(&cluster), "nothing tells that they need the same");
    (cluster.processes[1].age_ms, cluster.processes[1].cpu_ms) = (age_ms, 62_000);
    assert!(all_stay(&cluster), "not yet");
}

/// Processes by node, each with the CPU time that it is known to need still, s. Each node has one CPU; `speeds` are
/// theirs.
fn known(speeds: &[f64], left_secs: &[&[u64]]) -> Cluster {
    let nodes = speeds.iter().zip(left_secs).map(|(speed, there)| {
        let runnable = there.len() as f64;
        Node { speed: *speed, ..node("n", 1.0, runnable) }
    });
    let all =
        left_secs.iter().enumerate().flat_map(|(node, there)| there.iter().map(move |left| (node, left)));
    let job = |(pid, (node, left)): (i32, (usize, &u64))| Process {
        node,
        expected_cpu_ms: Some(3000 + left * 1000),
        ..process(pid)
    };
    Cluster { nodes: nodes.collect(), processes: (1..).zip(all).map(job).collect(), ..Cluster::default() }
}

#[test]
fn where_lengths_are_known_the_longest_have_the_fastest_cpus() {
    // Neither a move nor an exchange alone gives the longest process a CPU for itself.
    let cluster = known(&[2.0, 1.0, 1.0], &[&[100, 90], &[300], &[]]);
    let (settled, moves) = settle(cluster, &Settings::default());
    let of_longest: Vec<i32> =
        settled.processes.iter().filter(|process| process.node == 0).map(|process| process.pid).collect();
    assert_eq!((of_longest, moves), (vec![3], 3), "{:?}", counts(&settled));
}

#[test]
fn where_lengths_are_known_nobody_slows_the_longest() {
    let cluster = known(&[3.0, 0.5], &[&[300], &[90]]);
    let settings = Settings { haste: 0.0, ..Settings::default() };
    let decisions = decide(&cluster, &settings);
    let short = decisions.iter().find(|decision| decision.pid == 2).expect("decided");
    assert_eq!((short.action, short.reason), (Action::Stay, Reason::AllLater), "{}", short.explain(&cluster));
    let unknown = |process: &Process| Process { expected_cpu_ms: None, ..process.clone() };
    let cluster = Cluster { processes: cluster.processes.iter().map(unknown).collect(), ..cluster };
    let decisions = decide(&cluster, &settings);
    assert!(decisions.iter().any(|decision| decision.action == Action::Move(0)), "{decisions:?}");
}

#[test]
fn nobody_moves_as_long_as_nothing_is_lost() {
    // One of the processes has to wait, but there is time.
    for left in [[100, 100, 100], [100, 100, 50]] {
        let cluster = known(&[1.0, 1.0], &[&left[..1], &left[1..]]);
        let decisions = decide(&cluster, &Settings::default());
        assert!(decisions.iter().all(|decision| decision.action == Action::Stay), "{decisions:?}");
    }
    // There is no time left.
    let cluster = known(&[1.0, 1.0], &[&[50], &[100, 50]]);
    let decisions = decide(&cluster, &Settings::default());
    let moved: Vec<i32> = decisions
        .iter()
        .filter(|decision| decision.action != Action::Stay)
        .map(|decision| decision.pid)
        .collect();
    assert_eq!(moved, [3], "{decisions:?}");
}

#[test]
fn the_one_too_many_is_passed_on() {
    let mut cluster = two(2.0, 1.0);
    let job = |pid, node, cpu_ms| Process { node, cpu_ms, ..process(pid) };
    cluster.processes = vec![job(1, 0, 30_000), job(2, 0, 31_000), job(3, 1, 60_000)];
    let moves = |cluster: &Cluster| {
        let decisions = decide(cluster, &Settings::default());
        let moves = decisions.into_iter().filter(|decision| decision.action != Action::Stay);
        moves.map(|decision| (decision.pid, decision.explain(cluster))).collect::<Vec<_>>()
    };
    let passed = moves(&cluster);
    assert_eq!(passed.len(), 1, "a single move is enough: {passed:?}");
    assert!(passed[0].0 == 2 && passed[0].1.contains("turn of b"), "{passed:?}");
    let age_ms = std::mem::replace(&mut cluster.processes[2].age_ms, 600_000);
    assert_eq!(moves(&cluster), [], "jobs come and go: somebody ends soon");
    (cluster.processes[2].age_ms, cluster.processes[2].cpu_ms) = (age_ms, 31_000);
    assert_eq!(moves(&cluster), [], "they have had nearly the same");
    cluster.processes[2].cpu_ms = 60_000;
    (cluster.nodes[0].runnable, cluster.nodes[1].runnable) = (3.0, 2.0);
    assert_eq!(moves(&cluster), [], "nobody else is made to share");
}

#[test]
fn what_several_nodes_did_not_keep_is_not_expected_of_the_next() {
    let mut cluster = two(1.0, 0.0);
    cluster.nodes.push(node("c", 1.0, 0.0));
    cluster.nodes[0].kept_promise = Some(0.5);
    assert_ne!(first(&cluster).0, Action::Stay, "one alone may be bad");
    cluster.nodes[1].kept_promise = Some(0.5);
    assert_eq!(first(&cluster).0, Action::Stay, "all seem to be");
    cluster.nodes[1].kept_promise = Some(1.0);
    assert_eq!(first(&cluster).0, Action::Move(1), "one is known to be good");
}

#[test]
fn stalls_for_memory_count_even_if_some_is_free() {
    let mut cluster = two(1.0, 1.0);
    cluster.processes[0].mem_bytes = 500 << 20;
    assert_eq!(first(&cluster).0, Action::Stay);
    cluster.nodes[0].psi_memory_pct = Some(40.0);
    let (action, reason) = first(&cluster);
    assert_eq!(action, Action::Move(1));
    assert!(reason.contains("short of memory"), "{reason}");
    cluster.nodes[0].psi_memory_pct = None;
    (cluster.nodes[0].swap_total_bytes, cluster.nodes[0].swap_used_bytes) = (1 << 30, 1 << 30);
    assert_eq!(first(&cluster).0, Action::Stay, "swap space that is full, but nothing lacks");
    cluster.nodes[0].mem_available_bytes = 600 << 20;
    assert_eq!(first(&cluster).0, Action::Move(1), "the end is near");
    (cluster.nodes[0].swap_used_bytes, cluster.nodes[0].mem_available_bytes) = (0, 3 << 30);
    cluster.nodes[0].mem_falls_bytes_per_sec = 800 << 20;
    assert_eq!(first(&cluster).0, Action::Move(1), "it will be short before a move could help");
}

#[test]
fn another_policy_is_tried_on_what_was_seen() {
    let views = [two(2.0, 0.0), two(1.0, 0.0)];
    let lines: Vec<String> =
        views.iter().map(|view| serde_json::to_string(view).expect("plain data")).collect();
    let read: Vec<Cluster> =
        lines.iter().map(|line| serde_json::from_str(line).expect("as written")).collect();
    assert_eq!(read, views);
    let lazy = Settings { min_age_ms: 100_000, ..Settings::default() };
    let replay = crate::replay(&read, &Settings::default(), &lazy);
    assert_eq!((replay.views, replay.moves_before, replay.moves_after), (2, 1, 0));
    assert_eq!((replay.differences.len(), replay.differences[0].view), (1, 0));
    assert!(replay.differences[0].after_reason.contains("younger"));
    let old = r#"{"nodes": [{"name": "a"}], "processes": [{"pid": 7, "peers": [], "wish": null}]}"#;
    let old: Cluster = serde_json::from_str(old).expect("unknown fields are passed over");
    assert_eq!(old.nodes[0].cpus, 1.0, "what is absent has its default");
}

proptest::proptest! {
    /// Whatever the figures are, every process gets a decision, and no process is sent to a node with impossible
    /// figures.
    #[test]
    fn no_figures_do_harm(
        figures in proptest::collection::vec((proptest::num::f64::ANY, proptest::num::f64::ANY, proptest::num::f64::ANY, proptest::num::u64::ANY), 1..6),
        demands in proptest::collection::vec((proptest::num::f64::ANY, proptest::num::u64::ANY, 0_usize..7), 0..6),
    ) {
        let nodes = figures.iter().map(|(cpus, speed, runnable, bytes)| Node {
            cpus: *cpus,
            speed: *speed,
            runnable: *runnable,
            work_left_ms: Some(*runnable),
            mem_total_bytes: *bytes,
            mem_available_bytes: bytes / 2,
            mem_falls_bytes_per_sec: *bytes,
            ..Node::default()
        });
        let processes = demands.iter().map(|(demand, number, node)| Process {
            node: *node,
            demand: *demand,
            cpu_ms: *number,
            mem_bytes: number.rotate_left(9),
            dirty_bytes_per_sec: *number,
            home_io_bytes_per_sec: *number,
            home_calls_per_sec: *demand,
            ..process(1)
        });
        let cluster = Cluster { nodes: nodes.collect(), processes: processes.collect(), home: Some(0), ..Cluster::default() };
        let known = cluster.processes.iter().filter(|process| process.node < cluster.nodes.len()).count();
        let decisions = decide(&cluster, &Settings::default());
        proptest::prop_assert_eq!(decisions.len(), known);
        for decision in decisions {
            let _ = decision.explain(&cluster);
            if let Action::Move(to) = decision.action {
                proptest::prop_assert!(crate::implausible(&cluster.nodes[to]).is_none());
            }
        }
        let _ = crate::evict::evict(&cluster, &Settings::default(), 0, 1000);
    }
}

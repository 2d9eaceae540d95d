//! Three nodes share the same two CPUs, and each claims to have two of its own.

use super::experience::Experience;
use loadsched::{Action, Average, Cluster, MoveOutcomes, Node, Process, Settings, UnderWay, decide};

const CORES: f64 = 2.0;
const SECONDS: u64 = 180;

struct Job {
    node: usize,
    rate: f64,
    cpu_ms: f64,
    moved: Option<u64>,
}

/// A number between -1 and 1 that looks like chance.
fn sway(seed: u64) -> f64 {
    let mixed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    ((mixed ^ (mixed >> 31)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 11) as f64 / (1_u64 << 52) as f64 - 1.0
}

/// The times at which jobs have moved, s, if `count` busy ones start on the first node.
fn moves(count: usize, seed: u64) -> Vec<u64> {
    let (mut experience, mut outcomes, settings) =
        (Experience::default(), MoveOutcomes::default(), Settings::default());
    let mut loads = [(Average::default(), Average::steady()); 3];
    let mut jobs: Vec<Job> =
        (0..count).map(|_| Job { node: 0, rate: 0.0, cpu_ms: 0.0, moved: None }).collect();
    let (mut moves, mut recent) = (Vec::new(), Vec::<(usize, usize, u64)>::new());
    for now in 1..=SECONDS {
        for (index, job) in jobs.iter_mut().enumerate() {
            let gets = (CORES / count as f64).min(1.0) * (1.0 + 0.15 * sway(seed ^ now << 8 ^ index as u64));
            job.rate = if job.rate > 0.0 { (job.rate + gets) / 2.0 } else { gets };
            job.cpu_ms += gets * 1000.0;
        }
        for (node, (load, steady)) in loads.iter_mut().enumerate() {
            let runnable = jobs.iter().filter(|job| job.node == node).count() as f64;
            load.see(runnable, 1.0);
            steady.see(runnable, 1.0);
        }
        for (pid, job) in jobs.iter().enumerate().filter(|(_, job)| now - job.moved.unwrap_or(0) > 5) {
            let promised = (CORES / loads[job.node].0.value().max(1.0)).min(1.0);
            outcomes.looked(pid as i32, job.rate);
            experience.looked(&job.node.to_string(), job.rate / promised);
        }
        let node = |(node, (load, steady)): (usize, &(Average, Average))| Node {
            name: node.to_string(),
            cpus: CORES,
            runnable: load.value(),
            steady_runnable: Some(steady.value()),
            mem_total_bytes: 8 << 30,
            mem_available_bytes: 7 << 30,
            kept_promise: experience.kept_promise(&node.to_string()),
            ..Node::default()
        };
        let process = |(pid, job): (usize, &Job)| Process {
            pid: pid as i32,
            node: job.node,
            demand: 1.0,
            mem_bytes: 4 << 20,
            cpu_ms: job.cpu_ms as u64,
            age_ms: now * 1000,
            resident_ms: job.moved.map(|at| (now - at) * 1000),
            last_move_ms: 60,
            stay_ms: outcomes.stay_ms(pid as i32),
            ..Process::default()
        };
        let under_way = |&(from, to, at): &(usize, usize, u64)| UnderWay {
            from,
            to,
            demand: 1.0,
            arrived_ms: Some((now - at) * 1000),
            ..UnderWay::default()
        };
        let cluster = Cluster {
            nodes: loads.iter().enumerate().map(node).collect(),
            home: Some(0),
            processes: jobs.iter().enumerate().map(process).collect(),
            under_way: recent.iter().map(under_way).collect(),
            dice: seed ^ now,
        };
        for decision in decide(&cluster, &settings) {
            let Action::Move(to) = decision.action else { continue };
            let job = &mut jobs[decision.process];
            outcomes.moved(decision.pid, job.rate, decision.numbers.gain());
            recent.push((job.node, to, now));
            (job.node, job.moved) = (to, Some(now));
            moves.push(now);
        }
    }
    moves
}

#[test]
fn nobody_goes_round_between_nodes_that_share_their_cpus() {
    for (count, seed) in (3..=8).flat_map(|count| (1..=5).map(move |seed| (count, seed))) {
        let moves = moves(count, seed);
        assert!(moves.len() <= count, "{count} jobs, seed {seed}: moved at {moves:?} s");
        assert!(moves.iter().all(|at| *at <= 30), "{count} jobs, seed {seed}: moved at {moves:?} s");
        assert!(!moves.is_empty(), "at first nobody knows");
    }
}

//! Measures the policy and the gossip in a large cluster.

use crate::cluster::Hardware;
use crate::engine::run;
use crate::scenario::Scenario;
use crate::trace::Job;
use crate::world::WARM_US;
use loadsched::{Cluster, Node, Process, Settings, decide};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

/// The results of the measurement.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// Number of nodes.
    pub nodes: usize,
    /// Jobs that were started.
    pub jobs: usize,
    /// Time that was simulated, s.
    pub simulated_secs: f64,
    /// CPU time that the simulation took, s.
    pub took_secs: f64,
    /// Gossip that each node sent, bytes a second with UDP headers.
    pub gossip_bytes_per_node_sec: f64,
    /// Memory that a node needs for each other node that it knows, bytes.
    pub state_bytes_per_known_node: usize,
    /// Number of decisions.
    pub decisions: u64,
    /// Number of moves.
    pub moves: u64,
    /// CPU time of one call of `decide` with all nodes and 1,000 processes, µs.
    pub decide_us: f64,
}

/// Simulates a cluster of so many nodes on which jobs start all the time.
pub fn scale(nodes: usize, seconds: u64, seed: u64, settings: &Settings) -> Report {
    let hardware = Hardware::alike(nodes, 4.0);
    let mut dice = StdRng::seed_from_u64(seed);
    let job = |_| {
        // Some homes start many jobs, most start few.
        let home = (nodes as f64 * dice.random_range(0.0..1.0_f64).powi(2)) as usize;
        Job {
            at_ms: dice.random_range(0..seconds * 1000),
            home: format!("node{}", home.min(nodes - 1) + 1),
            cpu_ms: dice.random_range(5_000..600_000),
            ..Job::default()
        }
    };
    let jobs: Vec<Job> = (0..nodes * 4).map(job).collect();
    let scenario = Scenario::generated(&hardware, &jobs, settings, seed);
    let begun = cpu_secs();
    let outcome = run(Scenario { until_ms: Some(seconds * 1000), ..scenario });
    let took_secs = cpu_secs() - begun;
    let simulated_secs = seconds as f64 + WARM_US as f64 / 1e6;
    Report {
        nodes,
        jobs: jobs.len(),
        simulated_secs,
        took_secs,
        gossip_bytes_per_node_sec: outcome.gossip_bytes as f64 / nodes as f64 / simulated_secs,
        state_bytes_per_known_node: loadsched::gossip::STATE_BYTES,
        decisions: outcome.decisions,
        moves: outcome.moves,
        decide_us: decide_us(nodes, 1000, seed, settings),
    }
}

/// CPU time of this thread, s. Other programs on the machine do not count.
fn cpu_secs() -> f64 {
    let told = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    told.split(' ').next().and_then(|nanos| nanos.parse::<f64>().ok()).map_or(f64::NAN, |nanos| nanos / 1e9)
}

/// CPU time of one call of `decide` that sees all nodes and has to consider every process, µs.
pub fn decide_us(nodes: usize, processes: usize, seed: u64, settings: &Settings) -> f64 {
    let mut dice = StdRng::seed_from_u64(seed);
    let node = |index: usize| Node {
        name: format!("node{index}"),
        cpus: 8.0,
        runnable: dice.random_range(7.0..9.0),
        work_left_ms: Some(1e6),
        longest_left_ms: Some(3e5),
        mem_total_bytes: 16 << 30,
        mem_available_bytes: 12 << 30,
        age_ms: 500,
        ..Node::default()
    };
    let all: Vec<Node> = (0..nodes).map(node).collect();
    let process = |pid: usize| Process {
        pid: pid as i32,
        node: dice.random_range(0..nodes),
        demand: 1.0,
        mem_bytes: 100 << 20,
        cpu_ms: dice.random_range(10_000..1_000_000),
        age_ms: 1_000_000,
        ..Process::default()
    };
    let processes: Vec<Process> = (0..processes).map(process).collect();
    let mut cluster = Cluster { nodes: all, home: Some(0), processes, ..Cluster::default() };
    let (turns, begun) = (200, cpu_secs());
    for turn in 0..turns {
        cluster.dice = turn * 7919;
        std::hint::black_box(decide(&cluster, settings));
    }
    (cpu_secs() - begun) * 1e6 / turns as f64
}

impl Report {
    /// The report as text.
    pub fn table(&self) -> String {
        format!(
            "{} nodes, {} jobs: {:.0} simulated seconds took {:.1} s of one core\n\
             load news: {:.0} bytes a second and node, {} bytes of state per known node\n\
             {} decisions, {} moves\n\
             one decision on 1,000 processes with all nodes in view: {:.0} µs\n",
            self.nodes,
            self.jobs,
            self.simulated_secs,
            self.took_secs,
            self.gossip_bytes_per_node_sec,
            self.state_bytes_per_known_node,
            self.decisions,
            self.moves,
            self.decide_us
        )
    }
}

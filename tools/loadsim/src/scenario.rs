//! The input and the result of a simulation.

use crate::cluster::Hardware;
use crate::trace::{Job, homes};
use anyhow::Result;
use clap::ValueEnum;
use loadsched::Settings;

/// The rule that decides where jobs run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum Rule {
    /// The policy of `loadsched`: placement and moves.
    Policy,
    /// Each job starts on a node chosen by chance, and stays there.
    Random,
    /// Each home's jobs start on the nodes in turn, and stay there.
    RoundRobin,
    /// Each job starts on the node with the least load per CPU at that moment, which is known exactly, and stays there.
    LeastLoaded,
    /// All jobs start at home. Every second, each node compares its load per standard CPU with a few others that it has
    /// heard of. It sends the process with the most CPU time to the least loaded one if the load there, with that
    /// process, would still be below its own.
    #[value(name = "openmosix")]
    OpenMosix,
}

impl Rule {
    /// All rules except the policy.
    pub const RIVALS: [Rule; 4] = [Rule::Random, Rule::RoundRobin, Rule::LeastLoaded, Rule::OpenMosix];
}

/// The knowledge of the daemons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Known {
    /// Daemons know what gossip has told them.
    Gossip,
    /// Daemons know everything at once, and exactly.
    All,
}

/// The input of a simulation.
#[derive(Debug, Clone)]
pub struct Scenario<'a> {
    /// The machines.
    pub hardware: &'a Hardware,
    /// The jobs.
    pub jobs: &'a [Job],
    /// The home of each job, on which it starts unless it is placed elsewhere.
    pub homes: Vec<usize>,
    /// The policy's settings.
    pub settings: &'a Settings,
    /// The rule that decides.
    pub rule: Rule,
    /// The daemons' knowledge of each other.
    pub known: Known,
    /// Noise of the measured loads: each is wrong by up to this part, by a different amount each second.
    pub noise: f64,
    /// Seed of all random numbers.
    pub seed: u64,
    /// Time at which the simulation ends even if jobs still run, ms.
    pub until_ms: Option<u64>,
    /// Whether the load of each node and the reason of each move are recorded.
    pub watched: bool,
    /// Whether jobs start on the best node instead of their home.
    pub placed: bool,
}

impl<'a> Scenario<'a> {
    /// A plain run: the policy decides, on nodes without noise that hear of each other by gossip.
    pub fn new(hardware: &'a Hardware, jobs: &'a [Job], settings: &'a Settings) -> Result<Scenario<'a>> {
        Ok(Scenario {
            hardware,
            jobs,
            homes: homes(jobs, hardware)?,
            settings,
            rule: Rule::Policy,
            known: Known::Gossip,
            noise: 0.0,
            seed: 1,
            until_ms: None,
            watched: false,
            placed: true,
        })
    }

    /// A plain run of jobs that were generated for these machines.
    pub fn generated(
        hardware: &'a Hardware,
        jobs: &'a [Job],
        settings: &'a Settings,
        seed: u64,
    ) -> Scenario<'a> {
        Scenario {
            seed,
            ..Scenario::new(hardware, jobs, settings).expect("generated jobs name existing nodes")
        }
    }
}

/// The result of a simulation.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// Time at which the last job ended, ms.
    pub makespan_ms: f64,
    /// The slowdown of each job that ended: its time ÷ its time alone on the fastest CPU.
    pub slowdowns: Vec<f64>,
    /// Time that each job took, ms; 0: it has not ended.
    pub took_ms: Vec<f64>,

    /// Number of moves that were committed.
    pub moves: u64,
    /// Memory that was sent over the network, bytes.
    pub moved_bytes: f64,
    /// Bytes of all gossip datagrams, with headers.
    pub gossip_bytes: u64,
    /// Number of decisions that the policy made.
    pub decisions: u64,
    /// Number of times that a job had to come home to start a program.
    pub retreats: u64,

    /// CPU time of all processes but foreign ones, and the part of it that was used away from home, ms of a standard CPU.
    pub cpu_ms: (f64, f64),
    /// Each move that was decided: time in ms, number of the job, and reason.
    pub reasons: Vec<(u64, usize, String)>,
    /// The load per CPU of each node, every second: time in ms, and the loads.
    pub watched: Vec<(u64, Vec<f32>)>,
}

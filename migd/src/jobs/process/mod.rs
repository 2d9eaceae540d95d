//! One process of a job. Each of its parts keeps one kind of knowledge.

pub mod children;
mod cpu;
mod demand;
pub mod effort;
mod growth;
mod holds;
mod home_calls;
mod memory;
mod place;
mod program;

pub use self::home_calls::HomeCalls;

use self::children::Children;
use self::cpu::Cpu;
use self::demand::Demand;
use self::effort::Effort;
use self::holds::Holds;
use self::memory::Memory;
use self::place::Place;
use self::program::Program;
use crate::node::processes::Stat;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Instant;

/// The part of a [`Process`] that outlives the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Kept {
    pub pid: i32,
    /// Clock ticks after boot at which it started.
    pub start_time: u64,
    /// The number of the process' job.
    pub job: u64,
    /// The owner's user id.
    pub uid: u32,
    /// Nodes visited, in order, home first.
    pub visited: Vec<String>,
    /// How often the process has moved.
    pub migrations: u32,
    /// The process is pinned to its node.
    pub locked: bool,
    pub last_freeze_ms: Option<f64>,
    /// Cost of the last move, ms: the freeze, and the CPU time of copying.
    #[serde(default)]
    pub last_move_ms: Option<f64>,
    /// CPU time that the process has used away, for `ulimit -t`.
    #[serde(default)]
    pub elsewhere: machine::cpu_limit::Elsewhere,
    /// The limits of control groups with which the process has last left home.
    #[serde(default)]
    pub limits: linux::control_groups::Limits,
}

impl Kept {
    /// The process in a look at `/proc`, unless another one has its PID.
    pub fn find_in<'a>(&self, stats: &'a BTreeMap<i32, Stat>) -> Option<&'a Stat> {
        stats.get(&self.pid).filter(|stat| stat.start_time == self.start_time)
    }
}

/// The time that a move has taken, ms.
#[derive(Debug, Clone, Copy)]
pub struct Took {
    /// Time in which no thread of the process ran.
    pub freeze_ms: f64,
    /// The freeze time, and the CPU time of copying.
    pub cost_ms: f64,
}

/// A process of a job.
#[derive(Debug, Clone)]
pub struct Process {
    /// The part that outlives the daemon.
    pub kept: Kept,
    pub program: Program,
    pub cpu: Cpu,
    pub demand: Demand,
    pub memory: Memory,
    pub place: Place,
    pub holds: Holds,
    pub home_calls: HomeCalls,
    /// The children that the process has waited for while both were at home.
    pub children: Children,
    /// While it is the first process of a subtree that is away: the figures of all of them.
    pub effort: Effort,
    pub(super) user: String,
    pub(super) state: char,
    pub(super) parent: i32,
    pub(super) age_ms: u64,
    pub(super) was_looked_for: bool,
    pub(super) is_starting: bool,
    /// When the last checkpoint of the process' subtree ended, or the process was first seen.
    pub(super) checkpointed: Instant,
    pub(super) is_enclosed: bool,
    leads_terminal: bool,
    terminal_ms: Option<u64>,
}

impl Process {
    pub(super) fn new(kept: Kept, home: &str, user: String, stat: &Stat, command: String) -> Process {
        Process {
            program: Program::new(command, stat.comm.clone()),
            // CPU time that was used on other nodes before this daemon started is not known.
            cpu: Cpu::new(stat.cpu_ms, kept.migrations == 0),
            demand: Demand::new(),
            memory: Memory::new(stat.rss_bytes, stat.common_bytes),
            place: Place::on(home),
            holds: Holds::default(),
            home_calls: HomeCalls::since_start(),
            children: Children::default(),
            effort: Effort::default(),
            kept,
            user,
            state: stat.state,
            parent: stat.parent,
            age_ms: 0,
            was_looked_for: false,
            is_starting: false,
            checkpointed: Instant::now(),
            is_enclosed: false,
            leads_terminal: false,
            terminal_ms: None,
        }
    }

    /// The state, as a letter of `/proc/PID/stat`.
    pub fn state(&self) -> char {
        self.state
    }

    /// The parent at home.
    pub fn parent(&self) -> i32 {
        self.parent
    }

    /// The age at the last look, ms.
    pub fn age_ms(&self) -> u64 {
        self.age_ms
    }

    /// The age, ms. A program may be placed before any look at `/proc` has told that.
    pub fn least_age_ms(&self) -> u64 {
        self.age_ms.max(self.place.moved_at().map_or(0, |at| at.elapsed().as_millis() as u64 + 1))
    }

    /// Whether a look at `/proc` has ended since the process was registered. The first one may have begun before that.
    pub fn was_looked_for(&self) -> bool {
        self.was_looked_for
    }

    /// Whether the process is still `mosrun`, and not yet the program of its job.
    pub fn is_starting(&self) -> bool {
        self.is_starting
    }

    /// Whether its parent keeps namespaces for it, and so cannot move with it.
    pub fn is_enclosed(&self) -> bool {
        self.is_enclosed
    }

    /// Whether the process is the shell in which its user types.
    pub fn leads_terminal(&self) -> bool {
        self.leads_terminal
    }

    /// Time since the terminal last had input while the process was in the foreground, ms.
    pub fn terminal_ms(&self) -> Option<u64> {
        self.terminal_ms
    }

    /// Whether the process was started on the host where it runs. Home hears of such starts and ends only now and then, so they
    /// say nothing of that node's load.
    pub fn started_on_host(&self) -> bool {
        self.place.root().is_some() && self.kept.migrations == 0
    }

    /// CPU time used so far on all nodes, with that of children that have ended, ms of a standard CPU.
    pub fn whole_cpu_ms(&self) -> u64 {
        self.cpu.total_ms().saturating_add(self.children.total_ms)
    }

    /// Takes in what home sees of the process, wherever it runs.
    pub fn observed(&mut self, stat: &Stat, age_ms: u64, terminal_ms: Option<u64>) {
        (self.age_ms, self.terminal_ms) = (age_ms, terminal_ms);
        self.leads_terminal = stat.terminal != 0 && stat.session == stat.pid;
    }

    /// Takes in the `/proc` line of a process at home: the CPU time of its children.
    pub fn looked_at_children(&mut self, stat: &Stat, elapsed_secs: f64) {
        self.cpu.children_used(self.children.looked(stat.children_ms), elapsed_secs);
    }

    /// Takes in the state, and the CPU time used so far on the present node. The memory must have been measured before.
    pub fn measured(&mut self, state: char, cpu_ms: u64, now: Instant) {
        self.state = state;
        let elapsed_ms = self.cpu.ms_since_sample(now);
        if elapsed_ms.is_none_or(|ms| ms >= 200.0) {
            self.cpu.sampled(cpu_ms, now);
            self.memory.follow_growth(elapsed_ms, self.kept.migrations == 0);
        }
    }

    /// Records the arrival on another node, where all counts begin anew. `took` is absent if no move of this daemon is the cause.
    pub(super) fn arrived(&mut self, node: &str, took: Option<Took>, now: Instant) {
        /// The most nodes in [`Kept::visited`].
        const MAX_VISITED: usize = 256;
        self.place.arrived(node, took.is_some(), now);
        self.holds.arrived();
        self.cpu.recount();
        self.demand.recount();
        (self.home_calls, self.effort) = Default::default();
        let kept = &mut self.kept;
        if kept.visited.last().map(String::as_str) != Some(node) && kept.visited.len() < MAX_VISITED {
            kept.visited.push(node.to_string());
        }
        if let Some(took) = took {
            kept.migrations += 1;
            (kept.last_freeze_ms, kept.last_move_ms) = (Some(took.freeze_ms), Some(took.cost_ms));
        }
    }

    /// Gives the process the figures of one that is this old, has used this CPU time, and always wants to run.
    #[cfg(test)]
    pub fn make_busy(&mut self, cpu_ms: u64, age_ms: u64) {
        self.demand.wants(1.0, Instant::now());
        (self.cpu, self.age_ms) = (Cpu::new(cpu_ms, true), age_ms);
    }
}

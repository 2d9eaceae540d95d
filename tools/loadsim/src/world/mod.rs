//! Simulates nodes, processes and links in virtual time.
//!
//! Threads that want to run share CPUs equally, as under the kernel, and none gets more than one CPU. A move copies
//! memory over the link while the process runs on, takes CPU time at both ends, and then freezes the process for a
//! while.

mod relatives;

pub use relatives::take_parts;

use crate::scenario::{Known, Outcome, Rule, Scenario};
use crate::trace::Job;
use loadsched::{Arbiter, Average, Returns};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use relatives::{Kin, relatives};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Time that a move takes beside its bytes while the process runs on (connection, first look), ms.
const PREPARE_MS: f64 = 150.0;
/// Speed of a node that pages all the time, because its processes need more memory than it has.
const PAGING: f64 = 0.1;
/// Interval at which a daemon decides, µs.
pub const TICK_US: u64 = 1_000_000;
/// Delay between an event and the daemon's next decision, µs.
const PAUSE_US: u64 = 300_000;

/// Time for which the daemons are up before the trace begins, µs.
pub const WARM_US: u64 = 10_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    Arrive(u32),
    /// A task on that node ends, or has to go home to start a program. The event is void if the node has changed since.
    Ends(u32, u32),
    Freeze(u32),
    Thaw(u32),
    Tick(u32),
    Wake(u32),
}

/// The present state of a job.
#[derive(Debug, Clone, Default)]
pub struct Task {
    /// The node on which the task runs; `usize::MAX`: not started, standing still in a move, or ended.
    pub node: usize,
    /// CPU time that the task needs still, ms of a standard CPU.
    pub left_ms: f64,
    /// CPU time used, ms of a standard CPU.
    pub used_ms: f64,
    /// Time of the start, µs.
    pub started_us: u64,
    /// Time of the last move, µs.
    pub moved_us: Option<u64>,
    /// Cost of the last move, ms.
    pub move_cost_ms: u64,
    /// The task's move, if one is under way.
    pub flight: Option<Flight>,
    /// Part of the time in which the task wants to run.
    pub demand: f64,
    /// The task has ended.
    pub ended: bool,
    /// The times at which the task needed its home.
    pub returns: Returns,
    /// The tasks that start this one, run beside it, and move with it.
    pub kin: Kin,
    /// CPU time at which the task starts its next program, ms.
    next_start_ms: f64,
}

/// A move under way.
#[derive(Debug, Clone, Copy)]
pub struct Flight {
    /// The node that the task leaves.
    pub from: usize,
    /// The node to which the task goes.
    pub to: usize,
    /// CPUs that the move takes at each end.
    overhead: f64,
    cost_ms: u64,
}

/// The present state of a node.
#[derive(Debug, Default)]
pub struct Host {
    /// Tasks that run on the node.
    pub tasks: Vec<u32>,
    /// Decayed number of threads that want to run.
    pub average: Average,
    /// The same number by the steady average.
    pub steady: Average,
    /// Noise: the measured load is so many times the true one.
    pub sways: f64,
    /// The arbiter that lets one home at a time change the load.
    pub arbiter: Arbiter,

    /// Number of moves under way from or to the node.
    transfers: u32,
    at_us: u64,
    /// Counts the changes of rates; see [`Event::Ends`].
    pub change: u32,
    /// CPUs that the moves take.
    overhead: f64,
    /// Part of a standard CPU that each thread gets.
    pub rate: f64,
    /// Number of busy CPUs.
    busy: f64,
    /// The daemon is about to decide.
    pub woken: bool,
}

/// The state of the whole simulation.
pub struct World<'a> {
    /// The input of the simulation.
    pub scenario: Scenario<'a>,
    /// Present time, µs.
    pub now_us: u64,
    /// All jobs.
    pub tasks: Vec<Task>,
    /// All nodes.
    pub hosts: Vec<Host>,
    /// Source of random numbers.
    pub dice: StdRng,

    /// The results so far.
    pub outcome: Outcome,
    /// Tasks that others have started, of which their daemons have not heard yet.
    pub born: Vec<u32>,
    /// The same for tasks that have ended, each with its node.
    pub gone: Vec<(u32, usize)>,
    pub queue: BinaryHeap<Reverse<(u64, u64, Event)>>,
    sequence: u64,
    pub open: usize,
    fastest: f64,
    /// Part of the nodes' CPUs that really exists, if they share real ones.
    real: f64,
}

impl<'a> World<'a> {
    pub fn new(scenario: Scenario<'a>) -> World<'a> {
        let nodes = scenario.hardware.nodes.len();
        let host = || Host { steady: Average::steady(), sways: 1.0, rate: 1.0, ..Host::default() };
        let task = |(job, kin): (&Job, Kin)| Task {
            node: usize::MAX,
            left_ms: job.cpu_ms as f64,
            demand: 1.0,
            kin,
            next_start_ms: if job.starts_every_ms > 0 { job.starts_every_ms as f64 } else { f64::INFINITY },
            ..Task::default()
        };
        let speeds = scenario.hardware.nodes.iter().map(|node| node.speed * node.cpus.min(1.0));
        let kin = relatives(scenario.jobs, scenario.hardware.most_cpus());
        let mut world = World {
            now_us: 0,
            tasks: scenario.jobs.iter().zip(kin).map(task).collect(),
            hosts: (0..nodes).map(|_| host()).collect(),
            dice: StdRng::seed_from_u64(scenario.seed),

            outcome: Outcome { took_ms: vec![0.0; scenario.jobs.len()], ..Outcome::default() },
            born: Vec::new(),
            gone: Vec::new(),
            queue: BinaryHeap::new(),
            sequence: 0,
            open: scenario.jobs.iter().filter(|job| !job.foreign).count(),
            fastest: speeds.fold(0.0, f64::max),
            real: 1.0,
            scenario,
        };
        for (index, job) in world.scenario.jobs.iter().enumerate().filter(|(_, job)| job.parent.is_none()) {
            world.at(WARM_US + job.at_ms * 1000, Event::Arrive(index as u32));
        }
        for node in 0..nodes {
            let phase = world.dice.random_range(0..TICK_US);
            world.at(phase, Event::Tick(node as u32));
        }
        world
    }

    pub fn at(&mut self, after_us: u64, event: Event) {
        self.sequence += 1;
        self.queue.push(Reverse((self.now_us + after_us, self.sequence, event)));
    }

    /// The memory of these tasks together.
    pub fn mem_bytes(&self, tasks: &[u32]) -> u64 {
        tasks.iter().map(|task| self.scenario.jobs[*task as usize].mem_bytes).sum()
    }

    /// Makes the daemon of a node decide soon.
    pub fn wake(&mut self, node: usize) {
        if !std::mem::replace(&mut self.hosts[node].woken, true) {
            self.at(PAUSE_US, Event::Wake(node as u32));
        }
    }

    /// Lets time pass on a node, up to the present.
    pub fn advance(&mut self, node: usize) {
        let now_ms = self.now_us / 1000;
        let host = &mut self.hosts[node];
        let passed_ms = (self.now_us - host.at_us) as f64 / 1000.0;
        if passed_ms <= 0.0 {
            return;
        }
        host.at_us = self.now_us;
        let mut runnable = 0.0;
        for index in &host.tasks {
            let task = &mut self.tasks[*index as usize];
            let ran_ms = task.demand * host.rate * passed_ms;
            task.left_ms -= ran_ms;
            task.used_ms += ran_ms;
            if !self.scenario.jobs[*index as usize].foreign {
                let is_away = self.scenario.homes[*index as usize] != node;
                self.outcome.cpu_ms.0 += ran_ms;
                self.outcome.cpu_ms.1 += if is_away { ran_ms } else { 0.0 };
            }
            // Away from home, the task has to be brought home first, which is an event of its own.
            if task.used_ms >= task.next_start_ms && self.scenario.homes[*index as usize] == node {
                task.returns.seen(now_ms);
                task.next_start_ms =
                    task.used_ms + self.scenario.jobs[*index as usize].starts_every_ms as f64;
            }
            runnable += task.demand;
        }
        host.average.see(runnable, passed_ms / 1000.0);
        host.steady.see(runnable * host.sways, passed_ms / 1000.0);
    }

    /// Shares out CPUs again after a task has come or gone: all others on the node change their rates.
    fn share(&mut self, node: usize) {
        self.share_own(node);
        let Some(real_cpus) = self.scenario.hardware.real_cpus else { return };
        let busy: f64 = self.hosts.iter().map(|host| host.busy).sum();
        let real = (real_cpus / busy.max(1e-9)).min(1.0);
        if (real - self.real).abs() > 1e-6 {
            self.real = real;
            for node in 0..self.hosts.len() {
                self.advance(node);
                self.share_own(node);
            }
        }
    }

    /// Shares out the CPUs of one node.
    fn share_own(&mut self, node: usize) {
        let machine = &self.scenario.hardware.nodes[node];
        let link = self.scenario.hardware.link_bytes_per_sec as f64;
        let call_secs = f64::from(self.scenario.hardware.rtt_us + 40) / 1e6;
        let jobs = self.scenario.jobs;
        let cpus = (machine.cpus - self.hosts[node].overhead).max(machine.cpus * 0.1);
        let paging = if self.mem_bytes(&self.hosts[node].tasks) > machine.mem_bytes { PAGING } else { 1.0 };
        let (mut rate, mut busy) = (machine.speed * cpus.min(1.0), 0.0);
        // A task that waits for files wants to run less, the faster it runs. A few iterations are near enough.
        for _ in 0..3 {
            let mut wanted = 0.0;
            for task in &self.hosts[node].tasks {
                let job = &jobs[*task as usize];
                let away = self.scenario.homes[*task as usize] != node;
                let waits = if away {
                    job.home_calls_per_sec * call_secs + job.home_io_bytes_per_sec as f64 / link
                } else {
                    0.0
                };
                let state = &mut self.tasks[*task as usize];
                let demand = if state.kin.waits { 0.0 } else { job.wants / (1.0 + waits * rate) };
                state.demand = demand;
                wanted += demand;
            }
            rate = machine.speed * (cpus / wanted.max(1e-9)).min(1.0) * paging * self.real;
            busy = wanted.min(cpus);
        }
        let host = &mut self.hosts[node];
        (host.rate, host.busy) = (rate, busy);
        host.change += 1;
        let change = host.change;
        let ends = |index: &u32| {
            let task = &self.tasks[*index as usize];
            if task.kin.waits {
                return f64::INFINITY;
            }
            let is_away = self.scenario.homes[*index as usize] != node;
            let until_start_ms = if is_away { task.next_start_ms - task.used_ms } else { f64::INFINITY };
            task.left_ms.min(until_start_ms).max(0.0) / (task.demand * rate)
        };
        let next_ms = self.hosts[node].tasks.iter().map(ends).fold(f64::INFINITY, f64::min);
        if next_ms.is_finite() {
            self.at((next_ms * 1000.0).ceil() as u64, Event::Ends(node as u32, change));
        }
    }

    pub fn start(&mut self, task: u32, node: usize) {
        self.advance(node);
        let now_us = self.now_us;
        let started = &mut self.tasks[task as usize];
        (started.node, started.started_us) = (node, now_us);
        self.hosts[node].tasks.push(task);
        self.share(node);
    }

    /// Brings guests home that have to start another program. They stand still until they are there.
    pub fn retreats(&mut self, node: usize) {
        self.advance(node);
        let due = |index: &u32| {
            let task = &self.tasks[*index as usize];
            let is_away = self.scenario.homes[*index as usize] != node;
            is_away && task.left_ms >= 1e-3 && task.next_start_ms - task.used_ms < 1e-3
        };
        let due: Vec<u32> = self.hosts[node].tasks.iter().copied().filter(due).collect();
        for index in due {
            let home = self.scenario.homes[index as usize];
            // A task that is on its way already makes its call after it has arrived.
            let is_moving = self.tasks[index as usize].flight.is_some();
            if is_moving || !self.carry(index, home) {
                self.tasks[index as usize].next_start_ms += 20.0;
                continue;
            }
            self.outcome.retreats += 1;
            self.hosts[node].tasks.retain(|other| *other != index);
            self.tasks[index as usize].node = usize::MAX;
        }
    }

    /// Ends the tasks on a node that have nothing left to do.
    pub fn end(&mut self, node: usize) {
        self.advance(node);
        let tasks = std::mem::take(&mut self.hosts[node].tasks);
        let is_done = |task: &u32| {
            let state = &self.tasks[*task as usize];
            state.left_ms < 1e-3 && !state.kin.waits
        };
        let (done, rest): (Vec<u32>, Vec<u32>) = tasks.into_iter().partition(is_done);
        self.hosts[node].tasks = rest;
        for task in done {
            self.done(task);
        }
        self.share(node);
    }

    /// Begins a move that a daemon wants, of a task with all that belongs to it. The arbiters of both nodes may refuse it.
    pub fn begin(&mut self, task: u32, to: usize) -> bool {
        let from = self.tasks[task as usize].node;
        if from == usize::MAX || from == to || self.is_moving_near(task) || self.is_scattered(task) {
            return false;
        }
        if self.scenario.known == Known::Gossip && self.scenario.rule == Rule::Policy {
            let (home, now_ms) = (self.scenario.homes[task as usize] as u64, self.now_us / 1000);
            if !self.hosts[to].arbiter.ask(home, now_ms) || !self.hosts[from].arbiter.ask(home, now_ms) {
                return false;
            }
        }
        self.carry(task, to)
    }

    /// Begins to copy the memory of the task, and of those that move with it, to the target, if there is room.
    fn carry(&mut self, task: u32, to: usize) -> bool {
        let (hardware, party) = (self.scenario.hardware, self.party(task));
        let needs = self.mem_bytes(&party);
        let dirty: u64 =
            party.iter().map(|task| self.scenario.jobs[*task as usize].dirty_bytes_per_sec).sum();
        let from = self.tasks[task as usize].node;
        if self.mem_bytes(&self.hosts[to].tasks) + needs > hardware.nodes[to].mem_bytes {
            return false;
        }
        let others = self.hosts[from].transfers.max(self.hosts[to].transfers);
        let link = hardware.link_bytes_per_sec as f64 / f64::from(others + 1);
        let again = (dirty as f64 / link).min(0.75);
        let bytes = needs as f64 / (1.0 - again);
        let takes_ms = PREPARE_MS + bytes / link * 1000.0;
        let cpu_ms = PREPARE_MS + bytes / (1u64 << 30) as f64 * hardware.move_cpu_ms_per_gib as f64;
        let flight = Flight {
            from,
            to,
            overhead: cpu_ms / 2.0 / takes_ms,
            cost_ms: cpu_ms as u64 + hardware.freeze_ms,
        };
        self.outcome.moved_bytes += bytes;
        self.tasks[task as usize].flight = Some(flight);
        self.join(task, party);
        self.burden(&flight, 1);
        self.at((takes_ms * 1000.0) as u64, Event::Freeze(task));
        true
    }

    /// Adds the cost of a move to both of its ends, or removes it (`sign`: -1).
    fn burden(&mut self, flight: &Flight, sign: i32) {
        for node in [flight.from, flight.to] {
            self.advance(node);
            let host = &mut self.hosts[node];
            host.overhead = (host.overhead + flight.overhead * f64::from(sign)).max(0.0);
            host.transfers = host.transfers.saturating_add_signed(sign);
            self.share(node);
        }
    }

    pub fn freeze(&mut self, task: u32) {
        let Some(flight) = self.tasks[task as usize].flight else { return };
        self.burden(&flight, -1);
        if self.tasks[task as usize].ended {
            // The task has ended before its move.
            self.tasks[task as usize].flight = None;
            self.part(task);
            return;
        }
        // Processes that were started meanwhile go along.
        self.part(task);
        let party = self.party(task);
        for member in &party {
            self.tasks[*member as usize].node = usize::MAX;
            self.hosts[flight.from].tasks.retain(|other| other != member);
        }
        self.join(task, party);
        self.share(flight.from);
        self.at(self.scenario.hardware.freeze_ms * 1000, Event::Thaw(task));
    }

    pub fn thaw(&mut self, task: u32) -> Option<(usize, usize)> {
        let Flight { from, to, cost_ms, .. } = self.tasks[task as usize].flight.take()?;
        let home = self.scenario.homes[task as usize];
        let first = self.tasks[task as usize].kin.with.unwrap_or(task);
        self.outcome.moves += 1;
        self.advance(to);
        let party = self.part(task);
        for member in &party {
            let thawed = &mut self.tasks[*member as usize];
            (thawed.node, thawed.moved_us) = (to, Some(self.now_us));
            thawed.move_cost_ms = cost_ms;
            thawed.kin.with = (to != home).then_some(first);
            self.hosts[to].tasks.push(*member);
        }
        self.share(to);
        Some((from, to))
    }
}

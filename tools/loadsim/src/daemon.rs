//! A node's daemon in the simulation: it exchanges load by gossip, and decides for the processes of its home.
//!
//! The policy and the gossip are the real ones. The daemon sees its own node as it is, and the others as they last
//! reported.

use crate::rivals;
use crate::scenario::{Known, Rule};
use crate::world::{TICK_US, WARM_US, World, take_parts};
use loadsched::gossip::Gossip;
use loadsched::{Action, Average, Cluster, MoveOutcomes, Node, Process, Reason, UnderWay};
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// A change of load is remembered until even the steady averages surely show it.
const REMEMBERED_US: u64 = 45_000_000;
/// A process whose move was refused is left alone for so long.
const REFUSED_US: u64 = 3_000_000;
/// In clusters with more nodes than this, a view has only fresh reports.
const SMALL: usize = 256;
/// Greatest age of a fresh report, ms. Some fifty nodes have one, which is enough to find an idle node.
const FRESH_MS: u64 = 2000;
/// Usual number of nodes in a view.
const VIEW: usize = 96;
/// One datagram in so many is lost.
const LOST: u32 = 100;

/// The rate of a process counts after it has been on its node for so long.
const SETTLED_US: u64 = 5_000_000;
/// A node that gives less than this part of the promised CPU time has broken its promise.
const BROKEN: f64 = 0.75;
/// Weight of one look in an average, s.
const LOOK_SECS: f64 = 0.1;

/// One node's daemon.
#[derive(Debug)]
pub struct Daemon {
    node: usize,
    gossip: Gossip,
    /// Changes of load that the averages do not show yet, each with its time, µs.
    recent: Vec<(UnderWay, u64)>,
    /// Tasks whose home is this node.
    own: Vec<u32>,
    refused: Vec<(u32, u64)>,
    /// Part of the promised CPU time that this home's tasks got on each node.
    kept: BTreeMap<usize, Average>,
    /// The outcomes of past moves.
    outcomes: MoveOutcomes,
    /// For each task on the move: its rate of a standard CPU, and the promised factor.
    hoped: BTreeMap<u32, (f64, f64)>,
    /// Tasks that have come home to part, and may leave at once.
    parts: BTreeSet<u32>,
    /// Counter for the rule that uses all nodes in turn.
    turn: usize,
}

/// The address of a node.
pub fn address(node: usize) -> SocketAddr {
    let node = node as u32;
    SocketAddr::from(([10, (node >> 16) as u8, (node >> 8) as u8, node as u8], 4660))
}

fn number(address: SocketAddr) -> usize {
    match address.ip() {
        IpAddr::V4(ip) => (u32::from(ip) & 0xff_ffff) as usize,
        IpAddr::V6(_) => usize::MAX,
    }
}

/// Everything that a daemon does each second.
pub fn tick(daemons: &mut [Daemon], addresses: &[SocketAddr], world: &mut World, node: usize) {
    world.advance(node);
    let noise = world.scenario.noise;
    if noise > 0.0 {
        world.hosts[node].sways = world.dice.random_range(1.0 - noise..=1.0 + noise);
    }
    let rule = world.scenario.rule;
    if matches!(rule, Rule::Policy | Rule::OpenMosix) {
        if world.scenario.known == Known::Gossip {
            tell(daemons, addresses, world, node);
        }
        match rule {
            Rule::OpenMosix => daemons[node].as_openmosix(world),
            _ => {
                daemons[node].learn(world);
                daemons[node].decide(world);
            }
        }
    }
    if world.scenario.watched && node == 0 {
        let machines = world.scenario.hardware.nodes.iter();
        let loads =
            machines.zip(&world.hosts).map(|(machine, host)| (host.tasks.len() as f64 / machine.cpus) as f32);
        let loads = loads.collect();
        world.outcome.watched.push((world.now_us.saturating_sub(WARM_US) / 1000, loads));
    }
}

fn tell(daemons: &mut [Daemon], addresses: &[SocketAddr], world: &mut World, node: usize) {
    let now_ms = world.now_us / 1000;
    let own = seen(world, node);
    let random = world.dice.random();
    let datagrams = daemons[node].gossip.tick(now_ms, &own, addresses, random);
    for datagram in datagrams {
        world.outcome.gossip_bytes += datagram.bytes.len() as u64 + 28;
        if world.dice.random_range(0..LOST) > 0 {
            // A datagram that cannot be understood is ignored.
            let _ = daemons[number(datagram.to)].gossip.receive(now_ms, &datagram.bytes);
        }
    }
}

/// CPU time that a daemon expects a process to need still, ms.
fn left_ms(world: &World, task: u32) -> f64 {
    let process = Process {
        cpu_ms: world.tasks[task as usize].used_ms as u64,
        expected_cpu_ms: world.scenario.jobs[task as usize].expected_cpu_ms,
        ..Process::default()
    };
    process.left_ms()
}

/// The true figures of a node.
fn seen(world: &World, node: usize) -> Node {
    let (machine, host) = (&world.scenario.hardware.nodes[node], &world.hosts[node]);
    let left = host.tasks.iter().map(|task| left_ms(world, *task));
    let foreign = host.tasks.iter().filter(|task| world.scenario.homes[**task as usize] != node).count();
    Node {
        cpus: machine.cpus,
        speed: machine.speed,
        runnable: host.average.value() * host.sways,
        steady_runnable: Some(host.steady.value()),
        work_left_ms: Some(left.clone().sum()),
        longest_left_ms: Some(left.fold(0.0, f64::max)),
        guests: foreign as u32,
        mem_total_bytes: machine.mem_bytes,
        mem_available_bytes: machine.mem_bytes.saturating_sub(world.mem_bytes(&host.tasks)),
        link_bytes_per_sec: Some(world.scenario.hardware.link_bytes_per_sec),
        rtt_us: Some(world.scenario.hardware.rtt_us),
        ..Node::default()
    }
}

/// The input of the policy, with the nodes' numbers in the simulation. A task's number is its PID.
struct View {
    cluster: Cluster,
    numbers: Vec<usize>,
}

impl Daemon {
    /// The daemon of one node.
    pub fn new(node: usize) -> Daemon {
        Daemon {
            node,
            gossip: Gossip::new(address(node), 0),
            recent: Vec::new(),
            own: Vec::new(),
            refused: Vec::new(),
            kept: BTreeMap::new(),
            outcomes: MoveOutcomes::default(),
            hoped: BTreeMap::new(),
            parts: BTreeSet::new(),
            turn: node,
        }
    }

    fn remember(&mut self, world: &World, task: u32, from: usize, to: usize) {
        self.recent.push((UnderWay { demand: 1.0, ..under_way(world, task, from, to) }, world.now_us));
    }

    /// Records the start of a task whose home is here.
    pub fn started(&mut self, world: &World, task: u32, to: usize) {
        self.own.push(task);
        self.remember(world, task, usize::MAX, to);
    }

    /// Records the end of a task whose home is here.
    pub fn ended(&mut self, world: &World, task: u32, from: usize) {
        self.own.retain(|own| *own != task);
        self.parts.remove(&task);
        self.hoped.remove(&task);
        self.outcomes.keep(|pid| pid != task as i32);
        self.remember(world, task, from, usize::MAX);
    }

    /// Records a move of a task whose home is here.
    pub fn moved(&mut self, world: &World, task: u32, from: usize, to: usize) {
        if let Some((rate, gain)) = self.hoped.remove(&task) {
            self.outcomes.moved(task as i32, rate, gain);
            if from == self.node {
                self.outcomes.left_home(task as i32, rate);
            }
        }
        self.remember(world, task, from, to);
    }

    /// The node on which a job starts.
    pub fn place(&mut self, world: &mut World, task: u32) -> usize {
        match world.scenario.rule {
            Rule::Policy => {
                let view = self.view(world);
                let process = self.process(world, task, &view.numbers, self.node);
                let placement = loadsched::place(&view.cluster, world.scenario.settings, &process);
                placement.map_or(self.node, |placement| view.numbers[placement.node])
            }
            rule => rivals::place(rule, &mut self.turn, world, self.node, task),
        }
    }

    /// Lets the policy decide on the tasks of this home, and carries out the moves.
    pub fn decide(&mut self, world: &mut World) {
        if world.scenario.rule != Rule::Policy || self.own.is_empty() {
            return;
        }
        world.advance(self.node);
        let mut view = self.view(world);
        let decisions = loadsched::decide(&view.cluster, world.scenario.settings);
        world.outcome.decisions += decisions.len() as u64;
        for decision in decisions {
            let Action::Move(to) = decision.action else { continue };
            let task = decision.pid as u32;
            if world.scenario.watched {
                for (node, number) in view.cluster.nodes.iter_mut().zip(&view.numbers) {
                    node.name.clone_from(&world.scenario.hardware.nodes[*number].name);
                }
                let at_ms = world.now_us.saturating_sub(WARM_US) / 1000;
                let reason = decision.explain(&view.cluster);
                world.outcome.reasons.push((at_ms, task as usize, reason));
            }
            let rate = world.hosts[world.tasks[task as usize].node].rate;
            if decision.reason == Reason::ToItsFiles {
                self.outcomes.gave_up(task as i32, rate * world.tasks[task as usize].demand);
            }
            let party = if let Reason::Parts(_) = decision.reason { world.party(task) } else { Vec::new() };
            if world.begin(task, view.numbers[to]) {
                self.parts.extend(party);
                self.hoped.insert(task, (rate, decision.numbers.gain()));
            } else {
                self.refused.push((task, world.now_us + REFUSED_US));
            }
        }
    }

    /// Looks at the rates of tasks that have settled: whether their moves were worth it, and whether nodes keep their
    /// promises ([`Node::kept_promise`]). The latter matters only if nodes share real CPUs: otherwise they have what
    /// they report.
    fn learn(&mut self, world: &World) {
        self.outcomes.forgive(TICK_US / 1000);
        let shares = world.scenario.hardware.real_cpus.is_some();
        for index in &self.own {
            let task = &world.tasks[*index as usize];
            let since_us = world.now_us - task.moved_us.unwrap_or(task.started_us);
            let Some(host) = world.hosts.get(task.node).filter(|_| since_us > SETTLED_US) else { continue };
            // The share of a single process says nothing about its family.
            if task.kin.is_related() && (task.demand < 0.95 || world.party(*index).len() > 1) {
                continue;
            }
            self.outcomes.looked(*index as i32, host.rate);
            if task.node != self.node && task.demand < 0.9 {
                self.outcomes.looked_away(*index as i32, host.rate * task.demand);
            }
            if !shares {
                continue;
            }
            let machine = &world.scenario.hardware.nodes[task.node];
            let promised = machine.speed * (machine.cpus / host.average.value().max(1.0)).min(1.0);
            let part = host.rate / promised;
            let part = if part >= BROKEN { 1.0 } else { part };
            self.kept.entry(task.node).or_default().see(part, LOOK_SECS);
        }
    }

    fn view(&mut self, world: &mut World) -> View {
        let now_us = world.now_us;
        self.recent.retain(|(_, at_us)| now_us - at_us < REMEMBERED_US);
        self.refused.retain(|(_, until_us)| *until_us > now_us);
        let mut view = View { cluster: Cluster::default(), numbers: Vec::new() };
        view.cluster.dice = world.dice.random();
        view.cluster.home = Some(0);
        match world.scenario.known {
            Known::All => self.see_all(world, &mut view),
            Known::Gossip => self.see_gossip(world, &mut view),
        }
        for (node, number) in view.cluster.nodes.iter_mut().zip(&view.numbers) {
            node.kept_promise = self.kept.get(number).map(|kept| kept.value());
        }
        for task in &self.own {
            let process = self.process(world, *task, &view.numbers, world.tasks[*task as usize].node);
            view.cluster.processes.push(process);
        }
        if self.own.iter().any(|task| world.tasks[*task as usize].kin.parent.is_some()) {
            take_parts(world, &mut view.cluster.processes);
        }
        view
    }

    /// Fills the view with the truth. Moves under way count at their target.
    fn see_all(&self, world: &mut World, view: &mut View) {
        let count = world.hosts.len();
        view.numbers =
            std::iter::once(self.node).chain((0..count).filter(|node| *node != self.node)).collect();
        let mut nodes: Vec<Node> = (0..count).map(|node| seen(world, node)).collect();
        for (node, host) in nodes.iter_mut().zip(&world.hosts) {
            node.runnable = host.tasks.iter().map(|task| world.tasks[*task as usize].demand).sum();
            node.steady_runnable = None;
        }
        let position = |node: usize| if node == self.node { 0 } else { node + usize::from(node < self.node) };
        let flights = (0_u32..).zip(&world.tasks).filter(|(_, task)| !task.ended);
        view.cluster.under_way = flights
            .filter_map(|(index, task)| {
                let flight = task.flight?;
                // A process that stands still in its move is on neither node.
                let from = if task.node == usize::MAX { usize::MAX } else { position(flight.from) };
                Some(under_way(world, index, from, position(flight.to)))
            })
            .collect();
        view.cluster.nodes = view.numbers.iter().map(|node| std::mem::take(&mut nodes[*node])).collect();
    }

    fn see_gossip(&self, world: &mut World, view: &mut View) {
        let now_ms = world.now_us / 1000;
        let newest = if world.hosts.len() > SMALL { FRESH_MS } else { u64::MAX };
        // Nodes are large, and a list that grows is copied again and again.
        view.cluster.nodes.reserve(world.hosts.len().min(VIEW));
        view.cluster.processes.reserve(self.own.len());
        view.numbers.push(self.node);
        view.cluster.nodes.push(seen(world, self.node));
        for (node, report, age_ms) in self.gossip.iter(now_ms, newest) {
            let mut heard = report.node("", age_ms);
            heard.link_bytes_per_sec = Some(world.scenario.hardware.link_bytes_per_sec);
            heard.rtt_us = Some(world.scenario.hardware.rtt_us);
            view.numbers.push(number(node));
            view.cluster.nodes.push(heard);
        }
        for task in &self.own {
            let at = world.tasks[*task as usize].node;
            if at != usize::MAX && !view.numbers.contains(&at) {
                // In a large cluster, gossip mostly has no report of this node. But a host reports to the homes of its
                // guests.
                view.numbers.push(at);
                view.cluster.nodes.push(Node { age_ms: 1000, ..seen(world, at) });
            }
        }
        let position =
            |node: usize| view.numbers.iter().position(|other| *other == node).unwrap_or(usize::MAX);
        for index in &self.own {
            if let Some(flight) = world.tasks[*index as usize].flight {
                let (from, to) = (position(flight.from), position(flight.to));
                view.cluster.under_way.push(under_way(world, *index, from, to));
            }
        }
        for (recent, at_us) in &self.recent {
            view.cluster.under_way.push(UnderWay {
                from: position(recent.from),
                to: position(recent.to),
                arrived_ms: Some((world.now_us - at_us) / 1000),
                ..*recent
            });
        }
    }

    fn process(&self, world: &World, task: u32, numbers: &[usize], at: usize) -> Process {
        let (state, job) = (&world.tasks[task as usize], &world.scenario.jobs[task as usize]);
        let since = |at_us: u64| (world.now_us - at_us) / 1000;
        let refused = self.refused.iter().any(|(refused, _)| *refused == task);
        let started = at != usize::MAX;
        Process {
            pid: task as i32,
            node: numbers.iter().position(|node| *node == at).unwrap_or(usize::MAX),
            demand: state.demand,
            mem_bytes: job.mem_bytes,
            dirty_bytes_per_sec: job.dirty_bytes_per_sec,
            cpu_ms: state.whole_ms() as u64,
            expected_cpu_ms: job.expected_cpu_ms,
            age_ms: if started { since(state.started_us) } else { 0 },
            resident_ms: state.moved_us.map(since).filter(|_| at != self.node || !self.parts.contains(&task)),
            last_move_ms: state.move_cost_ms,
            stay_ms: self.outcomes.stay_ms(task as i32),
            home_io_bytes_per_sec: job.home_io_bytes_per_sec,
            // Away from home, every call is counted.
            home_calls_per_sec: job.home_calls_per_sec * if at == self.node { job.calls_seen } else { 1.0 },
            away_rate: self.outcomes.away_rate(task as i32),
            is_sent: at != self.node,
            away_ms: state.returns.away_ms(world.now_us / 1000),
            held: (state.flight.is_some() || state.kin.moves_with.is_some() || refused).then(String::new),
            ..Process::default()
        }
    }

    /// Applies openMosix's rule; see [`rivals`].
    fn as_openmosix(&mut self, world: &mut World) {
        let now_ms = world.now_us / 1000;
        let mut heard: Vec<(usize, Node)> = match world.scenario.known {
            Known::All => (0..world.hosts.len()).map(|node| (node, seen(world, node))).collect(),
            Known::Gossip => {
                let fresh = self.gossip.iter(now_ms, 5000);
                fresh.map(|(node, report, age_ms)| (number(node), report.node("", age_ms))).collect()
            }
        };
        heard.retain(|(node, _)| *node != self.node);
        if let Some((task, to)) = rivals::openmosix(world, self.node, heard) {
            world.begin(task, to);
        }
    }
}

/// The move of a task, as the policy sees it.
fn under_way(world: &World, task: u32, from: usize, to: usize) -> UnderWay {
    let (demand, mem_bytes) =
        (world.tasks[task as usize].demand, world.scenario.jobs[task as usize].mem_bytes);
    UnderWay { from, to, demand, left_ms: left_ms(world, task) as u64, mem_bytes, arrived_ms: None }
}

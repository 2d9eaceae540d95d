//! A cluster that carries plans out, and checks that they keep within nodes and limits.

use crate::queue::*;

pub const GIB: u64 = 1 << 30;
/// Each move and each park takes so long, ms.
const LEAVING_MS: u64 = 500;

#[derive(Debug, Clone)]
pub struct Task {
    pub user: u32,
    pub count: u64,
    pub shape: Shape,
    pub allowed: Vec<bool>,
    pub time_ms: Option<u64>,
    /// How long it has yet to run, ms.
    pub left_ms: u64,
    pub priority: i32,
    pub is_urgent: bool,
    pub limits: Vec<usize>,
    pub can_move: bool,
    pub can_park: bool,
    pub used_bytes: u64,
    pub shares: Vec<Share>,
    pub ends_at_ms: Option<u64>,
    /// How long it keeps its first share, ms.
    pub leaving_ms: Option<u64>,
}

/// A task of one rank without a time limit.
pub fn task(cpus: u32, gib: u64) -> Task {
    Task {
        user: 0,
        count: 1,
        shape: Shape { cpus_per_rank: cpus, memory_per_node: gib * GIB, ..Shape::default() },
        allowed: vec![true; 1000],
        time_ms: None,
        left_ms: 1_000_000,
        priority: 0,
        is_urgent: false,
        limits: Vec::new(),
        can_move: false,
        can_park: false,
        used_bytes: 0,
        shares: Vec::new(),
        ends_at_ms: None,
        leaving_ms: None,
    }
}

#[derive(Debug, Clone, Default)]
pub struct Cluster {
    pub now_ms: u64,
    pub nodes: Vec<Node>,
    pub running: Vec<Task>,
    pub waiting: Vec<Task>,
    /// The whole limits, with what runs.
    pub limits: Vec<Limit>,
    pub usage: Usage,
    pub stalls: Stalls,
}

impl Cluster {
    pub fn new(nodes: usize, cpus: u32, gib: u64) -> Cluster {
        let total = Amount { cpus, memory: gib * GIB, ..Amount::default() };
        Cluster { nodes: vec![Node { total, is_open: true, ..Node::default() }; nodes], ..Cluster::default() }
    }

    /// Lets a task of one rank run on a node.
    pub fn run(&mut self, node: usize, task: Task) {
        let amount = Amount {
            cpus: task.shape.cpus_per_rank,
            memory: task.shape.memory_per_node,
            ..Amount::default()
        };
        self.start(task, vec![Share { node, ranks: 1, amount }]);
    }

    fn start(&mut self, task: Task, shares: Vec<Share>) {
        self.running.push(Task { shares, ends_at_ms: task.time_ms.map(|ms| self.now_ms + ms), ..task });
    }

    /// Shows the view to `look`. Panics if a limit is exceeded.
    pub fn with_view<T>(&self, look: impl FnOnce(&View<'_>) -> T) -> T {
        let mut limits = self.limits.clone();
        for task in &self.running {
            let is_moving = task.leaving_ms.is_some() && task.shares.len() > 1;
            for &limit in &task.limits {
                let less = |left: &mut u64, by: u64| *left = left.checked_sub(by).expect("limits hold");
                less(&mut limits[limit].tasks, 1);
                for share in &task.shares[usize::from(is_moving)..] {
                    less(&mut limits[limit].cpus, share.amount.cpus.into());
                    less(&mut limits[limit].memory, share.amount.memory);
                }
            }
        }
        let running = self.running.iter().map(|task| Running {
            user: task.user,
            shares: &task.shares,
            ends_at_ms: task.ends_at_ms,
            is_leaving: task.leaving_ms.is_some(),
            movable_to: if task.can_move { &task.allowed } else { &[] },
            can_park: task.can_park,
            used_bytes: task.used_bytes,
            is_urgent: task.is_urgent,
            limits: &task.limits,
        });
        let waiting = self.waiting.iter().map(|task| Waiting {
            user: task.user,
            count: task.count,
            shape: task.shape,
            allowed: &task.allowed,
            time_ms: task.time_ms,
            priority: task.priority,
            is_urgent: task.is_urgent,
            limits: &task.limits,
        });
        let (running, waiting): (Vec<_>, Vec<_>) = (running.collect(), waiting.collect());
        let Cluster { now_ms, ref nodes, ref usage, ref stalls, .. } = *self;
        look(&View {
            now_ms,
            nodes,
            running: &running,
            waiting: &waiting,
            limits: &limits,
            usage,
            weights: [16; KINDS],
            stalls,
        })
    }

    /// Decides, and carries the plan out.
    pub fn step(&mut self) -> Plan {
        let plan = self.with_view(decide);
        self.stalls.clone_from(&plan.stalls);
        for &(index, node) in &plan.moves {
            let task = &mut self.running[index];
            assert!(
                task.can_move && task.leaving_ms.is_none() && task.shares.len() == 1 && task.allowed[node]
            );
            task.shares.push(Share { node, ..task.shares[0] });
            task.leaving_ms = Some(LEAVING_MS);
        }
        for &index in &plan.parks {
            let task = &mut self.running[index];
            assert!(task.can_park && task.leaving_ms.is_none() && !task.is_urgent);
            task.leaving_ms = Some(LEAVING_MS);
        }
        for (index, shares) in &plan.starts {
            let task = &mut self.waiting[*index];
            assert!(shares.iter().all(|share| task.allowed[share.node]));
            task.count = task.count.checked_sub(1).expect("no more start than wait");
            self.start(self.waiting[*index].clone(), shares.clone());
        }
        assert!(self.waiting.iter().zip(&plan.waits).all(|(task, wait)| (task.count > 0) == wait.is_some()));
        self.waiting.retain(|task| task.count > 0);
        let started = plan.starts.iter().flat_map(|(_, shares)| shares).map(|share| share.node);
        for node in started.chain(plan.moves.iter().map(|&(_, node)| node)) {
            let shares = self.running.iter().flat_map(|task| &task.shares).filter(|share| share.node == node);
            let Node { total, outside, is_open } = self.nodes[node];
            let held = shares.fold(Amount::default(), |held, share| held + share.amount);
            assert!(is_open && held.fits(&(total - outside)), "node {node} is overcommitted");
        }
        plan
    }

    /// Lets time pass until a task ends or has left, but no longer than this.
    pub fn pass(&mut self, most_ms: u64) {
        let next = self.running.iter().map(|task| task.left_ms.min(task.leaving_ms.unwrap_or(u64::MAX)));
        let ms = next.fold(most_ms, u64::min);
        self.now_ms += ms;
        for mut task in std::mem::take(&mut self.running) {
            self.usage.add(task.user, f64::from(task.shares[0].amount.cpus) * ms as f64, self.now_ms);
            task.left_ms -= ms;
            task.leaving_ms = task.leaving_ms.map(|left| left - ms);
            if task.left_ms == 0 {
                continue;
            }
            if task.leaving_ms.take_if(|left| *left == 0).is_some() {
                let Share { node, amount, .. } = task.shares.remove(0);
                if task.shares.is_empty() {
                    let Amount { cpus, memory, counted } = amount;
                    let shape =
                        Shape { cpus_per_rank: cpus, memory_per_node: memory, counted, ..Shape::default() };
                    let allowed = (0..self.nodes.len()).map(|other| other == node).collect();
                    self.waiting.insert(0, Task { shape, allowed, count: 1, ..task });
                    continue;
                }
            }
            self.running.push(task);
        }
    }
}

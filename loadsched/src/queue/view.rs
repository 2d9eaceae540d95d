//! What the queue's decisions are made from, and what they are. Nodes, tasks and limits are named by their places in a [`View`].

use std::collections::{BTreeMap, HashMap};

/// The most kinds of counted resources, such as GPUs.
pub const KINDS: usize = 8;

/// An amount of a node's resources.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Amount {
    /// CPUs.
    pub cpus: u32,
    /// Memory, bytes.
    pub memory: u64,
    /// Counted resources, by their kinds.
    pub counted: [u32; KINDS],
}

/// A node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Node {
    /// All that it has.
    pub total: Amount,
    /// What jobs outside of the queue hold. Their end is not known.
    pub outside: Amount,
    /// It takes new tasks.
    pub is_open: bool,
}

/// What one task needs. A *rank* is the unit that is placed: to the queue's server it may be a GPU with the processes that share it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Shape {
    /// The number of ranks. Absent: `ranks_per_node`, or else one, on each node.
    pub ranks: Option<u32>,
    /// The least and the most nodes, each with a rank at least. Absent: as few as the ranks need.
    pub nodes: Option<(u32, u32)>,
    /// The most ranks on one node.
    pub ranks_per_node: Option<u32>,
    /// CPUs of each rank. 0 counts as 1, unless there are `cpus_per_node`.
    pub cpus_per_rank: u32,
    /// Further CPUs on each node.
    pub cpus_per_node: u32,
    /// Memory on each node, bytes. `u64::MAX`: all that the node has.
    pub memory_per_node: u64,
    /// Further memory for each CPU of its ranks, bytes.
    pub memory_per_cpu: u64,
    /// Further memory for each rank, bytes.
    pub memory_per_rank: u64,
    /// Counted resources on each node.
    pub counted: [u32; KINDS],
    /// Further ones for each rank.
    pub counted_per_rank: [u32; KINDS],
    /// It takes all CPUs of its nodes.
    pub is_exclusive: bool,
}

/// What a task has of one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Share {
    /// The node.
    pub node: usize,
    /// The number of ranks there.
    pub ranks: u32,
    /// Its resources.
    pub amount: Amount,
}

/// What a user or a group may still take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// Running tasks.
    pub tasks: u64,
    /// CPUs.
    pub cpus: u64,
    /// Memory, bytes.
    pub memory: u64,
}

/// Equal tasks of one job that could start now.
#[derive(Debug, Clone, Copy)]
pub struct Waiting<'a> {
    /// Their owner.
    pub user: u32,
    /// How many of them may start.
    pub count: u64,
    /// What each needs.
    pub shape: Shape,
    /// For each node, whether they may run there.
    pub allowed: &'a [bool],
    /// The time limit of each, ms.
    pub time_ms: Option<u64>,
    /// Larger ones come first, whatever their users have used.
    pub priority: i32,
    /// They come before all others, which are moved or parked for them.
    pub is_urgent: bool,
    /// The limits against which they count.
    pub limits: &'a [usize],
}

/// A task that holds resources.
#[derive(Debug, Clone, Copy)]
pub struct Running<'a> {
    /// Its owner.
    pub user: u32,
    /// Its shares. While it moves, it has one on either node.
    pub shares: &'a [Share],
    /// When its time limit is reached, ms.
    pub ends_at_ms: Option<u64>,
    /// It is giving up its first share just now: it moves, is being parked, or ends.
    pub is_leaving: bool,
    /// For each node, whether it can move there. Empty: it cannot move.
    pub movable_to: &'a [bool],
    /// It can be parked on disk.
    pub can_park: bool,
    /// The memory that a move or parking would copy, bytes.
    pub used_bytes: u64,
    /// See [`Waiting`]. It is never parked.
    pub is_urgent: bool,
    /// See [`Waiting`].
    pub limits: &'a [usize],
}

/// All that the decisions are made from.
#[derive(Debug, Clone, Copy)]
pub struct View<'a> {
    /// The time, ms.
    pub now_ms: u64,
    /// The nodes.
    pub nodes: &'a [Node],
    /// The tasks that hold resources.
    pub running: &'a [Running<'a>],
    /// The tasks that wait. Those of one user and priority are in the order in which they are to start, and so are users who have
    /// used the same.
    pub waiting: &'a [Waiting<'a>],
    /// What users and groups may still take, beside what runs.
    pub limits: &'a [Limit],
    /// What users have used.
    pub usage: &'a Usage,
    /// As how many CPUs each counted resource counts for fair share.
    pub weights: [u32; KINDS],
    /// That of the last [`Plan`].
    pub stalls: &'a Stalls,
}

/// The users whose next task waits for room or for its turn, each with the time since when, ms.
pub type Stalls = BTreeMap<u32, u64>;

/// Why tasks of a [`Waiting`] have not started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// They are first, and have room at this time at the latest, if that is known.
    Room(Option<u64>),
    /// Others come first.
    Order,
    /// One of their limits is reached.
    Limit,
    /// The open nodes could not take them even if nothing ran there.
    Nodes,
}

/// The decisions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// One task of this [`Waiting`] starts with these shares.
    pub starts: Vec<(usize, Vec<Share>)>,
    /// This [`Running`] moves to this node, which has room for it now.
    pub moves: Vec<(usize, usize)>,
    /// These are parked.
    pub parks: Vec<usize>,
    /// For each [`Waiting`], why some of its tasks still wait.
    pub waits: Vec<Option<Wait>>,
    /// For the next [`View`].
    pub stalls: Stalls,
}

/// How a task gets more memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Growth {
    /// Its node has it.
    Here,
    /// This [`Running`] moves to this node: the task itself with its new size, or a neighbour. Then it asks again.
    Move(usize, usize),
    /// It asks again later, as room is being given up.
    Later,
    /// It gets none.
    Never,
}

/// Each user's use of CPUs and of what [`View::weights`] counts as CPUs. It counts half after each [`Usage::HALF_LIFE_MS`].
#[derive(Debug, Clone, Default)]
pub struct Usage(HashMap<u32, (f64, u64)>);

impl Usage {
    /// A week.
    pub const HALF_LIFE_MS: u64 = 7 * 86_400_000;

    /// The use of a user at a time, in CPUs times ms.
    pub fn of(&self, user: u32, now_ms: u64) -> f64 {
        let decayed = |&(used, at_ms): &(f64, u64)| {
            used * 0.5f64.powf(now_ms.saturating_sub(at_ms) as f64 / Usage::HALF_LIFE_MS as f64)
        };
        self.0.get(&user).map_or(0.0, decayed)
    }

    /// Adds use at a time.
    pub fn add(&mut self, user: u32, cpu_ms: f64, now_ms: u64) {
        self.0.insert(user, (self.of(user, now_ms) + cpu_ms, now_ms));
    }
}

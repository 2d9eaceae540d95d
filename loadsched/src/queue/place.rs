//! Placement of one task: on as few nodes as possible, and there by best fit.

use super::{Amount, Node, Shape, Share};
use std::cmp::Reverse;
use std::ops::Range;

/// Places one task on the open nodes, with this much room each. `None`: it does not fit.
pub fn place(shape: &Shape, nodes: &[Node], room: &[Amount], allowed: &[bool]) -> Option<Vec<Share>> {
    Demand::new(shape, nodes, allowed).place(room, room)
}

/// The runs of neighbouring nodes that are equal when empty. Most clusters have few.
pub fn equal_runs(nodes: &[Node]) -> Vec<Range<usize>> {
    let mut end = 0;
    let runs = nodes.chunk_by(|one, other| (one.total, one.is_open) == (other.total, other.is_open));
    runs.map(|run| {
        end += run.len();
        end - run.len()..end
    })
    .collect()
}

/// A shape with its defaults filled in, and the nodes that it may use.
#[derive(Debug, Clone, Copy)]
pub struct Demand<'a> {
    shape: &'a Shape,
    nodes: &'a [Node],
    allowed: &'a [bool],
    /// The least number of ranks on all nodes together.
    pub ranks: u64,
    least_per_node: u32,
    most_per_node: u32,
    least_nodes: u32,
    most_nodes: u32,
}

impl<'a> Demand<'a> {
    pub fn new(shape: &'a Shape, nodes: &'a [Node], allowed: &'a [bool]) -> Demand<'a> {
        let (least, most) = shape.nodes.unwrap_or((1, shape.ranks.unwrap_or(1).max(1)));
        let least_nodes = least.max(1);
        let (ranks, least_per_node, most_per_node, most_nodes) = match shape.ranks.map(|ranks| ranks.max(1)) {
            Some(ranks) => {
                let most_per_node =
                    (ranks.saturating_sub(least_nodes) + 1).min(shape.ranks_per_node.unwrap_or(ranks));
                (u64::from(ranks), 1, most_per_node.max(1), most.min(ranks))
            }
            None => {
                let each = shape.ranks_per_node.unwrap_or(1).max(1);
                (u64::from(each) * u64::from(least_nodes), each, each, most)
            }
        };
        Demand { shape, nodes, allowed, ranks, least_per_node, most_per_node, least_nodes, most_nodes }
    }

    /// This demand without the nodes that it takes only if they are free.
    pub fn narrowest(self) -> Demand<'a> {
        match self.shape.ranks {
            Some(_) => self,
            None => Demand { most_nodes: self.least_nodes.min(self.most_nodes), ..self },
        }
    }

    /// Whether it may have a node for each rank.
    pub fn may_scatter(&self) -> bool {
        u64::from(self.most_nodes) >= self.ranks
    }

    fn cpus_per_rank(&self) -> u32 {
        self.shape.cpus_per_rank.max(u32::from(self.shape.cpus_per_node == 0))
    }

    /// The CPUs of so many ranks on one node.
    fn cpus(&self, ranks: u32) -> u32 {
        ranks.saturating_mul(self.cpus_per_rank()).saturating_add(self.shape.cpus_per_node)
    }

    /// The memory of so many ranks on so many nodes, unless the task takes all that its nodes have.
    fn memory(&self, ranks: u64, nodes: u64) -> u64 {
        let Shape { cpus_per_node, memory_per_node, memory_per_cpu, memory_per_rank, .. } = *self.shape;
        let with_cpus =
            |bytes: u64, cpus: u32| bytes.saturating_add(memory_per_cpu.saturating_mul(cpus.into()));
        let of_nodes =
            with_cpus(if memory_per_node == u64::MAX { 0 } else { memory_per_node }, cpus_per_node);
        let of_ranks = with_cpus(memory_per_rank, self.cpus_per_rank());
        of_nodes.saturating_mul(nodes).saturating_add(of_ranks.saturating_mul(ranks))
    }

    /// The CPUs and the memory that any placement takes at least.
    pub fn least(&self) -> (u64, u64) {
        let nodes = u64::from(self.least_nodes);
        let of_ranks = self.ranks.saturating_mul(self.cpus_per_rank().into());
        let cpus = of_ranks.saturating_add(nodes * u64::from(self.shape.cpus_per_node));
        (cpus, if self.shape.memory_per_node == u64::MAX { 0 } else { self.memory(self.ranks, nodes) })
    }

    /// The amount that so many ranks take of a node.
    pub fn amount(&self, node: usize, ranks: u32) -> Amount {
        let (shape, total) = (self.shape, &self.nodes[node].total);
        let counted = |kind: usize| {
            shape.counted[kind].saturating_add(shape.counted_per_rank[kind].saturating_mul(ranks))
        };
        Amount {
            cpus: if shape.is_exclusive { total.cpus } else { self.cpus(ranks) },
            memory: if shape.memory_per_node == u64::MAX {
                total.memory
            } else {
                self.memory(ranks.into(), 1)
            },
            counted: std::array::from_fn(counted),
        }
    }

    /// How many ranks a node takes with this much room.
    #[inline]
    pub fn capacity(&self, node: usize, room: &Amount) -> u32 {
        if room.cpus < self.cpus(self.least_per_node)
            || self.allowed.get(node) != Some(&true)
            || !self.nodes[node].is_open
            || !self.amount(node, self.least_per_node).fits(room)
        {
            return 0;
        }
        let shape = self.shape;
        let mut ranks = u64::from(self.most_per_node);
        let mut limit = |room: u64, per_node: u64, per_rank: u64| {
            ranks = room.saturating_sub(per_node).checked_div(per_rank).map_or(ranks, |most| ranks.min(most));
        };
        limit(room.cpus.into(), shape.cpus_per_node.into(), self.cpus_per_rank().into());
        limit(room.memory, self.memory(0, 1), self.memory(1, 0));
        for ((&room, &per_node), &per_rank) in
            room.counted.iter().zip(&shape.counted).zip(&shape.counted_per_rank)
        {
            limit(room.into(), per_node.into(), per_rank.into());
        }
        if ranks < self.least_per_node.into() { 0 } else { ranks as u32 }
    }

    /// Whether it fits on nodes with this much room each.
    pub fn fits(&self, room: impl IntoIterator<Item = Amount>) -> bool {
        let mut tally = self.tally(&[]);
        room.into_iter().enumerate().any(|(node, room)| {
            tally.change(0, self.capacity(node, &room));
            tally.suffices()
        })
    }

    /// Whether it fits if nothing runs. `runs` are those of [`equal_runs`].
    pub fn fits_empty(&self, runs: &[Range<usize>]) -> bool {
        let mut tally = self.tally(&[]);
        runs.iter().any(|run| {
            let allowed = self.allowed.get(run.start..run.end.min(self.allowed.len())).unwrap_or_default();
            let Some(first) = allowed.iter().position(|&is_allowed| is_allowed) else { return false };
            let node = run.start + first;
            let count = allowed.iter().map(|&is_allowed| i32::from(is_allowed)).sum();
            tally.count(self.capacity(node, &self.nodes[node].total), count);
            tally.suffices()
        })
    }

    /// Counts the capacities of nodes with this much room each.
    pub fn tally(&self, room: &[Amount]) -> Tally {
        let Demand { ranks, least_nodes, most_nodes, .. } = *self;
        let mut tally = Tally { ranks, least_nodes, most_nodes, counts: Vec::new() };
        for (node, room) in room.iter().enumerate() {
            tally.change(0, self.capacity(node, room));
        }
        tally
    }

    /// Places it in `room`. Of the nodes that would do, it takes those with the least `free`.
    pub fn place(&self, room: &[Amount], free: &[Amount]) -> Option<Vec<Share>> {
        if self.least_nodes > self.most_nodes {
            return None;
        }
        let share = |node, ranks| Share { node, ranks, amount: self.amount(node, ranks) };
        let capacities = room.iter().enumerate().map(|(node, room)| (node, self.capacity(node, room)));
        let usable = capacities.filter(|&(_, ranks)| ranks > 0);
        if self.most_nodes == 1 {
            let enough = usable.filter(|&(_, ranks)| u64::from(ranks) >= self.ranks);
            let (node, ranks) = enough.min_by_key(|&(node, _)| free[node].size())?;
            return Some(vec![share(node, ranks)]);
        }
        let mut usable: Vec<(usize, u32)> = usable.collect();
        if usable.len() < self.least_nodes as usize {
            return None;
        }
        usable.sort_by_cached_key(|&(node, ranks)| (Reverse(ranks), free[node].size()));
        let mut shares: Vec<Share> = match self.shape.ranks {
            Some(ranks) => self
                .spread(ranks, &mut usable, free)?
                .iter()
                .map(|&(node, ranks)| share(node, ranks))
                .collect(),
            None => usable
                .iter()
                .take(self.most_nodes as usize)
                .map(|&(node, ranks)| share(node, ranks))
                .collect(),
        };
        shares.sort_unstable_by_key(|share| (Reverse(share.ranks), share.node));
        Some(shares)
    }

    /// Spreads ranks over nodes that are sorted by falling capacity: the largest are filled, and the rest goes by best fit.
    fn spread<'b>(
        &self,
        ranks: u32,
        usable: &'b mut [(usize, u32)],
        free: &[Amount],
    ) -> Option<&'b [(usize, u32)]> {
        let mut sum = 0;
        let fewest = 1 + usable.iter().take(self.most_nodes as usize).position(|&(_, capacity)| {
            sum += u64::from(capacity);
            sum >= u64::from(ranks)
        })?;
        let count = fewest.max(self.least_nodes as usize);
        let mut left = ranks;
        for next in 0..count {
            // Each further node needs a rank.
            let most = left - (count - next - 1) as u32;
            if usable[next].1 >= most {
                let enough = (next..usable.len()).filter(|&other| usable[other].1 >= most);
                let best = enough.min_by_key(|&other| free[usable[other].0].size())?;
                usable.swap(next, best);
                usable[next].1 = most;
                let rest = &mut usable[next + 1..];
                if next + 1 < count {
                    rest.sort_by_cached_key(|&(node, _)| free[node].size());
                    rest.iter_mut().for_each(|(_, ranks)| *ranks = 1);
                }
                break;
            }
            left -= usable[next].1;
        }
        Some(&usable[..count])
    }
}

/// The number of nodes with each capacity. It tells whether a task fits while rooms change, without placing the task.
#[derive(Debug, Clone)]
pub struct Tally {
    ranks: u64,
    least_nodes: u32,
    most_nodes: u32,
    /// Capacities, falling, each with its number of nodes.
    counts: Vec<(u32, u32)>,
}

impl Tally {
    /// Notes that a node's capacity has changed.
    #[inline]
    pub fn change(&mut self, from: u32, to: u32) {
        if from != to {
            self.count(from, -1);
            self.count(to, 1);
        }
    }

    fn count(&mut self, capacity: u32, more: i32) {
        match self.counts.binary_search_by(|(other, _)| capacity.cmp(other)) {
            Ok(at) => self.counts[at].1 = self.counts[at].1.saturating_add_signed(more),
            Err(at) if capacity > 0 => self.counts.insert(at, (capacity, more.unsigned_abs())),
            Err(_) => {}
        }
    }

    /// The number of ranks that have no room, or of nodes that are missing if that is larger.
    pub fn missing(&self) -> u64 {
        let (mut ranks, mut nodes) = (self.ranks, 0);
        for &(capacity, count) in &self.counts {
            let taken = count.min(self.most_nodes - nodes);
            ranks = ranks.saturating_sub(u64::from(capacity) * u64::from(taken));
            nodes += taken;
        }
        ranks.max(self.least_nodes.saturating_sub(nodes).into())
    }

    /// Whether the task fits.
    pub fn suffices(&self) -> bool {
        self.missing() == 0
    }
}

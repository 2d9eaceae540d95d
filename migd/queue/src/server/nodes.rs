//! The nodes as the server knows them. A node keeps its place for as long as the server lives.

use crate::link::{Offer, Order};
use crate::store::records::JobRecord;
use loadsched::queue::{self as order, Amount, KINDS, Shape};
use queue_api::{Memory, Resources};
use setup::config::NamedQueue;
use std::collections::{BTreeMap, BTreeSet};
use tokio::sync::mpsc::UnboundedSender;

#[derive(Default)]
pub struct Node {
    pub name: String,
    pub address: Option<std::net::IpAddr>,
    /// What it has told last.
    pub offer: Option<Offer>,
    /// The way to its launcher.
    link: Option<UnboundedSender<Order>>,
    /// When it was last heard of, or seen as a member.
    pub seen_ms: u64,
    /// It has told this server what it runs, or has been given up.
    pub is_accounted_for: bool,
    /// The database has its name, so the next server will wait for its hello. Until then it gets no task.
    is_on_disk: bool,
    /// The job whose work its launcher has got last.
    pub work: Option<u64>,
    /// When its launcher has said something last.
    pub heard_ms: u64,
    /// Its CPUs, and the mean number of its threads that want one.
    pub load: (f64, f64),
    pub proxy: queue_api::services::ProxyState,
    /// The version of the table that its launcher has got last.
    pub table: Option<u64>,
}

#[derive(Default)]
pub struct Nodes {
    all: Vec<Node>,
    places: BTreeMap<String, usize>,
    /// The names of counted resources, by their places in an [`Amount`].
    kinds: Vec<String>,
    /// Rises whenever the nodes on which a job may run can have changed.
    pub version: u64,
}

impl std::ops::Deref for Nodes {
    type Target = [Node];

    fn deref(&self) -> &[Node] {
        &self.all
    }
}

impl std::ops::DerefMut for Nodes {
    fn deref_mut(&mut self) -> &mut [Node] {
        &mut self.all
    }
}

impl Node {
    pub fn is_linked(&self) -> bool {
        self.link.is_some()
    }

    fn is_ready(&self) -> bool {
        self.is_linked() && self.is_on_disk
    }

    /// An order that is lost is made up for when the launcher says hello again.
    pub fn send(&self, order: Order) {
        self.link.iter().zip([order]).for_each(|(link, order)| drop(link.send(order)));
    }

    fn has_class(&self, class: &String) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.classes.contains(class))
    }

    pub fn is_in(&self, queue: &NamedQueue) -> bool {
        queue.nodes.is_empty() || queue.nodes.iter().any(|one| *one == self.name || self.has_class(one))
    }

    /// Whether a job's wishes and its queue let it run here.
    pub fn suits(&self, job: &JobRecord, queue: &NamedQueue) -> bool {
        let Resources { classes, on, not_on, counted, .. } = &job.spec.resources;
        // A guest that opens a device comes home.
        let has_its_files =
            job.is_shared || self.name == job.submit_node || counted.values().all(|count| *count == 0);
        self.is_in(queue)
            && has_its_files
            && classes.iter().all(|class| self.has_class(class))
            && (on.is_empty() || on.contains(&self.name))
            && !not_on.contains(&self.name)
    }
}

impl Nodes {
    pub fn find(&self, name: &str) -> Option<usize> {
        self.places.get(name).copied()
    }

    /// The place of a node, which is new if it was not known.
    pub fn place(&mut self, name: &str, now_ms: u64) -> usize {
        self.find(name).unwrap_or_else(|| {
            self.all.push(Node { name: name.into(), seen_ms: now_ms, heard_ms: now_ms, ..Node::default() });
            self.places.insert(name.into(), self.all.len() - 1);
            self.version += 1;
            self.all.len() - 1
        })
    }

    pub fn set_link(&mut self, node: usize, link: Option<UnboundedSender<Order>>) {
        (self.all[node].link, self.all[node].work, self.all[node].table) = (link, None, None);
        self.version += 1;
    }

    pub fn set_on_disk(&mut self, node: usize, is_on_disk: bool) {
        self.version +=
            u64::from(std::mem::replace(&mut self.all[node].is_on_disk, is_on_disk) != is_on_disk);
    }

    pub fn set_offer(&mut self, node: usize, offer: Offer) {
        for kind in offer.counted.keys() {
            self.learn_kind(kind);
        }
        let before = self.all[node].offer.as_ref();
        self.version += u64::from(
            before.is_none_or(|it| (&it.classes, it.takes_guests) != (&offer.classes, offer.takes_guests)),
        );
        self.all[node].offer = Some(offer);
    }

    pub fn learn_kind(&mut self, kind: &String) {
        if !self.kinds.contains(kind) && self.kinds.len() < KINDS {
            self.kinds.push(kind.clone());
        }
    }

    /// Counted resources by their places. `None`: no node has one of them.
    pub fn counted<'a>(&self, by_name: impl IntoIterator<Item = (&'a String, u32)>) -> Option<[u32; KINDS]> {
        let mut counted = [0; KINDS];
        for (name, count) in by_name.into_iter().filter(|(_, count)| *count > 0) {
            counted[self.kinds.iter().position(|kind| kind == name)?] = count;
        }
        Some(counted)
    }

    /// The name and the number of each kind that an amount has.
    pub fn named(&self, amount: &Amount) -> impl Iterator<Item = (&String, u32)> {
        self.kinds.iter().zip(amount.counted).filter(|(_, count)| *count > 0)
    }

    /// What a task needs. `None`: no node has one of its counted resources.
    pub fn shape(&self, resources: &Resources) -> Option<Shape> {
        let (memory_per_node, memory_per_cpu) = match resources.memory {
            Some(Memory::PerNode(0)) => (u64::MAX, 0),
            Some(Memory::PerNode(bytes)) => (bytes, 0),
            Some(Memory::PerCpu(bytes)) => (0, bytes),
            None => (0, 0),
        };
        Some(Shape {
            ranks: resources.ranks,
            nodes: resources.nodes,
            ranks_per_node: resources.ranks_per_node,
            cpus_per_rank: resources.cpus_per_rank.unwrap_or(1),
            memory_per_node,
            memory_per_cpu,
            counted: self.counted(resources.counted.iter().map(|(name, count)| (name, *count)))?,
            is_exclusive: resources.exclusive,
        })
    }

    /// The nodes, for decisions.
    pub fn view(&self) -> Vec<order::Node> {
        let of_offer = |node: &Node, offer: &Offer| order::Node {
            total: Amount {
                cpus: offer.cpus,
                memory: offer.memory,
                counted: std::array::from_fn(|at| {
                    self.kinds.get(at).and_then(|kind| offer.counted.get(kind)).map_or(0, |count| *count)
                }),
            },
            outside: Amount { memory: offer.declared, ..Amount::default() },
            is_open: node.is_ready() && !offer.is_draining,
        };
        self.all
            .iter()
            .map(|node| node.offer.as_ref().map(|offer| of_offer(node, offer)).unwrap_or_default())
            .collect()
    }

    /// For each node, whether a job can start there now.
    pub fn allowed(&self, job: &JobRecord, queue: &NamedQueue, unfit: &BTreeSet<String>) -> Vec<bool> {
        let has_home =
            job.is_shared || self.find(&job.submit_node).is_some_and(|home| self.all[home].is_ready());
        let is_allowed = |node: &Node| {
            let takes_it = job.is_shared
                || node.name == job.submit_node
                || node.offer.as_ref().is_some_and(|offer| offer.takes_guests);
            has_home && takes_it && node.suits(job, queue) && !unfit.contains(&node.name)
        };
        self.all.iter().map(is_allowed).collect()
    }

    /// Whether a job would fit if nothing else ran. It may, as long as a node has not told what it has.
    pub fn could_take(&self, job: &JobRecord, queue: &NamedQueue, unfit: &BTreeSet<String>) -> bool {
        let nodes: Vec<_> = self
            .view()
            .into_iter()
            .map(|node| order::Node { is_open: true, outside: Amount::default(), ..node })
            .collect();
        let room: Vec<_> = nodes.iter().map(|node| node.total).collect();
        let allowed: Vec<_> =
            self.all.iter().map(|node| node.suits(job, queue) && !unfit.contains(&node.name)).collect();
        self.all.iter().any(|node| node.offer.is_none() && !node.is_accounted_for)
            || self
                .shape(&job.spec.resources)
                .is_some_and(|shape| order::place(&shape, &nodes, &room, &allowed).is_some())
    }
}

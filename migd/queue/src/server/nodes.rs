//! The nodes as the server knows them. A node keeps its place for as long as the server lives.

use super::gpus;
use crate::link::{Held, Mark, Offer, Order, Serial};
use crate::store::records::JobRecord;
use loadsched::queue::{self as order, Amount, KINDS, Shape};
use queue_api::gpus::{GPU, GpuEntry, GpuId};
use queue_api::{Memory, Resources, Share};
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
    /// When it was last heard of, or seen as a member. All times here are on the steady clock.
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
    /// The last mark that its launcher has got.
    pub mark: Mark,
    /// When its machine has last refused a connection to its daemon.
    pub refused_ms: Option<u64>,
    /// The runs of its launcher that the server does not know yet, and looks for in the database. It gets no task meanwhile.
    pub strangers: BTreeMap<Serial, Held>,
    /// Why it cannot start jobs, by its own word or by what the other nodes have in their shared folders.
    pub trouble: Option<String>,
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
        self.is_linked() && self.is_on_disk && self.strangers.is_empty()
    }

    /// An order that is lost is made up for when the launcher says hello again.
    pub fn send(&self, order: Order) {
        if let Some(link) = &self.link {
            let _ = link.send(order);
        }
    }

    pub fn has_class(&self, class: &str) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.classes.iter().any(|own| own == class))
    }

    pub fn is_in(&self, queue: &NamedQueue) -> bool {
        queue.nodes.is_empty() || queue.nodes.iter().any(|one| *one == self.name || self.has_class(one))
    }

    /// Whether a job's wishes and its queue let it run here.
    pub fn suits(&self, job: &JobRecord, queue: &NamedQueue) -> bool {
        let Resources { classes, on, not_on, gpus, .. } = &job.spec.resources;
        // A guest that opens a device comes home.
        let has_its_files =
            job.is_shared || self.name == job.submit_node || !job.spec.resources.asks_for_devices();
        self.is_in(queue)
            && has_its_files
            && classes.iter().all(|class| self.has_class(class))
            && gpus.kind.as_ref().is_none_or(|kind| self.gpus().iter().any(|gpu| self.serves(&gpu.id, kind)))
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
        let node = &mut self.all[node];
        node.link = link;
        node.work = None;
        node.table = None;
        node.mark = Mark::default();
        node.strangers.clear();
        self.version += 1;
    }

    pub fn add_stranger(&mut self, node: usize, held: Held) {
        self.version += 1;
        self.all[node].strangers.insert(held.part.serial, held);
    }

    pub fn take_stranger(&mut self, node: usize, serial: Serial) -> Option<Held> {
        self.version += 1;
        self.all[node].strangers.remove(&serial)
    }

    /// Finds out anew which nodes cannot start jobs.
    fn find_troubles(&mut self) {
        let trouble = |node: &Node| {
            let offer = node.offer.as_ref()?;
            let lacking = offer.folders.iter().find(|(folder, own)| {
                let others = self.all.iter().filter(|other| other.name != node.name);
                own.is_wrong(&Vec::from_iter(
                    others.filter_map(|other| other.offer.as_ref()?.folders.get(*folder).copied()),
                ))
            });
            let lacking =
                lacking.map(|(folder, _)| format!("it lacks the shared folder {}", folder.display()));
            offer.trouble.clone().or(lacking)
        };
        let troubles = Vec::from_iter(self.all.iter().map(trouble));
        for (node, trouble) in
            self.all.iter_mut().zip(troubles).filter(|(node, trouble)| node.trouble != *trouble)
        {
            match &trouble {
                Some(why) => tracing::warn!(node = node.name, why, "a node is closed to jobs"),
                None => tracing::info!(node = node.name, "a node is open to jobs again"),
            }
            node.trouble = trouble;
            self.version += 1;
        }
    }

    pub fn set_on_disk(&mut self, node: usize, is_on_disk: bool) {
        self.version +=
            u64::from(std::mem::replace(&mut self.all[node].is_on_disk, is_on_disk) != is_on_disk);
    }

    /// Returns whether the node's GPUs or their types have changed, so that those of the runs must be counted anew.
    pub fn set_offer(&mut self, node: usize, offer: Offer) -> bool {
        for kind in offer.counted.keys() {
            self.learn_kind(kind);
        }
        let before = self.all[node].offer.as_ref();
        let has_changed =
            before.is_none_or(|it| (&it.classes, it.takes_guests) != (&offer.classes, offer.takes_guests));
        let is_as_fit =
            before.is_some_and(|it| (&it.trouble, &it.folders) == (&offer.trouble, &offer.folders));
        let is_same = |(old, new): (&GpuEntry, &GpuEntry)| (&old.id, old.fault) == (&new.id, new.fault);
        let old_gpus = self.all[node].gpus();
        let have_gpus_changed = old_gpus.len() != offer.gpus.len()
            || !old_gpus.iter().zip(&offer.gpus).all(is_same)
            || (has_changed && !offer.gpus.is_empty());
        if have_gpus_changed {
            self.learn_kind(GPU);
            gpus::mixed_kinds(&offer.gpus).for_each(|kind| self.learn_kind(&gpus::resource_of(kind)));
        }
        self.version += u64::from(has_changed || have_gpus_changed);
        self.all[node].offer = Some(offer);
        if !is_as_fit {
            self.find_troubles();
        }
        have_gpus_changed
    }

    pub fn learn_kind(&mut self, kind: &str) {
        if self.kind(kind).is_none() && self.kinds.len() < KINDS {
            self.kinds.push(kind.into());
        }
    }

    /// The place of a counted resource in an [`Amount`].
    pub fn kind(&self, name: &str) -> Option<usize> {
        self.kinds.iter().position(|kind| kind == name)
    }

    /// The counted resources of a node, or of a share of it, by their places: these GPUs, and the others by their names.
    fn count<'a>(
        &self,
        node: &Node,
        gpus: impl Iterator<Item = &'a GpuId> + Clone,
        other: impl Fn(&str) -> Option<u32>,
    ) -> [u32; KINDS] {
        let count = |name: &String| match gpus::kind_of(name) {
            Some(kind) => gpus.clone().filter(|gpu| node.serves(gpu, kind)).count() as u32,
            None if name == GPU => gpus.clone().count() as u32,
            None => other(name).unwrap_or(0),
        };
        std::array::from_fn(|at| self.kinds.get(at).map_or(0, count))
    }

    /// The counted resources that a share holds of its node. A GPU that is out of service counts neither here nor in the node's total.
    pub fn held(&self, node: usize, share: &Share) -> [u32; KINDS] {
        let node = &self.all[node];
        let gpus = share.gpus.iter().filter(|gpu| node.is_in_service(gpu));
        self.count(node, gpus, |name| Some(share.counted.get(name)?.len() as u32))
    }

    /// The counted resources that a saved task needs to go on with this share on its node.
    pub fn needed(&self, node: usize, share: &Share) -> [u32; KINDS] {
        self.count(&self.all[node], share.gpus.iter(), |_| None)
    }

    /// So many GPUs of a type as counted resources. `None`: they cannot be counted, as there are too many kinds or no GPUs.
    fn counted_gpus(&self, kind: Option<&str>, count: u32) -> Option<[u32; KINDS]> {
        let mut counted = [0; KINDS];
        if count == 0 {
            return Some(counted);
        }
        counted[self.kind(GPU)?] = count;
        let Some(kind) = kind.map(str::to_ascii_lowercase) else { return Some(counted) };
        match self.kind(&gpus::resource_of(&kind)) {
            Some(at) => counted[at] = count,
            None if self.all.iter().any(|node| gpus::mixed_kinds(node.gpus()).any(|it| it == kind)) => {
                return None;
            }
            None => {}
        }
        Some(counted)
    }

    /// The name and the number of each kind that an amount has.
    pub fn named(&self, amount: &Amount) -> impl Iterator<Item = (&String, u32)> {
        self.kinds.iter().zip(amount.counted).filter(|(_, count)| *count > 0)
    }

    /// What a task needs. The scheduler places its [bundles](queue_api::gpus::Bundles) as ranks. `None`: no node has one of its counted
    /// resources.
    pub fn shape(&self, resources: &Resources) -> Option<Shape> {
        let (bundles, kind) = (resources.bundles().ok()?, resources.gpus.kind.as_deref());
        let mut shape = Shape {
            ranks: bundles.count,
            nodes: bundles.nodes,
            ranks_per_node: bundles.most_per_node,
            cpus_per_rank: bundles.each.cpus,
            cpus_per_node: bundles.per_node.cpus,
            counted: self.counted_gpus(kind, bundles.per_node.gpus)?,
            counted_per_rank: self.counted_gpus(kind, bundles.each.gpus)?,
            is_exclusive: resources.exclusive,
            ..Shape::default()
        };
        for (name, count) in resources.counted.iter().filter(|(name, count)| *name != GPU && **count > 0) {
            shape.counted[self.kind(name)?] = *count;
        }
        match resources.memory {
            Some(Memory::PerNode(0)) => shape.memory_per_node = u64::MAX,
            Some(Memory::PerNode(bytes)) => shape.memory_per_node = bytes,
            Some(Memory::PerCpu(bytes)) => shape.memory_per_cpu = bytes,
            Some(Memory::PerGpu(bytes)) => {
                shape.memory_per_node = bytes.saturating_mul(bundles.per_node.gpus.into()).min(u64::MAX - 1);
                shape.memory_per_rank = bytes.saturating_mul(bundles.each.gpus.into());
            }
            None => {}
        }
        Some(shape)
    }

    /// The nodes, for decisions.
    pub fn view(&self) -> Vec<order::Node> {
        self.view_with(|gpu| gpu.fault.is_none())
    }

    /// The nodes with these of their GPUs.
    fn view_with(&self, counts: fn(&GpuEntry) -> bool) -> Vec<order::Node> {
        let of_offer = |node: &Node, offer: &Offer| {
            let gpus = offer.gpus.iter().filter(|gpu| counts(gpu)).map(|gpu| &gpu.id);
            let counted = self.count(node, gpus, |name| offer.counted.get(name).copied());
            order::Node {
                total: Amount { cpus: offer.cpus, memory: offer.memory, counted },
                outside: Amount { memory: offer.declared, ..Amount::default() },
                is_open: node.is_ready() && !offer.is_draining && node.trouble.is_none(),
            }
        };
        self.all
            .iter()
            .map(|node| node.offer.as_ref().map(|offer| of_offer(node, offer)).unwrap_or_default())
            .collect()
    }

    /// For each node, whether a job can start there now.
    pub fn allowed(&self, job: &JobRecord, queue: &NamedQueue, unfit: &BTreeSet<String>) -> Vec<bool> {
        let can_be_home =
            |home: &Node| home.is_ready() && home.offer.as_ref().is_some_and(|offer| offer.trouble.is_none());
        let has_home =
            job.is_shared || self.find(&job.submit_node).is_some_and(|home| can_be_home(&self.all[home]));
        let is_allowed = |node: &Node| {
            let takes_it = job.is_shared
                || node.name == job.submit_node
                || node.offer.as_ref().is_some_and(|offer| offer.takes_guests);
            has_home && takes_it && node.suits(job, queue) && !unfit.contains(&node.name)
        };
        self.all.iter().map(is_allowed).collect()
    }

    /// Whether a job would fit if nothing else ran and all GPUs were well. It may, as long as a node has not told what it has.
    pub fn could_take(&self, job: &JobRecord, queue: &NamedQueue, unfit: &BTreeSet<String>) -> bool {
        let nodes: Vec<_> = self
            .view_with(|_| true)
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

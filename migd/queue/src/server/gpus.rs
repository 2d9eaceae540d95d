//! Which GPUs a task gets, and which are in service.
//!
//! The scheduler only counts. It knows GPUs as the counted resource [`GPU`], without those that have failed. If a node has several
//! types, each is a further counted resource, which a task that asks for this type needs too. Any other type only limits the nodes.

use super::Server;
use super::nodes::Node;
use crate::store::records::JobRecord;
use queue_api::gpus::{GPU, GpuEntry, GpuId};
use queue_api::{State, TaskId};
use std::collections::BTreeSet;

/// The name of the counted resource for GPUs of a type.
pub fn resource_of(kind: &str) -> String {
    format!("{GPU}:{kind}")
}

/// The type of GPUs that a counted resource stands for.
pub fn kind_of(resource: &str) -> Option<&str> {
    resource.strip_prefix(GPU)?.strip_prefix(':')
}

/// The types among these GPUs, if there are several.
pub fn mixed_kinds(gpus: &[GpuEntry]) -> impl Iterator<Item = &str> {
    let kinds = gpus.iter().map(|gpu| gpu.id.kind.as_str()).filter(|kind| !kind.is_empty());
    let first = kinds.clone().next();
    let is_mixed = kinds.clone().any(|kind| Some(kind) != first);
    kinds.filter(move |_| is_mixed)
}

impl Node {
    pub fn gpus(&self) -> &[GpuEntry] {
        self.offer.as_ref().map_or(&[], |offer| &offer.gpus)
    }

    /// Whether a GPU of this node serves a task that asks for a type. If no GPU here has the type, a class of the node stands for all.
    pub fn serves(&self, gpu: &GpuId, kind: &str) -> bool {
        gpu.kind.eq_ignore_ascii_case(kind)
            || (self.has_class(kind) && !self.gpus().iter().any(|it| it.id.kind.eq_ignore_ascii_case(kind)))
    }

    /// Whether a GPU is in service. It counts as that until the node has reported.
    pub fn is_in_service(&self, id: &GpuId) -> bool {
        self.offer.is_none() || self.gpus().iter().any(|gpu| gpu.id.is(id) && gpu.fault.is_none())
    }
}

/// Chooses `count` of the free GPUs. It prefers whole GPUs, then types that no waiting job asks for, then GPUs of one type.
fn choose(mut free: Vec<GpuId>, count: usize, awaited: &[&str]) -> Option<Vec<GpuId>> {
    let kinds = Vec::from_iter(free.iter().map(|gpu| gpu.kind.clone()));
    free.sort_by_cached_key(|gpu| {
        let is_awaited = awaited.iter().any(|kind| kind.eq_ignore_ascii_case(&gpu.kind));
        let are_too_few = kinds.iter().filter(|kind| **kind == gpu.kind).count() < count;
        (gpu.is_instance(), is_awaited, are_too_few, gpu.kind.clone(), gpu.number)
    });
    let mut chosen = free.get(..count)?.to_vec();
    chosen.sort_by_key(|gpu| gpu.number);
    Some(chosen)
}

/// Chooses a free GPU of the same model for each one that a saved task has had: the very same ones, if all of them are free.
///
/// The models must come in the same order. The programs that the task starts afterwards number its GPUs as they lie on the bus, and
/// have to agree with those that were saved.
fn choose_alike(free: &[GpuId], had: &[GpuId]) -> Option<Vec<GpuId>> {
    let in_order = |suits: fn(&GpuId, &GpuId) -> bool| {
        let mut rest = free.iter();
        had.iter().map(|old| rest.find(|gpu| suits(gpu, old)).cloned()).collect::<Option<_>>()
    };
    in_order(|gpu, old| gpu.uuid == old.uuid && gpu.model == old.model)
        .or_else(|| in_order(|gpu, old| gpu.model == old.model))
}

impl Server {
    /// The GPUs of a node that tasks hold, or are about to get.
    fn held_gpus(&self, node: usize) -> Vec<(&GpuId, TaskId)> {
        let here = self.runs.values().filter(|run| run.shares.iter().any(|share| share.node == node));
        let mut held = Vec::new();
        for run in here {
            let Some(job) = self.jobs.get(run.job) else { continue };
            let (Some(task), name) = (job.live.get(&run.index), &self.nodes[node].name) else { continue };
            let gpus = task.shares.iter().filter(|share| share.node == *name).flat_map(|share| &share.gpus);
            let next = task.next_gpus.iter().filter(|_| task.next_home.as_ref() == Some(name));
            held.extend(gpus.chain(next).map(|gpu| (gpu, job.record.task_id(run.index))));
        }
        held
    }

    /// The GPUs of a node, each with the task that holds it.
    pub(super) fn gpu_entries(&self, node: usize) -> Vec<GpuEntry> {
        let gpus = self.nodes[node].gpus();
        let held = if gpus.is_empty() { Vec::new() } else { self.held_gpus(node) };
        let holder = |gpu: &GpuEntry| held.iter().find(|(id, _)| id.is(&gpu.id)).map(|(_, task)| *task);
        gpus.iter().map(|gpu| GpuEntry { task: holder(gpu), ..gpu.clone() }).collect()
    }

    fn free_gpus(&self, node: usize) -> impl Iterator<Item = GpuId> {
        self.gpu_entries(node)
            .into_iter()
            .filter(|gpu| gpu.fault.is_none() && gpu.task.is_none())
            .map(|gpu| gpu.id)
    }

    /// The GPUs of a node on which a task can go on that has had these. `None`: too few of their models are free.
    pub(super) fn gpus_like(&self, had: &[GpuId], node: usize) -> Option<Vec<GpuId>> {
        if had.is_empty() {
            Some(Vec::new())
        } else {
            choose_alike(&Vec::from_iter(self.free_gpus(node)), had)
        }
    }

    /// The GPUs that a job gets on a node, where it asks for `count`. `None`: too few of its type are free.
    pub(super) fn choose_gpus(&self, job: &JobRecord, node: usize, count: u32) -> Option<Vec<GpuId>> {
        let (resources, here) = (&job.spec.resources, &self.nodes[node]);
        // A guest cannot use the devices of its host.
        let takes_all = resources.exclusive && (job.is_shared || here.name == job.submit_node);
        if count == 0 && !takes_all {
            return Some(Vec::new());
        }
        let suits = |gpu: &GpuId| resources.gpus.kind.as_ref().is_none_or(|kind| here.serves(gpu, kind));
        let free = Vec::from_iter(self.free_gpus(node).filter(suits));
        if takes_all {
            return (free.len() >= count as usize).then_some(free);
        }
        let mut awaited = Vec::new();
        if mixed_kinds(here.gpus()).next().is_some() {
            let waiting = self.jobs.iter().filter(|job| !job.waiting.is_empty() && job.obstacle.is_none());
            awaited.extend(waiting.filter_map(|job| job.record.spec.resources.gpus.kind.as_deref()));
        }
        choose(free, count as usize, &awaited)
    }

    /// The types of the cluster's GPUs, if `kind` is none of them, nor a class of a node with GPUs.
    pub(super) fn gpu_kinds_other_than(&self, kind: &str) -> Option<BTreeSet<&str>> {
        let all = || self.nodes.iter().flat_map(|node| node.gpus().iter().map(move |gpu| (node, &gpu.id)));
        let kinds = all().map(|(_, gpu)| gpu.kind.as_str()).filter(|kind| !kind.is_empty());
        Some(BTreeSet::from_iter(kinds))
            .filter(|kinds| !kinds.is_empty() && !all().any(|(node, gpu)| node.serves(gpu, kind)))
    }

    /// Counts anew what the runs hold after a node's GPUs have changed, and notes in each task which of its GPUs has failed.
    pub(super) fn recount_gpus(&mut self) {
        let mut failures = Vec::new();
        for run in self.runs.values_mut() {
            let task = self.jobs.get(run.job).and_then(|job| job.live.get(&run.index));
            let Some(task) = task.filter(|task| task.state == State::Running) else { continue };
            for (counted, share) in run.shares.iter_mut().zip(&task.shares) {
                counted.amount.counted = self.nodes.held(counted.node, share);
                let own = self.nodes[counted.node]
                    .gpus()
                    .iter()
                    .filter(|gpu| share.gpus.iter().any(|id| id.is(&gpu.id)));
                for (number, fault) in own.filter_map(|gpu| Some((gpu.id.number, gpu.fault?))) {
                    failures.push((
                        run.serial,
                        format!("its GPU {number} on {} has failed: {fault}", share.node),
                    ));
                }
            }
        }
        for (serial, note) in failures {
            self.change_task(serial, |task| task.note = Some(note));
        }
        self.has_news = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn gpus(kinds: &[&str]) -> Vec<GpuId> {
        let gpu = |(number, kind): (u32, &&str)| GpuId {
            number,
            uuid: format!("{}-{number}", if kind.contains('.') { "MIG" } else { "GPU" }),
            kind: kind.to_string(),
            ..GpuId::default()
        };
        (0..).zip(kinds).map(gpu).collect()
    }

    #[test]
    fn a_job_without_a_type_gets_whole_gpus_of_one_type_that_nobody_waits_for() {
        let numbers = |count, awaited: &[&str]| {
            let chosen = choose(gpus(&["a100_3g.20gb", "a100", "t4", "t4"]), count, awaited)?;
            Some(Vec::from_iter(chosen.iter().map(|gpu| gpu.number)))
        };
        assert_eq!(numbers(1, &[]), Some(vec![1]));
        assert_eq!(numbers(1, &["A100"]), Some(vec![2]));
        assert_eq!(numbers(2, &[]), Some(vec![2, 3]));
        assert_eq!(numbers(5, &[]), None);
    }

    #[test]
    fn a_saved_task_gets_its_own_gpus_or_others_of_their_models() {
        let mut all = gpus(&["h200", "t4", "h200", "h200"]);
        all.iter_mut().for_each(|gpu| gpu.model = gpu.kind.to_uppercase());
        let numbers = |free: &[GpuId], had: &[GpuId]| {
            Some(Vec::from_iter(choose_alike(free, had)?.iter().map(|gpu| gpu.number)))
        };
        assert_eq!(numbers(&all, &all[2..3]), Some(vec![2]));
        assert_eq!(numbers(&[&all[1..2], &all[3..]].concat(), &all[1..3]), Some(vec![1, 3]));
        assert_eq!(numbers(&all[1..], &all[..2]), None, "the models would change places");
        assert_eq!(numbers(&all[1..3], &all[2..]), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn the_chosen_gpus_are_distinct_and_as_many_as_were_asked_for(
            kinds in prop::collection::vec(prop::sample::select(vec!["t4", "h200", "a100_1g.5gb"]), 0..8),
            count in 0..9usize,
        ) {
            let chosen = choose(gpus(&kinds), count, &["t4"]);
            prop_assert_eq!(chosen.as_ref().map(Vec::len), (count <= kinds.len()).then_some(count));
            prop_assert!(chosen.unwrap_or_default().is_sorted_by(|one, other| one.number < other.number));
        }
    }
}

//! The ways to ask for GPUs, and their reduction to one form that can be placed.
//!
//! A task consists of equal *bundles* of ranks, CPUs and GPUs. A bundle is never split between nodes. Without GPUs, it is one rank.

use super::GPU;
use crate::{Memory, Resources};
use serde::{Deserialize, Serialize};

/// What a task asks of GPUs, beside their number on each node, which is among [`Resources::counted`]. This is stored as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuNeeds {
    /// Their type. On a node that has no GPU of this type, it may be a class of the node.
    pub kind: Option<String>,
    /// Their number on all nodes together.
    pub total: Option<u32>,
    /// Their number for each rank.
    pub per_rank: Option<u32>,
    /// The number of ranks that share one.
    pub ranks_per_gpu: Option<u32>,
    /// The number of CPUs for each.
    pub cpus_per_gpu: Option<u32>,
}

impl GpuNeeds {
    /// So many GPUs of its type: `gpu:h200:2`.
    pub fn written(&self, count: u32) -> String {
        match &self.kind {
            Some(kind) => format!("{GPU}:{kind}:{count}"),
            None => format!("{GPU}:{count}"),
        }
    }
}

/// Why no allocation can satisfy all that a task asks of GPUs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum GpuConflict {
    #[error("--gpus-per-task and --ntasks-per-gpu exclude each other")]
    BothRatios,
    #[error("--cpus-per-gpu and --cpus-per-task exclude each other")]
    BothCpuCounts,
    #[error("--cpus-per-gpu, --mem-per-gpu and --ntasks-per-gpu need a number of GPUs, such as --gpus=1")]
    NoGpus,
    #[error(
        "--gpus does not fit the number of nodes: each node needs a GPU, and as many as --gpus-per-node or --gres say"
    )]
    Nodes,
    #[error(
        "the numbers of tasks and GPUs do not agree with --gpus-per-task, --ntasks-per-gpu or --ntasks-per-node"
    )]
    Ranks,
    #[error("--gpus and --ntasks cannot be divided among the nodes in one ratio; use --gpus-per-node")]
    Uneven,
    #[error("--cpus-per-gpu leaves a task without a CPU")]
    TooFewCpus,
    #[error("a number of GPUs, tasks or CPUs is 0 or too large")]
    OutOfRange,
}

/// Ranks, CPUs and GPUs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Portion {
    pub ranks: u32,
    pub cpus: u32,
    pub gpus: u32,
}

/// A task as equal bundles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bundles {
    /// Their number. Absent: `most_per_node`, or else one, on each node.
    pub count: Option<u32>,
    /// The least and the most nodes. Absent: as few as the bundles need.
    pub nodes: Option<(u32, u32)>,
    /// The most bundles on one node.
    pub most_per_node: Option<u32>,
    /// What each bundle has.
    pub each: Portion,
    /// What each node has beside its bundles.
    pub per_node: Portion,
}

impl Bundles {
    /// What so many bundles have together on so many nodes.
    pub fn sum(&self, bundles: u32, nodes: u32) -> Portion {
        let sum = |part: fn(&Portion) -> u32| {
            part(&self.each)
                .saturating_mul(bundles)
                .saturating_add(part(&self.per_node).saturating_mul(nodes))
        };
        Portion { ranks: sum(|it| it.ranks), cpus: sum(|it| it.cpus), gpus: sum(|it| it.gpus) }
    }

    /// The least number of nodes, and what the task has on them together.
    pub fn least(&self) -> (u32, Portion) {
        let filled = self.count.zip(self.most_per_node).map(|(count, most)| count.div_ceil(most.max(1)));
        let nodes = self.nodes.map_or(1, |(least, _)| least).max(filled.unwrap_or(1));
        let count = self.count.unwrap_or(nodes.saturating_mul(self.most_per_node.unwrap_or(1)));
        (nodes, self.sum(count, nodes))
    }

    /// Allows so many bundles on a node at most.
    fn cap(&mut self, most: u32, conflict: GpuConflict) -> Result<(), GpuConflict> {
        match (self.count, self.most_per_node) {
            _ if most == 0 => return Err(conflict),
            (Some(_), earlier) => self.most_per_node = Some(earlier.map_or(most, |it| it.min(most))),
            (None, Some(each)) if each > most => return Err(conflict),
            (None, _) => {}
        }
        Ok(())
    }
}

fn product(one: u32, other: u32) -> Result<u32, GpuConflict> {
    one.checked_mul(other).ok_or(GpuConflict::OutOfRange)
}

fn exact_quotient(dividend: u32, divisor: u32, conflict: GpuConflict) -> Result<u32, GpuConflict> {
    if dividend.is_multiple_of(divisor) { Ok(dividend / divisor) } else { Err(conflict) }
}

fn greatest_common_divisor(one: u32, other: u32) -> u32 {
    if other == 0 { one } else { greatest_common_divisor(other, one % other) }
}

impl Resources {
    /// The number of GPUs on each node, if that is how it asks for them.
    pub fn gpus_per_node(&self) -> Option<u32> {
        self.counted.get(GPU).copied().filter(|count| *count > 0)
    }

    /// Whether it asks for GPUs in any way.
    pub fn asks_for_gpus(&self) -> bool {
        let GpuNeeds { total, per_rank, ranks_per_gpu, .. } = self.gpus;
        self.gpus_per_node().or(total).or(per_rank).or(ranks_per_gpu).is_some()
    }

    /// Whether it asks for GPUs or for other counted resources.
    pub fn asks_for_devices(&self) -> bool {
        self.asks_for_gpus() || self.counted.values().any(|count| *count > 0)
    }

    /// The counted resources that it needs on each node, as users write them: `gpu:h200:2`.
    pub fn devices_per_node(&self) -> Vec<String> {
        let written = |(name, count): (&String, &u32)| match name == GPU {
            true => self.gpus.written(*count),
            false => format!("{name}:{count}"),
        };
        self.counted.iter().map(written).collect()
    }

    /// The same, with the GPUs that it asks for in other ways: `gpu:4 in all`.
    pub fn devices(&self) -> Vec<String> {
        let GpuNeeds { total, per_rank, ranks_per_gpu, .. } = self.gpus;
        let others = [
            total.map(|count| format!("{} in all", self.gpus.written(count))),
            per_rank.map(|count| format!("{} for each rank", self.gpus.written(count))),
            ranks_per_gpu.map(|ranks| format!("{} for every {ranks} ranks", self.gpus.written(1))),
        ];
        self.devices_per_node().into_iter().chain(others.into_iter().flatten()).collect()
    }

    /// Divides it into bundles.
    pub fn bundles(&self) -> Result<Bundles, GpuConflict> {
        let GpuNeeds { total, per_rank, ranks_per_gpu, cpus_per_gpu, .. } = self.gpus;
        let least_nodes = self.nodes.map(|(least, _)| least);
        if [total, per_rank, ranks_per_gpu, cpus_per_gpu, self.ranks, least_nodes].contains(&Some(0)) {
            return Err(GpuConflict::OutOfRange);
        }
        if per_rank.and(ranks_per_gpu).is_some() {
            return Err(GpuConflict::BothRatios);
        }
        if cpus_per_gpu.and(self.cpus_per_rank).is_some() {
            return Err(GpuConflict::BothCpuCounts);
        }
        let even_split = match (total, self.nodes, per_rank.or(ranks_per_gpu)) {
            (Some(total), Some((least, most)), None) if least == most && total.is_multiple_of(least) => {
                Some(total / least)
            }
            _ => None,
        };
        match self.gpus_per_node().or(even_split) {
            Some(gpus) => self.with_gpus_on_each_node(gpus),
            None if self.asks_for_gpus() => self.with_gpus_in_each_bundle(),
            None if cpus_per_gpu.is_some() || matches!(self.memory, Some(Memory::PerGpu(_))) => {
                Err(GpuConflict::NoGpus)
            }
            None => Ok(self.single_ranks()),
        }
    }

    fn single_ranks(&self) -> Bundles {
        Bundles {
            count: self.ranks,
            nodes: self.nodes,
            most_per_node: self.ranks_per_node,
            each: Portion { ranks: 1, cpus: self.cpus_per_rank.unwrap_or(1), gpus: 0 },
            per_node: Portion::default(),
        }
    }

    fn with_gpus_on_each_node(&self, gpus: u32) -> Result<Bundles, GpuConflict> {
        let mut bundles = self.single_ranks();
        bundles.per_node.gpus = gpus;
        if let Some(total) = self.gpus.total {
            let nodes = exact_quotient(total, gpus, GpuConflict::Nodes)?;
            let (least, most) = self.nodes.unwrap_or((1, u32::MAX));
            if !(least..=most.min(self.ranks.unwrap_or(u32::MAX))).contains(&nodes) {
                return Err(GpuConflict::Nodes);
            }
            bundles.nodes = Some((nodes, nodes));
        }
        let sharing = self.gpus.ranks_per_gpu.map(|ranks| product(gpus, ranks)).transpose()?;
        if let Some(ranks) = self.gpus.per_rank.map(|each| gpus / each).or(sharing) {
            bundles.cap(ranks, GpuConflict::Ranks)?;
            bundles.most_per_node.get_or_insert(ranks);
        }
        if let Some(cpus) = self.gpus.cpus_per_gpu {
            bundles.each.cpus = 0;
            bundles.per_node.cpus = product(gpus, cpus)?;
            bundles.cap(bundles.per_node.cpus, GpuConflict::TooFewCpus)?;
        }
        Ok(bundles)
    }

    fn with_gpus_in_each_bundle(&self) -> Result<Bundles, GpuConflict> {
        let GpuNeeds { total, per_rank, ranks_per_gpu, .. } = self.gpus;
        let (ranks, gpus) = match (per_rank, ranks_per_gpu, total, self.ranks) {
            (Some(gpus), ..) => (1, gpus),
            (_, _, None, None) => return Err(GpuConflict::NoGpus),
            (_, Some(ranks), ..) => (ranks, 1),
            (_, _, Some(gpus), Some(ranks)) => {
                let count = greatest_common_divisor(gpus, ranks);
                (ranks / count, gpus / count)
            }
            _ => return self.with_single_gpus(),
        };
        let count_of = |all: Option<u32>, each| all.map(|all| exact_quotient(all, each, GpuConflict::Ranks));
        let (by_ranks, by_gpus) =
            (count_of(self.ranks, ranks).transpose()?, count_of(total, gpus).transpose()?);
        let count = by_ranks.or(by_gpus);
        let most_per_node = self.ranks_per_node.map(|most| most / ranks);
        if by_gpus.is_some_and(|by_gpus| count != Some(by_gpus)) || most_per_node == Some(0) {
            return Err(GpuConflict::Ranks);
        }
        if count.zip(self.nodes).is_some_and(|(count, (least, _))| count < least) {
            return Err(GpuConflict::Uneven);
        }
        let each = Portion { ranks, cpus: self.cpus_for(ranks, gpus)?, gpus };
        Ok(Bundles { count, nodes: self.nodes, most_per_node, each, per_node: Portion::default() })
    }

    /// Only the total of GPUs is given. They go where there is room, and each of their nodes gets the same ranks.
    fn with_single_gpus(&self) -> Result<Bundles, GpuConflict> {
        if self.gpus.total < self.nodes.map(|(least, _)| least) {
            return Err(GpuConflict::Nodes);
        }
        let ranks = self.ranks_per_node.unwrap_or(1);
        let cpus = self.cpus_for(ranks, 1)?;
        let (of_gpu, of_node) = if self.gpus.cpus_per_gpu.is_some() { (cpus, 0) } else { (0, cpus) };
        Ok(Bundles {
            count: self.gpus.total,
            nodes: self.nodes,
            most_per_node: None,
            each: Portion { ranks: 0, cpus: of_gpu, gpus: 1 },
            per_node: Portion { ranks, cpus: of_node, gpus: 0 },
        })
    }

    fn cpus_for(&self, ranks: u32, gpus: u32) -> Result<u32, GpuConflict> {
        let cpus = match self.gpus.cpus_per_gpu {
            Some(each) => product(gpus, each)?,
            None => product(ranks, self.cpus_per_rank.unwrap_or(1))?,
        };
        if cpus < ranks { Err(GpuConflict::TooFewCpus) } else { Ok(cpus) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::option::weighted;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    prop_compose! {
        fn resources()(
            [ranks, ranks_per_node, cpus_per_rank, per_node, total] in [1..9u32, 1..5, 1..3, 1..5, 1..9].map(|it| weighted(0.35, it)),
            [per_rank, ranks_per_gpu, cpus_per_gpu] in [1..3u32, 1..3, 1..4].map(|it| weighted(0.25, it)),
            nodes in weighted(0.3, (1..3u32, 0..2u32)),
        ) -> Resources {
            Resources {
                ranks,
                nodes: nodes.map(|(least, more)| (least, least + more)),
                ranks_per_node,
                cpus_per_rank,
                counted: per_node.map(|count| (GPU.to_string(), count)).into_iter().collect(),
                gpus: GpuNeeds { kind: None, total, per_rank, ranks_per_gpu, cpus_per_gpu },
                ..Resources::default()
            }
        }
    }

    /// Whether a task may have these numbers of bundles on its nodes.
    fn allows(bundles: &Bundles, counts: &[u32]) -> bool {
        let (least, most) = bundles.nodes.unwrap_or((1, bundles.count.unwrap_or(1)));
        let is_each_allowed = match bundles.count {
            Some(count) => {
                counts.iter().sum::<u32>() == count
                    && counts.iter().all(|each| *each <= bundles.most_per_node.unwrap_or(count))
            }
            None => counts.iter().all(|each| *each == bundles.most_per_node.unwrap_or(1)),
        };
        (least..=most).contains(&(counts.len() as u32)) && is_each_allowed
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 3000, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn every_placement_of_bundles_has_all_that_was_asked_for(needs in resources()) {
            let Ok(bundles) = needs.bundles() else { return Ok(()) };
            let triples = (1..9).flat_map(|a| (0..9).flat_map(move |b| (0..4).map(move |c| [a, b, c])));
            let placements = triples.map(|counts| Vec::from_iter(counts.into_iter().filter(|count| *count > 0)));
            for counts in placements.filter(|counts| allows(&bundles, counts)) {
                let all = bundles.sum(counts.iter().sum(), counts.len() as u32);
                prop_assert!(needs.ranks.is_none_or(|ranks| ranks == all.ranks));
                prop_assert!(needs.gpus.total.is_none_or(|gpus| gpus == all.gpus));
                prop_assert!(needs.nodes.is_none_or(|(least, most)| (least..=most).contains(&(counts.len() as u32))));
                for Portion { ranks, cpus, gpus } in counts.iter().map(|count| bundles.sum(*count, 1)) {
                    prop_assert!((1..=needs.ranks_per_node.unwrap_or(u32::MAX)).contains(&ranks) && cpus >= ranks);
                    prop_assert_eq!(gpus > 0, needs.asks_for_gpus());
                    prop_assert!(needs.gpus_per_node().is_none_or(|each| each == gpus));
                    prop_assert!(needs.gpus.per_rank.is_none_or(|each| each * ranks <= gpus));
                    prop_assert!(needs.gpus.ranks_per_gpu.is_none_or(|each| ranks <= each * gpus));
                    let for_ranks = ranks * needs.cpus_per_rank.unwrap_or(1);
                    prop_assert_eq!(cpus, needs.gpus.cpus_per_gpu.map_or(for_ranks, |each| each * gpus));
                }
            }
        }
    }
}

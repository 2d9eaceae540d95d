//! Gives a step its share of the job's GPUs. A GPU is named by its *place* among those of its node's share.
//!
//! A step that names no number of GPUs sees all and claims none. Any other claims its GPUs, so that steps beside it get different ones.

use super::binding::{Binding, BindingError};
use super::layout::{self, Demand, Part};
use queue_api::gpus::{GpuConflict, GpuNeeds};
use queue_api::{Resources, Share};

/// The GPUs of a step on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartGpus {
    pub places: Vec<u32>,
    /// Other steps must not get them.
    pub are_claimed: bool,
    /// The places for each of its ranks.
    pub of_ranks: Vec<Vec<u32>>,
}

/// What the other steps use of one share.
#[derive(Debug, Clone, Default)]
pub struct Taken {
    pub cpus: u32,
    /// The places of GPUs, once for each claim.
    pub gpus: Vec<u32>,
}

/// Why a step cannot run in its job.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// See [`layout::lay_out`].
    #[error("{0}")]
    Layout(String),
    #[error(
        "the step needs {0}, and the job does not have them on its nodes; ask for fewer, or give the job more"
    )]
    TooFewGpus(String),
    #[error("--cpus-per-gpu needs {0} CPUs on a node, and the job has fewer there")]
    TooFewCpus(u64),
    #[error(transparent)]
    Binding(#[from] BindingError),
    #[error(transparent)]
    Conflict(GpuConflict),
}

/// Lays a step out with its GPUs. If the GPUs that no other step has claimed are too few, it shares those with the fewest claims.
pub fn lay_out(shares: &[Share], demand: &Demand, taken: &[Taken]) -> Result<Vec<Part>, StepError> {
    // The other conflicts concern the choice of nodes, which a step takes from its job.
    if let Err(conflict @ (GpuConflict::BothRatios | GpuConflict::BothCpuCounts)) = demand.needs.bundles() {
        return Err(StepError::Conflict(conflict));
    }
    let cpus = Vec::from_iter(taken.iter().map(|taken| taken.cpus));
    let mut parts = if demand.needs.asks_for_gpus() {
        claim(shares, demand, taken, &cpus)?
    } else {
        let mut parts = layout::lay_out(shares, demand, &cpus, &[]).map_err(StepError::Layout)?;
        for part in parts.iter_mut().filter(|_| !demand.wants_no_gpus) {
            part.gpus.places = (0..shares[part.share].gpu_count()).collect();
        }
        parts
    };
    let binding = demand.binding.clone().unwrap_or_else(|| implied_binding(&demand.needs.gpus));
    for Part { ranks, gpus, .. } in &mut parts {
        let rule = if demand.wants_no_gpus { &Binding::All } else { &binding };
        gpus.of_ranks =
            (0..ranks.len()).map(|local| rule.select(&gpus.places, local)).collect::<Result<_, _>>()?;
    }
    Ok(parts)
}

/// The binding that follows from the way in which GPUs were asked for.
pub fn implied_binding(needs: &GpuNeeds) -> Binding {
    needs.per_rank.map(Binding::PerRank).or(needs.ranks_per_gpu.map(Binding::Shared)).unwrap_or(Binding::All)
}

fn claim(shares: &[Share], demand: &Demand, taken: &[Taken], cpus: &[u32]) -> Result<Vec<Part>, StepError> {
    let claims = |share: usize, place: u32| {
        taken.get(share).map_or(0, |taken| taken.gpus.iter().filter(|other| **other == place).count())
    };
    let suitable = |(at, share): (usize, &Share)| {
        let wanted = demand.needs.gpus.kind.as_deref();
        let suits =
            |kind: &str| kind.is_empty() || wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(kind));
        let places = (0..).zip(&share.gpus).filter(|(_, gpu)| suits(&gpu.kind));
        let mut places = Vec::from_iter(places.map(|(place, _)| place));
        places.sort_by_key(|place| claims(at, *place));
        places
    };
    let mut usable = Vec::from_iter(shares.iter().enumerate().map(suitable));
    let with_all = deal(shares, demand, cpus, &usable)?;
    for (at, places) in usable.iter_mut().enumerate() {
        places.retain(|place| claims(at, *place) == 0);
    }
    // A step that leaves its size open must not shrink because others run.
    let size = |parts: &[Part]| parts.iter().map(|part| part.ranks.len()).sum::<usize>();
    let with_free = deal(shares, demand, cpus, &usable).ok().filter(|parts| size(parts) == size(&with_all));
    Ok(with_free.unwrap_or(with_all))
}

/// The most ranks on a node where the step can have so many GPUs.
fn most_ranks(needs: &Resources, usable: u32) -> u32 {
    let gpus = needs.gpus_per_node().unwrap_or(usable);
    match (needs.gpus.per_rank, needs.gpus.ranks_per_gpu) {
        _ if gpus == 0 || gpus > usable => 0,
        (Some(each), _) => gpus / each,
        (_, Some(ranks)) => gpus.saturating_mul(ranks),
        _ => u32::MAX,
    }
}

/// The demand with the numbers of ranks and nodes that follow from its GPUs.
fn sized(demand: &Demand) -> Demand {
    let mut demand = demand.clone();
    let needs = &mut demand.needs;
    let GpuNeeds { total, per_rank, ranks_per_gpu, .. } = needs.gpus;
    let ranks_of =
        |gpus: u32| per_rank.map(|each| gpus / each).or(ranks_per_gpu.map(|it| gpus.saturating_mul(it)));
    needs.ranks = needs.ranks.or(total.and_then(ranks_of)).map(|ranks| ranks.max(1));
    if needs.ranks.is_none() {
        needs.ranks_per_node =
            needs.ranks_per_node.or(needs.gpus_per_node().and_then(ranks_of).filter(|it| *it > 0));
    }
    if let Some(total) = total {
        let (least, most) = needs.nodes.unwrap_or((1, u32::MAX));
        needs.nodes = Some((least, most.min(total / needs.gpus_per_node().unwrap_or(1)).max(least)));
    }
    demand
}

/// Lays a step out on the `usable` GPUs of each share, of which it takes the first ones.
fn deal(
    shares: &[Share],
    demand: &Demand,
    cpus: &[u32],
    usable: &[Vec<u32>],
) -> Result<Vec<Part>, StepError> {
    let (demand, needs) = (&sized(demand), &demand.needs);
    let too_few = || StepError::TooFewGpus(needs.devices().join(", "));
    let limits = Vec::from_iter(usable.iter().map(|places| most_ranks(needs, places.len() as u32)));
    layout::lay_out(shares, demand, cpus, &[]).map_err(StepError::Layout)?;
    let mut parts = layout::lay_out(shares, demand, cpus, &limits).map_err(|_| too_few())?;
    let least = |part: &Part| {
        let ranks = part.ranks.len() as u32;
        let of_ranks = needs.gpus.per_rank.map(|each| each * ranks);
        let shared = needs.gpus.ranks_per_gpu.map(|each| ranks.div_ceil(each));
        needs.gpus_per_node().or(of_ranks).or(shared).unwrap_or(1) as usize
    };
    let mut counts = Vec::from_iter(parts.iter().map(least));
    let total = needs.gpus.total.map_or(counts.iter().sum(), |total| total as usize);
    while counts.iter().sum::<usize>() != total {
        let can_grow =
            |at: &usize| needs.gpus_per_node().is_none() && counts[*at] < usable[parts[*at].share].len();
        let smallest = (0..parts.len()).filter(can_grow).min_by_key(|at| counts[*at]).ok_or_else(too_few)?;
        counts[smallest] += 1;
    }
    for (part, count) in parts.iter_mut().zip(counts) {
        part.gpus.places = usable[part.share][..count].into();
        part.gpus.places.sort_unstable();
        part.gpus.are_claimed = true;
        if let Some(cpus) = needs.gpus.cpus_per_gpu.map(|each| u64::from(each) * count as u64) {
            let fitting = u32::try_from(cpus).ok().filter(|cpus| *cpus <= shares[part.share].cpus);
            part.cpus = fitting.ok_or(StepError::TooFewCpus(cpus))?;
        }
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurm::{gpus, job, srun};
    use proptest::prelude::*;
    use queue_api::gpus::{GPU, GpuId};

    /// Nodes with one rank, four CPUs and these numbers of GPUs.
    fn shares(gpus: &[u32]) -> Vec<Share> {
        let share = |(count, at): (&u32, u32)| {
            let mut share = Share { node: format!("n{at}"), ranks: 1, cpus: 4, ..Share::default() };
            share.set_gpus(
                (0..*count).map(|number| GpuId { number, kind: "t4".into(), ..GpuId::default() }).collect(),
            );
            share
        };
        gpus.iter().zip(1..).map(share).collect()
    }

    fn laid_out(words: &str, claimed: &[u32]) -> Result<String, StepError> {
        let (line, mut draft) =
            (srun::SRUN.read(words.split(' ').map(Into::into)).expect("read"), Default::default());
        job::apply(&line, &mut draft).expect("applied");
        let binding = gpus::binding(&line).expect("read");
        let demand = Demand { needs: draft.spec.resources, binding, ..Demand::default() };
        let parts = lay_out(&shares(&[2, 2]), &demand, &[Taken { cpus: 0, gpus: claimed.into() }])?;
        Ok(Vec::from_iter(parts.iter().map(|it| format!("n{}{:?}", it.share + 1, it.gpus.of_ranks)))
            .join(" "))
    }

    #[test]
    fn a_step_gets_the_gpus_that_it_asks_for_and_prefers_free_ones() {
        let cases: [(&str, &[u32], &str); 10] = [
            ("x", &[0], "n1[[0, 1]] n2[[0, 1]]"),
            ("-n1 --gres=gpu:T4:1", &[0], "n1[[1]]"),
            ("-n1 --gres=gpu:2", &[0], "n2[[0, 1]]"),
            ("--gres=gpu:2", &[0], "n1[[0, 1]] n2[[0, 1]]"),
            ("-n4 --gpus-per-task=1", &[], "n1[[0], [1]] n2[[0], [1]]"),
            ("-G3", &[], "n1[[0, 1]] n2[[0]]"),
            ("-G1", &[0, 1], "n2[[0]]"),
            ("-N1 -G2 --ntasks-per-gpu=2", &[], "n1[[0], [0], [1], [1]]"),
            ("-N1 -n2 --gpu-bind=map_gpu:1,0", &[], "n1[[1], [0]]"),
            ("-N1 -n2 --gpus-per-task=1 --gpu-bind=none", &[], "n1[[0, 1], [0, 1]]"),
        ];
        for (words, claimed, wanted) in cases {
            assert_eq!(laid_out(words, claimed).expect(words), wanted, "{words}");
        }
        for words in ["--gres=gpu:3", "--gres=gpu:h200:1", "-n5 --gpus-per-task=1", "-n1 -G3", "-G5"] {
            assert!(matches!(laid_out(words, &[]), Err(StepError::TooFewGpus(_))), "{words}");
        }
        assert!(matches!(laid_out("--gpus-per-task=1 --ntasks-per-gpu=2", &[]), Err(StepError::Conflict(_))));
        assert!(matches!(laid_out("-G1 --cpus-per-gpu=5", &[]), Err(StepError::TooFewCpus(5))));
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn a_step_has_exactly_the_gpus_that_it_asked_for(
            present in prop::collection::vec(0..5u32, 1..4),
            claimed in prop::collection::vec(0..4u32, 0..3),
            [ranks, per_node, total, per_rank] in [1..6u32, 1..3, 1..6, 1..3].map(|it| prop::option::weighted(0.4, it)),
        ) {
            let counted = per_node.map(|count| (GPU.to_string(), count)).into_iter().collect();
            let needs = Resources { ranks, counted, gpus: GpuNeeds { total, per_rank, ..GpuNeeds::default() }, ..Resources::default() };
            let demand = Demand { needs, ..Demand::default() };
            let Ok(parts) = lay_out(&shares(&present), &demand, &[Taken { cpus: 0, gpus: claimed }]) else { return Ok(()) };
            prop_assert!(total.is_none_or(|total| total as usize == parts.iter().map(|part| part.gpus.places.len()).sum::<usize>()));
            for Part { share, gpus, .. } in &parts {
                prop_assert!(gpus.places.is_sorted_by(|a, b| a < b) && gpus.places.iter().all(|place| *place < present[*share]));
                prop_assert!(per_node.is_none_or(|count| count as usize == gpus.places.len()));
                if let Some(each) = per_rank {
                    prop_assert!(gpus.of_ranks.iter().all(|own| own.len() == each as usize));
                    prop_assert!(gpus.of_ranks.concat().is_sorted_by(|a, b| a < b));
                }
            }
        }
    }
}

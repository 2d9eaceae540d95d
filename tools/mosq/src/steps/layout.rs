//! Deals the ranks of a step out to the nodes of its job.

use super::binding::Binding;
use super::gpus::PartGpus;
use queue_api::{Resources, Share};
use std::cmp::Reverse;

/// The most ranks of a step for each CPU, if it may overcommit.
const MAX_OVERCOMMIT: u32 = 512;

/// What a step asks for. What it leaves open is as in the job.
#[derive(Debug, Clone, Default)]
pub struct Demand {
    pub needs: Resources,
    pub is_cyclic: bool,
    pub may_overcommit: bool,
    pub first_node: usize,
    /// See [`super::GpuOptions`].
    pub binding: Option<Binding>,
    /// It has asked for no GPUs in so many words.
    pub wants_no_gpus: bool,
}

/// The ranks on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The node's place among the job's shares.
    pub share: usize,
    pub ranks: Vec<u32>,
    /// The CPUs that they take.
    pub cpus: u32,
    /// [`lay_out`] leaves these empty.
    pub gpus: PartGpus,
}

/// Whether a user's word names a node, be it with or without its domain.
fn names(word: &str, node: &str) -> bool {
    word == node || word.split('.').next() == Some(node) || node.split('.').next() == Some(word)
}

/// The parts of a step, in the order of the job's nodes. `taken` has the CPUs of each share that other steps use: free ones are
/// preferred. `limits` has the most ranks for which the GPUs of each share suffice, or is empty.
pub fn lay_out(
    shares: &[Share],
    demand: &Demand,
    taken: &[u32],
    limits: &[u32],
) -> Result<Vec<Part>, String> {
    let needs = &demand.needs;
    if let Some(stranger) = needs.on.iter().find(|word| !shares.iter().any(|share| names(word, &share.node)))
    {
        return Err(format!("{stranger} is no node of the job"));
    }
    let is_in = |list: &[String], at: usize| list.iter().any(|word| names(word, &shares[at].node));
    let limit = |at: usize| limits.get(at).copied().unwrap_or(u32::MAX);
    let is_allowed = |at: &usize| {
        limit(*at) > 0 && (needs.on.is_empty() || is_in(&needs.on, *at)) && !is_in(&needs.not_on, *at)
    };
    let mut nodes = Vec::from_iter((demand.first_node..shares.len()).filter(is_allowed));
    let (least, most) = needs.nodes.unwrap_or((1, u32::MAX));
    if nodes.len() < least as usize {
        return Err(format!("the step needs {least} of the job's nodes, and can have {}", nodes.len()));
    }
    let width = needs.cpus_per_rank.unwrap_or(1).max(1);
    let wanted = needs.ranks.map_or(u32::MAX, |ranks| ranks.div_ceil(needs.ranks_per_node.unwrap_or(1)));
    let count = wanted.max(least).min(most).min(needs.ranks.unwrap_or(u32::MAX)).min(nodes.len() as u32);
    let free = |at: usize| i64::from(shares[at].cpus) - i64::from(taken.get(at).copied().unwrap_or(0));
    let each = needs.ranks.map_or(1, |ranks| ranks.div_ceil(count));
    let enough = i64::from(each) * i64::from(width);
    nodes.sort_by_key(|at| {
        (limit(*at) < each, i64::from(shares[*at].cpus) < enough, Reverse(free(*at).min(enough)))
    });
    nodes.truncate(count as usize);
    nodes.sort_unstable();

    let factor = if demand.may_overcommit { MAX_OVERCOMMIT } else { 1 };
    let room = |at: usize| {
        (shares[at].cpus.saturating_mul(factor) / width)
            .min(needs.ranks_per_node.unwrap_or(u32::MAX))
            .min(limit(at))
    };
    let usual =
        nodes.iter().map(|at| needs.ranks_per_node.unwrap_or(shares[*at].ranks.min(room(*at)).max(1)));
    let mut counts = Vec::from_iter(usual);
    let sum = |counts: &[u32]| counts.iter().copied().map(u64::from).sum::<u64>();
    let ranks = needs.ranks.map_or(sum(&counts), u64::from);
    let rooms = Vec::from_iter(nodes.iter().map(|at| room(*at)));
    let is_as_usual = ranks == sum(&counts) && counts.iter().zip(&rooms).all(|(count, room)| count <= room);
    if ranks > sum(&rooms) || rooms.contains(&0) {
        return Err(format!(
            "More processors requested than permitted: {ranks} ranks of {width} CPUs do not fit"
        ));
    } else if !is_as_usual {
        counts.fill(1);
        for _ in u64::from(count)..ranks {
            let open = (0..counts.len()).filter(|place| counts[*place] < rooms[*place]);
            let is_full = |place: usize| i64::from(counts[place] + 1) * i64::from(width) > free(nodes[place]);
            let best = open.min_by_key(|place| (is_full(*place), counts[*place]));
            best.into_iter().for_each(|place| counts[place] += 1);
        }
    }
    Ok(numbered(&nodes, &counts, width, demand.is_cyclic))
}

fn numbered(nodes: &[usize], counts: &[u32], width: u32, is_cyclic: bool) -> Vec<Part> {
    let part = |(share, count): (&usize, &u32)| Part {
        share: *share,
        ranks: Vec::new(),
        cpus: count.saturating_mul(width),
        gpus: PartGpus::default(),
    };
    let mut parts = Vec::from_iter(nodes.iter().zip(counts).map(part));
    let mut seats = Vec::from_iter(
        counts.iter().enumerate().flat_map(|(place, count)| (0..*count).map(move |turn| (turn, place))),
    );
    if is_cyclic {
        seats.sort_unstable();
    }
    seats.into_iter().zip(0..).for_each(|((_, place), rank)| parts[place].ranks.push(rank));
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurm::{job, srun};
    use proptest::prelude::*;

    fn shares(figures: &[(u32, u32)]) -> Vec<Share> {
        let share = |(&(ranks, cpus), at)| Share { node: format!("n{at}"), ranks, cpus, ..Share::default() };
        figures.iter().zip(1..).map(share).collect()
    }

    fn laid_out(words: &str, taken: &[u32]) -> Result<String, String> {
        let (line, mut draft) =
            (srun::SRUN.read(words.split(' ').map(Into::into)).expect("read"), Default::default());
        job::apply(&line, &mut draft).expect("applied");
        let (is_cyclic, may_overcommit) = (line.has("distribution"), line.has("overcommit"));
        let demand = Demand { needs: draft.spec.resources, is_cyclic, may_overcommit, ..Demand::default() };
        let parts = lay_out(&shares(&[(2, 4), (1, 2)]), &demand, taken, &[])?;
        Ok(Vec::from_iter(parts.iter().map(|part| format!("n{}{:?}", part.share + 1, part.ranks))).join(" "))
    }

    #[test]
    fn a_step_has_what_it_asks_for_and_else_what_the_job_has() {
        for (words, taken, wanted) in [
            ("x", 0, "n1[0, 1] n2[2]"),
            ("-mcyclic", 0, "n1[0, 2] n2[1]"),
            ("-n1", 0, "n1[0]"),
            ("-n1", 4, "n2[0]"),
            ("-n2", 0, "n1[0] n2[1]"),
            ("-n6", 0, "n1[0, 1, 2, 3] n2[4, 5]"),
            ("-n1 -c4", 4, "n1[0]"),
            ("-N1", 0, "n1[0, 1]"),
            ("--ntasks-per-node=1", 0, "n1[0] n2[1]"),
            ("-w n2.example -n3 -O", 0, "n2[0, 1, 2]"),
            ("-x n1", 0, "n2[0]"),
        ] {
            assert_eq!(laid_out(words, &[taken]).as_deref(), Ok(wanted), "{words}");
        }
        for words in ["-n7", "-N3", "-w n3", "-c5", "-n3 --ntasks-per-node=1", "-x n[1-2]", "-O -n4000000000"]
        {
            assert!(laid_out(words, &[]).is_err(), "{words}");
        }
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn each_rank_is_there_once_and_no_node_is_overfull(
            figures in prop::collection::vec((1..3u32, 2..9u32), 1..5),
            taken in prop::collection::vec(0..9u32, 0..5),
            [ranks, nodes, ranks_per_node, cpus_per_rank] in [1..12u32, 1..4, 1..4, 1..3].map(prop::option::of),
            is_cyclic: bool,
        ) {
            let needs = Resources { ranks, nodes: nodes.map(|n| (n, n)), ranks_per_node, cpus_per_rank, ..Resources::default() };
            if let Ok(parts) = lay_out(&shares(&figures), &Demand { needs, is_cyclic, ..Demand::default() }, &taken, &[]) {
                let mut all = Vec::from_iter(parts.iter().flat_map(|part| part.ranks.clone()));
                all.sort_unstable();
                prop_assert!(all.iter().copied().eq(0..ranks.unwrap_or(all.len() as u32)));
                prop_assert!(parts.iter().all(|part| (1..=figures[part.share].1).contains(&part.cpus)));
                prop_assert!(parts.iter().all(|part| part.ranks.len() as u32 <= ranks_per_node.unwrap_or(u32::MAX)));
            }
        }
    }
}

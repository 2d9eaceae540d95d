//! The variables that tell a rank of its step.

use super::Plan;
use super::layout::Part;
use crate::draft::name_of;
use queue_api::gpus::GpuSelector;
use queue_api::variables::{self, Inside, Variables};
use queue_api::{Dialect, Text};

fn speaks_slurm(plan: &Plan) -> bool {
    let launch = &plan.draft.launch;
    launch.dialect == Dialect::Slurm || launch.environment.iter().any(|pair| name_of(pair) == b"SLURM_JOB_ID")
}

/// The whole environment of the ranks of `parts[place]`, but for [`of_rank`].
pub fn of_part(plan: &Plan, inside: &Inside, step: u32, parts: &[Part], place: usize) -> Vec<Text> {
    let (shares, mut all) = (&inside.placement.shares, Variables::default());
    let (share, ranks) =
        (&shares[parts[place].share], parts.iter().map(|part| part.ranks.len()).sum::<usize>());
    all.set("MOSQ_STEP", step);
    all.set("MOSQ_RANKS", ranks);
    all.set("MOSQ_NODE", &share.node);
    all.set("MOSQ_CPUS", share.cpus);
    if plan.draft.launch.environment.iter().any(|pair| name_of(pair) == b"HOSTNAME") {
        all.set("HOSTNAME", &share.node);
    }
    if speaks_slurm(plan) {
        let nodes = api::node_list::compress(parts.iter().map(|part| shares[part.share].node.as_str()));
        let counts = variables::repeated(parts.iter().map(|part| part.ranks.len() as u32));
        all.set("SLURM_JOB_ID SLURM_JOBID", inside.placement.number);
        all.set("SLURM_STEP_ID SLURM_STEPID", step);
        all.set("SLURM_STEP_NODELIST", nodes);
        all.set("SLURM_STEP_NUM_NODES SLURM_NNODES", parts.len());
        all.set("SLURM_STEP_NUM_TASKS SLURM_NTASKS SLURM_NPROCS", ranks);
        all.set("SLURM_STEP_TASKS_PER_NODE SLURM_TASKS_PER_NODE", counts);
        all.set_slurm_node(place, share);
        all.set("SLURM_UMASK", format!("{:04o}", plan.draft.launch.umask));
        all.set_some("SLURM_LAUNCH_NODE_IPADDR", inside.placement.address);
        all.set("SLURM_GTIDS", Vec::from_iter(parts[place].ranks.iter().map(u32::to_string)).join(","));
        all.set_some("SLURM_CPUS_PER_TASK", plan.draft.spec.resources.cpus_per_rank);
        let gpus = parts[place].gpus.places.iter().map(|at| share.gpus[*at as usize].number.to_string());
        let gpus = Some(Vec::from_iter(gpus)).filter(|gpus| !gpus.is_empty());
        all.set_some("SLURM_GPUS_ON_NODE", gpus.as_ref().map(Vec::len));
        all.set_some("SLURM_STEP_GPUS", gpus.map(|gpus| gpus.join(",")));
    }
    let own = of_rank(plan, 0, 0);
    let is_stale = |old: &Text| matches!(name_of(old), b"SLURM_GPUS_ON_NODE" | b"SLURM_STEP_GPUS");
    let is_kept =
        |old: &&Text| !is_stale(old) && !all.0.iter().chain(&own).any(|new| name_of(new) == name_of(old));
    plan.draft.launch.environment.iter().filter(is_kept).chain(&all.0).cloned().collect()
}

/// The further variables of a rank, which is the `local`th on its node.
pub fn of_rank(plan: &Plan, rank: u32, local: usize) -> Vec<Text> {
    let mut all = Variables::default();
    all.set("MOSQ_RANK", rank);
    all.set("MOSQ_LOCAL_RANK", local);
    if speaks_slurm(plan) {
        all.set("SLURM_PROCID", rank);
        all.set("SLURM_LOCALID", local);
    }
    all.0
}

/// The variables that select the GPUs at these places for a rank that is the command's own child. A launcher sets them for any other.
pub fn of_own_gpus(places: &[u32]) -> Vec<Text> {
    let mut all = Variables::default();
    if let Some(selector) = GpuSelector::read(|name| std::env::var(name).ok()) {
        selector.select(Some(places), &mut all);
    }
    all.0
}

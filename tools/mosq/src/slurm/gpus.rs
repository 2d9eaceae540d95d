//! Slurm's options for GPUs, and the variables that repeat them to the job.

use crate::draft::Draft;
use crate::input::options::{Line, Table};
use crate::input::values;
use crate::stop::Stop;
use queue_api::gpus::GPU;
use queue_api::{Resources, Text};

pub const OPTIONS: Table = &[
    ("cpus-per-gpu=", "CPUs for each GPU"),
    (
        "gpu-bind=",
        "The GPUs of each rank: none, closest, single:RANKS, per_task:GPUS, map_gpu:LIST or mask_gpu:LIST",
    ),
    ("gpus|G=", "GPUs on all nodes together: [TYPE:]COUNT"),
    ("gpus-per-node=", "GPUs on each node: [TYPE:]COUNT"),
    ("gpus-per-task=", "GPUs for each rank: [TYPE:]COUNT"),
    ("mem-per-gpu=", "The node's memory for each GPU"),
    ("ntasks-per-gpu=", "The ranks that share each GPU"),
];

/// The options that say how many GPUs a job or a step wants.
pub const COUNTS: [&str; 5] = ["gres", "gpus", "gpus-per-node", "gpus-per-task", "ntasks-per-gpu"];

/// The options that a job finds in variables: `gpus-per-node` in `SLURM_GPUS_PER_NODE`.
const REPEATED: [&str; 6] =
    ["cpus-per-gpu", "gpu-bind", "gpus", "gpus-per-node", "gpus-per-task", "ntasks-per-gpu"];

/// Applies the options. The numbers of ranks and nodes, and `--gres`, must have been applied.
pub fn apply(line: &Line, needs: &mut Resources) -> Result<(), Stop> {
    if let Some(count) = read_count(line, "gpus-per-node", needs)?
        && needs.counted.insert(GPU.into(), count).is_some_and(|of_gres| of_gres != count)
        && let Some(given) = line.last("gpus-per-node")
    {
        return Err(given.wrong("--gres names another number of GPUs; give only one of the two"));
    }
    needs.gpus.total = read_count(line, "gpus", needs)?;
    needs.gpus.per_rank = read_count(line, "gpus-per-task", needs)?;
    needs.gpus.ranks_per_gpu = line.read("ntasks-per-gpu", values::count)?;
    needs.gpus.cpus_per_gpu = line.read("cpus-per-gpu", values::count)?;
    binding(line).map(drop)
}

/// Reads `[TYPE:]COUNT`, and notes the type. Absent: the option is not given, or its count is 0.
fn read_count(line: &Line, name: &str, needs: &mut Resources) -> Result<Option<u32>, Stop> {
    let Some(given) = line.last(name) else { return Ok(None) };
    let text = given.text();
    let (kind, count) = text.rsplit_once(':').map_or((None, &*text), |(kind, count)| (Some(kind), count));
    let count: u32 = given.read(|_| values::number(count))?;
    if let Some(kind) = kind.filter(|_| count > 0) {
        if kind.is_empty()
            || kind.contains([':', ','])
            || needs.gpus.kind.as_ref().is_some_and(|it| it != kind)
        {
            return Err(given.wrong("a job has GPUs of one type; write it as in h200:2"));
        }
        needs.gpus.kind = Some(kind.into());
    }
    Ok(Some(count).filter(|count| *count > 0))
}

/// Reads `--gpu-bind`.
pub fn binding(line: &Line) -> Result<Option<crate::steps::Binding>, Stop> {
    let Some(given) = line.last("gpu-bind") else { return Ok(None) };
    given.text().parse().map(Some).map_err(|error| given.wrong(&format!("{error}")))
}

/// Repeats the options in the variables of a job or a step.
pub fn export(line: &Line, draft: &mut Draft) {
    let variable = |name: &str| {
        let value = &line.last(name)?.value;
        Some(Text::from(format!("SLURM_{}={value}", name.to_uppercase().replace('-', "_"))))
    };
    draft.set(REPEATED.into_iter().filter_map(variable));
}

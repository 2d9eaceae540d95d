//! `srun` and `salloc`: ranks in the foreground, and a shell that has an allocation.

use super::{gpus, job};
use crate::draft::{self, Draft};
use crate::input::options::{Line, Syntax};
use crate::input::values;
use crate::steps::{self, GpuOptions, Input, Plan};
use crate::stop::{Ending, Stop};
use queue_api::Dialect;

pub const SRUN: Syntax = Syntax {
    name: "srun",
    about: "Run ranks in the foreground: as a step of the enclosing job, or as a job of their own",
    dialect: Dialect::Slurm,
    operands: "COMMAND [ARGUMENT]...",
    options: &[
        job::OPTIONS,
        gpus::OPTIONS,
        job::STREAMS,
        &[
            ("distribution|m=", "block, or cyclic to deal the ranks out to the nodes in turn"),
            ("exact", "Inside a job: wait for CPUs that no other step has, as --exclusive does"),
            ("jobid=", "Only the enclosing job"),
            ("kill-on-bad-exit|K?", "End all ranks when one fails"),
            ("label|l", "Begin each line with its rank"),
            ("mpi=", "Only `none`: start MPI programs with mpiexec"),
            ("overcommit|O", "Inside a job: allow more ranks than CPUs"),
            ("overlap", "Do not wait for the CPUs or GPUs of other steps"),
            ("pty", "Give rank 0 a terminal"),
            ("relative|r=", "Begin at this node of the job, from 0"),
            ("unbuffered|u", "Pass output on without waiting for the end of a line"),
        ],
    ],
    harmless: &[
        job::HARMLESS,
        "accel-bind= cpu-bind|cpu_bind= disable-status|X external-launcher msg-timeout= preserve-env|E \
        quit-on-interrupt resv-ports? slurmd-debug= threads|T= whole",
    ],
    refused: &[
        job::REFUSED,
        "bcast? epilog= het-group= immediate|I? multi-prog prolog= task-epilog= task-prolog= test-only wait|W= x11?",
    ],
};

pub const SALLOC: Syntax = Syntax {
    name: "salloc",
    about: "Wait for an allocation, and run a command or a shell here, whose srun uses it",
    dialect: Dialect::Slurm,
    operands: "[COMMAND] [ARGUMENT]...",
    options: &[job::OPTIONS, gpus::OPTIONS],
    harmless: &[job::HARMLESS, "bell no-bell kill-command|K?"],
    refused: &[job::REFUSED, "immediate|I? no-shell x11?"],
};

/// The variables behind `SLURM_` that hold inside a job too.
const VARIABLES: &str = "DISTRIBUTION:distribution EXACT:exact EXPORT_ENV:export KILL_BAD_EXIT:kill-on-bad-exit \
    LABELIO:label MPI_TYPE:mpi OPEN_MODE:open-mode OVERCOMMIT:overcommit OVERLAP:overlap UNBUFFEREDIO:unbuffered";

/// The variables by which a step inherits from its job how ranks get GPUs, unless it asks for GPUs itself.
const GPU_VARIABLES: &str = "GPU_BIND:gpu-bind GPUS_PER_TASK:gpus-per-task NTASKS_PER_GPU:ntasks-per-gpu";

fn is_cyclic(text: &str) -> Result<bool, String> {
    match text.split([':', ',']).next() {
        Some("cyclic") => Ok(true),
        Some("block" | "*") => Ok(false),
        _ => Err("only block and cyclic are supported by this queue".into()),
    }
}

pub fn srun(mut line: Line) -> Ending {
    let inside = draft::enclosing();
    line.put_behind(
        SRUN.read_variables("SRUN_", "CPUS_PER_TASK:cpus-per-task ERROR:error INPUT:input OUTPUT:output")?,
    );
    line.put_behind(SRUN.read_variables("SLURM_", VARIABLES)?);
    let names_gpus = gpus::COUNTS.iter().any(|name| line.has(name));
    if inside.is_none() {
        line.put_behind(SRUN.read_variables("SLURM_", job::VARIABLES)?);
    } else if !names_gpus {
        line.put_behind(SRUN.read_variables("SLURM_", GPU_VARIABLES)?);
    }
    let only = |is_it: bool, why: &str| if is_it { Ok(()) } else { Err(why.into()) };
    line.read("mpi", |kind| {
        only(kind == "none", "only `none` is supported by this queue; start MPI programs with mpiexec")
    })?;
    let own = inside.as_ref().map(|inside| inside.placement.number.to_string());
    line.read("jobid", |job| {
        only(own.as_deref() == Some(job), "steps in another job are not supported by this queue")
    })?;
    let program =
        line.operands.first().ok_or(Stop::Said(1, "srun: fatal: No command given to execute.".into()))?;

    let mut plan = Plan::new("srun", Draft::new(Dialect::Slurm)?, line.operands.clone());
    job::apply(&line, &mut plan.draft)?;
    plan.draft.name_after(program);
    plan.input = line.last("input").map_or(Input::All, |given| Input::from(given.value.clone()));
    plan.has_labels = line.has("label");
    plan.has_terminal = line.has("pty");
    plan.is_unbuffered = line.has("unbuffered");
    plan.is_quiet = line.has("quiet");
    plan.ends_at_failure = line.last("kill-on-bad-exit").is_some_and(|given| given.value.0 != b"0");
    plan.is_cyclic = line.read("distribution", is_cyclic)?.unwrap_or(false);
    plan.may_overcommit = line.has("overcommit");
    plan.first_node = line.read("relative", values::number)?.unwrap_or(0);
    plan.gpus = GpuOptions {
        binding: gpus::binding(&line)?,
        is_count_given: names_gpus,
        may_overlap: line.has("overlap"),
    };
    let Some(inside) = inside else { return steps::as_new_job(plan) };
    plan.draft.spec.resources.exclusive =
        (line.has("exclusive") || line.has("exact")) && !line.has("overlap");
    steps::inside(&plan, &inside)
}

pub fn salloc(mut line: Line) -> Ending {
    line.put_behind(SALLOC.read_variables("SALLOC_", job::VARIABLES)?);
    let command = if line.operands.is_empty() { vec![steps::shell()] } else { line.operands.clone() };
    let mut plan = Plan::new("salloc", Draft::of_new_job(Dialect::Slurm)?, command);
    job::apply(&line, &mut plan.draft)?;
    plan.draft.name_after(line.operands.first().unwrap_or(&"interactive".into()));
    plan.is_quiet = line.has("quiet");
    steps::here_with_allocation(plan)
}

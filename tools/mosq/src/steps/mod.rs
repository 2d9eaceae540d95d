//! Steps: ranks that run in the foreground of a command, for `mosq run`, `srun`, `salloc` and `qrsh`.
//!
//! Outside a job, the command first waits for an `allocation`. The `layout` deals the ranks out to the job's nodes, `gpus` and
//! `binding` add their GPUs, and the `ledger` tells both what other steps have taken.
//!
//! Ranks on the command's own node are its `local` children, without any
//! connection, so that the job can still be moved and saved. All others are started by a `remote` launcher. Threads carry their
//! `streams`, and report to the one loop of the `step` by `events`.

mod allocation;
mod binding;
mod environment;
mod events;
mod gpus;
mod layout;
mod ledger;
mod link;
mod local;
pub mod own_pid;
mod remote;
mod step;
mod streams;
mod terminal;

pub use binding::Binding;

use crate::clock;
use crate::draft::Draft;
use crate::stop::{Ending, Stop, tell};
use allocation::Allocation;
use events::Events;
use layout::{Demand, Part};
use ledger::{Ledger, Waits};
use queue_api::variables::{Inside, Variables};
use queue_api::{Exit, Resources, StepEntry, Text, journal};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

/// Who gets the command's standard input.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Input {
    #[default]
    All,
    None,
    Rank(u32),
    /// Nobody: each rank reads the file of this pattern.
    File(Text),
}

impl From<Text> for Input {
    fn from(word: Text) -> Input {
        match word.to_string().to_ascii_lowercase().as_str() {
            "all" => Input::All,
            "none" => Input::None,
            other => other.parse().map_or(Input::File(word), Input::Rank),
        }
    }
}

/// How a step gets GPUs, beside the numbers in its resources.
#[derive(Debug, Default)]
pub struct GpuOptions {
    /// Absent: it follows from those numbers.
    pub binding: Option<Binding>,
    /// The command line says how many GPUs it wants, which may be none.
    pub is_count_given: bool,
    /// It does not wait for GPUs that other steps have claimed.
    pub may_overlap: bool,
}

/// What a command wants to run.
#[derive(Debug, Default)]
pub struct Plan {
    /// The command's name, for its messages.
    tool: &'static str,
    /// What the ranks need, their surroundings and their files. Without a name for `stdout`, they write to the command's streams.
    pub draft: Draft,
    pub command: Vec<Text>,
    pub socket: Option<PathBuf>,
    pub input: Input,
    pub has_labels: bool,
    pub is_unbuffered: bool,
    pub is_quiet: bool,
    /// Rank 0 gets a terminal, if the command has one.
    pub has_terminal: bool,
    /// The same, if there is no other rank.
    pub has_terminal_if_alone: bool,
    /// All ranks are killed when one fails.
    pub ends_at_failure: bool,
    /// There is one rank, whatever the job has.
    pub is_single: bool,
    /// The ranks go to the nodes in turn, and not in blocks.
    pub is_cyclic: bool,
    pub may_overcommit: bool,
    /// So many of the job's nodes are left out.
    pub first_node: usize,
    pub gpus: GpuOptions,
}

impl Plan {
    pub fn new(tool: &'static str, draft: Draft, command: Vec<Text>) -> Plan {
        Plan { tool, draft, command, ..Plan::default() }
    }

    fn inform(&self, text: &str) {
        if !self.is_quiet {
            tell(format!("{}: {text}", self.tool));
        }
    }

    fn complain(&self, text: &str) {
        tell(format!("{}: error: {text}", self.tool));
    }

    fn demand(&self, needs: &Resources) -> Demand {
        let mut needs = needs.clone();
        if self.is_single {
            (needs.ranks, needs.nodes) = (Some(1), None);
        }
        Demand {
            binding: self.gpus.binding.clone(),
            wants_no_gpus: self.gpus.is_count_given && !needs.asks_for_gpus(),
            needs,
            is_cyclic: self.is_cyclic,
            may_overcommit: self.may_overcommit,
            first_node: self.first_node,
        }
    }
}

/// The caller's shell.
pub fn shell() -> Text {
    std::env::var_os("SHELL").filter(|shell| !shell.is_empty()).map_or("/bin/sh".into(), Text::from)
}

fn impossible(plan: &Plan, job: u64, why: &gpus::StepError) -> Stop {
    match plan.tool {
        "mosq" => Stop::Usage(why.to_string()),
        tool => Stop::Said(1, format!("{tool}: error: Unable to create step for job {job}: {why}")),
    }
}

/// Runs a step, and has its start and its end recorded.
fn run_recorded(
    plan: &Plan,
    inside: &Inside,
    id: u32,
    parts: &[Part],
    events: &Events,
    record: impl Fn(&StepEntry),
) -> Result<Exit, Stop> {
    let mut entry = StepEntry {
        id,
        name: plan.draft.spec.name.clone(),
        node_list: crate::server::sorted_list(
            parts.iter().map(|part| inside.placement.shares[part.share].node.as_str()),
        ),
        nodes: parts.len() as u32,
        ranks: parts.iter().map(|part| part.ranks.len() as u32).sum(),
        cpus: parts.iter().map(|part| part.cpus).sum(),
        started_ms: clock::now_ms(),
        end: None,
    };
    record(&entry);
    let exit = step::run(plan, inside, id, parts, events);
    entry.end = Some((clock::now_ms(), *exit.as_ref().unwrap_or(&Exit::Code(1))));
    record(&entry);
    exit
}

/// Runs a step in the enclosing job.
pub fn inside(plan: &Plan, inside: &Inside) -> Ending {
    let (placement, demand) = (&inside.placement, plan.demand(&plan.draft.spec.resources));
    let folder = std::env::var_os(journal::FOLDER).map(PathBuf::from);
    let outer = std::env::var("MOSQ_STEP").ok().and_then(|id| id.parse().ok());
    // A step in a step would wait for ever for what the outer one has.
    let waits = Waits {
        for_cpus: demand.needs.exclusive && outer.is_none(),
        for_gpus: !plan.gpus.may_overlap && outer.is_none(),
    };
    let mut ledger = Ledger::new(folder.as_deref(), outer);
    let (id, layout) = ledger
        .enter(&placement.shares, &demand, waits)
        .map_err(|why| impossible(plan, placement.number, &why))?;
    // A step that cannot be recorded still runs.
    let record = |entry: &StepEntry| folder.iter().for_each(|folder| _ = journal::append(folder, entry));
    Ok(run_recorded(plan, inside, id, &layout, &Events::new()?, record)?.status())
}

/// Waits for an allocation, and runs one step on all of it.
pub fn as_new_job(plan: Plan) -> Ending {
    with_allocation(plan, |plan, allocation, inside, events| {
        let needs = &plan.draft.spec.resources;
        let whole = Resources { cpus_per_rank: needs.cpus_per_rank, ..Resources::default() };
        let binding = plan.gpus.binding.clone().or_else(|| Some(gpus::implied_binding(&needs.gpus)));
        let demand = Demand { binding, wants_no_gpus: false, ..plan.demand(&whole) };
        let parts = gpus::lay_out(&inside.placement.shares, &demand, &[])
            .map_err(|why| impossible(plan, inside.placement.number, &why))?;
        run_recorded(plan, inside, 0, &parts, events, |entry| allocation.tell(vec![entry.clone()]))
    })
}

/// Waits for an allocation, and runs the command here with its variables.
pub fn here_with_allocation(mut plan: Plan) -> Ending {
    let scratch =
        tempfile::Builder::new().prefix("mosq-").permissions(PermissionsExt::from_mode(0o700)).tempdir();
    let scratch =
        scratch.map_err(|error| Stop::Usage(format!("no temporary folder can be made: {error}")))?;
    let (mut variable, uid, mut offset) = (Variables::default(), nix::unistd::getuid().as_raw(), 0);
    variable.set_bytes(journal::FOLDER, &scratch.path().to_path_buf().into());
    plan.draft.set(variable.0);
    with_allocation(plan, |plan, allocation, inside, events| {
        let job = inside.placement.number;
        plan.inform(&format!("Granted job allocation {job}"));
        let exit =
            local::attend(plan, events, || allocation.tell(journal::read(scratch.path(), uid, &mut offset)));
        plan.inform(&format!("Relinquishing job allocation {job}"));
        Ok(exit)
    })
}

fn with_allocation(
    mut plan: Plan,
    work: impl FnOnce(&Plan, &Allocation, &Inside, &Events) -> Result<Exit, Stop>,
) -> Ending {
    let events = Events::new()?;
    let (allocation, inside) = Allocation::wait(&mut plan, &events)?;
    let exit = work(&plan, &allocation, &inside, &events);
    let status = allocation.finish(&plan, *exit.as_ref().unwrap_or(&Exit::Code(1)), &events);
    exit.map(|_| status)
}

//! Steps: ranks that run in the foreground of a command, for `mosq run`, `srun`, `salloc` and `qrsh`.
//!
//! Outside a job, the command first waits for an `allocation`. The `layout` deals the ranks out to the job's nodes, and the
//! `ledger` tells it what other steps have taken. Ranks on the command's own node are its `local` children, without any
//! connection, so that the job can still be moved and saved. All others are started by a `remote` launcher. Threads carry their
//! `streams`, and report to the one loop of the `step` by `events`.

mod allocation;
mod environment;
mod events;
mod layout;
mod ledger;
mod local;
mod remote;
mod step;
mod streams;
mod terminal;

use crate::draft::Draft;
use crate::stop::{Ending, Stop, tell};
use allocation::Allocation;
use events::Events;
use layout::Wishes;
use ledger::Ledger;
use queue_api::variables::Inside;
use queue_api::{Exit, Resources, Text};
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

    fn wishes(&self, needs: &Resources) -> Wishes {
        let mut needs = needs.clone();
        if self.is_single {
            (needs.ranks, needs.nodes) = (Some(1), None);
        }
        Wishes {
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

fn impossible(plan: &Plan, job: u64, why: &str) -> Stop {
    match plan.tool {
        "mosq" => Stop::Usage(why.into()),
        tool => Stop::Said(1, format!("{tool}: error: Unable to create step for job {job}: {why}")),
    }
}

/// Runs a step in the enclosing job.
pub fn inside(plan: &Plan, inside: &Inside) -> Ending {
    let (placement, wishes) = (&inside.placement, plan.wishes(&plan.draft.spec.resources));
    // A step in a step would wait for ever for the CPUs of the outer one.
    let waits = wishes.needs.exclusive && std::env::var_os("MOSQ_STEP").is_none();
    let mut ledger = Ledger::of(placement.number);
    let (id, layout) = ledger
        .enter(&placement.shares, &wishes, waits)
        .map_err(|why| impossible(plan, placement.number, &why))?;
    Ok(step::run(plan, inside, id, &layout, &Events::new()?)?.status())
}

/// Waits for an allocation, and runs one step on all of it.
pub fn as_new_job(plan: Plan) -> Ending {
    with_allocation(plan, |plan, inside, events| {
        let wishes = plan.wishes(&Resources {
            cpus_per_rank: plan.draft.spec.resources.cpus_per_rank,
            ..Resources::default()
        });
        let layout = layout::lay_out(&inside.placement.shares, &wishes, &[]);
        step::run(
            plan,
            inside,
            0,
            &layout.map_err(|why| impossible(plan, inside.placement.number, &why))?,
            events,
        )
    })
}

/// Waits for an allocation, and runs the command here with its variables.
pub fn here_with_allocation(plan: Plan) -> Ending {
    with_allocation(plan, |plan, inside, events| {
        let job = inside.placement.number;
        plan.inform(&format!("Granted job allocation {job}"));
        let exit = local::attend(plan, events);
        Ledger::of(job).remove();
        plan.inform(&format!("Relinquishing job allocation {job}"));
        Ok(exit)
    })
}

fn with_allocation(
    mut plan: Plan,
    work: impl FnOnce(&Plan, &Inside, &Events) -> Result<Exit, Stop>,
) -> Ending {
    let events = Events::new()?;
    let (allocation, inside) = Allocation::wait(&mut plan, &events)?;
    let exit = work(&plan, &inside, &events);
    let status = allocation.finish(&plan, *exit.as_ref().unwrap_or(&Exit::Code(1)), &events);
    exit.map(|_| status)
}

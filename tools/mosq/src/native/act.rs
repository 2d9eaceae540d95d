//! The verbs that change jobs.

use super::submit::Changeable;
use super::{Targets, connect};
use crate::stop::{Ending, Stop};
use crate::{server, words};
use api::{ApiError, ErrorKind};
use command_line::arguments::Common;
use command_line::{output, signal};
use queue_api::{Action, Change, Filter, Outcome, Target};

/// The options of which `mosq update` needs one.
const CHANGES: [&str; 14] = [
    "name",
    "cpus",
    "ranks",
    "nodes",
    "memory",
    "memory_per_cpu",
    "time",
    "queue",
    "account",
    "comment",
    "after",
    "begin",
    "nice",
    "at_once",
];

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("which").required(true))]
pub struct Cancel {
    /// All your jobs
    #[arg(long, group = "which")]
    all: bool,
    /// Your jobs of this name
    #[arg(short = 'J', long, group = "which")]
    name: Option<String>,
    /// Only send this signal to all their processes
    #[arg(short, long, value_parser = signal::number)]
    signal: Option<i32>,
    #[arg(value_name = "JOB", group = "which")]
    targets: Vec<Target>,
}

impl Cancel {
    pub fn run(mut self, common: &Common) -> Ending {
        if self.targets.is_empty() {
            let (uids, names) = (vec![nix::unistd::getuid().as_raw()], Vec::from_iter(self.name));
            self.targets = server::jobs(&mut connect(common)?, Filter { uids, names, ..Filter::default() })?;
        }
        let signal = |signal| Action::Signal { signal, to_script: true, to_ranks: true };
        on(common, self.signal.map_or(Action::Cancel, signal), &self.targets)
    }
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("changes").required(true).multiple(true).args(CHANGES))]
#[command(override_usage = "mosq update <OPTIONS> <JOB>...")]
pub struct Update {
    #[command(flatten)]
    new: Changeable,
    /// The most tasks of the array that run at a time; 0 for any number
    #[arg(long, value_name = "N")]
    at_once: Option<u32>,
    #[command(flatten)]
    jobs: Targets,
}

impl Update {
    pub fn run(self, common: &Common) -> Ending {
        let (memory, after) = (self.new.memory(), self.new.dependencies()?);
        if after.as_ref().is_some_and(|(_, is_one_enough)| *is_one_enough) {
            return Err(Stop::Usage("only a new job can have dependencies that are joined by `?`".into()));
        }
        let Changeable { name, queue, account, comment, ranks, nodes, nice, .. } = self.new;
        let change = Change {
            name,
            queue,
            account,
            comment,
            ranks,
            nodes,
            nice,
            memory,
            time_secs: self.new.time.map(|secs| Some(secs).filter(|secs| *secs > 0)),
            cpus_per_rank: self.new.cpus,
            begin_ms: self.new.begin,
            at_once: self.at_once.map(|most| Some(most).filter(|most| *most > 0)),
            after: after.map(|(all, _)| all),
        };
        on(common, Action::Update(change), &self.jobs.targets)
    }
}

/// Does something with jobs, and tells what has become of each. The status is that of the worst failure.
pub fn on(common: &Common, action: Action, targets: &[Target]) -> Ending {
    let (done, needs) = match action {
        Action::Cancel => ("cancelled", "only a job that has not ended can be cancelled"),
        Action::Signal { .. } => ("signalled", "only a running job takes signals"),
        Action::Hold => ("held", "only a job that waits can be held"),
        Action::Release => ("released", "only a held job can be released"),
        Action::Update(_) => ("updated", "resources can be changed until the job starts"),
        Action::Rerun { .. } => {
            ("queued again", "only tasks that have ended run again, and with --failed no completed ones")
        }
        Action::Resume(_) => {
            ("resumed", "only a job that was saved at its time limit goes on; `mosq rerun` starts anew")
        }
    };
    let outcomes = server::act(&mut connect(common)?, action, targets)?;
    if common.json {
        let pairs = targets.iter().zip(&outcomes);
        let pairs =
            pairs.map(|(job, outcome)| serde_json::json!({ "job": job.to_string(), "outcome": outcome }));
        output::json(&Vec::from_iter(pairs));
    }
    let (mut status, mut said) = (0, String::new());
    for (target, outcome) in targets.iter().zip(outcomes) {
        let error =
            |kind, why: &str, next| output::error(kind, &format!("job {target} was not {done}"), why, next);
        let error: ApiError = match outcome {
            Outcome::Done(count) => {
                let tasks = if count == 1 { String::new() } else { format!(": {count} tasks") };
                said += &format!("job {target} was {done}{tasks}\n");
                continue;
            }
            Outcome::Unknown => {
                error(ErrorKind::Usage, "there is no such job", "`mosq list --all` shows the numbers")
            }
            Outcome::Forbidden(why) => error(ErrorKind::Refused, &why, "ask its owner, or root"),
            Outcome::WrongState(state) if state.has_ended() => {
                error(ErrorKind::Failed, "it has ended", needs)
            }
            Outcome::WrongState(state) => {
                error(ErrorKind::Failed, &format!("its state is {}", words::state(state)), needs)
            }
            Outcome::Refused(error) => error,
        };
        output::report("mosq", &error);
        status = status.max(error.kind.exit_code() as u8);
    }
    if !common.json {
        output::raw(&said);
    }
    Ok(status)
}

//! The verbs of `mosq`.

mod act;
mod backup;
mod cluster;
mod gpus;
mod list;
mod logs;
mod run;
mod show;
mod submit;

use crate::input::values;
use crate::stop::Ending;
use crate::{server, shims};
use api::ApiError;
use clap::{Parser, Subcommand};
use command_line::arguments::Common;
use command_line::output;
use queue_api::client::Client;
use queue_api::{Action, Target};
use std::path::PathBuf;

/// The batch queue: jobs wait until their CPUs and memory are free, and outlast your login
///
/// A job is named by its number: 12. Tasks of an array are 12_3 and 12_[1-5].
#[derive(Debug, Parser)]
#[command(name = "mosq", version)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Queue a command or a script, and print the job's number
    ///
    /// A script is a file that begins with #!. The job runs it as it is now. Its #SBATCH or #$ lines are honoured, and the
    /// options here win over them.
    Submit(Box<submit::Submit>),
    /// Run a command in the foreground, when the queue has room for it
    ///
    /// It has your terminal or your pipes, and this command ends with the highest status of its ranks. Inside a job, it is a step
    /// on the job's nodes, and starts at once.
    Run(Box<run::Run>),
    /// The jobs that wait or run
    #[command(alias = "ls")]
    List(list::List),
    /// All about one job
    Show {
        #[arg(value_name = "JOB")]
        target: Target,
    },
    /// Why a job waits and when it should start, or why it has ended
    Why {
        #[arg(value_name = "JOB")]
        target: Target,
    },
    /// Print a job's output
    Logs {
        /// Go on until the job has ended
        #[arg(short, long)]
        follow: bool,
        #[arg(value_name = "JOB")]
        target: Target,
    },
    /// Wait for jobs, and end with their highest status
    Wait(Targets),
    /// End jobs with all their processes
    Cancel(act::Cancel),
    /// Keep jobs from starting
    Hold(Targets),
    /// Let held jobs start
    Release(Targets),
    /// Change what jobs have asked for
    Update(Box<act::Update>),
    /// Start jobs that have ended again, from their beginning
    Rerun {
        /// Only the tasks that have not completed
        #[arg(long)]
        failed: bool,
        #[command(flatten)]
        jobs: Targets,
    },
    /// Continue jobs that were saved at their time limit, or whose restore has failed
    Resume {
        /// The further time [default: as much as before]
        #[arg(short, long, value_parser = values::seconds)]
        time: Option<u64>,
        #[command(flatten)]
        jobs: Targets,
    },
    /// The use of the cluster, by user and account
    Usage(cluster::Usage),
    /// The queues, and what is reserved on each node
    Nodes,
    /// Write the queue's jobs, services, routes and accounts to a file (root only)
    ///
    /// The queue goes on meanwhile. The file has all users' commands and variables, and only root can read it.
    Backup {
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Add what a backup has and the queue lacks (root only)
    ///
    /// What has happened since the backup stays true, and running jobs go on. This is also the way from SQLite to PostgreSQL.
    Restore {
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Make sbatch, qsub and their kin in a folder, as links to this program
    Shims {
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct Targets {
    #[arg(value_name = "JOB", required = true)]
    targets: Vec<Target>,
}

fn connect(common: &Common) -> Result<Client, ApiError> {
    Client::connect(common.socket.socket.as_deref())
}

/// Carries a verb out.
pub fn run(Args { verb, common }: Args) -> Ending {
    let common = &common;
    match verb {
        Verb::Submit(submit) => submit.run(common),
        Verb::Run(run) => run.run(common),
        Verb::List(list) => list.run(common),
        Verb::Show { target } => show::show(common, &target),
        Verb::Why { target } => show::why(common, &target),
        Verb::Logs { follow, target } => logs::print(common, &target, follow),
        Verb::Wait(jobs) => wait(common, &mut connect(common)?, &jobs.targets),
        Verb::Cancel(cancel) => cancel.run(common),
        Verb::Hold(jobs) => act::on(common, Action::Hold, &jobs.targets),
        Verb::Release(jobs) => act::on(common, Action::Release, &jobs.targets),
        Verb::Update(update) => update.run(common),
        Verb::Rerun { failed, jobs } => {
            act::on(common, Action::Rerun { only_failed: failed, also_running: false }, &jobs.targets)
        }
        Verb::Resume { time, jobs } => act::on(common, Action::Resume(time), &jobs.targets),
        Verb::Usage(usage) => usage.run(common),
        Verb::Nodes => cluster::nodes(common),
        Verb::Backup { file } => backup::write(common, &file),
        Verb::Restore { file } => backup::restore(common, &file),
        Verb::Shims { folder } => {
            let names = shims::link(&folder)?;
            match common.json {
                true => output::json(&names),
                false => output::line(&format!("{} has {}", folder.display(), names.join(" "))),
            }
            Ok(0)
        }
    }
}

fn wait(common: &Common, client: &mut Client, targets: &[Target]) -> Ending {
    let mut highest = 0;
    for target in targets {
        let ended = client.wait(target)?;
        let status = server::status_of(&ended);
        if common.json {
            output::json(&ended);
        } else if status != 0 {
            crate::stop::tell(format!(
                "mosq: job {} {}",
                server::id_of(&ended),
                crate::words::course(&ended)
            ));
        }
        highest = highest.max(status);
    }
    Ok(highest)
}

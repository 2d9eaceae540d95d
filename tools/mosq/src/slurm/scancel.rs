//! `scancel`: ends or signals jobs.

use super::terms;
use crate::input::options::{Line, Syntax};
use crate::input::values;
use crate::server;
use crate::stop::{Ending, Stop, tell};
use queue_api::{Action, Dialect, Outcome};

pub const SYNTAX: Syntax = Syntax {
    name: "scancel",
    about: "End or signal jobs of the queue, with Slurm's options",
    dialect: Dialect::Slurm,
    operands: "[JOB]...",
    options: &[&[
        ("account|A=", "Only of this account"),
        ("batch|b", "Signal only the script"),
        ("clusters|cluster|M=", "Only this cluster, `mos`"),
        ("full|f", "Signal all processes"),
        ("me", "Only your jobs"),
        ("name|jobname|n=", "Only of this name"),
        ("nodelist|w=", "Only on these nodes"),
        ("partition|p=", "Only in this queue"),
        ("signal|s=", "Send this signal to the ranks, instead of ending the job"),
        ("states|t=", "Only in this state"),
        ("user|u=", "Only of this user"),
    ]],
    harmless: &["ctld hurry|H quiet|Q verbose|v"],
    refused: &["interactive|i qos|q= reservation|R= sibling= wckey="],
};

const VARIABLES: &str =
    "ACCOUNT:account BATCH:batch FULL:full NAME:name PARTITION:partition STATE:states USER:user";
const FILTERS: [&str; 7] = ["account", "me", "name", "nodelist", "partition", "states", "user"];

pub fn main(mut line: Line) -> Ending {
    line.fill_in(SYNTAX.read_variables("SCANCEL_", VARIABLES)?);
    let mut targets = Vec::new();
    for word in &line.operands {
        for item in values::items(&word.to_string()) {
            targets.push(terms::target(item).map_err(Stop::Usage)?);
            if item.contains('.') {
                return Err(Stop::Usage(format!("{item}: single steps are not supported by this queue")));
            }
        }
    }
    let (is_full, is_batch) = (line.has("full"), line.has("batch"));
    let action = match line.read("signal", command_line::signal::number)? {
        None | Some(nix::libc::SIGKILL) => Action::Cancel,
        Some(signal) => {
            Action::Signal { signal, to_script: is_full || is_batch, to_ranks: is_full || !is_batch }
        }
    };
    let filters = Vec::from_iter(FILTERS.into_iter().filter(|name| line.has(name)));
    if targets.is_empty() && filters.is_empty() {
        return Err(Stop::Usage("No job identification provided".into()));
    }
    // An empty list would choose all jobs, and is mostly a variable that was not set.
    if let Some(name) = filters.iter().find(|name| **name != "me" && line.words(name).is_empty()) {
        return Err(Stop::Usage(format!("the option --{name} needs a value")));
    }
    let Some(mut filter) = terms::filter(&line)? else { return Ok(0) };
    let mut client = server::connect()?;
    if !filters.is_empty() {
        let (me, nodes) = (nix::unistd::getuid(), terms::nodes(&line)?);
        if filter.uids.is_empty() && targets.is_empty() && !me.is_root() {
            filter.uids.push(me.as_raw());
        }
        filter.targets = targets;
        // Waiting tasks come first, so that none starts in the place of one that ends.
        let mut entries = client.list(filter)?;
        entries.sort_by_key(|entry| entry.state);
        targets = entries
            .iter()
            .filter(|entry| terms::is_on(entry, &nodes))
            .map(queue_api::Entry::target)
            .collect();
    }
    let mut status = 0;
    for (target, outcome) in targets.iter().zip(server::act(&mut client, action, &targets)?) {
        let why = match outcome {
            Outcome::Done(_) | Outcome::Unknown | Outcome::WrongState(_) => continue,
            Outcome::Forbidden(_) => "Access/permission denied".into(),
            Outcome::Refused(error) => error.why,
        };
        tell(format!("scancel: error: Kill job error on job id {target}: {why}"));
        status = 1;
    }
    Ok(status)
}

//! `scontrol`: shows and changes jobs, and shows queues and nodes.

use super::{job, records, squeue, terms};
use crate::input::options::{Line, Syntax};
use crate::input::values;
use crate::stop::{Ending, Stop, tell};
use crate::{clock, server};
use api::{ErrorKind, node_list};
use command_line::output;
use queue_api::variables::CLUSTER;
use queue_api::{Action, Change, Condition, Dialect, Filter, Memory, Outcome, State, Target, Text};

pub const SYNTAX: Syntax = Syntax {
    name: "scontrol",
    about: "Show and change jobs of the queue, with Slurm's words",
    dialect: Dialect::Slurm,
    operands: "show job|partition|node|config|hostnames|hostlist [NAME] | hold|release|requeue JOB... | \
        update JobId=JOB NAME=VALUE... | write batch_script JOB [FILE] | ping",
    options: &[&[
        ("clusters|cluster|M=", "Only this cluster, `mos`"),
        ("oneliner|o", "A line for each record"),
    ]],
    harmless: &["all|a details|d federation hide local quiet|Q sibling verbose|v"],
    refused: &["future|F json uid|u= yaml"],
};

fn unsupported(words: &str) -> Stop {
    Stop::Usage(format!("`{}` is not supported by this queue; see `scontrol --help`", api::shortened(words)))
}

fn targets(words: &[&str]) -> Result<Vec<Target>, Stop> {
    let lists = words.iter().map(|word| word.split_once('=').map_or(*word, |(_, list)| list));
    let targets = lists
        .flat_map(values::items)
        .map(terms::target)
        .collect::<Result<Vec<_>, _>>()
        .map_err(Stop::Usage)?;
    if targets.is_empty() { Err(Stop::Usage("No job identification provided".into())) } else { Ok(targets) }
}

pub fn main(line: Line) -> Ending {
    line.each("clusters", job::cluster)?;
    let words = Vec::from_iter(line.operands.iter().map(Text::to_string));
    let words = Vec::from_iter(words.iter().map(String::as_str));
    let verb = words.first().map(|verb| verb.to_ascii_lowercase()).unwrap_or_default();
    match (verb.as_str(), words.get(1..).unwrap_or_default()) {
        ("", _) => Err(Stop::Usage("a command is missing; see `scontrol --help`".into())),
        ("show" | "sho", [what, rest @ ..]) => {
            let (what, name) = what
                .split_once('=')
                .map_or((*what, rest.first().copied()), |(what, name)| (what, Some(name)));
            show(&what.to_ascii_lowercase(), name, line.has("oneliner"))
        }
        ("hold" | "uhold", jobs) => act(Action::Hold, &targets(jobs)?),
        ("release", jobs) => act(Action::Release, &targets(jobs)?),
        ("requeue", jobs) => act(Action::Rerun { only_failed: false, also_running: true }, &targets(jobs)?),
        ("update", pairs) => update(pairs),
        ("write", ["batch_script", job, file @ ..]) => {
            write_script(&targets(&[job])?[0], file.first().copied())
        }
        ("ping", _) => {
            output::line(&format!(
                "Slurmctld(primary) at {} is UP",
                server::overview(&mut server::connect()?)?.server
            ));
            Ok(0)
        }
        _ => Err(unsupported(&words.join(" "))),
    }
}

fn show(what: &str, name: Option<&str>, is_one_line: bool) -> Ending {
    let names = |list: &str| node_list::expand(list).map_err(Stop::Usage);
    let missing = |kind, name: &str| Stop::Said(1, format!("{kind} {name} not found"));
    let overview = || server::overview(&mut server::connect()?);
    let lines = |lines: Vec<String>| {
        output::raw(&String::from_iter(lines.iter().map(|line| output::clean(line) + "\n")));
        Ok(0)
    };
    let records = match what.trim_end_matches('s') {
        "job" | "jobid" => jobs(name)?,
        "partition" | "partitionname" | "part" => {
            let overview = overview()?;
            let queues = overview.queues.iter().filter(|queue| name.is_none_or(|name| name == queue.name));
            let records = Vec::from_iter(queues.map(|queue| records::queue(queue, &overview)));
            name.filter(|_| records.is_empty()).map_or(Ok(records), |name| Err(missing("Partition", name)))?
        }
        "node" | "nodename" => {
            let overview = overview()?;
            let all = || Ok(overview.nodes.iter().map(|node| node.name.clone()).collect());
            let record = |name: &String| {
                let node = overview
                    .nodes
                    .iter()
                    .find(|node| node.name == *name)
                    .ok_or_else(|| missing("Node", name))?;
                Ok(records::node(node, &overview))
            };
            name.map_or_else(all, names)?.iter().map(record).collect::<Result<_, Stop>>()?
        }
        "hostname" => {
            let list = name.map(String::from).or(std::env::var("SLURM_JOB_NODELIST").ok());
            return lines(names(&list.ok_or(Stop::Usage("host list is empty".into()))?)?);
        }
        "hostlist" | "hostlistsorted" => {
            let names = names(name.unwrap_or_default())?;
            let names = names.iter().map(String::as_str);
            return lines(vec![if what == "hostlist" {
                node_list::compress(names)
            } else {
                server::sorted_list(names)
            }]);
        }
        "config" | "conf" => return lines(settings(&overview()?)),
        _ => return Err(unsupported(&format!("show {what}"))),
    };
    let (between, end) = if is_one_line { (" ", "\n") } else { ("\n   ", "\n\n") };
    let text = |record: &Vec<String>| {
        Vec::from_iter(record.iter().map(|line| output::clean(line))).join(between) + end
    };
    output::raw(&if records.is_empty() {
        "No jobs in the system\n".into()
    } else {
        String::from_iter(records.iter().map(text))
    });
    Ok(0)
}

/// The settings by which tools decide how to ask for jobs.
fn settings(overview: &queue_api::Overview) -> Vec<String> {
    let settings = [
        ("AccountingStorageType", "accounting_storage/slurmdbd".into()),
        ("ClusterName", CLUSTER.into()),
        ("KillWait", format!("{} sec", overview.kill_wait_secs)),
        ("MaxArraySize", queue_api::MAX_ARRAY.to_string()),
        ("MinJobAge", format!("{} sec", terms::MIN_JOB_AGE)),
        ("MpiDefault", "none".into()),
        ("SchedulerType", "sched/backfill".into()),
        ("SelectType", "select/cons_tres".into()),
        ("SLURM_VERSION", String::from(super::SLURM_RELEASE)),
    ];
    let heading = format!("Configuration data as of {}", terms::time(Some(clock::now_ms()), ""));
    [heading].into_iter().chain(settings.map(|(name, value)| format!("{name:<23} = {value}"))).collect()
}

fn jobs(name: Option<&str>) -> Result<Vec<Vec<String>>, Stop> {
    let (mut client, mut records) = (server::connect()?, Vec::new());
    let ended_since_ms = Some(clock::now_ms().saturating_sub(terms::MIN_JOB_AGE * 1000));
    let targets = match name {
        Some(name) => targets(&[name])?,
        None => server::jobs(&mut client, Filter { ended_since_ms, ..Filter::default() })?,
    };
    for target in targets {
        let details = server::show(&mut client, &target).map_err(|error| match error.kind {
            ErrorKind::Usage => squeue::unknown_job(),
            _ => error.into(),
        })?;
        records.extend(details.entries.iter().map(|entry| records::job(&details, entry)));
    }
    Ok(records)
}

fn write_script(target: &Target, file: Option<&str>) -> Ending {
    let launch = server::show(&mut server::connect()?, target)?.launch;
    let Some(queue_api::Program::Script { text, .. }) = launch.map(|launch| launch.program) else {
        return Err(Stop::Usage(format!("job {target} has no script, or is another user's")));
    };
    let path = file.map_or(format!("slurm-{}.sh", target.job), String::from);
    let written = match path.as_str() {
        "-" => std::io::Write::write_all(&mut std::io::stdout(), &text.0),
        _ => std::fs::write(&path, text.0)
            .map(|()| output::line(&format!("batch script for job {target} written to {path}"))),
    };
    written.map(|()| 0).map_err(|error| Stop::Usage(format!("{path}: {error}")))
}

fn update(words: &[&str]) -> Ending {
    let words = words.strip_prefix(&["job"]).unwrap_or(words);
    let pairs = words.iter().map(|word| word.split_once('=').unwrap_or(("jobid", word)));
    let (jobs, pairs): (Vec<_>, Vec<_>) =
        pairs.partition(|(name, _)| ["jobid", "job"].contains(&&*name.to_lowercase()));
    if jobs.is_empty() {
        return Err(unsupported(&format!("update {}", words.join(" "))));
    }
    let (targets, mut change) =
        (targets(&Vec::from_iter(jobs.iter().map(|(_, list)| *list)))?, Change::default());
    for (name, value) in pairs {
        set(&mut change, &name.to_lowercase(), value, &targets)
            .map_err(|why| Stop::Usage(format!("{name}: {why}")))?;
    }
    act(Action::Update(change), &targets)
}

fn set(change: &mut Change, name: &str, value: &str, targets: &[Target]) -> Result<(), String> {
    // `TimeLimit+=5` is `TimeLimit=+5`.
    let (name, sign) = name.split_at(name.trim_end_matches(['+', '-']).len());
    let value = format!("{sign}{value}");
    match name {
        "name" | "jobname" => change.name = Some(value),
        "partition" => change.queue = Some(value),
        "account" => change.account = Some(value),
        "comment" => change.comment = Some(value),
        "timelimit" => change.time_secs = Some(time_limit(&value, targets)?),
        "minmemorynode" => change.memory = Some(Memory::PerNode(job::size(&value)?)),
        "minmemorycpu" => change.memory = Some(Memory::PerCpu(job::size(&value)?)),
        "cpuspertask" => change.cpus_per_rank = Some(values::count(&value)?),
        "numtasks" => change.ranks = Some(values::count(&value)?),
        "numnodes" => change.nodes = Some(values::range(&value)?),
        "nice" => change.nice = Some(values::number(&value)?),
        "starttime" | "eligibletime" => change.begin_ms = Some(clock::coming(&value)?),
        "arraytaskthrottle" => change.at_once = Some(Some(values::number(&value)?).filter(|most| *most > 0)),
        "dependency" if !value.contains('?') => {
            change.after = Some(values::dependencies(&value, Condition::Any)?.0)
        }
        "mailtype" | "mailuser" | "qos" | "wckey" => {}
        _ => return Err("this change is not supported by this queue".into()),
    }
    Ok(())
}

/// Reads a time limit. With a sign, it is added to that of the job.
fn time_limit(value: &str, targets: &[Target]) -> Result<Option<u64>, String> {
    let Some(step) = value.strip_prefix(['+', '-']) else { return job::time_limit(value) };
    let [target] = targets else { return Err("a time can be added to that of one job only".into()) };
    let step = job::time_limit(step)?.unwrap_or(0);
    let details = server::connect()
        .and_then(|mut client| server::show(&mut client, target))
        .map_err(|error| error.why)?;
    let limit = details.spec.resources.time_secs.ok_or("the job has no time limit")?;
    Ok(Some(if value.starts_with('+') { limit + step } else { limit.saturating_sub(step).max(1) }))
}

fn act(action: Action, targets: &[Target]) -> Ending {
    let (is_hold, mut status) = (matches!(action, Action::Hold | Action::Release), 0);
    for (target, outcome) in targets.iter().zip(server::act(&mut server::connect()?, action, targets)?) {
        let why = match outcome {
            Outcome::Done(_) => continue,
            Outcome::Unknown => "Invalid job id specified".into(),
            Outcome::Forbidden(_) => "Access/permission denied".into(),
            Outcome::WrongState(state) if state.has_ended() => "Job has already finished".into(),
            Outcome::WrongState(_) if is_hold => continue,
            Outcome::WrongState(State::Pending) => "Job is pending execution".into(),
            Outcome::WrongState(_) => "Job is no longer pending execution".into(),
            Outcome::Refused(error) => error.why,
        };
        tell(format!("{why} for job {target}"));
        status = 1;
    }
    Ok(status)
}

//! The verbs about jobs: signals for all their processes, what they have done, and the node's events.

use super::show::clock;
use api::client::Client;
use api::jobs::JobInfo;
use api::{ApiError, ErrorKind, Request, Response};
use command_line::output::{self, unexpected};
use command_line::processes::shortened;
use command_line::{cluster, quantity, signal};
use queue_api::{Filter, State};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The job or process that a signal is for.
#[derive(Debug, clap::Args)]
pub struct Target {
    /// job:NAME for all processes of a job, or a PID on its home node
    what: String,
    /// The job's home [default: this node, else the only one on which you have a job of that name]
    #[arg(long, value_name = "NODE")]
    home: Option<String>,
}

/// The options of `mosctl jobs`.
#[derive(Debug, clap::Args)]
pub struct Listing {
    /// Only the jobs of this name or number, each in full
    job: Option<String>,
    /// Everybody's jobs, not only your own (root sees all)
    #[arg(short = 'a', long)]
    all: bool,
    /// Only those that run, or have ended within this long
    #[arg(long, value_name = "DUR", value_parser = quantity::duration)]
    since: Option<Duration>,
    /// Only those in one of these states
    #[arg(long, value_name = "STATE", value_delimiter = ',', value_parser = ["running", "done", "failed", "killed", "lost", "ended"])]
    state: Vec<String>,
    /// Only the latest so many of each home
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1000)]
    last: u32,
    /// The jobs of all nodes, not only of this one
    #[arg(short = 'c', long)]
    cluster: bool,
}

/// Sends a signal to a job or process.
pub fn send(client: &mut Client, target: &Target, signal: i32, json: bool) -> Result<(), ApiError> {
    let request = Request::Signal { what: target.what.clone(), signal };
    let answer = match &target.home {
        Some(home) => client.call(&request.at(home))?,
        None => match home_elsewhere(client, &target.what)? {
            Some(home) => client.call(&request.at(&home))?,
            None => client.call(&request)?,
        },
    };
    let Response::Signalled { pids } = answer else { return Err(unexpected(&answer)) };
    if json {
        output::json(&serde_json::json!({ "signal": signal, "pids": pids }));
    } else {
        let plural = if pids.len() == 1 { "" } else { "es" };
        output::line(&format!(
            "{}: SIG{} to {} process{plural}",
            target.what,
            signal::name(signal),
            pids.len()
        ));
    }
    Ok(())
}

/// The home of the user's job of this name, if the user has none here. Each home has its own PIDs and numbers of jobs
/// that are not detached, so these are never looked for elsewhere.
fn home_elsewhere(client: &mut Client, what: &str) -> Result<Option<String>, ApiError> {
    let Some(name) = what.strip_prefix("job:").filter(|name| api::jobs::is_known_everywhere(name)) else {
        return Ok(None);
    };
    let me = nix::unistd::getuid();
    let homes = |snapshot: &api::Snapshot| -> BTreeSet<String> {
        let own = snapshot
            .processes
            .iter()
            .filter(|one| one.is_of(name) && (me.is_root() || one.uid == me.as_raw()));
        own.map(|process| process.home.clone()).collect()
    };
    if !homes(&cluster::snapshot(client)?).is_empty() {
        return Ok(None);
    }
    let cluster = cluster::look(client)?;
    let homes: Vec<String> = homes(&cluster.snapshot).into_iter().collect();
    let (what, next) = (format!("{what} got no signal"), "name its home with --home");
    if homes.len() > 1 {
        let why = format!("jobs of that name have their homes on {}", homes.join(", "));
        return Err(output::error(ErrorKind::Usage, &what, &why, next));
    }
    // The job that is meant may be on a node that has not answered.
    cluster::is_whole(&cluster).map_err(|error| ApiError { what, next: next.into(), ..error })?;
    Ok(homes.into_iter().next())
}

/// Prints the jobs that have ended in the last week, and those that run.
pub fn list(client: &mut Client, listing: &Listing, json: bool) -> Result<(), ApiError> {
    let job = listing.job.as_deref().map(|job| job.strip_prefix("job:").unwrap_or(job).to_string());
    let since_secs = listing.since.map(|since| since.as_secs());
    let request = Request::Jobs {
        since_secs,
        all: listing.all,
        job,
        last: if listing.state.is_empty() { listing.last } else { u32::MAX },
    };
    let mut requests = vec![request.clone()];
    if listing.cluster {
        let nodes = cluster::snapshot(client)?.nodes.into_iter().filter(|node| node.state != "down");
        requests = nodes.map(|node| request.clone().at(&node.name)).collect();
    }
    let (mut all, mut left_out, mut complete) = (Vec::new(), 0, Ok(()));
    for request in &requests {
        match client.call(request) {
            Ok(Response::Jobs { mut jobs, more }) => {
                jobs.retain(|job| listing.state.is_empty() || listing.state.contains(&job.state));
                let earlier = jobs.len().saturating_sub(listing.last as usize);
                all.extend(jobs.drain(earlier..));
                left_out += more as usize + earlier;
            }
            Ok(other) => return Err(unexpected(&other)),
            // The other nodes' jobs are listed all the same.
            Err(error) if listing.cluster => complete = complete.and(Err(error)),
            Err(error) => return Err(error),
        }
    }
    // A job that runs has 0 as its end, and so comes last.
    all.sort_by_key(|job| (job.ended_unix_ms.wrapping_sub(1), job.started_unix_ms));
    match (json, &listing.job) {
        (true, _) => output::json(&all),
        (false, Some(name)) if all.is_empty() && complete.is_ok() => {
            let (what, why) =
                (format!("there is no job {name}"), "none of that name or number has run in that time");
            return Err(output::error(ErrorKind::Failed, &what, why, "see `mosctl jobs --all --cluster`"));
        }
        (false, Some(_)) => output::raw(&all.iter().map(in_full).collect::<Vec<_>>().join("\n")),
        (false, None) => output::raw(&output::table(&HEADINGS, &all.iter().map(row).collect::<Vec<_>>())),
    }
    if left_out > 0 && !json {
        output::line(&format!("{left_out} earlier jobs are left out: see --last and --since"));
    }
    complete
}

/// Names the jobs that have their home on a node. No move takes that from them.
pub fn name_own(client: &mut Client, node: &str, socket: Option<&Path>) -> Result<(), ApiError> {
    let request = Request::Jobs { since_secs: Some(0), all: true, job: None, last: u32::MAX };
    let Response::Jobs { mut jobs, .. } = client.call(&request.at(node))? else { return Ok(()) };
    name_queued(client, node, socket);
    jobs.retain(|job| job.state == "running");
    if let Some(first) = jobs.first() {
        let table = output::table(&HEADINGS, &jobs.iter().map(row).collect::<Vec<_>>());
        eprint!(
            "mosctl: these jobs have their home on {}, and a reboot would end them:\n{table}",
            output::clean(&first.home)
        );
    }
    Ok(())
}

/// Names the queue's jobs that run on a node, if the cluster has a queue that answers.
fn name_queued(client: &mut Client, node: &str, socket: Option<&Path>) {
    let running = Filter { states: vec![State::Running], ..Filter::default() };
    let Ok(entries) =
        queue_api::client::Client::connect_if_used(socket).and_then(|mut queue| queue.list(running))
    else {
        return;
    };
    let Ok(cluster) = cluster::snapshot(client) else { return };
    let node =
        api::node_list::find(&cluster.nodes, &cluster.node, node).map_or(&cluster.node, |one| &one.name);
    let here = entries.iter().filter(|entry| entry.shares.iter().any(|share| share.node == *node));
    let (ending, restarting): (Vec<_>, Vec<_>) =
        here.partition(|entry| entry.no_requeue || entry.is_allocation);
    for (entries, fate) in
        [(restarting, "would start again after a reboot"), (ending, "a reboot would end them")]
    {
        let ids = Vec::from_iter(entries.iter().map(|entry| entry.target().to_string())).join(" ");
        if !ids.is_empty() {
            eprintln!("mosctl: these jobs of the queue run on {node}, and {fate}: {ids}");
        }
    }
}

const HEADINGS: [&str; 11] =
    ["JOB", "USER", "STARTED", " TOOK", "STATE", " STATUS", " CPU", " MOVES", "NODES", "OUTPUT", "COMMAND"];

fn row(job: &JobInfo) -> Vec<String> {
    vec![
        job.job.clone(),
        job.user.clone(),
        clock(job.started_unix_ms),
        took(job),
        job.state.clone(),
        job.status.map_or_else(|| "-".into(), |status| status.to_string()),
        cpu_time(job),
        job.migrations.to_string(),
        shortened(&job.nodes.join(","), 30),
        place(&job.stdout).to_string(),
        shortened(&job.command, 50),
    ]
}

fn cpu_time(job: &JobInfo) -> String {
    if is_measured(job) { quantity::millis(job.cpu_ms as f64) } else { "-".into() }
}

/// Whether the job has lived long enough for one of the daemon's samples.
fn is_measured(job: &JobInfo) -> bool {
    job.max_rss_bytes > 0 || job.cpu_ms > 0
}

fn took(job: &JobInfo) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let end = if job.ended_unix_ms == 0 { now } else { job.ended_unix_ms };
    quantity::millis(end.saturating_sub(job.started_unix_ms) as f64)
}

/// The place of an output: its path, or the kind of thing that has none.
fn place(link: &str) -> &str {
    match link {
        "" => "-",
        path if path.starts_with('/') => path,
        other => other.split(':').next().unwrap_or(other),
    }
}

fn in_full(job: &JobInfo) -> String {
    let state = match (job.signal, job.status) {
        (Some(number), Some(status)) => {
            format!("{}, SIG{}, status {status}", job.state, signal::name(number))
        }
        (None, Some(status)) => format!("{}, status {status}", job.state),
        _ => job.state.clone(),
    };
    let lines = [
        (
            "job",
            format!("{}, number {} on {}, process {} of {}", job.job, job.id, job.home, job.pid, job.user),
        ),
        ("command", job.command.clone()),
        ("state", state),
        ("started", clock(job.started_unix_ms)),
        ("took", took(job)),
        ("CPU time", cpu_time(job)),
        (
            "memory",
            if is_measured(job) {
                format!("{} at most", quantity::bytes(job.max_rss_bytes))
            } else {
                "-".into()
            },
        ),
        ("nodes", job.nodes.join(", ")),
        ("moves", job.migrations.to_string()),
        ("directory", place(&job.cwd).to_string()),
        ("output", place(&job.stdout).to_string()),
        ("errors", place(&job.stderr).to_string()),
    ];
    lines.iter().map(|(name, value)| format!("{name:<11} {}\n", output::clean(value))).collect()
}

/// Prints the node's events, one JSON object a line.
pub fn events(client: &mut Client, since: Option<Duration>, follow: bool) -> Result<(), ApiError> {
    // Without following and without a time there would be nothing to print.
    let since_secs = since.map(|since| since.as_secs()).or((!follow).then_some(u64::MAX));
    let last = client.stream(&Request::Events { since_secs, follow }, |answer| {
        if let Response::Event(event) = answer {
            output::json(event);
        }
        true
    })?;
    match last {
        None | Some(Response::Done) => Ok(()),
        Some(other) => Err(unexpected(&other)),
    }
}

//! `mosctl wait`: ends when a job has ended, with its status. The job may change its home meanwhile, and daemons may restart.

use api::client::Client;
use api::jobs::{JobInfo, is_known_everywhere};
use api::{ApiError, ErrorKind, Request, Response};
use command_line::arguments::Socket;
use command_line::cluster;
use command_line::output::{self, unexpected};
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The status if this command fails itself, as with `mosrun`.
const FAILED: u8 = 125;
/// The shortest and the longest pause between two questions.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// How long the job may be out of sight, as its home or this node's daemon is silent.
const PATIENCE: Duration = Duration::from_secs(30);

/// The jobs of one name or number that the nodes know.
#[derive(Default)]
struct Found {
    jobs: Vec<JobInfo>,
    /// Why a node has not answered.
    silent: Option<ApiError>,
    /// A node that has not answered, and that nobody has emptied before.
    failed: Option<String>,
}

/// Waits for the job that `what` names. `home`: the only node on which to look for it.
pub fn main(socket: &Socket, what: &str, home: Option<&str>, json: bool) -> ExitCode {
    let status = wait(socket, what.strip_prefix("job:").unwrap_or(what), home).and_then(|job| {
        json.then(|| output::json(&job));
        let unknown = || {
            let why = "it has ended while no daemon was there to see how";
            output::error(
                ErrorKind::Failed,
                &format!("the status of job {} is not known", job.job),
                why,
                "see its output",
            )
        };
        if job.state == "lost" {
            Ok(api::LOST)
        } else {
            job.status.map(|status| status as u8).ok_or_else(unknown)
        }
    });
    ExitCode::from(status.inspect_err(|error| output::report("mosctl", error)).unwrap_or(FAILED))
}

fn wait(socket: &Socket, name: &str, home: Option<&str>) -> Result<JobInfo, ApiError> {
    let mut found = search(&mut socket.connect()?, name, home)?;
    let failed = found.failed.take().filter(|_| api::is_job_name(name));
    let mut job = choose(name, found)?;
    if let Some(node) = failed.filter(|_| job.state != "running") {
        let (what, why) = (
            format!("it is not clear which job:{name} is meant"),
            format!("one has ended, and node {node}, which does not answer, may have a later one"),
        );
        let next = format!("for the one that has ended, add --home {}", job.home);
        return Err(output::error(ErrorKind::NodeDown, &what, &why, &next));
    }
    let (mut pause, mut seen) = (PAUSES.0, Instant::now());
    while job.state == "running" {
        std::thread::sleep(pause);
        pause = (2 * pause).min(PAUSES.1);
        match socket.connect().and_then(|mut client| look_again(&mut client, &job)) {
            Ok(now) => (job, seen) = (now, Instant::now()),
            Err(error) if seen.elapsed() > PATIENCE => return Err(error),
            Err(_) => {}
        }
    }
    Ok(job)
}

/// The user's jobs of a name or number on one home. `since_secs`: as in [`Request::Jobs`].
fn ask(
    client: &mut Client,
    home: &str,
    job: &str,
    since_secs: Option<u64>,
) -> Result<Vec<JobInfo>, ApiError> {
    const MOST: u32 = 100;
    match client
        .call(&Request::Jobs { since_secs, all: false, job: Some(job.into()), last: MOST }.at(home))?
    {
        Response::Jobs { jobs, .. } => Ok(jobs),
        other => Err(unexpected(&other)),
    }
}

fn search(client: &mut Client, job: &str, home: Option<&str>) -> Result<Found, ApiError> {
    let homes = match home.or((!is_known_everywhere(job)).then_some("here")) {
        Some(home) => vec![(home.to_string(), false)],
        None => cluster::snapshot(client)?.nodes.into_iter().map(|node| (node.name, node.draining)).collect(),
    };
    let mut found = Found::default();
    for (home, is_drained) in homes {
        match ask(client, &home, job, None) {
            Ok(jobs) => found.jobs.extend(jobs),
            Err(error) => {
                found.silent = Some(error);
                found.failed = found.failed.or((!is_drained).then_some(home));
            }
        }
    }
    Ok(found)
}

/// The job that runs, or else the one that has ended last.
fn choose(name: &str, Found { jobs, silent, .. }: Found) -> Result<JobInfo, ApiError> {
    let running = jobs.iter().filter(|job| job.state == "running");
    let running: BTreeSet<_> = running.map(|job| (job.id, job.started_unix_ms)).collect();
    if running.len() > 1 {
        let (what, why) = (
            format!("it is not clear which job:{name} is meant"),
            format!("{} of that name run", running.len()),
        );
        return Err(output::error(
            ErrorKind::Usage,
            &what,
            &why,
            "name one by its number, with --home; see `mosctl jobs --cluster`",
        ));
    }
    let missing = || {
        let why = "no job of yours with that name or number has run in the last week";
        output::error(
            ErrorKind::Failed,
            &format!("there is no job {name}"),
            why,
            "see `mosctl jobs --cluster`",
        )
    };
    // A job that runs has 0 as its end.
    jobs.into_iter()
        .max_by_key(|job| job.ended_unix_ms.wrapping_sub(1))
        .ok_or_else(|| silent.unwrap_or_else(missing))
}

/// The present row of a job that was running.
fn look_again(client: &mut Client, job: &JobInfo) -> Result<JobInfo, ApiError> {
    let (number, is_it) =
        (job.id.to_string(), |other: &JobInfo| other.started_unix_ms == job.started_unix_ms);
    if let Some(running) = ask(client, &job.home, &number, Some(0)).ok().into_iter().flatten().find(is_it) {
        return Ok(running);
    }
    let mut found = search(client, &number, (!is_known_everywhere(&number)).then_some(&job.home))?;
    found.jobs.retain(is_it);
    choose(&job.job, found)
}

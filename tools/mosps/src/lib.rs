//! `mosps`: lists the processes of jobs, and the nodes on which they run.

#![forbid(unsafe_code)]

use api::{ApiError, ProcessInfo, Request, Response, Snapshot};
use clap::Parser;
use command_line::processes::{HEADINGS, row};
use command_line::{arguments, cluster, output, quantity};
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

const SHORTEST_WATCH: Duration = Duration::from_millis(100);

/// Who is where: a row per process of a job
///
/// A node knows the processes whose home it is, and its guests. With --cluster it asks all other nodes.
#[derive(Debug, Parser)]
#[command(name = "mosps", version)]
pub struct Args {
    /// Everybody's processes, not only your own (root sees all)
    #[arg(short = 'a', long)]
    all: bool,
    /// The processes of all nodes
    #[arg(short = 'c', long)]
    cluster: bool,
    /// Only this job's: its name or number
    #[arg(short = 'J', long, value_name = "JOB")]
    job: Option<String>,
    /// Again every so many seconds, until interrupted
    #[arg(long, value_name = "SECS", value_parser = quantity::duration)]
    watch: Option<Duration>,
    #[command(flatten)]
    common: arguments::Common,
}

/// Entry point of `mosps`.
pub fn main() -> ExitCode {
    let args: Args = arguments::parse();
    output::end("mosps", run(&args))
}

fn run(args: &Args) -> Result<(), ApiError> {
    let mut client = args.common.socket.connect()?;
    let Some(period) = args.watch else {
        if args.cluster {
            let found = cluster::look(&mut client)?;
            print(args, &found.snapshot);
            return cluster::is_whole(&found);
        }
        print(args, &cluster::snapshot(&mut client)?);
        return Ok(());
    };
    let interval_ms = period.max(SHORTEST_WATCH).as_millis() as u64;
    let clear = !args.common.json && std::io::stdout().is_terminal();
    let request = match args.cluster {
        true => Request::Cluster { interval_ms: Some(interval_ms) },
        false => Request::Watch { interval_ms },
    };
    let last = client.stream(&request, |answer| {
        let (snapshot, whole) = match answer {
            Response::Snapshot(snapshot) => (snapshot, Ok(())),
            Response::Cluster(found) => (&found.snapshot, cluster::is_whole(found)),
            _ => return true,
        };
        if clear {
            // The cursor goes home, and the rest is erased. Clearing the screen first would flicker.
            output::raw("\x1b[H\x1b[J");
        }
        print(args, snapshot);
        if let Err(error) = whole {
            output::report("mosps", &error);
        }
        true
    })?;
    match last {
        Some(other) => Err(output::unexpected(&other)),
        None => Ok(()),
    }
}

fn print(args: &Args, snapshot: &Snapshot) {
    let me = nix::unistd::getuid().as_raw();
    let job = args.job.as_deref().map(|job| job.strip_prefix("job:").unwrap_or(job));
    let wanted = |process: &&ProcessInfo| {
        (args.all || me == 0 || process.uid == me) && job.is_none_or(|job| *job == process.job)
    };
    let processes: Vec<&ProcessInfo> = snapshot.processes.iter().filter(wanted).collect();
    if args.common.json {
        return output::json(&processes);
    }
    let rows: Vec<Vec<String>> = processes.into_iter().map(row).collect();
    output::raw(&output::table(&HEADINGS, &rows));
}

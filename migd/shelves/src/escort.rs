//! The escort: a process of the user's beside a job at its home, which is no part of the job. It copies the job's checkpoints
//! to a bucket, and holds the [lease](crate::lease) of a job that other nodes may take over.

use crate::lease::{Lease, RENEWALS};
use crate::shelf::{self, Shelf};
use crate::upload::Copy;
use anyhow::{Context, Result};
use api::client::Client;
use api::{ApiError, Request, Will};
use checkpoint::inspect::tree;
use checkpoint::series::store;
use linux::proc::status::Stat;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;
use nix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::io::Write;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often the folder of the checkpoints is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The pause after a copy that has failed.
const AFTER_FAILURE: Duration = Duration::from_secs(2);
/// A machine that shuts down ends the job and its escort at about the same time. The lease must stay then.
const GRACE: Duration = Duration::from_secs(1);
/// Field of `/proc/PID/stat` with the time at which a process began.
const START_TIME: usize = 22;

/// Options of `migd shelf escort`.
#[derive(Debug, Clone, clap::Args)]
pub struct EscortArgs {
    /// The job's first process
    #[arg(long)]
    pid: i32,
    /// The folder in which the job gets one of its own for its checkpoints
    #[arg(long)]
    folder: String,
    /// The bucket to which they are copied
    #[arg(long)]
    url: Option<String>,
    /// How many of them stay there
    #[arg(long)]
    keep: usize,
    /// Milliseconds between two of them
    #[arg(long)]
    every_ms: u64,
    /// Let other nodes take the job over, with a lease of so many milliseconds
    #[arg(long)]
    lease_ms: Option<u64>,
    /// The daemon's socket
    #[arg(long)]
    socket: Option<PathBuf>,
    /// Be the process that stays; the job's first process began at this time
    #[arg(long)]
    since: Option<u64>,
}

/// Checks the place while the user waits, and starts the escort; or is the escort.
pub fn main(args: &EscortArgs) -> Result<ExitCode> {
    let shelf = Shelf::open(args.url.as_ref().unwrap_or(&args.folder), &shelf::variables())?;
    let start_time = Stat::read(args.pid).ok().and_then(|stat| stat.number(START_TIME));
    match args.since {
        Some(since) => {
            // The keys of the job's terminal are not meant for this process, and it is to keep no pipe and no folder busy.
            nix::unistd::setsid()?;
            std::env::set_current_dir("/")?;
            linux::close_range::close_range(3, u32::MAX)?;
            if start_time == Some(since) {
                crate::run(escort(args, &shelf, since))?;
            }
        }
        None => {
            let probe = shelf.below(&format!(".probe-{}", args.pid));
            crate::run(async { probe.write(Vec::new()).await.and(probe.remove().await) })?;
            let mut command = Command::new(std::env::current_exe()?);
            command
                .args(std::env::args_os().skip(1))
                .arg(format!("--since={}", start_time.context("the job has ended")?));
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()
                .context("starting the job's escort")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn tell(text: &str) {
    // The job's standard error may be closed.
    let _ = writeln!(std::io::stderr(), "mosrun: {text}");
}

async fn escort(args: &EscortArgs, shelf: &Shelf, since: u64) -> Result<()> {
    let Ok(job) = linux::fd::pidfd_open(args.pid) else { return Ok(()) };
    let await_end = async || {
        while poll(&mut [PollFd::new(job.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) != Ok(1) {
            sleep(LOOK_EVERY).await;
        }
    };
    let name = loop {
        let has_ended = timeout(LOOK_EVERY, await_end()).await.is_ok();
        match store::series_of(args.folder.as_ref(), args.pid, since) {
            Some(name) => break name,
            None if has_ended => return Ok(()),
            None => {}
        }
    };
    let (series, folder) = (shelf.below(&name), PathBuf::from(&args.folder).join(&name));
    let copying = async {
        let (mut copy, mut is_failing) = (Copy::new(series.clone(), args.keep), false);
        while series.is_bucket() {
            let has_ended =
                timeout(if is_failing { AFTER_FAILURE } else { LOOK_EVERY }, await_end()).await.is_ok();
            let copied = copy.follow(&folder).await;
            match &copied {
                Err(error) if !is_failing => tell(&format!(
                    "checkpoints do not reach {}, and are only in {}: {error}",
                    series.name,
                    folder.display()
                )),
                Ok(()) if is_failing => tell(&format!("checkpoints reach {} again", series.name)),
                _ => {}
            }
            is_failing = copied.is_err();
            if has_ended {
                break;
            }
        }
    };
    let holding = async {
        let Some(time) = args.lease_ms.map(Duration::from_millis) else { return };
        let (lease, until) = (Lease::of(&series, time), Cell::new(None));
        let environment = if series.is_bucket() { shelf::variables() } else { Vec::new() };
        let will = Will {
            pid: args.pid,
            series: series.name.clone(),
            lease_ms: time.as_millis() as u64,
            every_ms: args.every_ms,
            keep: args.keep,
            environment,
        };
        tokio::select! {
            () = await_end() => sleep(GRACE).await,
            () = fence(args.pid, &until, &series.name) => {}
            heir = renew(&lease, &until, &will, args.socket.clone()) => {
                tell(&format!("the job ends here: it was not heard of for too long, and has gone on at {heir}"));
                signal_all(args.pid, Signal::SIGKILL);
            }
        }
        // A lease that stays would have another node run the job once more.
        let mut is_told = false;
        while let Err(error) = lease.end().await {
            if !std::mem::replace(&mut is_told, true) {
                tell(&format!(
                    "the job has ended, and waits until it can note that in {}: {error}",
                    series.name
                ));
            }
            sleep(time / RENEWALS).await;
        }
    };
    tokio::join!(copying, holding);
    Ok(())
}

/// The time on a clock that goes on while the machine sleeps.
fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}

/// Renews the lease, and notes in `until` how long it holds. Returns the name of the node that has taken the job over.
async fn renew(
    lease: &Lease,
    until: &Cell<Option<Duration>>,
    will: &Will,
    socket: Option<PathBuf>,
) -> String {
    let (mut number, mut telling) = (0, None::<tokio::task::JoinHandle<_>>);
    loop {
        let begun = now();
        number += 1;
        match timeout(lease.time, lease.renew(number)).await {
            Ok(Ok(Some(heir))) => return heir,
            Ok(Ok(None)) => until.set(Some(begun + lease.time)),
            _ => {}
        }
        // A daemon keeps a will only in its memory, and may have been restarted. One that hangs must not cost the lease.
        if until.get().is_some() && telling.as_ref().is_none_or(|task| task.is_finished()) {
            let (request, socket) = (Request::Bequeath(will.clone()), socket.clone());
            telling = Some(tokio::task::spawn_blocking(move || bequeath(&request, socket)));
        }
        sleep(lease.time / RENEWALS).await;
    }
}

/// Gives the daemon the will. The user hears when that keeps failing, and not of a daemon that is away for a moment.
fn bequeath(request: &Request, socket: Option<PathBuf>) {
    static FAILURES: AtomicU32 = AtomicU32::new(0);
    match Client::connect(socket.as_deref()).and_then(|mut client| client.call(request)) {
        Ok(_) if FAILURES.swap(0, Relaxed) >= RENEWALS => tell("other nodes can take the job over again"),
        Err(ApiError { why, next, .. }) if FAILURES.fetch_add(1, Relaxed) + 1 == RENEWALS => {
            tell(&format!("other nodes are not told how to take the job over\n  why:  {why}\n  next: {next}"))
        }
        _ => {}
    }
}

/// Keeps the job stopped while its lease does not hold. Never returns.
async fn fence(pid: i32, until: &Cell<Option<Duration>>, place: &str) {
    let mut is_stopped = false;
    loop {
        sleep(LOOK_EVERY / 5).await;
        let has_lapsed = until.get().is_some_and(|until| now() >= until);
        if has_lapsed {
            // Again and again: a shell's `fg` would let it go on.
            signal_all(pid, Signal::SIGSTOP);
        }
        match (std::mem::replace(&mut is_stopped, has_lapsed), has_lapsed) {
            (false, true) => tell(&format!(
                "the job is stopped until {place} can be written: another node may take it over"
            )),
            (true, false) => signal_all(pid, Signal::SIGCONT),
            _ => {}
        }
    }
}

fn signal_all(pid: i32, signal: Signal) {
    // A process may have ended.
    tree::descendants(pid).into_iter().for_each(|pid| _ = linux::wait::kill(pid, signal as i32));
}

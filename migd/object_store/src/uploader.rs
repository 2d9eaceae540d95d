//! The uploader: a process of the user's beside a job at its home, which is no part of the job. It copies the job's checkpoints
//! to a bucket, and holds the [lease](crate::takeover) of a job that other nodes may take over.

use crate::holder::Holder;
use crate::location::{self, Location};
use crate::takeover::{HOME, Log, Standing};
use crate::upload::{self, LOOK_EVERY};
use anyhow::{Context, Result, bail};
use api::TakeoverRecord;
use checkpoint::series::store;
use linux::proc::status::Stat;
use std::cell::{Cell, OnceCell, RefCell};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;
use tokio::net::unix::pipe::Receiver;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

/// A machine that shuts down ends the job and its uploader at about the same time. The lease must stay then.
const GRACE: Duration = Duration::from_secs(1);
/// Field of `/proc/PID/stat` with the time at which a process began.
const START_TIME: usize = 22;

/// Options of `migd shelf escort`.
#[derive(Debug, Clone, clap::Args)]
pub struct UploaderArgs {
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
    /// The job has been taken over: the successor's name, and the series with the log
    #[arg(long, num_args = 2)]
    successor: Vec<String>,
    /// The end of the successor's first lease
    #[arg(long)]
    until_ms: Option<u64>,
    /// The daemon's socket
    #[arg(long)]
    socket: Option<PathBuf>,
    /// Be the process that stays; the job's first process began at this time
    #[arg(long)]
    since: Option<u64>,
}

/// Checks the place while the user waits, and starts the uploader; or is the uploader.
pub fn main(args: &UploaderArgs) -> Result<ExitCode> {
    let location = Location::open(args.url.as_ref().unwrap_or(&args.folder), &location::variables())?;
    let start_time = Stat::read(args.pid).ok().and_then(|stat| stat.number(START_TIME));
    match args.since {
        Some(since) => {
            // The keys of the job's terminal are not meant for this process, and it is to keep no pipe and no folder busy.
            nix::unistd::setsid()?;
            std::env::set_current_dir("/")?;
            linux::close_range::close_range(3, u32::MAX)?;
            if start_time == Some(since) {
                crate::run(uploader(args, &location, since))?;
            }
        }
        None => {
            crate::run(location.probe(args.lease_ms.is_some()))?;
            let until = crate::run(first_lease(args))?;
            let mut command = Command::new(std::env::current_exe()?);
            command
                .args(std::env::args_os().skip(1))
                .arg(format!("--since={}", start_time.context("the job has ended")?));
            command.args(until.map(|until| format!("--until-ms={}", until.as_millis())));
            command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .spawn()
                .context("starting the job's uploader")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Asks for the lease of a job that has just been taken over, before it may run.
async fn first_lease(args: &UploaderArgs) -> Result<Option<Duration>> {
    let (Some(time), [name, series]) = (args.lease_ms, &args.successor[..]) else { return Ok(None) };
    let mut log =
        Log::new(Location::open(series, &location::variables())?, Duration::from_millis(time), name);
    match log.renew(None).await? {
        Standing::Until(until) => Ok(Some(until)),
        Standing::Void(_) => bail!("another node has taken the job over"),
    }
}

async fn uploader(args: &UploaderArgs, location: &Location, since: u64) -> Result<()> {
    let Ok(job) = linux::fd::pidfd_open(args.pid) else { return Ok(()) };
    let job = Receiver::from_owned_fd_unchecked(job)?;
    let await_end = async || drop(job.readable().await);
    let (own, has_copy) = (OnceCell::new(), Cell::new(!location.is_bucket()));
    let copying = async {
        let Some(name) = await_series(args, since, await_end).await else { return };
        let series = own.get_or_init(|| location.below(&name));
        if series.is_bucket() {
            let folder = PathBuf::from(&args.folder).join(&name);
            upload::follow(&folder, series, args.keep, await_end, || has_copy.set(true)).await;
        }
    };
    let holding = async {
        let Some(lease_ms) = args.lease_ms else { return Ok(()) };
        let await_copy = async || loop {
            match own.get().filter(|_| has_copy.get()) {
                Some(series) => break series.name.clone(),
                None => sleep(LOOK_EVERY / 5).await,
            }
        };
        let (name, series) = match &args.successor[..] {
            [name, series] => (name.as_str(), series.clone()),
            _ => {
                tokio::select! { series = await_copy() => (HOME, series), () = await_end() => return Ok(()) }
            }
        };
        let mut log =
            Log::new(Location::open(&series, &location::variables())?, Duration::from_millis(lease_ms), name);
        let environment = if location.is_bucket() { location::variables() } else { Vec::new() };
        let UploaderArgs { pid, every_ms, keep, .. } = *args;
        let record =
            TakeoverRecord { pid, series, lease_ms, every_ms, keep, environment, is_handed_on: false };
        let until = Cell::new(args.until_ms.map(Duration::from_millis));
        let holder = Holder { record, socket: args.socket.clone(), until, series: RefCell::default() };
        let mut asked_to_end = signal(SignalKind::terminate())?;
        let ends = async {
            let note_series = async {
                holder.series.replace((name != HOME).then_some(await_copy().await));
                std::future::pending::<()>().await;
            };
            tokio::select! { () = note_series => {}, () = await_end() => {} }
            // A machine that shuts down ends the job and asks its uploader to end, in either order.
            let has_succeeded = linux::exit_status::of_pidfd(job.as_fd()) == Some(0);
            timeout(if has_succeeded { Duration::from_millis(10) } else { GRACE }, asked_to_end.recv())
                .await
                .is_err()
        };
        holder.hold(&mut log, ends).await;
        anyhow::Ok(())
    };
    // The last checkpoint of a shutdown has to reach the bucket.
    let _outlives_the_job = signal(SignalKind::terminate())?;
    tokio::join!(copying, holding).1
}

/// The name of the job's series, when it has a checkpoint. `None`: the job has ended without one.
async fn await_series(args: &UploaderArgs, since: u64, await_end: impl AsyncFn()) -> Option<String> {
    loop {
        let has_ended = timeout(LOOK_EVERY, await_end()).await.is_ok();
        let name = store::series_of(args.folder.as_ref(), args.pid, since);
        if name.is_some() || has_ended {
            return name;
        }
    }
}

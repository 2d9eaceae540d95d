//! `migckpt dump`: examines a process, freezes and saves it, and ends it or lets it go.
//!
//! The process is ended only when its image is complete and on the disk. After any earlier failure, it runs on as
//! before.

mod failure;
mod save;

pub use failure::{named, not_looked_at};
pub(super) use save::stream;

use super::caller::Caller;
use super::container::Inside;
use super::interrupt::Interrupt;
use super::place::{self, Sink};
use super::{
    FAILED, Failure, Location, NOT_MIGRATABLE, REFUSED, USAGE, away, bytes, container, own_pids, worker,
};
use crate::container::find;
use crate::dump::DumpError;
use crate::gpu::GpuError;
use crate::image::stream::{Compress, StreamError};
use crate::inspect::sockets::CONNECTION;
use crate::inspect::{self, Blocker, Inventory, InventoryError, Rules};
use crate::patches::stub;
use crate::tracee::{Recovered, TraceeError, recover};
use failure::{blocked, failure};
use nix::unistd::{getegid, getgroups};
use save::{Saved, save};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

#[derive(Debug, Clone, clap::Parser)]
pub struct DumpArguments {
    /// The process to save. The PID of a `migckpt restore` stands for the process that it has restored, and that of
    /// a container's runtime, such as bwrap, for the container
    #[arg(value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
    pid: i32,
    /// Directory for the image, made if it is not there; - is the standard output
    #[arg(long, value_name = "DIR|-")]
    to: PathBuf,
    /// Let the process go on afterwards
    #[arg(long, conflicts_with = "leave_stopped")]
    leave_running: bool,
    /// Leave the process stopped afterwards, as by SIGSTOP
    #[arg(long)]
    leave_stopped: bool,
    /// With all its descendants; without this, a process that has children is refused
    #[arg(long)]
    tree: bool,
    /// Save it in spite of connections of TCP with other processes or machines: they end, and when it is
    /// restored it is told so (connection reset), as if the network had failed
    #[arg(long)]
    tcp_close: bool,
    /// Save it in spite of connections of TCP with other processes or machines, and keep them open until it is restored
    /// on this machine: a small process has its sockets meanwhile. Without that process, after a restart of the machine
    /// too, they have ended as with --tcp-close
    #[arg(long, conflicts_with_all = ["tcp_close", "leave_running", "leave_stopped", "elsewhere"])]
    tcp_keep: bool,
    /// Compression: auto (where it pays), off, or a level of zstd
    #[arg(long, value_name = "HOW", default_value = "auto", value_parser = compression)]
    compress: Compress,
    /// Put its programs and libraries into the image too, so that it can be restored after an upgrade, and where
    /// they are not installed
    #[arg(long)]
    with_programs: bool,
    /// Replace the image of another process that is in the directory; else it is kept beside the new one
    #[arg(long)]
    replace: bool,
    /// The image is for another machine: do not ask whether it could be restored on this one
    #[arg(long)]
    elsewhere: bool,
    /// Print what was done as JSON
    #[arg(long)]
    json: bool,
    /// The standard output is the job's.
    #[arg(skip)]
    is_quiet: bool,
    /// The way to `to` from inside of the process' container.
    #[arg(skip)]
    inside: Option<Location>,
}

fn compression(text: &str) -> Result<Compress, String> {
    match text {
        "auto" => Ok(Compress::Auto),
        "off" => Ok(Compress::Off),
        level => match level.parse() {
            Ok(level) if (1..=19).contains(&level) => Ok(Compress::Level(level)),
            _ => Err("use auto, off, or a level from 1 to 19".into()),
        },
    }
}

/// An error of a dump. The process runs on in each case, unless its GPU cannot be given back.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Tracee(#[from] TraceeError),
    #[error(transparent)]
    Dump(#[from] DumpError),
    #[error(transparent)]
    Gpu(GpuError),
    /// The image is complete.
    #[error(transparent)]
    Stranded(GpuError),
    #[error("writing the image: {0}")]
    Stream(#[from] StreamError),
    #[error("writing the image: {0}")]
    Commit(#[from] std::io::Error),
    #[error("starting the process that keeps its connections: {0}")]
    Holder(std::io::Error),
    #[error("it cannot be carried")]
    Blocked(Vec<Blocker>),
    #[error("it could not be restored here")]
    Unrestorable(Vec<Blocker>),
    #[error("process {0} stands for a program that ran on another node, and nobody sees to it")]
    Forsaken(i32),
    #[error("a signal asked this program to end")]
    Interrupted,
}

impl From<GpuError> for Error {
    fn from(error: GpuError) -> Error {
        match error {
            GpuError::Tracee(error) => Error::Tracee(error),
            other => Error::Gpu(other),
        }
    }
}

/// The result, for people and for programs.
#[derive(Debug, serde::Serialize)]
struct Report {
    pid: i32,
    processes: usize,
    to: String,
    bytes: u64,
    pages: u64,
    zero_pages: u64,
    shared_pages: u64,
    image_bytes: u64,
    gpu_bytes: u64,
    freeze_ms: f64,
    total_ms: f64,
    left: &'static str,
}

pub fn run(arguments: &DumpArguments) -> Result<ExitCode, Failure> {
    wherever(own_pids::restored_by(arguments.pid), arguments, |arguments, container| {
        let caller = Caller::below(arguments.pid);
        worker::run(arguments.pid, || dump(arguments, caller.as_ref(), container).map(|()| ExitCode::SUCCESS))
    })
}

/// Does `work` where the process is: in the namespaces of its restore, in its container, or here.
fn wherever(
    pid: i32,
    arguments: &DumpArguments,
    work: impl FnOnce(&DumpArguments, Option<&Inside>) -> Result<ExitCode, Failure>,
) -> Result<ExitCode, Failure> {
    let arguments = DumpArguments { pid, ..arguments.clone() };
    if let Some(namespaces) = own_pids::Namespaces::of(pid) {
        return namespaces.enter(|pid| work(&DumpArguments { pid, ..arguments }, None)).map(ExitCode::from);
    }
    let Some(first) = find::first_process(pid) else { return work(&arguments, None) };
    away::check(&format!("process {pid} was not saved"), &inspect::tree::descendants(first))?;
    if arguments.tcp_keep {
        let (what, why) = (
            format!("process {pid} cannot be saved so; it was not stopped"),
            "nothing outlives its container to keep connections",
        );
        return Err(Failure::new(USAGE, what, why, "let them end: --tcp-close"));
    }
    let arguments =
        DumpArguments { inside: Some(Location::of(&arguments.to).seen_from_inside()), ..arguments };
    container::enter(first, |pid, inside| work(&DumpArguments { pid, ..arguments }, Some(inside)))
        .map(ExitCode::from)
}

/// Saves and ends a child of this program, or what that has restored, with its descendants. This process does it
/// itself: Yama lets only an ancestor trace (`kernel.yama.ptrace_scope`).
pub fn whole_tree(child: i32, to: &Path) -> Result<(), Failure> {
    let words = ["dump", &child.to_string(), "--tree", "--replace", "--to=."];
    let arguments = DumpArguments { to: to.into(), is_quiet: true, ..clap::Parser::parse_from(words) };
    let here = |arguments: &DumpArguments, container: Option<&Inside>| {
        dump(arguments, None, container).map(|()| ExitCode::SUCCESS)
    };
    let status = wherever(own_pids::restored_by(child), &arguments, here)?;
    match (0..=u8::MAX).find(|&number| ExitCode::from(number) == status).unwrap_or(FAILED) {
        0 => Ok(()),
        exit => {
            Err(Failure::new(exit, "the job was not saved; it runs on", "see above", "send the signal again"))
        }
    }
}

/// Fails if a process or one of its descendants has something that no image holds. Nothing is stopped for that.
pub(super) fn check_tree(pid: i32) -> Result<(), Failure> {
    let arguments = clap::Parser::parse_from(["dump", &pid.to_string(), "--tree", "--to=."]);
    let (found, blockers) = look_again(&arguments).map_err(|error| not_looked_at(pid, &error))?;
    if !blockers.is_empty() {
        return Err(blocked(&arguments, &blockers));
    }
    make_whole(pid, &found).map_err(|error| failure(&arguments, &error))
}

fn dump(
    arguments: &DumpArguments,
    caller: Option<&Caller>,
    container: Option<&Inside>,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let pid = arguments.pid;
    if pid == std::process::id() as i32 {
        let next = "name another process";
        return Err(Failure::new(USAGE, "cannot save this program itself", "it would stop itself", next));
    }
    if pid == 1 && !arguments.leave_running && container.is_none() {
        // The kernel drops even SIGKILL if it comes from inside (pid_namespaces(7)), so the process would stay frozen
        // for ever.
        let what = "process 1 cannot be saved so; it was not stopped";
        let why = "it is the first process of its PID namespace, which nobody in there can end or stop";
        let next = "save it with --leave-running, then end its container from outside";
        return Err(Failure::new(NOT_MIGRATABLE, what, why, next));
    }
    let pids = if arguments.tree { inspect::tree::descendants(pid) } else { vec![pid] };
    away::check(&format!("process {pid} was not saved"), &pids)?;
    let location = arguments.inside.clone().unwrap_or_else(|| Location::of(&arguments.to));
    let other = if arguments.replace { None } else { place::other_image(&location, pid) };
    if !arguments.elsewhere
        && !own_pids::may_choose()
        && let Some(why) = own_pids::why_not()
    {
        let what = format!("process {pid} cannot be saved; it was not stopped");
        let why = format!("no ordinary user could restore it here, as no user namespace can be made: {why}");
        let next = "save it as the superuser, or for another machine: --elsewhere";
        return Err(Failure::new(REFUSED, what, why, next));
    }
    let (found, blockers) = look_again(arguments).map_err(|error| not_looked_at(pid, &error))?;
    if !blockers.is_empty() {
        return Err(blocked(arguments, &blockers));
    }
    let interrupt = Interrupt::hold()
        .map_err(|errno| Failure::new(FAILED, "cannot hold signals back", errno, "try again"))?;
    let interrupt = Rc::new(interrupt);
    let mut tries = 0;
    let Saved { stats, processes, stood, gpu_bytes, holder, doomed } = loop {
        let sink = Sink::create(&location, &interrupt, other.clone())?;
        match save((arguments, caller, container), &found, sink, &interrupt) {
            // The obstacle may pass, such as a connection that is not accepted yet, or a child just born. So the
            // process runs on, and is saved a little later.
            Err(Error::Blocked(_) | Error::Unrestorable(_)) if tries < 3 && !interrupt.came() => {
                tries += 1;
                std::thread::sleep(Duration::from_millis(20 * tries));
            }
            other => break other.map_err(|error| failure(arguments, &error))?,
        }
    };
    let left = match (arguments.leave_running, arguments.leave_stopped) {
        (true, _) => "running",
        (_, true) => "stopped",
        _ => "ended",
    };
    let report = Report {
        pid,
        processes,
        to: arguments.to.display().to_string(),
        bytes: stats.raw_bytes,
        pages: stats.pages,
        zero_pages: stats.zero_pages,
        shared_pages: stats.shared_pages,
        image_bytes: stats.wire_bytes,
        gpu_bytes,
        freeze_ms: millis(stood),
        total_ms: millis(begun.elapsed()),
        left,
    };
    if !arguments.is_quiet {
        tell(arguments, &location, &report);
    }
    if !own_pids::may_choose()
        && getgroups().is_ok_and(|groups| groups.iter().any(|&group| group != getegid()))
    {
        let text =
            "restored by an ordinary user, it has the rights of your further groups, but chgrp to them fails";
        let _ = writeln!(std::io::stderr().lock(), "migckpt: {text}");
    }
    if let Some(holder) = holder {
        let text = "its TCP connections are kept until it is restored, by process";
        let _ = writeln!(std::io::stderr().lock(), "migckpt: {text} {holder} (kill {holder} ends them)");
    }
    if let Some(other) = other {
        let (of, kept) = (other.of, other.kept.display());
        let _ = writeln!(std::io::stderr().lock(), "migckpt: the image of {of} is kept as {kept}");
    }
    if let Some((mut frozen, inside)) = doomed.zip(container) {
        frozen.take_connections().abort();
        // The kernel kills them when their tracer ends. It would drop any other SIGKILL for PID 1 that comes from inside.
        frozen.into_tids();
        inside.tell_saved();
    }
    Ok(())
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}

/// The inventory of each process, with its PID.
type Family = Vec<(i32, Inventory)>;

/// Looks at a family several times, and returns the blockers that every look has found. A look at a family that
/// starts and ends processes does not show a single moment: a pipe to a child that is not in the list yet looks like
/// a pipe to a stranger. The frozen family is examined once more.
fn look_again(arguments: &DumpArguments) -> Result<(Family, Vec<Blocker>), InventoryError> {
    let mut found = look(arguments)?;
    let mut blockers = blockers_of(arguments.pid, &found);
    for pause in [5, 20, 50] {
        if blockers.is_empty() {
            break;
        }
        std::thread::sleep(Duration::from_millis(pause));
        found = look(arguments)?;
        let now: BTreeSet<String> = blockers_of(arguments.pid, &found).into_iter().map(|b| b.what).collect();
        let before = blockers.len();
        blockers.retain(|blocker| now.contains(&blocker.what));
        if blockers.len() == before {
            // No blocker has passed, so they are there for good.
            break;
        }
    }
    Ok((found, blockers))
}

/// Examines the process, and with `--tree` its descendants.
fn look(arguments: &DumpArguments) -> Result<Family, InventoryError> {
    let mut found = match arguments.tree {
        true => inspect::inspect_tree(arguments.pid, inspect::Rules::Standalone, &[])?,
        false => vec![(arguments.pid, inspect::inspect_quickly(arguments.pid, Rules::Standalone)?)],
    };
    for (_, one) in &mut found {
        one.blockers.retain(|blocker| match blocker.kind {
            CONNECTION => !arguments.tcp_close && !arguments.tcp_keep,
            // A container would need the driver's files again when it is restored.
            inspect::GPU => arguments.inside.is_some(),
            _ => true,
        });
    }
    Ok(found)
}

/// The blockers of all processes. Those of a descendant get its PID.
fn blockers_of(root: i32, found: &[(i32, Inventory)]) -> Vec<Blocker> {
    let of_one = |(pid, inventory): &(i32, Inventory)| {
        let name = if *pid == root { String::new() } else { format!("process {pid}: ") };
        let named =
            |blocker: &Blocker| Blocker { what: format!("{name}{}", blocker.what), ..blocker.clone() };
        inventory.blockers.iter().map(named).collect::<Vec<Blocker>>()
    };
    found.iter().flat_map(of_one).collect()
}

/// Removes what a killed tracer has left in the processes.
fn make_whole(root: i32, found: &[(i32, Inventory)]) -> Result<(), Error> {
    for &(pid, ref inventory) in found {
        // A process without a mapping like a stub's need not be examined again.
        if !inventory.vmas.iter().any(stub::may_be_code) {
            continue;
        }
        // A stub without a tracer was left by another `migckpt` or shepherd that was killed.
        let found = match recover(pid) {
            // A descendant that has ended since the look has nothing to be saved.
            Err(TraceeError::Died { .. }) if pid != root => continue,
            found => found?,
        };
        if found == Recovered::Parked {
            return Err(Error::Forsaken(pid));
        }
    }
    Ok(())
}

fn tell(arguments: &DumpArguments, location: &Location, report: &Report) {
    let text = if arguments.json {
        serde_json::to_string(report).unwrap_or_default()
    } else {
        format!(
            "process {}{} saved to {}: {} in {} pages ({} zero{}), {}image {}, frozen {:.1} ms, {}",
            report.pid,
            match report.processes {
                1 => String::new(),
                n => format!(" and {} descendants", n - 1),
            },
            super::printable(&report.to),
            bytes(report.bytes),
            report.pages,
            report.zero_pages,
            match report.shared_pages {
                0 => String::new(),
                n => format!(", {n} its parent's"),
            },
            match report.gpu_bytes {
                0 => String::new(),
                n => format!("{} on GPUs, ", bytes(n)),
            },
            bytes(report.image_bytes),
            report.freeze_ms,
            report.left
        )
    };
    // If the image goes to stdout, the text must not.
    let _ = match location {
        Location::Stream => writeln!(std::io::stderr().lock(), "{text}"),
        Location::Directory(_) => writeln!(std::io::stdout().lock(), "{text}"),
    };
}

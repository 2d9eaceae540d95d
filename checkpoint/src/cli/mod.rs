//! The commands of `migckpt`: a thin shell around the engine, with one file for each verb.
//!
//! The module [`crate::inspect`] decides what can be carried, by [`Rules::Standalone`](crate::inspect::Rules): an
//! image must stand on its own. Exit codes are the same in all tools: 0 done, 1 failed, 2 usage, 3 not permitted, 4
//! not migratable.

mod away;
mod caller;
mod checkpoints;
mod child;
mod container;
mod dump;
mod files;
mod gpu;
pub mod handover;
mod inspect;
pub mod interrupt;
mod own_pids;
mod place;
mod programs;
mod recover;
mod restore;
mod run;
mod scratch;
mod verify;
mod view;
mod worker;

use crate::holder;
use clap::{Parser, Subcommand};
use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

/// Save a running process into an image, bring it back, and look at images.
#[derive(Debug, Parser)]
#[command(name = "migckpt", version, arg_required_else_help = true, subcommand_required = true)]
pub struct Arguments {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Save a process; ends it unless told to leave it
    Dump(dump::DumpArguments),
    /// Bring a saved process back and wait for it
    Restore(restore::RestoreArguments),
    /// Run a long job in instalments: save it at a scheduler's signal, and go on at the next start
    Run(run::RunArguments),
    /// Let a process go that stands still because a migckpt that was saving it was killed
    Recover(recover::RecoverArguments),
    /// Show what an image holds, or what a live process has and why it could not be saved
    Inspect(inspect::InspectArguments),
    /// Read an image to its end and check every frame of it
    Verify(verify::VerifyArguments),
    /// List, check or remove the checkpoints of jobs (mosrun -A)
    Checkpoints(checkpoints::CheckpointsArguments),
    /// Take the GPUs from a process and its descendants, or give them back
    #[command(subcommand)]
    Gpu(gpu::GpuVerb),
    /// Call NVIDIA's driver (started by the other verbs)
    #[command(name = crate::gpu::helper::VERB, hide = true)]
    GpuHelper {
        /// The process whose rights it takes
        pid: i32,
    },
    /// Give a job to another home (started by migd)
    #[command(hide = true)]
    HandOver {
        /// Its first process
        pid: i32,
        /// Only let the job go on, which such a command has left frozen. Its offer must have been taken back
        #[arg(long)]
        thaw: bool,
    },
    /// Add a copy of their scratch to the image of processes that have ended, for the queue
    #[command(hide = true)]
    KeepScratch(scratch::KeepArguments),
    /// Keep the connections of a process that was saved (started by dump --tcp-keep)
    #[command(name = holder::VERB, hide = true)]
    Hold {
        /// The process, for ps
        pid: i32,
    },
}

/// Runs the command line. Returns the exit status.
pub fn main(carrier: &handover::Carrier) -> ExitCode {
    let arguments = Arguments::parse();
    // A dump has a copy of each socket.
    linux::rlimit::raise_files();
    let result = match arguments.verb {
        Verb::Dump(arguments) => dump::run(&arguments),
        Verb::Restore(arguments) => restore::run(&arguments, carrier),
        Verb::HandOver { pid, thaw: false } => handover::hand_over(pid, carrier),
        Verb::HandOver { pid, thaw: true } => handover::thaw(pid),
        Verb::KeepScratch(arguments) => scratch::keep(&arguments).map(|()| ExitCode::SUCCESS),
        Verb::Run(arguments) => run::run(&arguments),
        Verb::Recover(arguments) => recover::run(&arguments).map(|()| ExitCode::SUCCESS),
        Verb::Inspect(arguments) => inspect::run(&arguments).map(|()| ExitCode::SUCCESS),
        Verb::Verify(arguments) => verify::run(&arguments).map(|()| ExitCode::SUCCESS),
        Verb::Checkpoints(arguments) => checkpoints::run(&arguments).map(|()| ExitCode::SUCCESS),
        Verb::Gpu(verb) => gpu::run(&verb),
        Verb::GpuHelper { pid } => {
            crate::gpu::helper::run(pid);
            Ok(ExitCode::SUCCESS)
        }
        Verb::Hold { pid } => holder::run().map(|()| ExitCode::SUCCESS).map_err(|error| {
            let what = format!("the connections of process {pid} are not kept");
            Failure::new(FAILED, what, error, "migckpt dump --tcp-keep starts this program")
        }),
    };
    result.unwrap_or_else(|failure| failure.tell())
}

/// A failure in the three parts a user needs.
#[derive(Debug)]
struct Failure {
    exit: u8,
    what: String,
    why: Vec<String>,
    next: String,
}

/// Exit code: the command failed.
const FAILED: u8 = 1;
/// Exit code: wrong usage.
const USAGE: u8 = 2;
/// Exit code: not permitted.
const REFUSED: u8 = 3;
/// Exit code: the process cannot be carried.
const NOT_MIGRATABLE: u8 = 4;
/// Exit code: the user ended the command (128 + SIGINT, as in shells).
const INTERRUPTED: u8 = 130;

impl Failure {
    fn new(exit: u8, what: impl Into<String>, why: impl fmt::Display, next: impl Into<String>) -> Failure {
        Failure { exit, what: what.into(), why: vec![why.to_string()], next: next.into() }
    }

    /// Prints the failure. Returns the exit status.
    fn tell(&self) -> ExitCode {
        let _ = write!(std::io::stderr().lock(), "{self}");
        ExitCode::from(self.exit)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "migckpt: {}", self.what)?;
        for why in &self.why {
            writeln!(out, "  why:  {}", printable(why))?;
        }
        writeln!(out, "  next: {}", self.next)
    }
}

/// Escapes control characters, for example in a file's name, so that they do not reach the terminal.
fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() {
            let _ = write!(out, "{}", letter.escape_default());
        } else {
            out.push(letter);
        }
    }
    out
}

/// The place of an image: a directory, or the standard streams.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Location {
    Stream,
    Directory(PathBuf),
}

impl Location {
    fn of(text: &std::path::Path) -> Location {
        match text.as_os_str() == "-" {
            true => Location::Stream,
            false => Location::Directory(text.to_path_buf()),
        }
    }

    /// This place for a process that works inside a container.
    fn seen_from_inside(&self) -> Location {
        let Location::Directory(path) = self else { return Location::Stream };
        // An absolute symbolic link would lead into the container.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
        let real =
            |above: &std::path::Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
        Location::Directory(crate::container::outside(path.ancestors().find_map(real).unwrap_or(path)))
    }

    fn name(&self) -> String {
        match self {
            Location::Stream => "the standard input".into(),
            Location::Directory(path) => path.display().to_string(),
        }
    }
}

/// Prints a line on stdout. An error is ignored, because a reader may close the pipe.
fn line(text: &str) {
    let _ = writeln!(std::io::stdout().lock(), "{}", printable(text));
}

/// Set by `restore --quiet`.
static IS_QUIET: AtomicBool = AtomicBool::new(false);

/// Tells on stderr what a restore has done besides its work.
fn note(text: &str) {
    if !IS_QUIET.load(Ordering::Relaxed) {
        eprintln!("migckpt: {}", printable(text));
    }
}

/// Prints one JSON document on stdout.
fn json(value: &impl serde::Serialize) {
    if let Ok(text) = serde_json::to_string(value) {
        let _ = writeln!(std::io::stdout().lock(), "{text}");
    }
}

/// A number of bytes with its unit.
fn bytes(n: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.iter().find(|(_, shift)| n >> shift > 0) {
        Some((unit, shift)) => format!("{:.1} {unit}", n as f64 / (1u64 << shift) as f64),
        None => format!("{n} B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn a_failure_has_three_parts_and_no_control_characters() {
        let failure = Failure::new(FAILED, "cannot", "the file \u{1b}[2J", "try again");
        let text = failure.to_string();
        assert_eq!(text, "migckpt: cannot\n  why:  the file \\u{1b}[2J\n  next: try again\n");
    }
}

//! `migckpt checkpoints`: lists, checks and removes the checkpoints of jobs ([`crate::series::store`]).

use super::{FAILED, Failure, Location, bytes, files, inspect, json, line, place};
use crate::series::store::{self, Checkpoint};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

#[derive(Debug, clap::Args)]
pub struct CheckpointsArguments {
    #[arg(value_enum)]
    verb: Verb,
    /// A checkpoint, the folder of a job's checkpoints, or a folder of such folders
    path: PathBuf,
    /// The path is the usual one, which is made with the first checkpoint
    #[arg(long, hide = true)]
    may_be_missing: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Verb {
    /// Show them, oldest first
    List,
    /// Read them to their ends, and tell whether the job's files can be as they were
    Verify,
    /// Remove them
    Rm,
}

/// The report on one checkpoint.
#[derive(Debug, Default, serde::Serialize)]
struct Report {
    path: String,
    job: String,
    number: u64,
    unix_ms: u64,
    pid: i32,
    processes: u32,
    node: String,
    freeze_ms: f64,
    /// Length of all its parts, and of the one that it has added.
    bytes: u64,
    own_bytes: u64,
    /// The job's own temporary folder, if the checkpoint has a copy of it.
    scratch: Option<PathBuf>,
    error: Option<String>,
}

pub fn run(arguments: &CheckpointsArguments) -> Result<(), Failure> {
    let CheckpointsArguments { verb, path, .. } = arguments;
    let paths = match store::manifests(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && arguments.may_be_missing => Vec::new(),
        found => found.map_err(|error| not_found(path, place::exit_of(&error), &error))?.concat(),
    };
    if paths.is_empty() && *verb != Verb::List {
        return Err(not_found(path, FAILED, &"there is none"));
    }
    // A job that runs removes its old checkpoints meanwhile.
    let is_gone =
        |one: &Report| one.error.is_some() && matches!(Path::new(&one.path).try_exists(), Ok(false));
    let reports: Vec<Report> =
        paths.iter().map(|path| carry_out(*verb, path)).filter(|one| !is_gone(one)).collect();
    match (arguments.json, verb) {
        (true, _) => json(&reports),
        (_, Verb::List) => show(&reports),
        (_, Verb::Verify) => tell(&reports, "is whole"),
        (_, Verb::Rm) => tell(&reports, "is removed"),
    }
    let failed = |one: &Report| one.error.as_ref().map(|why| format!("{}: {why}", one.path));
    let why: Vec<String> = reports.iter().filter_map(failed).collect();
    let (what, next) = match verb {
        _ if why.is_empty() => return Ok(()),
        Verb::Rm => ("were not removed", "be their owner"),

        _ => ("cannot be used", "take another one; `mosctl checkpoints rm PATH` removes one"),
    };
    let what = format!("{} of {} checkpoints {what}", why.len(), reports.len());
    Err(Failure { exit: FAILED, what, why, next: next.into() })
}

fn not_found(path: &Path, exit: u8, why: &dyn std::fmt::Display) -> Failure {
    let what = format!("no checkpoint was found at {}", path.display());
    Failure::new(exit, what, why, "name the folder that `mosrun -C` was given")
}

fn carry_out(verb: Verb, path: &Path) -> Report {
    let found = Checkpoint::at(path);
    let manifest = found.as_ref().map(|one| one.manifest.clone()).unwrap_or_default();
    let error = match verb {
        Verb::List => found.err().map(|error| error.to_string()),
        Verb::Verify => {
            let whole = inspect::read_whole(&Location::of(path));
            let usable =
                whole.and_then(|(images, _)| found.map_or(Ok(()), |one| files::verify(&one, images)));
            let with_flag = |failure: Failure| match failure.next == files::GO_ON {
                true => format!("{} (`mosrun -R` needs --changed-files)", failure.why.join("; ")),
                false => failure.why.join("; "),
            };
            usable.err().map(with_flag)
        }
        Verb::Rm => store::remove(path).err().map(|error| error.to_string()),
    };
    Report {
        path: path.display().to_string(),
        number: manifest.number,
        unix_ms: manifest.unix_ms,
        pid: manifest.pid,
        processes: manifest.processes,
        freeze_ms: manifest.freeze_us as f64 / 1000.0,
        bytes: manifest.parts.iter().fold(0, |sum, part| part.bytes.saturating_add(sum)),
        own_bytes: manifest.parts.last().map_or(0, |part| part.bytes),
        job: manifest.job,
        node: manifest.node,
        scratch: manifest.scratch,
        error,
    }
}

fn tell(reports: &[Report], news: &str) {
    reports.iter().filter(|one| one.error.is_none()).for_each(|one| line(&format!("{} {news}", one.path)));
}

fn show(reports: &[Report]) {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let row = |one: &Report| {
        let age = match now_ms.saturating_sub(one.unix_ms) / 1000 {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} m", seconds / 60),
            seconds => format!("{} h", seconds / 3600),
        };
        let frozen = format!("{:.1} ms", one.freeze_ms);
        [
            one.job.clone(),
            age,
            one.node.clone(),
            bytes(one.bytes),
            bytes(one.own_bytes),
            frozen,
            one.path.clone(),
        ]
    };
    let mut rows = vec![["JOB", "AGE", "NODE", "SIZE", "ADDED", "FROZEN", "CHECKPOINT"].map(String::from)];
    rows.extend(reports.iter().filter(|one| one.error.is_none()).map(row));
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();
    for row in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}  "));
        line(cells.collect::<String>().trim_end());
    }
}

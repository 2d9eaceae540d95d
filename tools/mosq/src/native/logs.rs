//! `mosq logs`: prints the files to which a job writes.

use crate::server;
use crate::stop::{Ending, tell};
use api::{ApiError, ErrorKind};
use command_line::arguments::Common;
use command_line::output;
use queue_api::{Details, Entry, Program, Target};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often the files are looked at. They may be on a file system that tells of no changes.
const PERIOD: Duration = Duration::from_millis(250);

pub fn print(common: &Common, target: &Target, follows: bool) -> Ending {
    linux::sigpipe::restore();
    let failed = |kind, why: &str, next: &str| {
        output::error(kind, &format!("the output of job {target} cannot be shown"), why, next)
    };
    let (mut client, mut printer) = (super::connect(common)?, Printer::default());
    loop {
        let details = server::show(&mut client, target)?;
        let files = files(&details)
            .map_err(|(kind, why)| failed(kind, why, "`mosq show` tells what is known of it"))?;
        if common.json {
            output::json(&Vec::from_iter(files.iter().map(|(path, _)| path.to_string_lossy())));
            return Ok(0);
        }
        let is_last = !follows || details.entries.iter().all(|entry| entry.state.has_ended());
        // Each task that has yet to start brings a file.
        let is_to_come = |entry: &&Entry| follows && entry.started_ms.is_none() && !entry.state.has_ended();
        let to_come = details.entries.iter().filter(is_to_come).count();
        printer.has_headings |= to_come + files.iter().filter(|(_, is_errors)| !is_errors).count() > 1;
        let mut failure: Option<ApiError> = None;
        for (path, is_errors) in &files {
            if let Err(error) = printer.go_on(path, *is_errors) {
                let next = format!("unless the folder is shared, look on {}", details.submit_node);
                failure = Some(failed(ErrorKind::Failed, &format!("{}: {error}", path.display()), &next));
            }
        }
        if is_last {
            if files.is_empty() {
                tell(format!("mosq: job {target} has not started; see `mosq why {}`", target.job));
            }
            return failure.map_or(Ok(0), |error| Err(error.into()));
        }
        std::thread::sleep(PERIOD);
    }
}

/// The files of the tasks that have started, each once, and whether it holds standard error.
fn files(details: &Details) -> Result<Vec<(PathBuf, bool)>, (ErrorKind, &'static str)> {
    let launch = details.launch.as_ref().ok_or((ErrorKind::Refused, "it is another user's job"))?;
    if launch.program == Program::Allocation {
        return Err((ErrorKind::Failed, "it writes to the terminal from which it was started"));
    }
    let (mut files, mut seen) = (Vec::new(), HashSet::new());
    for entry in details.entries.iter().filter(|entry| entry.started_ms.is_some()) {
        files.push((server::path_of(&launch.stdout, launch, entry), false));
        files.extend(launch.stderr.iter().map(|file| (server::path_of(file, launch, entry), true)));
    }
    files.retain(|(path, _)| seen.insert(path.clone()));
    Ok(files)
}

#[derive(Default)]
struct Printer {
    /// How much of each file has been printed.
    positions: HashMap<PathBuf, u64>,
    has_headings: bool,
    last: PathBuf,
}

impl Printer {
    /// Prints what is new in a file. A device or a pipe keeps nothing.
    fn go_on(&mut self, path: &Path, is_errors: bool) -> io::Result<()> {
        let (found, position) = (path.metadata()?, self.positions.entry(path.into()).or_default());
        if !found.is_file() || found.len() == *position {
            return Ok(());
        }
        let mut file = File::open(path)?;
        // A task that starts again empties its file.
        *position = file.seek(SeekFrom::Start(if found.len() < *position { 0 } else { *position }))?;
        let mut out: Box<dyn Write> = if is_errors { Box::new(io::stderr()) } else { Box::new(io::stdout()) };
        if self.has_headings && self.last != path {
            writeln!(out, "==> {} <==", output::clean(&path.to_string_lossy()))?;
            self.last = path.into();
        }
        *position += io::copy(&mut file, &mut out)?;
        out.flush()
    }
}

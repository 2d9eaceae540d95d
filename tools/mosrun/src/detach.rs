//! `mosrun --detach`: the job has no terminal and no parent, and its output goes to files.
//!
//! The command forks. The child becomes the job, and tells the parent through a pipe why it has not, which its exec closes.

use super::{FAILED, identity};
use api::{ApiError, ErrorKind};
use command_line::output;
use linux::fork::{Side, fork};
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, setsid};
use std::fs::{DirBuilder, File};
use std::io::{self, BufReader, PipeReader, PipeWriter, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The options for a detached job.
#[derive(Debug, clap::Args)]
pub struct Detach {
    /// Run it without terminal and parent, print its number, and return. In shared folders, it can get another home
    #[arg(long, conflicts_with = "fallback")]
    detach: bool,
    /// With --detach: the file for its output [default: mosrun-NUMBER.out]
    #[arg(short, long, value_name = "FILE", requires = "detach")]
    output: Option<PathBuf>,
    /// With --detach: the file for its errors [default: that of its output]
    #[arg(short, long, value_name = "FILE", requires = "detach")]
    error: Option<PathBuf>,
}

/// A message of the child: it is about to run the command, or has failed with this status.
type Report = Result<(), (u8, ApiError)>;

/// The child.
pub struct Detached {
    pub number: u64,
    parent: PipeWriter,
    outputs: [File; 2],
}

/// The part that a process has after [`Detach::begin`].
pub enum Part {
    Job(Option<Detached>),
    Parent(ExitCode),
}

fn failed(why: String, next: &str) -> ApiError {
    output::error(ErrorKind::Failed, "nothing was started", &why, next)
}

/// Opens an output. It keeps its contents until the job has been taken in.
fn open(path: &Path) -> Result<File, ApiError> {
    let opened = File::options().write(true).create(true).truncate(false).open(path);
    opened.map_err(|error| {
        failed(format!("{} cannot be written: {error}", path.display()), "name another file with -o or -e")
    })
}

impl Detach {
    pub fn is_wanted(&self) -> bool {
        self.detach
    }

    /// Forks, if the job is to be detached.
    pub fn begin(&self) -> Result<Part, ApiError> {
        if !self.detach {
            return Ok(Part::Job(None));
        }
        let number = rand::random_range(api::jobs::DETACHED);
        let usual = PathBuf::from(format!("mosrun-{number}.out"));
        let errors = self.error.as_deref().map(open).transpose()?;
        let out = open(self.output.as_ref().unwrap_or(&usual))?;
        // Two positions in one file would have each stream overwrite the other.
        let errors = errors.filter(|errors| identity(errors) != identity(&out));
        let part = || {
            let (told, parent) = io::pipe()?;
            let errors = errors.map_or_else(|| out.try_clone(), Ok)?;
            if let Side::Parent(_) = fork(0, None)? {
                drop(parent);
                return Ok(Part::Parent(self.attend(told, number, &usual)));
            }
            setsid()?;
            linux::close_range::keep_from_programs()?;
            dup2_stdin(File::open("/dev/null")?)?;
            dup2_stdout(&out).and(dup2_stderr(&errors))?;
            io::Result::Ok(Part::Job(Some(Detached { number, parent, outputs: [out, errors] })))
        };
        part().map_err(|error| failed(format!("no process can be made for it: {error}"), "try again"))
    }

    /// Waits until the child runs the command, or has failed.
    fn attend(&self, told: PipeReader, number: u64, usual: &Path) -> ExitCode {
        let reports = serde_json::Deserializer::from_reader(BufReader::new(told)).into_iter::<Report>();
        let (status, error) = match reports.map_while(Result::ok).last() {
            Some(Ok(())) => {
                output::line(&number.to_string());
                return ExitCode::SUCCESS;
            }
            Some(Err(failure)) => failure,
            None => {
                let file = self.error.as_deref().or(self.output.as_deref()).unwrap_or(usual);
                (FAILED, failed("it has not got to its node".into(), &format!("see {}", file.display())))
            }
        };
        if self.output.is_none() && usual.metadata().is_ok_and(|found| found.len() == 0) {
            let _ = std::fs::remove_file(usual);
        }
        output::report("mosrun", &error);
        ExitCode::from(status)
    }
}

impl Detached {
    fn tell(&self, report: &Report) {
        // The job goes on without its parent.
        let _ = (&self.parent).write_all(&serde_json::to_vec(report).unwrap_or_default());
    }

    /// Makes the job's own `$TMPDIR`, unless the user has chosen one. That of another job would end with it. Returns its number.
    pub fn make_scratch(&self) -> Result<Option<u64>, ApiError> {
        let is_of_job =
            |folder: &str| ["/tmp/mosrun-", "/tmp/mosq-"].iter().any(|own| folder.starts_with(own));
        if std::env::var_os("TMPDIR")
            .is_some_and(|set| !set.is_empty() && !set.to_str().is_some_and(is_of_job))
        {
            return Ok(None);
        }
        let folder = api::jobs::scratch(self.number);
        match DirBuilder::new().mode(0o700).create(&folder) {
            Ok(()) => Ok(Some(self.number)),
            Err(error) => Err(failed(format!("{} cannot be made: {error}", folder.display()), "set TMPDIR")),
        }
    }

    /// Empties the outputs, and tells the parent that the command comes next.
    pub fn begin_command(&self) {
        // A device has no length.
        self.outputs.iter().for_each(|file| drop(file.set_len(0)));
        self.tell(&Ok(()));
    }

    pub fn fail(&self, status: u8, error: ApiError) {
        self.tell(&Err((status, error)));
    }
}

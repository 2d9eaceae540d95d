//! Checkpoints in places that nodes share: `migd shelf …`, which `mosrun`, `mosctl` and the daemon start.
//!
//! A shepherd writes checkpoints only to folders. Everything here runs as the job's user, in processes of their own, so no
//! daemon talks to a bucket.
//!
//! | verb | |
//! |---|---|
//! | `escort` | runs beside a job: copies its checkpoints to a bucket, and holds its lease |
//! | `inherit` | goes on with the job of a home that has died |
//! | `fetch`, `checkpoints` | read a bucket for `mosrun -R` and `mosctl checkpoints` |

#![forbid(unsafe_code)]

mod download;
mod holder;
mod location;
mod successor;
mod takeover;
mod upload;
mod uploader;

use api::advice;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

pub use location::is_for_network;
pub use successor::ASK_AGAIN;

/// The verbs of `migd shelf`.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Check the shared place, and leave a process behind that runs beside the job
    #[command(name = "escort")]
    Upload(uploader::UploaderArgs),
    /// Go on with the job whose takeover record is on standard input, if its home is dead
    #[command(name = "inherit")]
    TakeOver,
    /// Copy a checkpoint from a bucket into a folder, and print its path there
    Fetch {
        /// A checkpoint, or a place with those of one job
        url: String,
        /// The folder
        to: PathBuf,
    },
    /// Run `migckpt checkpoints` on a bucket
    Checkpoints {
        /// list, verify or rm
        verb: String,
        /// A checkpoint, or a place with some
        url: String,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
}

/// Carries out a verb, and says what has failed.
pub fn main(verb: Verb) -> ExitCode {
    let (what, done) = match verb {
        Verb::Upload(args) => ("checkpoints cannot be kept in the shared place", uploader::main(&args)),
        Verb::TakeOver => ("a job was not taken over", successor::main()),
        Verb::Fetch { url, to } => ("no checkpoint was fetched", run(download::fetch(&url, &to))),
        Verb::Checkpoints { verb, url, json } => {
            ("the checkpoints were not read", run(download::checkpoints(&verb, &url, json)))
        }
    };
    done.unwrap_or_else(|error| {
        let usual =
            "check the place's name and rights; for a bucket also AWS_ENDPOINT, AWS_REGION and the keys";
        let (why, next) = (advice::why(error.as_ref()), advice::next(error.as_ref()).unwrap_or(usual));
        eprintln!("migd: {what}\n  why:  {why}\n  next: {next}");
        ExitCode::FAILURE
    })
}

/// Says something to the job's user.
fn tell(text: &str) {
    // The job's standard error may be closed.
    let _ = writeln!(std::io::stderr(), "mosrun: {text}");
}

fn run<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(work);
    // A thread may hang in a file system whose server is gone.
    runtime.shutdown_background();
    done
}

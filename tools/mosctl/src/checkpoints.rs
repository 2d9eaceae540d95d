//! `mosctl checkpoint` and `mosctl checkpoints`.

use api::client::Client;
use api::{ApiError, ErrorKind, Request, Response};
use command_line::output::unexpected;
use command_line::{checkpoints, output, quantity};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The verbs for checkpoints on the disk. A path is that of a checkpoint, of the folder of a job's checkpoints,
/// or of a folder of such folders. It may be in a bucket: `s3://BUCKET/…`.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Show them, oldest first
    List {
        /// A checkpoint, or a folder with some [default: ~/.local/state/mos/checkpoints]
        path: Option<PathBuf>,
    },
    /// Check their checksums, and whether the job's files can be as they were
    Verify {
        /// A checkpoint, or a folder with some [default: ~/.local/state/mos/checkpoints]
        path: Option<PathBuf>,
    },
    /// Remove them
    Rm {
        /// A checkpoint, or a folder with some
        path: PathBuf,
    },
}

/// Has `migckpt` carry out a verb, in place of this program. Returns only an error.
pub fn on_disk(verb: &Verb, json: bool) -> Result<(), ApiError> {
    let (word, path) = match verb {
        Verb::List { path } => ("list", path.as_deref()),
        Verb::Verify { path } => ("verify", path.as_deref()),
        Verb::Rm { path } => ("rm", Some(path.as_path())),
    };
    let (mut command, place) = match checkpoints::bucket(path) {
        Some(url) => (checkpoints::shelf("checkpoints"), url.to_string()),
        None => {
            let mut command = Command::new(checkpoints::migckpt());
            command.arg("checkpoints").args(path.is_none().then_some("--may-be-missing"));
            (command, checkpoints::folder(path)?)
        }
    };
    let error = command.args([word, &place]).args(json.then_some("--json")).exec();
    let why = format!("{} cannot be run: {error}", command.get_program().display());
    Err(output::error(ErrorKind::Failed, "the checkpoints were not read", &why, "install it beside mosctl"))
}

/// Takes a checkpoint, and says where it is.
pub fn take(client: &mut Client, what: &str, to: Option<&Path>, json: bool) -> Result<(), ApiError> {
    let request =
        Request::Checkpoint { what: what.into(), folder: checkpoints::folder(to)?, is_named: to.is_some() };
    let answer = client.call(&request)?;
    let Response::Checkpointed { checkpoints } = answer else { return Err(unexpected(&answer)) };
    if json {
        output::json(&checkpoints);
        return Ok(());
    }
    for one in checkpoints {
        let others = match one.processes {
            0 | 1 => String::new(),
            n => format!(" and {} of its subtree", n - 1),
        };
        let (bytes, frozen) = (quantity::bytes(one.bytes), quantity::millis(one.freeze_ms));
        output::line(&format!(
            "process {}{others} on {}: {bytes}, frozen {frozen}: {}",
            one.pid, one.node, one.path
        ));
    }
    Ok(())
}

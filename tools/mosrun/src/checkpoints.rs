//! The options of mosrun for checkpoints.

use api::{ApiError, Checkpointing, ErrorKind};
use command_line::{checkpoints, output, quantity};
use nix::unistd::{AccessFlags, access};
use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::Duration;

/// See the module.
#[derive(Debug, clap::Args)]
pub struct Checkpoints {
    /// Take a checkpoint this often, such as 30s; the job then outlives the node where it runs
    #[arg(short = 'A', long, value_name = "DUR", value_parser = interval, conflicts_with = "spread")]
    checkpoint_every: Option<Duration>,
    /// How many checkpoints stay [default: 2]
    #[arg(short = 'N', long, value_name = "N", requires = "checkpoint_every")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Where they go [default: ~/.local/state/mos/checkpoints]
    #[arg(short = 'C', long, value_name = "DIR", requires = "checkpoint_every")]
    checkpoint_to: Option<PathBuf>,
    /// When the job starts again from its last checkpoint [default: on-node-loss]
    #[arg(long, value_name = "WHEN", value_enum, requires_if("on-node-loss", "checkpoint_every"))]
    restart: Option<Restart>,
    /// Go on from a checkpoint, or from the newest one in a folder, instead of running a command
    #[arg(short = 'R', long, value_name = "IMAGE", conflicts_with = "command")]
    restore: Option<PathBuf>,
    /// Show what a checkpoint holds
    #[arg(short = 'I', long, value_name = "IMAGE", conflicts_with_all = ["command", "restore"])]
    inspect: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Restart {
    OnNodeLoss,
    Never,
}

fn interval(text: &str) -> Result<Duration, String> {
    let time = quantity::duration(text)?;
    if time >= Duration::from_millis(100) { Ok(time) } else { Err("100ms is the least".into()) }
}

fn migckpt(words: &[&str], image: &PathBuf) -> Vec<OsString> {
    [checkpoints::migckpt()]
        .into_iter()
        .chain(words.iter().map(OsString::from))
        .chain([image.into()])
        .collect()
}

impl Checkpoints {
    /// The command that shows an image, if that is all that the user wants.
    pub fn inspection(&self) -> Option<Vec<OsString>> {
        self.inspect.as_ref().map(|image| migckpt(&["inspect", "--"], image))
    }

    /// The command that restores an image, and stands for its processes. Empty if none is to be restored.
    pub fn restoration(&self) -> Result<Vec<OsString>, ApiError> {
        let Some(image) = &self.restore else { return Ok(Vec::new()) };
        File::open(image).map_err(|error| {
            let why = format!("the checkpoint {} cannot be read: {error}", image.display());
            output::error(ErrorKind::Failed, "nothing was started", &why, "see `mosctl checkpoints list`")
        })?;
        Ok(migckpt(&["restore", "--truncate-outputs", "--"], image))
    }

    /// The job's wishes. Their folder is made, so that the user learns at once if it cannot be written.
    pub fn wishes(&self) -> Result<Option<Checkpointing>, ApiError> {
        let Some(every) = self.checkpoint_every else { return Ok(None) };
        let folder = checkpoints::folder(self.checkpoint_to.as_deref())?;
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
        made.and_then(|()| Ok(access(folder.as_str(), AccessFlags::W_OK | AccessFlags::X_OK)?)).map_err(
            |error| {
                let why = format!("checkpoints cannot be written to {folder}: {error}");
                output::error(ErrorKind::Failed, "nothing was started", &why, "name another folder with -C")
            },
        )?;
        let (keep, restarts) = (self.keep.unwrap_or(2), self.restart != Some(Restart::Never));
        Ok(Some(Checkpointing { every_ms: every.as_millis() as u64, keep, folder, restarts }))
    }
}

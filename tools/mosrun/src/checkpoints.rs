//! The options of mosrun for checkpoints.

use api::{ApiError, Checkpointing, ErrorKind};
use command_line::{checkpoints, output, quantity};
use nix::unistd::{AccessFlags, access};
use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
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
    /// Where they go: a folder, or s3://BUCKET/PREFIX [default: ~/.local/state/mos/checkpoints]
    #[arg(short = 'C', long, value_name = "DIR|URL", requires = "checkpoint_every")]
    checkpoint_to: Option<PathBuf>,
    /// When the job starts again from its last checkpoint [default: on-node-loss]
    #[arg(long, value_name = "WHEN", value_enum, requires_ifs([("on-node-loss", "checkpoint_every"), ("anywhere", "checkpoint_to")]))]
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
    /// At home, when the node where it runs is lost
    OnNodeLoss,
    /// Also on another node, when home is lost; that node must see the job's files, and what -C names
    Anywhere,
    /// Only by hand
    Never,
}

/// The time of a lease if the user names no patience. Another node waits half as long again.
const LEASE: Duration = Duration::from_secs(20);
const SHORTEST_LEASE: Duration = Duration::from_secs(2);

fn interval(text: &str) -> Result<Duration, String> {
    let time = quantity::duration(text)?;
    if time >= Duration::from_millis(100) { Ok(time) } else { Err("100ms is the least".into()) }
}

/// The command that has `migckpt` work on an image. One in a bucket is fetched first.
fn migckpt(words: &[&str], image: &Path) -> Result<Vec<OsString>, ApiError> {
    let image = match checkpoints::bucket(Some(image)) {
        Some(url) => {
            run(checkpoints::shelf("fetch").args([url, &checkpoints::folder(None)?]))?.trim_end().into()
        }
        None => image.as_os_str().to_owned(),
    };
    Ok([checkpoints::migckpt()].into_iter().chain(words.iter().map(OsString::from)).chain([image]).collect())
}

/// Runs a verb of `migd shelf`, which says itself why it fails. Returns its output.
fn run(command: &mut Command) -> Result<String, ApiError> {
    let failed = |why: &str, next| output::error(ErrorKind::Failed, "nothing was started", why, next);
    match command.stdin(Stdio::null()).stderr(Stdio::inherit()).output() {
        Ok(ran) if ran.status.success() => Ok(String::from_utf8_lossy(&ran.stdout).into_owned()),
        Ok(_) => Err(failed("the place of the checkpoints cannot be used", "see above")),
        Err(error) => Err(failed(&format!("migd cannot be run: {error}"), "install it beside mosrun")),
    }
}

impl Checkpoints {
    /// The command that shows an image, if that is all that the user wants.
    pub fn inspection(&self) -> Result<Option<Vec<OsString>>, ApiError> {
        self.inspect.as_ref().map(|image| migckpt(&["inspect", "--"], image)).transpose()
    }

    /// The command that restores an image, and stands for its processes. Empty if none is to be restored.
    pub fn restoration(&self) -> Result<Vec<OsString>, ApiError> {
        let Some(image) = &self.restore else { return Ok(Vec::new()) };
        if let (None, Err(error)) = (checkpoints::bucket(Some(image)), File::open(image)) {
            let why = format!("the checkpoint {} cannot be read: {error}", image.display());
            return Err(output::error(
                ErrorKind::Failed,
                "nothing was started",
                &why,
                "see `mosctl checkpoints list`",
            ));
        }
        migckpt(&["restore", "--truncate-outputs", "--"], image)
    }

    /// Starts the process that runs beside a job whose checkpoints go to a bucket, or which other nodes may take over. That
    /// must be done before this process becomes a job, or the escort would be part of it.
    pub fn start_escort(
        &self,
        wishes: &Checkpointing,
        patience: Option<Duration>,
        socket: &Path,
    ) -> Result<(), ApiError> {
        let url = checkpoints::bucket(self.checkpoint_to.as_deref());
        let lease =
            (self.restart == Some(Restart::Anywhere)).then(|| patience.unwrap_or(LEASE).max(SHORTEST_LEASE));
        if url.is_none() && lease.is_none() {
            return Ok(());
        }
        let mut escort = checkpoints::shelf("escort");
        escort.args([format!("--pid={}", std::process::id()), format!("--keep={}", wishes.keep)]);
        escort.arg(format!("--every-ms={}", wishes.every_ms));
        escort
            .args(["--folder", &wishes.folder, "--socket"])
            .arg(std::path::absolute(socket).unwrap_or(socket.into()));
        escort.args(url.map(|url| format!("--url={url}")));
        run(escort.args(lease.map(|time| format!("--lease-ms={}", time.as_millis())))).map(drop)
    }

    /// The job's wishes. Their folder is made, so that the user learns at once if it cannot be written.
    pub fn wishes(&self) -> Result<Option<Checkpointing>, ApiError> {
        let Some(every) = self.checkpoint_every else { return Ok(None) };
        // A bucket gets copies of what is in the usual folder.
        let named = self.checkpoint_to.as_deref().filter(|to| checkpoints::bucket(Some(to)).is_none());
        let folder = checkpoints::folder(named)?;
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

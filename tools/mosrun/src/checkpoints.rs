//! The options of mosrun for checkpoints.

use api::{ApiError, Checkpointing, ErrorKind};
use command_line::{checkpoints, output, quantity};
use linux::proc::fdinfo::FdInfo;
use nix::unistd::{AccessFlags, access};
use std::ffi::OsString;
use std::fs::{DirBuilder, File, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// See the module.
#[derive(Debug, clap::Args)]
pub struct Checkpoints {
    /// Take a checkpoint this often, such as 30s; the job then outlives the node where it runs
    #[arg(short = 'A', long, value_name = "DUR", value_parser = interval)]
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
    /// The job has been taken over: the successor's name, and the series with the log
    #[arg(long, hide = true, num_args = 2, requires = "restart")]
    successor: Vec<String>,
    /// Go on from a checkpoint, or from the newest one in a folder, instead of running a command
    #[arg(short = 'R', long, value_name = "IMAGE", conflicts_with = "command")]
    restore: Option<PathBuf>,
    /// With -R: go on with the job's files as they are, if they cannot be put back
    #[arg(long, requires = "restore")]
    changed_files: bool,
    /// With -R: let a job that had begun to read a pipe read on from this standard input
    #[arg(long, requires = "restore")]
    new_input: bool,
    /// The job's keeper runs this command
    #[arg(long, hide = true)]
    kept: bool,
    /// It starts the job again from this checkpoint, and tells of that
    #[arg(long, hide = true, requires = "kept")]
    restart_from: Option<PathBuf>,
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

fn failed(why: &str, next: &str) -> ApiError {
    output::error(ErrorKind::Failed, "nothing was started", why, next)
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
    match command.stdin(Stdio::null()).stderr(Stdio::inherit()).output() {
        Ok(ran) if ran.status.success() => Ok(String::from_utf8_lossy(&ran.stdout).into_owned()),
        Ok(_) => Err(failed("the place of the checkpoints cannot be used", "see above")),
        Err(error) => Err(failed(&format!("migd cannot be run: {error}"), "install it beside mosrun")),
    }
}

/// A pipe that the job would get beside its standard streams, such as that of make's jobserver.
fn inherited_pipe() -> Option<i32> {
    let pipe = |fd: i32| {
        std::fs::read_link(format!("/proc/self/fd/{fd}"))
            .ok()
            .filter(|link| link.to_string_lossy().starts_with("pipe:"))
    };
    let streams = [0, 1, 2].map(pipe);
    let numbers = std::fs::read_dir("/proc/self/fd")
        .ok()?
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_inherited = |fd: i32| {
        let info =
            std::fs::read(format!("/proc/self/fdinfo/{fd}")).ok().and_then(|text| FdInfo::parse(&text));
        info.is_some_and(|info| info.flags as i32 & nix::libc::O_CLOEXEC == 0)
    };
    numbers.into_iter().find(|&fd| pipe(fd).is_some() && !streams.contains(&pipe(fd)) && is_inherited(fd))
}

/// Tells the user if the job would have a pipe that no checkpoint can hold.
pub fn warn_of_pipe() {
    if let Some(fd) = inherited_pipe() {
        eprintln!(
            "mosrun: descriptor {fd} is a pipe to another program; the job gets no checkpoints while it has that"
        );
        eprintln!("  next: start it without, by `{fd}<&-` at the end of the command");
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
        let open = || File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(image)?.metadata();
        let is_plain = |found: Metadata| (found.is_file() || found.is_dir()).then_some(());
        let check = || is_plain(open()?).ok_or_else(|| io::Error::other("it is neither a file nor a folder"));
        if let Some(Err(error)) = checkpoints::bucket(Some(image)).is_none().then(check) {
            let why = format!("the checkpoint {} cannot be read: {error}", image.display());
            return Err(failed(&why, "see `mosctl checkpoints list`"));
        }
        let options = [
            (self.changed_files, "--changed-files"),
            (self.new_input, "--new-input"),
            (self.restart_from.is_some(), "--quiet"),
        ];
        let options = options.into_iter().filter_map(|(is_given, option)| is_given.then_some(option));
        let words =
            ["restore", "--truncate-outputs", "--own-pids-if-taken"].into_iter().chain(options).chain(["--"]);
        migckpt(&words.collect::<Vec<_>>(), image)
    }

    /// Puts the checkpoint that the job's keeper names in the place of the user's. Returns whether there is one.
    pub fn take_restart(&mut self) -> bool {
        let Some(checkpoint) = self.restart_from.clone() else { return false };
        (self.restore, self.changed_files, self.new_input) = (Some(checkpoint), false, false);
        true
    }

    pub fn is_kept(&self) -> bool {
        self.kept
    }

    pub fn restarts_anywhere(&self) -> bool {
        self.restart == Some(Restart::Anywhere)
    }

    /// Starts the process that runs beside a job whose checkpoints go to a bucket, or which other nodes may take over. That
    /// must be done before this process becomes a job, or the uploader would be part of it.
    pub fn start_escort(
        &self,
        wishes: &Checkpointing,
        patience: Option<Duration>,
        socket: &Path,
    ) -> Result<(), ApiError> {
        let url = checkpoints::bucket(self.checkpoint_to.as_deref());
        let lease = self.restarts_anywhere().then(|| patience.unwrap_or(LEASE).max(SHORTEST_LEASE));
        if url.is_none() && lease.is_none() {
            return Ok(());
        }
        let mut uploader = checkpoints::shelf("escort");
        uploader.args([format!("--pid={}", std::process::id()), format!("--keep={}", wishes.keep)]);
        uploader.arg(format!("--every-ms={}", wishes.every_ms));
        uploader
            .args(["--folder", &wishes.folder, "--socket"])
            .arg(std::path::absolute(socket).unwrap_or(socket.into()));
        if !self.successor.is_empty() {
            uploader.arg("--successor").args(&self.successor);
        }
        uploader.args(url.map(|url| format!("--url={url}")));
        run(uploader.args(lease.map(|time| format!("--lease-ms={}", time.as_millis())))).map(drop)
    }

    pub fn is_restore(&self) -> bool {
        self.restore.is_some()
    }

    /// The name of the job that goes on from this image, and the number of its scratch, as far as it has them.
    pub fn restored(&self, image: Option<&OsString>) -> (Option<String>, Option<u64>) {
        let newest = || {
            let image = image.filter(|_| self.is_restore() || !self.successor.is_empty())?;
            let mut list = Command::new(checkpoints::migckpt());
            let listed =
                list.args(["checkpoints", "list", "--json", "--"]).arg(image).stdin(Stdio::null()).output();
            serde_json::from_slice::<Vec<serde_json::Value>>(&listed.ok()?.stdout).ok()?.pop()
        };
        let newest = newest().unwrap_or_default();
        let name = newest["job"].as_str().filter(|name| api::is_job_name(name)).map(String::from);
        (name, newest["scratch"].as_str().and_then(|folder| api::jobs::scratch_number(folder.as_ref())))
    }

    /// The variables that the job does not get. Its memory goes to the bucket, and must not hold the keys of that.
    pub fn secrets(&self) -> &'static [&'static str] {
        match checkpoints::bucket(self.checkpoint_to.as_deref()) {
            Some(_) => &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"],
            None => &[],
        }
    }

    /// The job's wishes. Their folder is made, so that the user learns at once if it cannot be written.
    pub fn wishes(&self) -> Result<Option<Checkpointing>, ApiError> {
        let Some(every) = self.checkpoint_every else { return Ok(None) };
        // A bucket gets copies of what is in the usual folder.
        let named = self.checkpoint_to.as_deref().filter(|to| checkpoints::bucket(Some(to)).is_none());
        let folder = checkpoints::folder(named)?;
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
        let usable = made.and_then(|()| Ok(access(folder.as_str(), AccessFlags::W_OK | AccessFlags::X_OK)?));
        // Other nodes get the name, and may lack the folders that `..` leaves.
        let goes_up = Path::new(&folder).components().any(|part| part == Component::ParentDir);
        let plain = usable
            .and_then(|()| if goes_up { std::fs::canonicalize(&folder) } else { Ok(folder.clone().into()) });
        let folder = plain.map(|path| path.to_string_lossy().into_owned()).map_err(|error| {
            let why = format!("checkpoints cannot be written to {folder}: {error}");
            failed(&why, "name another folder with -C")
        })?;
        let (keep, restarts) = (self.keep.unwrap_or(2), self.restart != Some(Restart::Never));
        let is_portable = named == self.checkpoint_to.as_deref() && !self.restarts_anywhere();
        Ok(Some(Checkpointing {
            every_ms: every.as_millis() as u64,
            keep,
            folder,
            restarts,
            is_portable,
            series: None,
        }))
    }
}

//! Goes on with a job whose home has died. The daemon starts this as root, with the job's takeover record on standard input.

use crate::download;
use crate::location::Location;
use crate::takeover::{Claim, Log, RENEWALS, Standing};
use anyhow::{Context, Result, bail, ensure};
use api::advice::advised;
use api::{TakeoverOrder, TakeoverRecord, beside};
use checkpoint::image::stream::StreamReader;
use checkpoint::restore::cpu_refusal;
use checkpoint::series::journal::{Review, Running};
use checkpoint::series::scratch;
use checkpoint::series::store::Checkpoint;
use nix::unistd::{Uid, User, initgroups, setgid, setsid, setuid};
use std::ffi::{CString, OsStr};
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

/// The exit status that has the daemon try again later (`EX_TEMPFAIL`). Standard error has the reason, unless the lease is held.
pub const ASK_AGAIN: u8 = 75;
/// The file beside the checkpoints that gets what the job wrote to a pipe or a terminal at its old home.
const OUTPUT: &str = "output";
const RESTORE: [&str; 3] = ["restore", "--truncate-outputs", "--own-pids-if-taken"];

/// One attempt to take a job over.
#[derive(Clone)]
struct Attempt {
    record: TakeoverRecord,
    user: User,
    /// The name under which it stands in the log.
    name: String,
}

/// Carries out `migd shelf inherit`. If the job has gone on, the path of its checkpoint is printed.
pub fn main() -> Result<ExitCode> {
    let TakeoverOrder { record, uid, node } = serde_json::from_reader(std::io::stdin())?;
    let user = User::from_uid(Uid::from_raw(uid))?.context("its user has no account here")?;
    checkpoint::inspect::cpu::kernel_tells();
    setsid()?;
    initgroups(&CString::new(user.name.as_str())?, user.gid)?;
    setgid(user.gid)?;
    setuid(user.uid)?;
    std::env::set_current_dir("/")?;
    let name = format!("{node} {:08x}", rand::random::<u32>());
    let place = Location::open(&record.series, &record.environment)?;
    let mut log = Log::new(place, Duration::from_millis(record.lease_ms), &name);
    let attempt = Attempt { record, user, name };
    crate::run(async {
        match attempt.take_over(&mut log).await {
            Ok(Some(Ok(()))) => Ok(ExitCode::SUCCESS),
            Ok(None) => Ok(ExitCode::from(ASK_AGAIN)),
            Ok(Some(Err(unfit))) => log.release().await.and(Err(unfit)),
            Err(passing) => {
                eprintln!("{passing:#}");
                // A claim that stays only costs the next successor a wait.
                let _ = tokio::time::timeout(log.time, log.release()).await;
                Ok(ExitCode::from(ASK_AGAIN))
            }
        }
    })
}

/// Shows signs of life while something takes its time.
async fn beside_beats<T>(log: &mut Log<Location>, work: impl Future<Output = T>) -> T {
    let beats = async {
        loop {
            let _ = log.beat().await;
            tokio::time::sleep(log.time / RENEWALS).await;
        }
    };
    tokio::select! { done = work => done, never = beats => never }
}

impl Attempt {
    /// An error of the store may pass. The inner one says why the job cannot run here. `None`: its lease is to be looked at again.
    async fn take_over(&self, log: &mut Log<Location>) -> Result<Option<Result<()>>> {
        let safe_at = match log.claim().await? {
            Claim::Made(safe_at) => safe_at,
            Claim::Held => return Ok(None),
            Claim::Over => return Ok(Some(Ok(()))),
        };
        let series = log.series().unwrap_or(&self.record.series).to_string();
        let image = beside_beats(log, self.fetch(&series)).await?;
        let step = |step: fn(&Attempt, &Path) -> Result<()>| {
            let (attempt, image) = (self.clone(), image.clone());
            tokio::task::spawn_blocking(move || step(&attempt, &image))
        };
        if let Err(unfit) = beside_beats(log, step(Attempt::check)).await? {
            return Ok(Some(Err(unfit)));
        }
        if !log.begin(safe_at).await? || !matches!(log.renew(None).await?, Standing::Until(_)) {
            return Ok(None);
        }
        if let Err(unfit) = beside_beats(log, step(Attempt::start)).await? {
            return Ok(Some(Err(unfit)));
        }
        println!("{}", image.display());
        // The job may still fail to start.
        Ok(None)
    }

    async fn fetch(&self, series: &str) -> Result<PathBuf> {
        if Location::open(series, &self.record.environment)?.is_bucket() {
            let folder = self.user.dir.join(api::USUAL_CHECKPOINTS);
            return download::newest(series, &self.record.environment, &folder).await;
        }
        checkpoint::series::store::manifests(series.as_ref())?.concat().pop().context("it has no checkpoint")
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(beside(program));
        command.env_clear().env("HOME", &self.user.dir).stdin(Stdio::null());
        command.envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == api::SOCKET_ENV));
        command
    }

    /// The job's journal. Its life at its old home ends with the lease, whatever locks say.
    fn review(image: &Path) -> Result<Review> {
        let checkpoint = Checkpoint::at(image)?;
        let images = StreamReader::new(checkpoint.open()?.standing_alone()?)?.states()?;
        for image in &images {
            cpu_refusal(image).map_or(Ok(()), |why| Err(anyhow::Error::msg(why)))?;
            let folder = Path::new(OsStr::from_bytes(&image.fs.cwd));
            let is_saved = scratch::has(checkpoint.manifest.scratch.as_slice(), &image.fs.cwd);
            ensure!(
                image.fs.cwd_deleted || is_saved || folder.is_dir(),
                "its folder {} is not here",
                folder.display()
            );
        }
        Ok(Review::of(&checkpoint, &images, Running::Stopped)?)
    }

    /// Fails if the job is sure not to run here. This changes nothing, so the old copy can still go on.
    fn check(&self, image: &Path) -> Result<()> {
        // The trial may need the files as they were.
        if Attempt::review(image)?.has_changes() { Ok(()) } else { self.try_out(image) }
    }

    fn try_out(&self, image: &Path) -> Result<()> {
        let tried = self
            .command("migckpt")
            .args(RESTORE)
            .arg("--dry-run")
            .arg(image)
            .output()
            .context("running migckpt")?;
        if !tried.status.success() {
            let why = String::from_utf8_lossy(&tried.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
            bail!(advised(
                why,
                format!("`mosrun -R {}` on a node that has the job's files", image.display())
            ));
        }
        Ok(())
    }

    /// Puts the job's files back, and starts it as a job of this node.
    fn start(&self, image: &Path) -> Result<()> {
        let mut review = Attempt::review(image)?;
        if review.obstacles.is_empty() {
            review.put_back().context("putting its files back")?;
        }
        if !review.obstacles.is_empty() {
            let next =
                format!("`mosrun -R {} --changed-files` goes on with the files as they are", image.display());
            bail!(advised(review.reasons().join("; "), next));
        }
        self.try_out(image)?;
        let output =
            File::options().append(true).create(true).mode(0o600).open(image.with_file_name(OUTPUT))?;
        let (job, TakeoverRecord { series, every_ms, keep, lease_ms, environment, .. }) =
            (Checkpoint::at(image)?.manifest.job, &self.record);
        let place = series.rsplit_once('/').map_or("", |(place, _)| place);
        let mut mosrun = self.command("mosrun");
        mosrun.args(api::is_job_name(&job).then(|| format!("--job={job}"))).envs(environment.iter().cloned());
        // The job gets checkpoints in the same place again, and so can outlive this node too.
        mosrun.args([
            format!("--checkpoint-every={every_ms}ms"),
            format!("--keep={keep}"),
            format!("--checkpoint-to={place}/"),
        ]);
        mosrun.args([format!("--patience={lease_ms}ms"), "--restart=anywhere".into()]);
        mosrun.args(["--successor", &self.name, series]);
        // A pipe is replaced at the next restore. A file would have to be there, and this one may be on a disk of this node.
        let (reader, writer) = std::io::pipe()?;
        Command::new("cat")
            .stdin(reader)
            .stdout(output)
            .stderr(Stdio::null())
            .spawn()
            .context("running cat")?;
        mosrun.arg("--").arg(beside("migckpt")).args(RESTORE).arg(image);
        mosrun.stdout(writer.try_clone()?).stderr(writer).spawn().context("running mosrun")?;
        Ok(())
    }
}

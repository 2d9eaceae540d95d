//! Goes on with a job whose home has died. The daemon starts this as root, with the job's will on standard input.

use crate::download;
use crate::lease::{Claim, Lease};
use crate::shelf::Shelf;
use anyhow::{Context, Result, bail};
use api::advice::advised;
use api::{Inheritance, Will, beside};
use checkpoint::image::stream::StreamReader;
use checkpoint::restore::cpu_refusal;
use checkpoint::series::journal::{self, Undone};
use checkpoint::series::store::Checkpoint;
use nix::unistd::{Uid, User, initgroups, setgid, setsid, setuid};
use std::ffi::CString;
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

/// The exit status that has the daemon try again later (`EX_TEMPFAIL`). Standard error has the reason, unless the lease is held.
pub const ASK_AGAIN: u8 = 75;
/// The file beside the checkpoints that gets what the job wrote to a pipe or a terminal at its old home.
const OUTPUT: &str = "output";

/// Carries out `migd shelf inherit`. If the job has gone on, the path of its checkpoint is printed.
pub fn main() -> Result<ExitCode> {
    let Inheritance { will, uid, node } = serde_json::from_reader(std::io::stdin())?;
    let user = User::from_uid(Uid::from_raw(uid))?.context("its user has no account here")?;
    setsid()?;
    initgroups(&CString::new(user.name.as_str())?, user.gid)?;
    setgid(user.gid)?;
    setuid(user.uid)?;
    std::env::set_current_dir("/")?;
    let series = Shelf::open(&will.series, &will.environment)?;
    let lease = Lease::of(&series, Duration::from_millis(will.lease_ms));
    crate::run(async {
        match lease.claim(&node).await {
            Ok(Claim::Won) => {}
            Ok(Claim::Over) => return Ok(ExitCode::SUCCESS),
            Ok(Claim::Held) => return Ok(ExitCode::from(ASK_AGAIN)),
            Err(error) => {
                eprintln!("{error:#}");
                return Ok(ExitCode::from(ASK_AGAIN));
            }
        }
        let started = async {
            let image = match series.is_bucket() {
                true => {
                    download::newest(&will.series, &will.environment, &user.dir.join(api::USUAL_CHECKPOINTS))
                        .await?
                }
                false => newest_in(will.series.as_ref())?,
            };
            start(&image, &user, &will).map(|()| image)
        };
        match started.await {
            Ok(image) => println!("{}", image.display()),
            Err(error) => return lease.give_up().await.and(Err(error)),
        }
        // The claim stays, so a lease that is left does no harm.
        let _ = lease.end().await;
        Ok(ExitCode::SUCCESS)
    })
}

fn newest_in(folder: &Path) -> Result<PathBuf> {
    checkpoint::series::store::manifests(folder)?.concat().pop().context("it has no checkpoint")
}

/// The options of `mosrun` by which the job gets checkpoints in the same place again, and so can outlive this node too.
fn options_of(will: &Will) -> Vec<String> {
    let Some((place, _)) = will.series.rsplit_once('/').filter(|_| will.every_ms > 0) else {
        return Vec::new();
    };
    vec![
        format!("--checkpoint-every={}ms", will.every_ms),
        format!("--keep={}", will.keep),
        format!("--checkpoint-to={place}/"),
        format!("--patience={}ms", will.lease_ms),
        "--restart=anywhere".into(),
    ]
}

/// Starts the job as one of this node, if a trial shows that it can run here.
fn start(image: &Path, user: &User, will: &Will) -> Result<()> {
    let command = |program: &str| {
        let mut command = Command::new(beside(program));
        command.env_clear().env("HOME", &user.dir).stdin(Stdio::null());
        command.envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == api::SOCKET_ENV));
        command
    };
    let mut output =
        File::options().append(true).create(true).mode(0o600).open(image.with_file_name(OUTPUT))?;
    // The trial needs the files as they were. The lease has ended the job's life at its old home, whatever locks say.
    let checkpoint = Checkpoint::at(image)?;
    let images = || StreamReader::new(checkpoint.open().ok()?.standing_alone().ok()?).ok()?.states().ok();
    let is_usable = || images().is_some_and(|all| all.iter().all(|image| cpu_refusal(image).is_none()));
    let undone = journal::put_back(&checkpoint, false, is_usable).context("putting its files back")?;
    undone.iter().flat_map(Undone::notes).try_for_each(|note| writeln!(output, "mosrun: {note}"))?;
    let mut why = String::new();
    // Root's job keeps its PIDs if they are free.
    for words in [&["restore", "--truncate-outputs"][..], &["restore", "--truncate-outputs", "--own-pids"]] {
        let tried =
            command("migckpt").args(words).arg("--dry-run").arg(image).output().context("running migckpt")?;
        if !tried.status.success() {
            why = String::from_utf8_lossy(&tried.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
            continue;
        }
        let job = &checkpoint.manifest.job;
        let mut mosrun = command("mosrun");
        mosrun.arg("--fallback").args(api::is_job_name(job).then(|| format!("--job={job}")));
        mosrun.args(options_of(will)).envs(will.environment.iter().cloned());
        // A pipe is replaced at the next restore. A file would have to be there, and this one may be on a disk of this node.
        let (reader, writer) = std::io::pipe()?;
        let mut copier = Command::new("cat");
        copier.stdin(reader).stdout(output).stderr(Stdio::null()).spawn().context("running cat")?;
        mosrun.arg("--").arg(beside("migckpt")).args(words).arg(image);
        mosrun.stdout(writer.try_clone()?).stderr(writer).spawn().context("running mosrun")?;
        return Ok(());
    }
    bail!(advised(why, format!("`mosrun -R {}` on a node that has the job's files", image.display())))
}

//! `migckpt run`: runs a command in instalments, under a scheduler that warns of a time limit with a signal.

use super::child::exit_status;
use super::interrupt::Held;
use super::{FAILED, Failure, Location, NOT_MIGRATABLE, dump, own_pids, place};
use crate::inspect::tree;
use linux::wait;
use nix::sys::prctl::set_child_subreaper;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

/// Set for the command, so that a script can tell whether it is the command already.
const MARK: &str = "MIGCKPT_RUN";
/// The status after a save: `EX_TEMPFAIL` of sysexits.h, "try again later".
const SAVED: u8 = 75;

/// Run a command, or let it go on from its image. At a signal, save it with its descendants and end with status 75.
///
/// The same command line thus runs a long job in instalments. When the job ends by itself, its image is removed, and
/// its status is this command's.
#[derive(Debug, clap::Args)]
pub struct RunArguments {
    /// Directory for the image
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// The signal at which the job is saved
    #[arg(long, value_name = "SIGNAL", value_enum, ignore_case = true, default_value = "USR1")]
    on: Warning,
    /// A shell command to run when the job has been saved, such as 'scontrol requeue $SLURM_JOB_ID'
    #[arg(long, value_name = "COMMAND")]
    then: Option<OsString>,
    /// The program and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
#[value(rename_all = "UPPER")]
#[repr(i32)]
enum Warning {
    #[value(alias = "SIGUSR1")]
    Usr1 = libc::SIGUSR1,
    #[value(alias = "SIGUSR2")]
    Usr2 = libc::SIGUSR2,
    #[value(alias = "SIGTERM")]
    Term = libc::SIGTERM,
}

pub fn run(arguments: &RunArguments) -> Result<ExitCode, Failure> {
    let lost = |errno| Failure::new(FAILED, "cannot wait for the job", errno, "it runs on by itself");
    let image = Location::Directory(arguments.to.clone());
    set_child_subreaper(true).map_err(lost)?;
    let is_restore = arguments.to.join(place::FILE).exists();
    let child = start(arguments, &image, is_restore)?;
    let has_begun = || !is_restore || place::was_restored(&image);
    let signals = Held::hold().map_err(lost)?;
    let mut was_signalled = false;
    loop {
        match wait::any_child(libc::__WALL).map_err(lost)? {
            Some((ended, status)) if ended == child => {
                if is_restore && has_begun() && !was_signalled {
                    place::remove(&arguments.to);
                }
                return Ok(exit_status(status).into());
            }
            Some(_) => continue,
            None => {}
        }
        match signals.next().map_err(lost)? {
            Some((signal, _)) if signal == arguments.on as i32 => {
                while tree::lives(child) && !(has_begun() && own_pids::is_at_work(child)) {
                    std::thread::sleep(Duration::from_millis(20));
                }
                match save(arguments, child) {
                    Ok(()) => return then(arguments),
                    Err(failure) => eprint!("{failure}"),
                }
            }
            Some((signal, from_terminal)) => {
                was_signalled |= [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM].contains(&signal);
                if !from_terminal {
                    let _ = wait::kill(child, signal);
                }
            }
            None => {}
        }
    }
}

/// Starts the command, or the restore of its image. Returns the PID.
fn start(arguments: &RunArguments, image: &Location, is_restore: bool) -> Result<i32, Failure> {
    if is_restore && place::was_restored(image) {
        let why = "it has gone on from this image before and was not saved again, so its files are ahead of the image";
        let next =
            "remove the directory to start again; or go on by hand: migckpt restore --truncate-outputs DIR";
        return Err(Failure::new(
            NOT_MIGRATABLE,
            format!("the job in {} was not restored", image.name()),
            why,
            next,
        ));
    }
    let mut command = match is_restore {
        true => Command::new(std::env::current_exe().unwrap_or_else(|_| "migckpt".into())),
        false => Command::new(&arguments.command[0]),
    };
    match is_restore {
        true => command.args(["restore", "--own-pids-if-taken", "--"]).arg(&arguments.to),
        false => command.args(&arguments.command[1..]).env(MARK, "1"),
    };
    command.spawn().map(|child| child.id() as i32).map_err(|error| {
        let what = format!("cannot start {}", command.get_program().display());
        Failure::new(FAILED, what, error, "check the name, and that the file may be run")
    })
}

fn save(arguments: &RunArguments, child: i32) -> Result<(), Failure> {
    // An orphan becomes a child of this program, or of a restorer between it and the job.
    let above = std::iter::once(std::process::id() as i32).chain(own_pids::restorers(child));
    let mut orphans = above.flat_map(|parent| tree::children(parent).into_iter().skip(1));
    if let Some(orphan) = orphans.find(|&orphan| tree::lives(orphan)) {
        let why = format!("its process {orphan} has lost its parent, and would not be in the image");
        let next = "let the job's programs run in the foreground, or with & and wait";
        return Err(Failure::new(NOT_MIGRATABLE, "the job was not saved; it runs on", why, next));
    }
    dump::whole_tree(child, &arguments.to)
}

fn then(arguments: &RunArguments) -> Result<ExitCode, Failure> {
    let Some(command) = &arguments.then else { return Ok(SAVED.into()) };
    let failed = |why: String| {
        let next = "start the same command line again: the job goes on from its image";
        Failure::new(FAILED, format!("the job was saved, but `{}` failed", command.display()), why, next)
    };
    match Command::new("sh").arg("-c").arg(command).status() {
        Ok(status) if status.success() => Ok(SAVED.into()),
        Ok(status) => Err(failed(status.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}

//! The keeper: `mosrun` becomes this program to be the parent of a spread job with checkpoints, and starts it again when it has lost a process.
//!
//! No shepherd can do that, as each has only a part of the job. The job ends as a whole, and a new one goes on as with `mosrun -R`.
//! The keeper passes signals and the exit status on, and sees to it that no output comes twice.

pub(crate) mod ledger;
mod messages;
mod output;

use crate::notice;
use checkpoint::cli::handover::{restorers, runs_here};
use checkpoint::cli::interrupt::Held;
use checkpoint::inspect::tree;
use checkpoint::series::journal;
use checkpoint::series::store::{self, Checkpoint};
use ledger::{Ledger, Line};
use linux::fork::{Side, die_of, exit_now, fork};
use linux::proc::status::Stat;
use linux::{file_lock, wait};
use messages::Messages;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, execvp, getpgid, getpgrp};
use output::{Output, Tap};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::{CString, OsString};
use std::fs::{self, File};
use std::io::{self, PipeWriter};
use std::os::fd::{AsFd, RawFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

/// How long the shepherds of a lost job may take to end.
const END_LIMIT: Duration = Duration::from_mins(1);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// `migd keep`.
#[derive(Debug, Clone, clap::Args)]
pub struct KeeperArgs {
    /// The folder in which the job's checkpoints get one of their own.
    #[arg(long)]
    folder: PathBuf,
    /// The job starts again after a loss.
    #[arg(long)]
    restarts: bool,
    /// The path of `mosrun`.
    #[arg(long)]
    mosrun: PathBuf,
    /// The arguments that it has got.
    #[arg(last = true)]
    words: Vec<OsString>,
}

/// Keeps a job, and ends as that does. Returns only after an error of its own.
pub fn main(args: &KeeperArgs) -> ExitCode {
    /// The status of `mosrun` when it fails itself.
    const FAILED: u8 = 125;
    // The name keeps `pkill migd` from ending a user's job.
    let _ = nix::sys::prctl::set_name(c"mosrun");
    let Err(error) = Keeper::new(args).and_then(Keeper::keep);
    eprintln!("mosrun: the job cannot be kept\n  why:  {error}\n  next: try again");
    ExitCode::from(FAILED)
}

struct Keeper<'a> {
    args: &'a KeeperArgs,
    outputs: Vec<Output>,
    messages: Messages,
    /// The signals that the caller has blocked.
    blocked: SigSet,
}

impl Keeper<'_> {
    fn new(args: &KeeperArgs) -> io::Result<Keeper<'_>> {
        // A caller that ignores SIGCHLD would have the kernel drop the job's status.
        wait::hear_ends_only()?;
        let outputs = if args.restarts { Output::all()? } else { Vec::new() };
        Ok(Keeper { args, outputs, messages: Messages::new(), blocked: SigSet::thread_get_mask()? })
    }

    fn keep(mut self) -> io::Result<Infallible> {
        let mut from: Option<Point> = None;
        loop {
            let (ledger, signals) = (Ledger::new()?, Held::hold()?);
            let (taps, inlets): (Vec<_>, Vec<_>) =
                self.outputs.iter().map(|_| Tap::new()).collect::<io::Result<_>>()?;
            let Side::Parent(pid) = fork(0, None)? else { return self.become_job(&inlets, from) };
            drop(inlets);
            let start_time = Stat::read(pid)?.number(22).unwrap_or_default();
            let run = Run { pid, start_time, place: &self.args.folder, ledger };
            let again = from.map(|point| point.signals).unwrap_or_default();
            let (status, taps) = self.attend(&run, taps, || run.wait(&signals, &again))?;
            let Some(why) = run.loss() else { return Err(self.end(status, taps)) };
            from = match self.recover(&run, &why, taps) {
                Ok(point) => Some(point),
                Err(rest) => {
                    self.messages
                        .finish(Some(&format!("the job is lost, and was ended\n  why:  {why}{rest}")));
                    exit_now(api::LOST.into());
                }
            };
        }
    }

    /// Runs `mosrun` in the keeper's child, with what the keeper has inherited.
    fn become_job(&self, inlets: &[PipeWriter], from: Option<Point>) -> io::Result<Infallible> {
        self.outputs.iter().zip(inlets).try_for_each(|(output, inlet)| output.lead_into(inlet))?;
        nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
        self.blocked.thread_set_mask()?;
        linux::stdio::close_again_at_exec();
        linux::sigpipe::restore();
        let mut words = vec![self.args.mosrun.clone().into(), OsString::from("--kept")];
        words.extend(
            from.into_iter().flat_map(|point| ["--restart-from".into(), point.checkpoint.path().into()]),
        );
        let words =
            words.into_iter().chain(self.args.words.clone()).map(|word| CString::new(word.into_vec()));
        let words = words.collect::<Result<Vec<_>, _>>()?;
        execvp(&words[0], &words).map_err(io::Error::from)
    }

    /// Passes the output on until `wait` returns the job's status. Gives back the taps whose readers are still there.
    fn attend(
        &mut self,
        run: &Run<'_>,
        taps: Vec<Tap>,
        wait: impl FnOnce() -> io::Result<i32>,
    ) -> io::Result<(i32, Vec<Option<Tap>>)> {
        let ((end, running), saved) = (io::pipe()?, |fd| run.last_point()?.written.get(&fd).copied());
        thread::scope(|scope| {
            let pairs = self.outputs.iter_mut().zip(taps);
            let threads =
                Vec::from_iter(pairs.map(|(output, tap)| scope.spawn(|| output.pass_on(tap, &end, &saved))));
            let status = wait();
            drop(running);
            // A reader that takes nothing must not keep this process from being ended.
            self.blocked.thread_set_mask()?;
            Ok((status?, threads.into_iter().map(|one| one.join().ok().flatten()).collect()))
        })
    }

    /// Ends as the job has. Returns only an error.
    fn end(self, status: i32, taps: Vec<Option<Tap>>) -> io::Error {
        let mut pairs = self.outputs.iter().zip(taps).filter_map(|(output, tap)| Some((output, tap?)));
        if let Err(error) = pairs.try_for_each(|(output, tap)| output.leave(tap)) {
            return error;
        }
        self.messages.finish(None);
        if libc::WIFSIGNALED(status) {
            die_of(libc::WTERMSIG(status))
        } else {
            exit_now(libc::WEXITSTATUS(status))
        }
    }

    /// Makes ready for the restart of a job that was lost for this reason. An error is the rest of the message about the loss.
    fn recover(&mut self, run: &Run<'_>, why: &str, taps: Vec<Option<Tap>>) -> Result<Point, String> {
        let point = run.last_point().ok_or("; it has no checkpoint\n  next: start it again")?;
        let next = format!("\n  next: {}", notice::go_on_from(&point.checkpoint.path()));
        if !self.args.restarts {
            return Err(next);
        }
        for (output, tap) in self.outputs.iter_mut().zip(taps) {
            output.rewind(tap, &point.written).map_err(|error| format!("; {error}{next}"))?;
        }
        self.messages.tell_restart(&format!(
            "the job goes on from its checkpoint of {} s ago\n  why:  {why}",
            point.age()
        ));
        await_writers(&point.checkpoint.folder);
        Ok(point)
    }
}

/// The job from one start to its end or loss.
struct Run<'a> {
    pid: i32,
    start_time: u64,
    /// The folder in which its checkpoints get one of their own.
    place: &'a Path,
    ledger: Ledger,
}

/// A checkpoint from which the job can go on.
struct Point {
    checkpoint: Checkpoint,
    /// See [`Line::Mark`].
    written: BTreeMap<RawFd, u64>,
    /// The signals that have come since.
    signals: Vec<i32>,
}

impl Point {
    /// In seconds.
    fn age(&self) -> u64 {
        let taken = SystemTime::UNIX_EPOCH + Duration::from_millis(self.checkpoint.manifest.unix_ms);
        taken.elapsed().unwrap_or_default().as_secs()
    }
}

impl Run<'_> {
    /// Passes signals on until the job ends, beginning with those that it is to get `again`. Returns the status of wait(2).
    fn wait(&self, signals: &Held, again: &[i32]) -> io::Result<i32> {
        let pass = |signal, is_needed: bool| {
            let _ = is_needed.then(|| wait::kill(self.pid, signal));
            self.ledger.add(&Line::Signal(signal))
        };
        for &signal in again {
            while tree::lives(self.pid) && !(restorers(self.pid).next().is_some() && runs_here(self.pid)) {
                thread::sleep(LOOK_EVERY);
            }
            pass(signal, true)?;
        }
        loop {
            // A shell may have left children to this process.
            while let Some((ended, status)) = wait::any_child(0)? {
                if ended == self.pid {
                    return Ok(status);
                }
            }
            if let Some((signal, is_of_terminal)) = signals.next()? {
                // A terminal sends its signals to the whole group.
                pass(signal, !is_of_terminal || getpgid(Some(Pid::from_raw(self.pid))) != Ok(getpgrp()))?;
            }
        }
    }

    /// The reason why the job was ended, if it has lost a process.
    fn loss(&self) -> Option<String> {
        self.ledger
            .lines()
            .ok()?
            .into_iter()
            .find_map(|line| if let Line::Loss(why) = line { Some(why) } else { None })
    }

    fn last_point(&self) -> Option<Point> {
        let series = self.place.join(store::series_of(self.place, self.pid, self.start_time)?);
        let (manifests, lines) = (store::manifests(&series).ok()?.concat(), self.ledger.lines().ok()?);
        manifests.iter().rev().filter_map(|path| Checkpoint::at(path).ok()).find_map(|checkpoint| {
            let mut signals = Vec::new();
            for line in lines.iter().rev() {
                match line {
                    Line::Signal(signal) => signals.insert(0, *signal),
                    Line::Mark { journal, written } if *journal == checkpoint.manifest.home_journal => {
                        return Some(Point { checkpoint, written: written.clone(), signals });
                    }
                    Line::Mark { .. } | Line::Loss(_) => {}
                }
            }
            None
        })
    }
}

/// Waits until nobody writes the journals of a series. A restore would take the job for running.
fn await_writers(series: &Path) {
    let begun = Instant::now();
    let all = fs::read_dir(series).into_iter().flatten().flatten();
    let journals = all.filter(|entry| entry.file_name().to_str().and_then(journal::parse_name).is_some());
    for file in journals.flat_map(|entry| File::open(entry.path())) {
        while file_lock::whole(file.as_fd(), libc::LOCK_SH) == Err(nix::Error::EAGAIN)
            && begun.elapsed() < END_LIMIT
        {
            thread::sleep(LOOK_EVERY);
        }
    }
}

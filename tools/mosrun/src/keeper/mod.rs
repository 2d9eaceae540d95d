//! The keeper: `mosrun` stays as the parent of a spread job with checkpoints, and starts it again when it has lost a process.
//!
//! No shepherd can do that, as each has only a part of the job. The job ends as a whole, and a new one goes on as with `mosrun -R`.
//! The keeper passes signals and the exit status on, and sees to it that no output comes twice.

mod messages;
mod output;

use api::{ApiError, Checkpointing, ErrorKind};
use checkpoint::cli::handover::{restorers, runs_here};
use checkpoint::cli::interrupt::Held;
use checkpoint::inspect::tree;
use checkpoint::series::journal;
use checkpoint::series::store::{self, Checkpoint};
use linux::fork::{Side, die_of, exit_now, fork};
use linux::proc::status::Stat;
use linux::{file_lock, wait};
use messages::Messages;
use migration::ledger::{Ledger, Line};
use migration::notice;
use nix::libc;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, getpgid, getpgrp};
use output::{Output, Tap};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, RawFd};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

/// How long the shepherds of a lost job may take to end.
const END_LIMIT: Duration = Duration::from_mins(1);
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Becomes the keeper. Returns only in the child that is to be the job, with the checkpoint from which that goes on, if any.
pub fn keep(wishes: &Checkpointing) -> Result<Option<PathBuf>, ApiError> {
    runs(wishes).map_err(|error| {
        command_line::output::error(
            ErrorKind::Failed,
            "the job cannot be kept",
            &error.to_string(),
            "try again",
        )
    })
}

fn runs(wishes: &Checkpointing) -> io::Result<Option<PathBuf>> {
    let mut outputs = if wishes.restarts { Output::all()? } else { Vec::new() };
    let (mut messages, usual_signals) = (Messages::new(), SigSet::thread_get_mask()?);
    let (mut from, mut again) = (None, Vec::new());
    loop {
        let (ledger, signals) = (Ledger::new()?, Held::hold()?);
        let (taps, inlets): (Vec<_>, Vec<_>) =
            outputs.iter().map(|_| Tap::new()).collect::<io::Result<_>>()?;
        let Side::Parent(pid) = fork(0, None)? else {
            outputs.iter().zip(&inlets).try_for_each(|(output, inlet)| output.lead_into(inlet))?;
            nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
            return Ok(usual_signals.thread_set_mask().map(|()| from)?);
        };
        drop(inlets);
        let start_time = Stat::read(pid)?.number(22).unwrap_or_default();
        let run = Run { pid, start_time, place: wishes.folder.as_ref(), ledger };
        let (status, taps) = thread::scope(|scope| {
            let (run, (end, running)) = (&run, io::pipe()?);
            let mut threads = Vec::new();
            for (output, tap) in outputs.iter_mut().zip(taps) {
                let (end, saved) = (end.try_clone()?, |fd| run.last_point()?.written.get(&fd).copied());
                threads.push(scope.spawn(move || output.pass_on(tap, &end, &saved)));
            }
            let status = run.wait(&signals, &again)?;
            drop(running);
            // A reader that takes nothing must not keep this process from being ended.
            usual_signals.thread_set_mask()?;
            io::Result::Ok((status, Vec::from_iter(threads.into_iter().map(|one| one.join().ok().flatten()))))
        })?;
        let Some(why) = run.loss() else {
            outputs
                .iter()
                .zip(taps)
                .try_for_each(|(output, tap)| tap.map_or(Ok(()), |tap| output.leave(tap)))?;
            messages.finish(None);
            if libc::WIFSIGNALED(status) {
                die_of(libc::WTERMSIG(status))
            } else {
                exit_now(libc::WEXITSTATUS(status))
            }
        };
        let point = run.last_point();
        let mut pairs = outputs.iter_mut().zip(taps);
        let mut rewind =
            |point: &Point| pairs.try_for_each(|(output, tap)| output.rewind(tap, &point.written));
        let (why, next) = match point.as_ref().map(|point| (point, rewind(point))) {
            Some((point, Ok(()))) if wishes.restarts => {
                messages.tell_restart(&format!(
                    "the job goes on from its checkpoint of {} s ago\n  why:  {why}",
                    point.age()
                ));
                await_writers(&point.checkpoint.folder);
                (from, again) = (Some(point.checkpoint.path()), point.signals.clone());
                continue;
            }
            Some((point, Ok(()))) => (why, notice::go_on_from(&point.checkpoint.path())),
            Some((point, Err(error))) => {
                (format!("{why}; {error}"), notice::go_on_from(&point.checkpoint.path()))
            }
            None => (format!("{why}; it has no checkpoint"), "start it again".into()),
        };
        messages.finish(Some(&format!("the job is lost, and was ended\n  why:  {why}\n  next: {next}")));
        exit_now(api::LOST.into());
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

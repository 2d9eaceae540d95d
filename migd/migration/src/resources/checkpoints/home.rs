//! When a checkpoint is taken, and what follows from it.

use super::failures::AGAIN;
use super::journals::Journals;
use super::pins::Marking;
use super::standby::Standby;
use super::subject::Subject;
use super::writer::{Source, Task, Writer, Written};
use super::{Begun, Checkpoints, Point};
use crate::job::host_link::HostLink;
use crate::job::{Job, Place, notice};
use crate::resources::interface::HomeSide;
use crate::watcher::Watcher;
use api::CheckpointInfo;
use checkpoint::deputy::{SigInfo, signal_number};
use checkpoint::series::Chain;
use checkpoint::series::journal::{self, Secret};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::control::{Destination, HomeEvent, Owner};
use wire::session::{CheckpointWish, StepKind};

/// A checkpoint is taken early when the journal has grown by so many bytes.
const MOST_KEPT: u64 = 256 << 20;

/// Most signals that are kept for a restart.
const MOST_SIGNALS: usize = 1024;

impl Checkpoints {
    /// `control`: the shepherd's socket.
    pub fn new(secret: Secret, standby: Option<Standby>, control: &Path) -> Checkpoints {
        let watcher = Watcher::in_folder(control.parent().unwrap_or(control));
        Checkpoints { secret, standby, watcher, ..Checkpoints::default() }
    }

    pub fn journals(&self, destination: &Destination) -> Journals {
        Journals { folder: destination.folder.clone(), owner: destination.owner.clone(), secret: self.secret }
    }

    /// Empties the journal of the last checkpoint, whose changes have been taken back.
    pub fn empty_journal(&self, owner: &Owner) -> io::Result<()> {
        let Some(last) = &self.last else { return Ok(()) };
        let path = last.folder.join(&last.manifest.journal);
        owner.act(|| journal::Writer::at(&path, journal::Origin::now(true)).map(drop))?
    }

    pub fn ask(&mut self, id: u64, destination: Destination) {
        self.asked.push_back((id, destination));
    }

    pub fn marking(
        &self,
        job: &Job,
        epoch: u64,
        destination: &Destination,
        first: Option<i32>,
    ) -> Arc<Marking> {
        Marking::new(epoch, destination.clone(), job.restarts().then(|| self.closes.held.clone()), first)
    }

    pub fn are_under_way(&self) -> bool {
        !self.begun.is_empty() || !self.asked.is_empty()
    }

    /// Notes a signal that a guest gets. It gets it again if it starts from an earlier checkpoint. Returns whether it
    /// would.
    pub fn note_signal(&mut self, job: &Job, pid: i32, info: &SigInfo) -> bool {
        // Whether the job is stopped shows in its deputies.
        const OF_JOB_CONTROL: [i32; 4] = [libc::SIGCONT, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];
        let is_kept = job.restarts()
            && self.signals.len() < MOST_SIGNALS
            && !OF_JOB_CONTROL.contains(&signal_number(info));
        self.signals.extend(is_kept.then_some((job.epoch, pid, *info)));
        is_kept
    }

    /// Calls off what is under way, and stops following the processes: a move is to follow them.
    pub fn give_way(&mut self) {
        self.series.take().into_iter().for_each(|mut series| series.stop());
        for begun in &mut self.begun {
            if let Some(host) = begun.host.take() {
                begun.is_called_off = true;
                begun.marking.iter().for_each(|marking| marking.call_off());
                call_off(&host, begun.epoch, "the job moves");
            }
        }
    }

    /// Advice for the user of a lost job.
    pub fn advice(&self) -> Option<String> {
        self.last.as_ref().map(|last| notice::go_on_from(&last.path()))
    }

    /// Takes in the checkpoints that were written, and begins the next one if it is due.
    pub fn attend_checkpoints(&mut self, job: &mut Job, is_cut_off: bool, has_segments: bool) {
        self.await_checkpoints(job, Duration::ZERO);
        if !self.begun.is_empty() || is_cut_off {
            return;
        }
        let has_much = || job.view.as_ref().is_some_and(|view| view.journal().kept_bytes() > MOST_KEPT);
        if job.plan.is_none() && has_much() {
            job.view.iter().for_each(|view| view.journal().give_up("the job has changed too much"));
        }
        let is_due = |due: Instant| Instant::now() >= due || self.failures.are_none() && has_much();
        let due = job.plan.as_ref().filter(|(_, due)| is_due(*due));
        let mut due = due.map(|(plan, _)| (None, plan.destination.clone()));
        let is_there = || job.has_planned_process() && Subject::of(job.args.pid).is_some();
        if due.take_if(|_| matches!(job.place, Place::Home) && !is_there()).is_some() {
            job.plan.iter_mut().for_each(|(_, due)| *due = Instant::now() + AGAIN);
        }
        if let Some((id, destination)) =
            self.asked.pop_front().map(|(id, destination)| (Some(id), destination)).or(due)
            && let Err(why) = self.begin_checkpoint(job, id, destination, has_segments)
        {
            self.tell_checkpoint(job, id, Err(why));
        }
    }

    /// Waits until the writer has done its work, for `limit` at most.
    pub fn await_checkpoints(&mut self, job: &mut Job, limit: Duration) {
        let deadline = Instant::now() + limit;
        while !self.begun.is_empty()
            && let Some(written) = self.writer.as_ref().and_then(|writer| writer.next(deadline))
            && let Some(begun) = self.begun.pop_front()
        {
            self.written(job, begun, written);
        }
    }

    fn begin_checkpoint(
        &mut self,
        job: &mut Job,
        id: Option<u64>,
        destination: Destination,
        has_segments: bool,
    ) -> Result<(), String> {
        let goes_on = job.plan.as_ref().is_some_and(|(plan, _)| plan.destination == destination);
        let growing = self.growing.take().filter(|(last, _)| *last == destination);
        let wish = CheckpointWish { is_whole: growing.is_none(), goes_on, reader: destination.owner.uid };
        let earlier = growing.map(|(_, chain)| chain).unwrap_or_default();
        // Retained memory is followed too, and only one can do that at a time.
        job.give_back_kept();
        let (host, first) = match &job.place {
            Place::Home => return self.checkpoint_here(job, id, destination, earlier, wish),
            Place::Away(away) => {
                // A restorer above the processes may have ended.
                if let Some(why) = Subject::of(job.top.pid).and_then(|subject| subject.outsider(&away.pids()))
                {
                    return Err(why);
                }
                (away.host.clone(), away.place_of(job.top.inner).map(|_| job.top.inner))
            }
            Place::Gone => return Err("it has ended".into()),
        };
        let has_file_leases = || job.view.as_ref().is_some_and(|view| view.has_file_leases());
        if has_segments || has_file_leases() {
            let what = if has_segments { "System V shared memory" } else { "lease" };
            let pid = job.args.pid;
            return Err(format!("its {what} is saved only at home: run `migrate {pid} home` first"));
        }
        if !job.folders.is_empty() {
            let pid = job.args.pid;
            return Err(format!("it uses shared folders without home: run `migrate {pid} home` first"));
        }
        let epoch = job.next_epoch();
        let marking = self.marking(job, epoch, &destination, first);
        let marks = Arc::clone(&marking);
        host.expect_freeze(epoch, move |view, frozen_files| marks.mark(view, frozen_files));
        host.queue.reset();
        job.view.iter().for_each(|view| view.await_directories());
        let begun =
            Begun { host: Some(host.clone()), marking: Some(marking), ..Begun::new(epoch, id, destination) };
        self.write(job, begun, host.name.clone(), earlier, Source::of_host(host, epoch, wish))
    }

    /// Gives a checkpoint to the writer. `node`: where the processes run.
    pub fn write(
        &mut self,
        job: &mut Job,
        begun: Begun,
        node: String,
        earlier: Chain,
        source: Source,
    ) -> Result<(), String> {
        let (destination, marking) = (begun.destination.clone(), begun.marking.clone());
        let task = Task {
            journals: self.journals(&destination),
            watcher: self.watcher.clone(),
            destination,
            pid: job.args.pid,
            node,
            earlier,
            marking,
            source,
        };
        let writer = match &mut self.writer {
            Some(writer) => writer,
            none => none.insert(Writer::start(job.inbox.sender()).map_err(|error| error.to_string())?),
        };
        writer.give(task)?;
        self.begun.push_back(begun);
        Ok(())
    }

    pub fn written(&mut self, job: &mut Job, begun: Begun, written: Result<Written, String>) {
        let Written { checkpoint, chain, may_grow } = match written {
            Ok(written) => written,
            Err(_) if begun.is_called_off => {
                return self.asked.extend(begun.id.zip(Some(begun.destination)));
            }
            Err(why) => {
                begun.host.iter().for_each(|host| call_off(host, begun.epoch, &why));
                self.growing = None;
                return self.tell_checkpoint(job, begun.id, Err(why));
            }
        };
        let manifest = &checkpoint.manifest;
        let info = CheckpointInfo {
            pid: manifest.pid,
            path: checkpoint.path().to_string_lossy().into_owned(),
            node: manifest.node.clone(),
            processes: manifest.processes,
            bytes: manifest.parts.last().map_or(0, |part| part.bytes),
            freeze_ms: manifest.freeze_us as f64 / 1000.0,
        };
        let epoch = begun.epoch;
        self.growing = may_grow.then(|| (begun.destination, chain.clone()));
        self.last = Some(checkpoint);
        if let Some(((pins, journal), view)) =
            begun.marking.and_then(|marking| marking.take_pins()).zip(job.view.as_ref())
        {
            let earlier = self.point.replace(Point { epoch, chain, pins, journal });
            self.signals.retain(|(since, ..)| *since >= epoch);
            self.update_standby(job, &[]);
            drop(earlier);
            view.journal().forget_before(epoch);
        }
        self.tell_checkpoint(job, begun.id, Ok(info));
    }

    /// Tells the daemon how a checkpoint has ended, and sets the time of the next one.
    fn tell_checkpoint(&mut self, job: &mut Job, id: Option<u64>, result: Result<CheckpointInfo, String>) {
        if let Some((plan, due)) = job.plan.as_mut().filter(|_| id.is_none() || result.is_ok()) {
            let news = self.failures.note(result.as_ref().err().map(String::as_str));
            *due = Instant::now() + self.failures.pause(Duration::from_millis(plan.every_ms));
            news.inspect(|news| notice::tell(job.args.pid, job.args.stderr, news));
        }
        if let Err(why) = &result {
            tracing::info!(pid = job.args.pid, why, "no checkpoint");
        }
        job.daemon.send(&HomeEvent::Checkpointed { id, result });
    }
}

fn call_off(host: &HostLink, epoch: u64, why: &str) {
    host.queue.end(why);
    // If the host is lost, its link tells that.
    let _ = host.step(epoch, StepKind::Abort { why: why.into() });
}

impl HomeSide for Checkpoints {
    fn release(&mut self, job: &mut Job) {
        self.standby.iter().for_each(Standby::withdraw);
        self.closes.held.clear();
        job.closing.clear();
    }
}

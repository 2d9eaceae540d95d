//! Checkpoints of the subtree, at home or away (docs/internals/checkpoints.md).
//!
//! | file | what |
//! |---|---|
//! | this one | when a checkpoint is taken, and what follows from it |
//! | `here` | checkpoints of processes that stand here: at home, or just as they leave |
//! | `subject` | which processes at home belong into one |
//! | `writer` | the thread that writes them with their owner's rights |
//! | `pins` | the files that guests had open at a checkpoint |
//! | `journals` | the files in which their changes are kept |
//! | `closes` | pipes stay open until it is sure that the job has closed them itself |
//! | `restart`, `pipes` | the job goes on from a checkpoint in its deputies |
//! | `standby` | the process that does so if the shepherd is killed |

mod closes;
mod here;
mod journals;
mod pins;
mod pipes;
mod restart;
pub(super) mod standby;
mod subject;
mod writer;

pub(super) use here::Departure;
pub(super) use pins::Marking;
pub(super) use standby::Standby;

use super::peer::Host;
use super::{Home, Place, notice};
use crate::messages::control::{HomeEvent, Owner, Plan, Shelf};
use crate::messages::session::{CheckpointWish, StepKind};
use crate::watcher::Watcher;
use api::CheckpointInfo;
use checkpoint::deputy::{SigInfo, signal_number};
use checkpoint::inspect::tree;
use checkpoint::series::journal::{self, Secret};
use checkpoint::series::store::Checkpoint;
use checkpoint::series::{Chain, Series};
use journals::Journals;
use linux::proc::status::Stat;
use pins::Pins;
use std::collections::VecDeque;
use std::io;
use std::os::fd::RawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use subject::Subject;
use writer::{Source, Task, Writer, Written};

/// A checkpoint is taken early when the journal has grown by so many bytes.
const MOST_KEPT: u64 = 256 << 20;
/// Time after which a checkpoint that has failed once is tried again. Most obstacles pass.
const AGAIN: Duration = Duration::from_secs(1);
/// So many checkpoints in a row have failed when the user is told.
const FAILURES_TOLD: u32 = 3;
/// Most signals that are kept for a restart.
const MOST_SIGNALS: usize = 1024;

/// A checkpoint from which the job can go on in its deputies.
struct Point {
    epoch: u64,
    chain: Chain,
    pins: Pins,
    /// The descriptor of the generation that begins with the checkpoint.
    journal: RawFd,
}

/// A checkpoint that the writer has not finished.
struct Begun {
    epoch: u64,
    /// The daemon's number, if somebody has asked for it.
    id: Option<u64>,
    shelf: Shelf,
    /// The host that takes it, until it is called off.
    host: Option<Host>,
    marking: Option<Arc<Marking>>,
    /// A move has come between, so that its failure says nothing.
    is_called_off: bool,
}

/// The state of the subtree's checkpoints.
#[derive(Default)]
pub(super) struct Checkpoints {
    pub standby: Option<Standby>,
    secret: Secret,
    watcher: Watcher,
    /// The job's wishes, and when the next checkpoint is due.
    plan: Option<(Plan, Instant)>,
    /// When the process of these wishes began. A restore may give its PID to another one at once.
    start_time: Option<u64>,
    asked: VecDeque<(u64, Shelf)>,
    begun: VecDeque<Begun>,
    writer: Option<Writer>,
    /// Follows the processes while they are at home.
    series: Option<Series>,
    /// The parts to which the next one can be added.
    growing: Option<(Shelf, Chain)>,
    last: Option<Checkpoint>,
    /// Paths of the files of which the last checkpoint at home has reflinks.
    reflinked: Vec<Vec<u8>>,
    point: Option<Point>,
    /// Signals that were passed on to guests, each with the epoch at that time.
    signals: Vec<(u64, i32, SigInfo)>,
    failures: u32,
    pub closes: closes::Closes,
    /// Why the guests are lost, until the main loop starts them again.
    loss: Option<String>,
}

impl Checkpoints {
    /// `control`: the shepherd's socket.
    pub fn new(secret: Secret, standby: Option<Standby>, control: &Path) -> Checkpoints {
        let watcher = Watcher::in_folder(control.parent().unwrap_or(control));
        Checkpoints { secret, standby, watcher, ..Checkpoints::default() }
    }

    fn journals(&self, shelf: &Shelf) -> Journals {
        Journals { folder: shelf.folder.clone(), owner: shelf.owner.clone(), secret: self.secret }
    }

    /// Empties the journal of the last checkpoint, whose changes have been taken back.
    fn empty_journal(&self, owner: &Owner) -> io::Result<()> {
        let Some(last) = &self.last else { return Ok(()) };
        let path = last.folder.join(&last.manifest.journal);
        owner.act(|| journal::Writer::at(&path, journal::Origin::now(true)).map(drop))?
    }

    pub fn set_plan(&mut self, pid: i32, plan: Plan, due_in: Duration) {
        self.start_time = self.start_time.or_else(|| start_time_of(pid));
        let due = self.plan.as_ref().map_or(Instant::now() + due_in, |(_, due)| *due);
        self.plan = Some((plan, due));
    }

    pub fn ask(&mut self, id: u64, shelf: Shelf) {
        self.asked.push_back((id, shelf));
    }

    pub fn are_planned(&self) -> bool {
        self.plan.is_some()
    }

    /// Whether checkpoints are planned of the process that has this PID now.
    pub fn are_planned_of(&self, pid: i32) -> bool {
        self.are_planned() && tree::lives(pid) && start_time_of(pid) == self.start_time
    }

    /// Whether the job is to start again when its guests are lost.
    pub fn restart(&self) -> bool {
        self.plan.as_ref().is_some_and(|(plan, _)| plan.restarts)
    }

    fn marking(&self, epoch: u64, shelf: &Shelf, first: Option<i32>) -> Arc<Marking> {
        Marking::new(epoch, shelf.clone(), self.restart().then(|| self.closes.held.clone()), first)
    }

    pub fn are_under_way(&self) -> bool {
        !self.begun.is_empty() || !self.asked.is_empty()
    }

    /// Notes a signal that a guest gets. It gets it again if it starts from an earlier checkpoint. Returns whether it
    /// would.
    pub fn note_signal(&mut self, epoch: u64, pid: i32, info: &SigInfo) -> bool {
        // Whether the job is stopped shows in its deputies.
        const OF_JOB_CONTROL: [i32; 4] = [libc::SIGCONT, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];
        let is_kept = self.restart()
            && self.signals.len() < MOST_SIGNALS
            && !OF_JOB_CONTROL.contains(&signal_number(info));
        self.signals.extend(is_kept.then_some((epoch, pid, *info)));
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
}

fn start_time_of(pid: i32) -> Option<u64> {
    Stat::read(pid).ok()?.number(22)
}

fn call_off(host: &Host, epoch: u64, why: &str) {
    host.queue.end(why);
    // If the host is lost, its link tells that.
    let _ = host.step(epoch, StepKind::Abort { why: why.into() });
}

impl Home {
    /// Takes in the checkpoints that were written, and begins the next one if it is due.
    pub(super) fn attend_checkpoints(&mut self) {
        self.await_checkpoints(Duration::ZERO);
        if !self.checkpoints.begun.is_empty() || self.is_cut_off {
            return;
        }
        let has_much = || self.view.as_ref().is_some_and(|view| view.kept_bytes() > MOST_KEPT);
        if self.checkpoints.plan.is_none() && has_much() {
            self.view.iter().for_each(|view| view.give_journal_up("the job has changed too much"));
        }
        let is_due = |due: Instant| Instant::now() >= due || self.checkpoints.failures == 0 && has_much();
        let due = self.checkpoints.plan.as_ref().filter(|(_, due)| is_due(*due));
        let mut due = due.map(|(plan, _)| (None, plan.shelf.clone()));
        let is_there =
            || self.checkpoints.are_planned_of(self.args.pid) && Subject::of(self.args.pid).is_some();
        if due.take_if(|_| matches!(self.place, Place::Home) && !is_there()).is_some() {
            self.checkpoints.plan.iter_mut().for_each(|(_, due)| *due = Instant::now() + AGAIN);
        }
        if let Some((id, shelf)) =
            self.checkpoints.asked.pop_front().map(|(id, shelf)| (Some(id), shelf)).or(due)
            && let Err(why) = self.begin_checkpoint(id, shelf)
        {
            self.tell_checkpoint(id, Err(why));
        }
    }

    /// Waits until the writer has done its work, for `limit` at most.
    pub(super) fn await_checkpoints(&mut self, limit: Duration) {
        let deadline = Instant::now() + limit;
        while !self.checkpoints.begun.is_empty()
            && let Some(written) = self.checkpoints.writer.as_ref().and_then(|writer| writer.next(deadline))
            && let Some(begun) = self.checkpoints.begun.pop_front()
        {
            self.written(begun, written);
        }
    }

    fn begin_checkpoint(&mut self, id: Option<u64>, shelf: Shelf) -> Result<(), String> {
        let goes_on = self.checkpoints.plan.as_ref().is_some_and(|(plan, _)| plan.shelf == shelf);
        let growing = self.checkpoints.growing.take().filter(|(last, _)| *last == shelf);
        let wish = CheckpointWish { is_whole: growing.is_none(), goes_on, reader: shelf.owner.uid };
        let earlier = growing.map(|(_, chain)| chain).unwrap_or_default();
        // Retained memory is followed too, and only one can do that at a time.
        self.give_back_kept();
        let (host, first) = match &self.place {
            Place::Home => return self.checkpoint_here(id, shelf, earlier, wish),
            Place::Away(away) => {
                (away.host.clone(), away.pids().into_iter().find(|&pid| pid == self.args.pid))
            }
            Place::Gone => return Err("it has ended".into()),
        };
        let has_leased = || self.view.as_ref().is_some_and(|view| view.has_leased());
        if !self.segments.is_empty() || has_leased() {
            let what = if self.segments.is_empty() { "lease" } else { "System V shared memory" };
            let pid = self.args.pid;
            return Err(format!("its {what} is saved only at home: run `migrate {pid} home` first"));
        }
        let epoch = self.next_epoch();
        let marking = self.checkpoints.marking(epoch, &shelf, first);
        host.expect_stands(Arc::clone(&marking));
        host.queue.reset();
        self.view.iter().for_each(|view| view.await_directories());
        let begun = Begun {
            epoch,
            id,
            shelf,
            host: Some(host.clone()),
            marking: Some(marking),
            is_called_off: false,
        };
        self.write(begun, host.name.clone(), earlier, Source::of_host(host, epoch, wish))
    }

    /// Gives a checkpoint to the writer. `node`: where the processes run.
    fn write(&mut self, begun: Begun, node: String, earlier: Chain, source: Source) -> Result<(), String> {
        let (shelf, marking) = (begun.shelf.clone(), begun.marking.clone());
        let task = Task {
            journals: self.checkpoints.journals(&shelf),
            watcher: self.checkpoints.watcher.clone(),
            shelf,
            pid: self.args.pid,
            node,
            earlier,
            marking,

            source,
        };
        let writer = match &mut self.checkpoints.writer {
            Some(writer) => writer,
            none => none.insert(Writer::start(self.sender.clone()).map_err(|error| error.to_string())?),
        };
        writer.give(task)?;
        self.checkpoints.begun.push_back(begun);
        Ok(())
    }

    fn written(&mut self, begun: Begun, written: Result<Written, String>) {
        let Written { checkpoint, chain, may_grow } = match written {
            Ok(written) => written,
            Err(_) if begun.is_called_off => {
                return self.checkpoints.asked.extend(begun.id.zip(Some(begun.shelf)));
            }
            Err(why) => {
                begun.host.iter().for_each(|host| call_off(host, begun.epoch, &why));
                self.checkpoints.growing = None;
                return self.tell_checkpoint(begun.id, Err(why));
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
        let (all, epoch) = (&mut self.checkpoints, begun.epoch);
        all.growing = may_grow.then(|| (begun.shelf, chain.clone()));
        all.last = Some(checkpoint);
        if let Some(((pins, journal), view)) =
            begun.marking.and_then(|marking| marking.take_pins()).zip(self.view.as_ref())
        {
            let earlier = all.point.replace(Point { epoch, chain, pins, journal });
            all.signals.retain(|(since, ..)| *since >= epoch);
            self.brief_standby(&[]);
            drop(earlier);
            view.forget_before(epoch);
        }
        self.tell_checkpoint(begun.id, Ok(info));
    }

    /// Tells the daemon how a checkpoint has ended, and sets the time of the next one.
    fn tell_checkpoint(&mut self, id: Option<u64>, result: Result<CheckpointInfo, String>) {
        let all = &mut self.checkpoints;
        if let Some((plan, due)) = all.plan.as_mut().filter(|_| id.is_none() || result.is_ok()) {
            all.failures = if result.is_ok() { 0 } else { all.failures + 1 };
            let every = Duration::from_millis(plan.every_ms);
            *due = Instant::now()
                + if (1..FAILURES_TOLD).contains(&all.failures) { every.min(AGAIN) } else { every };
        }
        if let Err(why) = &result {
            tracing::info!(pid = self.args.pid, why, "no checkpoint");
            if id.is_none() && all.failures == FAILURES_TOLD {
                let next = "it runs on, and is tried again; `mosctl checkpoint PID` tries at once";
                let news = format!("gets no checkpoints\n  why:  {why}\n  next: {next}");
                notice::tell(self.args.pid, self.args.stderr, &news);
            }
        }
        self.control.send(&HomeEvent::Checkpointed { id, result });
    }
}

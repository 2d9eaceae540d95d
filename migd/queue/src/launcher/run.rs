//! One run on this node, from the start of its program to the end of its last process.

use super::copy::Copy;
use super::files::Scratch;
use super::gpus::RunGpus;
use super::place::{Place, Steps};
use super::spawn::{Child, ChildEnd};
use super::{Launcher, Message, memory, notice, program, steps, tree};
use crate::link::{Arrival, Cause, CpuQuota, End, Part, RunOrder, RunReport, ToDaemon, Work};
use api::quantity;
use checkpoint::cli::handover::runs_here;
use queue_api::{Exit, Program, Share};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedReceiver;

/// How often a run's time and memory are looked at.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long a guest may be elsewhere than on its node before the server is told.
const ASTRAY_FOR: Duration = Duration::from_secs(10);
/// How long a run stays at least. It may not have got to its program before, and a short one ends meanwhile.
const LEAVES_AFTER: Duration = Duration::from_millis(500);
/// How long a run waits at its brake for the server to move or park it. Then it is saved and ended.
const BRAKED_FOR: Duration = Duration::from_secs(10);
/// By how many bytes the brake of a run that is being saved is eased at a time. A process that waits there cannot be stopped.
const EASED_BY: u64 = 4 << 20;
/// How often the processes outside of a run's group are measured.
const OUTSIDE_EVERY: Duration = Duration::from_secs(1);
/// How long the copy of a run's GPU memory may stay in its main memory after it has got its GPUs back.
const GPU_COPY_STAYS: Duration = Duration::from_secs(10);

pub struct Run {
    pub launcher: Rc<Launcher>,
    pub part: Part,
    pub place: Rc<Place>,
    /// The first process.
    pub child: Option<Child>,
    /// Its part in a service.
    pub copy: Option<Rc<Copy>>,
    pub begun: Instant,
    end: End,
    pub is_warned: bool,
    /// A user has cancelled or requeued it.
    is_cancelled: bool,
    paused_since: Option<Instant>,
    /// It has been a guest, so only the daemon knows all of its CPU time.
    has_moved: bool,
    has_image_folder: bool,
    /// When the server was last told that it needs more memory.
    asked: Option<Instant>,
    astray_since: Option<Instant>,
    /// See [`RunOrder::Abandon`], with the time since which no step has run.
    abandoned: Option<(Duration, Instant)>,
    /// The bytes that it may use beyond its reservation for a copy of its GPU memory, and until when.
    gpu_copy: Option<(u64, Instant)>,
    /// The bytes that it has had at its start, which no brake takes from it.
    promised: u64,
    memory: memory::Use,
    /// The bytes outside of its group, and when they were measured.
    outside: (u64, Instant),
    braked_since: Option<Instant>,
}

/// Why a run was not started.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// The node is closed, or closes now.
    #[error("{0}")]
    Node(String),
    /// It cannot run this job.
    #[error(transparent)]
    Job(#[from] io::Error),
}

impl Run {
    /// Makes a run's group.
    pub fn new(
        launcher: Rc<Launcher>,
        part: Part,
        work: Rc<Work>,
        scratch: Scratch,
        copy: Option<Rc<Copy>>,
    ) -> Result<Run, Refusal> {
        launcher.fitness.obstacle().map_or(Ok(()), |why| Err(Refusal::Node(why)))?;
        launcher.check_account(&work.owner, &part.placement.submit_node)?;
        let promised = part.placement.shares[part.share].memory;
        let brake = memory::brake(promised, 0, launcher.spare_memory(), 0);
        let group = launcher.groups.take(cpus_here(&part, &launcher.node).map(|cpus| (cpus, brake)));
        let group = group.map_err(|error| launcher.fail("make a control group", &error))?;
        let here = part.placement.shares.iter().find(|share| share.node == launcher.node);
        let gpus = RunGpus::new(here.map_or(&[], |share| &share.gpus), &launcher.gpus(), &group);
        let place = Rc::new(Place {
            work,
            group,
            tag: super::Tag::new(&launcher.settings.socket, part.placement.number),
            is_in_grace: Default::default(),
            first: Default::default(),
            gpus: gpus.map_err(io::Error::other)?.into(),
            scratch,
            steps: Steps::default(),
            port: copy.as_ref().map(|copy| copy.port()),
        });
        launcher.runs.borrow_mut().entry(part.serial).and_modify(|slot| slot.place = Rc::downgrade(&place));
        Ok(Run {
            launcher,
            part,
            place,
            copy,
            child: None,
            begun: Instant::now(),
            end: End::default(),
            is_warned: false,
            is_cancelled: false,
            paused_since: None,
            has_moved: false,
            has_image_folder: false,
            asked: None,
            astray_since: None,
            abandoned: None,
            gpu_copy: None,
            promised,
            memory: memory::Use::default(),
            outside: (0, Instant::now()),
            braked_since: None,
        })
    }

    /// Makes a run, and starts its program. `appends`: see [`program::start`].
    pub fn start(launcher: Rc<Launcher>, part: Part, work: Rc<Work>, appends: bool) -> Result<Run, Refusal> {
        let number = part.placement.number;
        let scratch = if part.resumes { launcher.images.scratch(number) } else { Ok(Scratch::new(number)) };
        let scratch = scratch.map_err(|error| io::Error::other(format!("its image is gone: {error}")))?;
        let mut run = Run::new(launcher, part, work, scratch, None)?;
        if run.part.resumes {
            run.allow_gpu_copy();
        }
        let Place { work, group, scratch, .. } = &*run.place;
        let child = match &work.launch.program {
            _ if run.part.resumes => run.launcher.images.restore(number, &work.owner, group),
            Program::Command(_) | Program::Script { .. } if run.part.share == 0 => {
                program::start(&run.launcher, &run.place, &run.part, None, appends)
            }
            _ => return Ok(scratch.make(&work.owner).map(|()| run)?),
        };
        run.set_child(child.map_err(|error| run.launcher.fail("start a process", &error))?);
        Ok(run)
    }

    pub fn set_child(&mut self, child: Child) {
        self.place.first.set(Some(child.pid));
        self.child = Some(child);
    }

    /// Takes the process in which the run comes from another home.
    pub fn go_on_with(&mut self, child: Child, arrival: &Arrival) {
        self.begun = self.begun.checked_sub(Duration::from_millis(arrival.ran_ms)).unwrap_or(self.begun);
        self.is_warned = arrival.is_warned;
        self.set_child(child);
    }

    pub fn share(&self) -> &Share {
        &self.part.placement.shares[self.part.share]
    }

    fn limit_group(&self) {
        let promised = self.promised.saturating_add(self.gpu_copy.map_or(0, |(bytes, _)| bytes));
        let before = self.place.group.limits().map_or(u64::MAX, |(_, brake)| brake);
        let brake = memory::brake(promised, self.memory.here, self.launcher.spare_memory(), before);
        self.place.group.limit(cpus_here(&self.part, &self.launcher.node).map(|cpus| (cpus, brake)));
    }

    /// Lets the run's GPU memory pass through its main memory, for a save, a restore or a change of home that is about to begin.
    pub fn allow_gpu_copy(&mut self) {
        let bytes = self.place.gpus.borrow().capacity(&self.launcher.gpus());
        self.gpu_copy = (bytes > 0).then(|| (bytes, Instant::now() + GPU_COPY_STAYS));
        self.limit_group();
    }

    /// Withdraws that allowance when the run has been at work again for a while.
    fn look_at_gpu_copy(&mut self) {
        let Some((_, until)) = &mut self.gpu_copy else { return };
        if self.child.as_ref().is_some_and(|child| !runs_here(child.pid)) {
            *until = Instant::now() + GPU_COPY_STAYS;
        } else if Instant::now() > *until {
            self.gpu_copy = None;
            self.limit_group();
        }
    }

    /// Fails if the run could not go on with other devices than those that it has.
    pub fn check_devices(&self) -> Result<(), String> {
        if self.share().has_fixed_devices() {
            return Err(Share::FIXED_DEVICES.into());
        }
        if !self.place.gpus.borrow().can_be_exchanged() {
            return Err("its variables name its GPUs, as its control group cannot deny the others".into());
        }
        Ok(())
    }

    fn quota(&self) -> CpuQuota {
        CpuQuota { task: self.part.placement.number, cpus: self.share().cpus }
    }

    pub fn is_away(&self) -> bool {
        self.share().node != self.launcher.node
    }

    /// Follows the run to its end. `early`: the messages that have come before its start.
    pub async fn follow(
        mut self,
        mut messages: UnboundedReceiver<Message>,
        mut early: VecDeque<Message>,
    ) -> End {
        // A process may wait for ever before it can be moved, as for the reader of a FIFO.
        let stop = await_stop(&mut messages, &mut early);
        let mut outcome = tokio::select! { biased; outcome = self.send_away() => outcome, () = stop => Some(Cause::Stopped) };
        self.copy.iter().for_each(|copy| copy.note_begun());
        let mut looks = tokio::time::interval_at((self.begun + LOOK_EVERY).into(), LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        self.end.cause = loop {
            if let Some(cause) = outcome {
                break cause;
            }
            let child = async { Some(self.child.as_mut()?.wait().await) };
            outcome = tokio::select! {
                biased;
                Some(end) = child => Some(self.cause_of(&end).await),
                Some(message) = next(&mut early, &mut messages) => match message {
                    Message::Order(order) => self.obey(order).await,
                    Message::Step(step, link) => {
                        steps::start(&self.place, &self.part, &self.launcher, *step, link);
                        None
                    }
                    Message::Leave(refusers, daemon) => {
                        tokio::time::sleep_until((self.begun + LEAVES_AFTER).into()).await;
                        let home = async {
                            self.whole_tree()?;
                            if let Some(copy) = &self.copy {
                                copy.prepare_move().await?;
                            }
                            self.launcher.ask_for_home(self.part.serial, &refusers, &mut messages, &mut early).await
                        };
                        let home = home.await;
                        self.leave(home, daemon).await;
                        None
                    }
                    Message::Replace(daemon) => {
                        if let Some(copy) = &self.copy {
                            copy.ask_for_replacement(daemon);
                        }
                        None
                    }
                    Message::Arrive(..) => None,
                },
                _ = looks.tick() => self.look().await,
            };
        };
        self.finish().await
    }

    /// Takes a program that starts as a guest to its node.
    async fn send_away(&mut self) -> Option<Cause> {
        let child = self.child.as_ref().filter(|_| self.is_away())?;
        self.has_moved = true;
        let failure = self.launcher.move_and_release(child, &self.share().node, self.quota()).await.err()?;
        self.end.note = Some(format!("it cannot be a guest on {}: {failure}", self.share().node));
        Some(Cause::Unfit)
    }

    async fn cause_of(&mut self, end: &ChildEnd) -> Cause {
        self.place.first.set(None);
        if let Some(why) = end.failure.as_ref().filter(|_| !self.part.resumes) {
            // The server has to know whether the node is ill before it hears of this end.
            self.launcher.examine().await;
            if end.is_nodes_fault {
                self.end.note = Some(format!("{} could not start it: {why}", self.launcher.node));
                return Cause::Unfit;
            }
            self.end.note = Some(why.clone());
            return Cause::NotStarted;
        }
        let refusal =
            self.part.resumes.then(|| self.launcher.images.refusal(self.part.placement.number)).flatten();
        self.end.is_saved = refusal.is_some();
        self.end.note = end.failure.clone().or(refusal);
        let guest = self.child.as_ref().filter(|_| self.has_moved && end.exit == Exit::Code(api::LOST));
        if let Some(guest) = guest
            && self.launcher.was_lost(guest.pid).await
        {
            self.end.note = Some(format!("it was lost with {}", self.share().node));
            return Cause::Lost;
        }
        Cause::Exited
    }

    async fn obey(&mut self, order: RunOrder) -> Option<Cause> {
        match order {
            RunOrder::Stop { at_once } => {
                // A copy without its lease must not run for its grace either.
                let at_once = at_once || self.copy.as_ref().is_some_and(|copy| copy.is_frozen());
                self.is_cancelled = !at_once;
                if let Some(copy) = self.copy.clone().filter(|_| !at_once) {
                    copy.prepare_end().await;
                    if let Some(checkpoints) = copy.checkpoints_for_replacement() {
                        // An earlier checkpoint would undo what it has done since, and what it writes at its end.
                        let is_saved = checkpoints.save(self, false).await.is_ok();
                        self.stop(Cause::Stopped, is_saved).await;
                        let _ = checkpoints.prepare(&self.place.work, is_saved).await;
                        return Some(Cause::Stopped);
                    }
                }
                return Some(self.stop(Cause::Stopped, at_once).await);
            }
            RunOrder::Park => match self.save().await {
                Ok(()) => return Some(Cause::Parked),
                Err(why) => self.report(RunReport::NotSaved(why)),
            },
            RunOrder::Move(node) => {
                let failure = self.move_to(node).await.err();
                self.report(RunReport::Moved(self.share().node.clone(), failure));
            }
            RunOrder::Signal { signal: libc::SIGCONT, .. }
                if self.copy.as_ref().is_some_and(|copy| copy.is_frozen()) => {}
            RunOrder::Signal { signal, to_script, to_ranks } => self.signal(signal, to_script, to_ranks),
            RunOrder::Abandon(grace_ms) if self.part.share == 0 => {
                self.abandoned = Some((Duration::from_millis(grace_ms), Instant::now()))
            }
            RunOrder::Reclaim => self.abandoned = None,
            // The daemon has stopped waiting for this answer.
            RunOrder::Rehome(Ok((_, next))) => self.report(RunReport::Stayed(next)),
            RunOrder::Rehome(Err(_)) => self.copy.iter().for_each(|copy| copy.stay()),
            RunOrder::Rebalance => drop(self.launcher.tell_daemon(ToDaemon::Rehome(self.part.serial))),
            RunOrder::Abandon(_) | RunOrder::CallOff => {}
            RunOrder::Limit(limit_ms) => {
                self.is_warned &= limit_ms <= self.part.limit_ms && limit_ms.is_some();
                self.part.limit_ms = limit_ms;
            }
            RunOrder::Memory(Some(bytes)) => {
                self.part.placement.shares[self.part.share].memory = bytes;
                self.asked = None;
                self.launcher.note(&self.part, false);
            }
            RunOrder::Memory(None) => {
                let why = format!(
                    "it has needed more than {}, and no more was free for it",
                    quantity::bytes(self.share().memory)
                );
                self.end.note = Some(why);
                return Some(self.stop(Cause::OutOfMemory, true).await);
            }
        }
        None
    }

    pub fn report(&self, report: RunReport) {
        self.launcher.report(self.part.serial, report);
    }

    fn signal(&self, signal: i32, to_script: bool, to_ranks: bool) {
        match (to_script, to_ranks) {
            (true, true) => self.place.signal_all(signal),
            (true, false) => self.child.iter().for_each(|child| child.signal(signal)),
            (false, _) => {
                let ranks = tree::ranks(&self.place.group.members(), &self.place.steps.leaders());
                ranks.into_iter().for_each(|pid| _ = linux::wait::kill(pid, signal));
            }
        }
    }

    /// Gives the processes their grace, unless they are to end at once.
    async fn stop(&mut self, cause: Cause, at_once: bool) -> Cause {
        let deadline = Instant::now() + self.launcher.settings.kill_wait;
        self.place.is_in_grace.set(true);
        if !at_once {
            [libc::SIGTERM, libc::SIGCONT].into_iter().for_each(|signal| self.place.signal_all(signal));
            while Instant::now() < deadline
                && !(self.place.group.members().is_empty() && self.place.processes().is_empty())
            {
                tokio::time::sleep(LOOK_EVERY / 10).await;
            }
        }
        cause
    }

    /// The first process, if all others are its descendants.
    pub fn whole_tree(&self) -> Result<i32, String> {
        let pid =
            self.child.as_ref().filter(|_| self.part.placement.shares.len() == 1).map(|child| child.pid);
        let pid = pid.ok_or("it runs in the foreground, or on several nodes")?;
        let processes =
            Vec::from_iter(self.place.group.members().into_iter().chain(self.place.tag.orphans()));
        match tree::stray(&processes, pid) {
            Some(stray) => Err(format!("its process {stray} has lost its parent")),
            None => Ok(pid),
        }
    }

    pub async fn move_to(&mut self, node: String) -> Result<(), String> {
        let pid = self.whole_tree()?;
        self.place.group.limit(None);
        self.launcher.note(&self.part, true);
        let moved = self.launcher.move_process(pid, &node, self.quota()).await;
        if moved.is_ok() {
            (self.part.placement.shares[0].node, self.has_moved, self.astray_since) = (node, true, None);
        }
        self.limit_group();
        self.launcher.note(&self.part, false);
        moved
    }

    /// Saves the run in an image, which ends its processes.
    async fn save(&mut self) -> Result<(), String> {
        let pid = self.whole_tree()?;
        self.check_devices()?;
        self.launcher.images.check_room(self.end.peak_bytes + self.place.gpus.borrow().used().peak_bytes)?;
        self.allow_gpu_copy();
        let was_on = self.is_away().then(|| self.share().node.clone());
        if was_on.is_some() {
            self.move_to(self.launcher.node.clone()).await?;
        }
        let (number, Place { work, scratch, .. }) = (self.part.placement.number, &*self.place);
        let ease = async {
            loop {
                let group = &self.place.group;
                if group.is_braked() {
                    group.limit(group.limits().map(|(cpus, brake)| (cpus, brake + EASED_BY)));
                }
                tokio::time::sleep(LOOK_EVERY / 4).await;
            }
        };
        let saved = tokio::select! { saved = self.launcher.images.save(number, &work.owner, scratch, pid) => saved, never = ease => never };
        (self.end.is_saved, self.has_image_folder) = (saved.is_ok(), true);
        if let (Err(_), Some(node)) = (&saved, was_on) {
            let failure = self.move_to(node).await.err();
            self.report(RunReport::Moved(self.share().node.clone(), failure));
        }
        saved
    }

    async fn look(&mut self) -> Option<Cause> {
        if let Some(copy) = self.copy.clone() {
            if copy.is_frozen() {
                return None;
            }
            if let Some(why) = copy.verdict() {
                self.end.note = Some(why);
                return Some(self.stop(Cause::Stopped, false).await);
            }
            copy.save_if_due(self).await;
        // A copy serves its side of a cut, unless its lease forbids that.
        } else if self.launcher.must_pause() && self.may_start_elsewhere() {
            self.paused_since.get_or_insert_with(Instant::now);
            self.place.signal_all(libc::SIGSTOP);
            return None;
        }
        if let Some(since) = self.paused_since.take() {
            self.begun += since.elapsed();
            self.place.signal_all(libc::SIGCONT);
        }
        self.look_at_gpu_copy();
        self.look_at_memory();
        if self.braked_since.is_some_and(|since| since.elapsed() > BRAKED_FOR) {
            return Some(self.end_for_memory().await);
        }
        self.place.new_steps().into_iter().for_each(|news| self.report(RunReport::Steps(news)));
        if let Some((grace, idle_since)) = &mut self.abandoned {
            *idle_since = if self.place.steps.leaders().is_empty() { *idle_since } else { Instant::now() };
            if idle_since.elapsed() > *grace + LOOK_EVERY / 2 {
                (self.end.exit, self.end.note) =
                    (self.place.steps.last_exit.get(), Some("its command has lost the queue".into()));
                return Some(Cause::Exited);
            }
        }
        let (limit, warning) = (Duration::from_millis(self.part.limit_ms?), self.place.work.spec.warning);
        let left = limit.saturating_sub(self.begun.elapsed());
        if let Some(warning) =
            warning.filter(|warning| !self.is_warned && left.as_secs() < warning.before_secs)
        {
            self.is_warned = true;
            self.signal(warning.signal, warning.to_script, !warning.to_script);
        }
        if !left.is_zero() {
            return None;
        }
        if self.child.is_some() && warning.is_none() {
            match self.save().await {
                Ok(()) => return Some(Cause::TimeLimit),
                Err(why) => self.end.note = Some(format!("it could not be saved at its time limit: {why}")),
            }
        }
        Some(self.stop(Cause::TimeLimit, false).await)
    }

    /// Whether a server that has given this node up could start the task on another one.
    fn may_start_elsewhere(&self) -> bool {
        let Work { spec, launch, .. } = &*self.place.work;
        self.part.placement.is_shared
            && !spec.no_requeue
            && spec.resources.on.len() != 1
            && launch.program != Program::Allocation
    }

    /// Ends a run that has waited for memory in vain. It is saved if it can be, so that its user can resume it.
    async fn end_for_memory(&mut self) -> Cause {
        let why = format!(
            "it has needed more than {}, and {} had no more to spare",
            quantity::bytes(self.memory.here),
            self.launcher.node
        );
        self.end.note = Some(match self.copy.is_none() && self.save().await.is_ok() {
            true => format!("{why}; it was saved, and `mosq resume` goes on"),
            false => why,
        });
        Cause::OutOfMemory
    }

    fn look_at_memory(&mut self) {
        if self.outside.1.elapsed() > OUTSIDE_EVERY {
            self.outside = (self.place.memory_outside(), Instant::now());
        }
        let here = self.place.group.memory();
        let mut used = (here + self.outside.0).saturating_sub(self.gpu_copy.map_or(0, |(bytes, _)| bytes));
        if self.has_moved {
            let followed = self.launcher.followed(&self.place.group.members());
            let away = followed.iter().filter(|process| process.node != self.launcher.node);
            used += away.map(|process| process.rss_bytes).sum::<u64>();
            self.end.cpu_ms =
                followed.iter().map(|process| process.job_cpu_ms).fold(self.end.cpu_ms, u64::max);
            let first = followed
                .iter()
                .find(|process| Some(process.pid) == self.child.as_ref().map(|child| child.pid));
            self.look_at_node(first.map(|process| &process.node));
        }
        self.end.peak_bytes = self.end.peak_bytes.max(used);
        let is_beyond = here > self.promised;
        self.memory =
            memory::Use { all: used, here, is_growing: is_beyond && here > self.memory.here + EASED_BY };
        self.launcher.note_use(self.part.serial, self.memory);
        let is_braked = is_beyond && self.place.group.is_braked();
        self.braked_since = is_braked.then(|| self.braked_since.unwrap_or_else(Instant::now));
        self.limit_group();
        let is_alone = self.part.placement.is_shared || self.part.placement.shares.len() == 1;
        if is_alone
            && used > self.share().memory
            && self.asked.is_none_or(|asked| asked.elapsed() > 5 * LOOK_EVERY)
        {
            self.asked = Some(Instant::now());
            self.report(RunReport::Outgrown(used));
        }
    }

    /// Tells the server if the program stays on another node than its own: it has had to come home, or its node was drained.
    fn look_at_node(&mut self, found_on: Option<&String>) {
        let Some(node) = found_on.filter(|node| **node != self.share().node) else {
            return self.astray_since = None;
        };
        if self.astray_since.get_or_insert_with(Instant::now).elapsed() > ASTRAY_FOR {
            self.part.placement.shares[0].node.clone_from(node);
            self.limit_group();
            self.launcher.note(&self.part, false);
            self.report(RunReport::Moved(node.clone(), None));
        }
    }

    /// Ends all processes, and removes what the run has had.
    pub async fn finish(mut self) -> End {
        let ran = self.begun.elapsed();
        if let Some(child) = &mut self.child {
            // It may not have entered the group yet.
            child.signal(libc::SIGKILL);
            let end = child.wait().await;
            self.end.exit = (!self.end.is_saved || self.end.cause == Cause::Exited).then_some(end.exit);
        }
        self.place.first.set(None);
        self.place.steps.kill();
        self.place.group.empty().await;
        self.place.tag.end_orphans().await;
        self.end.steps = self.place.all_steps();
        self.end.gpu_use = self.place.gpus.borrow().used();
        let dialect = self.place.work.launch.dialect;
        let notice = notice::of(&self.end, &self.part.placement, dialect, self.is_cancelled).join("\n");
        if self.child.is_some() && !notice.is_empty() {
            program::tell_user(&self.place, &self.part, &notice).await;
        }
        let (number, cpu_us) = (self.part.placement.number, self.place.group.cpu_us());
        if !self.end.is_saved {
            self.place.scratch.remove();
            if self.part.resumes || self.has_image_folder {
                self.launcher.images.remove(number);
            }
        }
        if let Some(place) = Rc::into_inner(self.place).filter(|_| ran < LOOK_EVERY) {
            self.launcher.groups.keep(place.group, cpu_us);
        }
        End { ran_ms: ran.as_millis() as u64, cpu_ms: self.end.cpu_ms.max(cpu_us / 1000), ..self.end }
    }
}

/// Returns at an order to stop. The other messages are kept in `early`.
pub async fn await_stop(messages: &mut UnboundedReceiver<Message>, early: &mut VecDeque<Message>) {
    while let Some(message) = messages.recv().await
        && !matches!(message, Message::Order(RunOrder::Stop { .. }))
    {
        early.push_back(message);
    }
}

async fn next(early: &mut VecDeque<Message>, messages: &mut UnboundedReceiver<Message>) -> Option<Message> {
    if early.is_empty() { messages.recv().await } else { early.pop_front() }
}

/// The CPUs of a part's group on the launcher's node, if that has limits. With any, its processes could not leave.
fn cpus_here(part: &Part, here: &str) -> Option<u32> {
    let share = &part.placement.shares[part.share];
    let is_plain = share.node == here && (part.placement.is_shared || part.placement.shares.len() == 1);
    is_plain.then_some(share.cpus)
}

//! Brings the server into line with launchers that know more than the database: it may be empty, old or damaged, an earlier server
//! may have died before it wrote a start, or a node that was given up may return with its runs.
//!
//! A run is stopped only if the database shows that it is no longer wanted. A job that may have run in a time which the database has
//! lost does not start before its owner says so.

use super::Server;
use super::disk::{Need, Then};
use super::job::Job;
use super::services::{Copy, Service};
use crate::link::{Cause, Description, Duty, Held, Mark, Order, Report, RunOrder, RunReport, Serial, Work};
use crate::store::Stored;
use crate::store::records::{CopyOf, Gap, JobRecord, Program, ServiceRecord, TaskRecord};
use queue_api::State;
use queue_api::services::{Health, Route};
use std::collections::HashMap;
use std::sync::Arc;

/// By so much the count of changes leaps after a gap, as a node that is down may know of more than the others.
const LEAP: u64 = 1 << 20;

/// The serial after which a server begins. One with an old database may have the epoch of an earlier one until the nodes have told it
/// of that, so the time keeps their serials apart.
pub fn first_serial(epoch: u64, unix_ms: u64) -> Serial {
    (epoch << 40) + (unix_ms % (1 << 36)) * 8
}

fn index_of(held: &Held) -> u32 {
    held.part.placement.task.index.unwrap_or(0)
}

/// Whether a run is the one that counts for its task, although the task's record says otherwise.
fn outranks(held: &Held, task: &TaskRecord) -> bool {
    let has_result = |cause| !matches!(cause, Cause::Lost | Cause::Unfit | Cause::Stopped);
    let has_survived = task.is_presumed_lost
        && task.serial == held.part.serial
        && held.end.as_ref().is_none_or(|end| has_result(end.cause));
    task.state != State::Cancelled && (has_survived || task.serial.max(task.offered) < held.part.serial)
}

impl Server {
    fn mark(&self) -> Mark {
        let written = &self.disk.written;
        Mark {
            cluster: self.rules.seal.cluster(),
            epoch: written.epoch,
            numbers_below: written.numbers_below,
            changes: written.changes,
        }
    }

    /// Tells the nodes how far the database has got, if they do not know.
    pub(super) fn send_marks(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.send_mark(node));
    }

    pub(super) fn send_mark(&mut self, node: usize) {
        let (written, known) = (&self.disk.written, &self.nodes[node].mark);
        let is_known = (known.epoch, known.numbers_below, known.changes)
            == (written.epoch, written.numbers_below, written.changes);
        if self.nodes[node].is_linked() && !is_known {
            self.nodes[node].mark = self.mark();
            self.nodes[node].send(Order::Mark(self.mark()));
        }
    }

    /// Takes in what a node knows of the servers before this one.
    pub(super) fn take_mark(&mut self, mark: &Mark) {
        if mark.cluster != self.rules.seal.cluster() {
            return;
        }
        self.disk.skip_numbers(mark.numbers_below);
        let meta = &mut self.disk.meta;
        if mark.epoch >= meta.epoch {
            meta.epoch = mark.epoch + 1;
            self.next_serial = first_serial(meta.epoch, self.now_ms);
            self.services.table.version = meta.epoch << 40;
        }
        if mark.changes <= self.inherited_changes {
            return;
        }
        let known = meta.gap.filter(|_| self.has_found_gap).map_or(0, |gap| gap.until);
        meta.gap = Some(Gap { after: self.inherited_changes, until: known.max(mark.changes) });
        meta.changes = meta.changes.max(mark.changes + LEAP);
        self.disk.hurry();
        if !std::mem::replace(&mut self.has_found_gap, true) {
            tracing::error!(
                "the queue's database is empty or old. Running jobs go on, and waiting ones are held as they may have run; \
                 `mosq restore` adds the jobs of a backup"
            );
            self.services.has_lost_database = true;
            self.doubt_jobs();
        }
    }

    fn doubt_jobs(&mut self) {
        let is_confirmed = |job: &Job| {
            let run = job.live.get(&0).and_then(|task| self.runs.get(&task.serial));
            job.record.spec.array.is_none()
                && run.is_some_and(|run| self.nodes[run.parts[0].0].is_accounted_for)
        };
        let doubtful =
            self.jobs.iter().filter(|job| job.is_inherited && job.has_work() && job.record.copy.is_none());
        for id in Vec::from_iter(doubtful.filter(|job| !is_confirmed(job)).map(|job| job.record.id)) {
            self.set_may_have_run(id, true);
        }
    }

    fn set_may_have_run(&mut self, id: u64, may_have_run: bool) {
        if let Some(job) = self.jobs.get_mut(id).filter(|job| job.record.may_have_run != may_have_run) {
            job.record.may_have_run = may_have_run;
            self.changed(id, true);
        }
    }

    /// Makes the server's runs on a node those that its launcher has.
    pub(super) fn compare(&mut self, node: usize, held: Vec<Held>) {
        self.send_mark(node);
        self.lose_all_but(node, &held);
        for one in held {
            if !self.hear_next_home(one.part.serial, !one.is_expected, one.end.clone()) {
                self.sort_in(node, one);
            }
        }
        self.nodes[node].is_accounted_for = true;
        self.disk.meta.nodes.insert(self.nodes[node].name.clone());
        self.disk.then(Then::Open(node));
        self.disk.hurry();
    }

    /// Judges a launcher's run, or makes it a stranger until that can be done.
    fn sort_in(&mut self, node: usize, held: Held) {
        let (serial, id, index) = (held.part.serial, held.part.placement.task.job, index_of(&held));
        let job = self.jobs.get(id).filter(|job| job.has_work());
        match (held.is_expected, &held.end) {
            (true, Some(_)) => return self.disk.then(Then::Forget(node, serial)),
            // Only the first part tells how a run has ended, and its launcher may have been told to forget that.
            (_, Some(_)) if held.part.share > 0 && !self.runs.contains_key(&serial) => {
                return self.disk.then(Then::Forget(node, serial));
            }
            // One that has begun to arrive may soon be all that is left of its task.
            (true, None) => self.nodes[node].send(Order::Run(serial, RunOrder::CallOff)),
            _ if self.runs.contains_key(&serial) || job.is_some_and(|job| !job.has_settled(index)) => {
                return self.judge(node, held, None);
            }
            _ => {
                let needs = [Need::Task(id, index)].into_iter().chain(job.is_none().then_some(Need::Job(id)));
                self.disk.then(Then::Identify(node, serial, needs.collect()));
            }
        }
        self.nodes.add_stranger(node, held);
    }

    /// Takes in what a launcher tells of a stranger.
    pub(super) fn hear_of_stranger(&mut self, node: usize, serial: Serial, report: RunReport) {
        let Some(mut held) = self.nodes.take_stranger(node, serial) else { return };
        let was_expected = held.is_expected;
        match report {
            RunReport::Ended(end) => held.end = Some(end),
            RunReport::Arrived => held.is_expected = false,
            _ => {}
        }
        if was_expected && (held.end.is_some() || !held.is_expected) {
            self.sort_in(node, held);
            (self.has_news, self.services.has_news) = (true, true);
        } else {
            self.nodes.add_stranger(node, held);
        }
    }

    /// Takes a launcher's run as it is, or ends it. `ended`: the record of its task, if that has ended.
    fn judge(&mut self, node: usize, held: Held, ended: Option<&TaskRecord>) {
        let (serial, id, index) = (held.part.serial, held.part.placement.task.job, index_of(&held));
        let is_wanted = |job: &Job| {
            let is_unstarted =
                job.is_inherited && (job.waiting.contains(index) || job.blocked.contains(index));
            let task = job.live.get(&index).or(ended.filter(|_| job.has_ended(index)));
            job.record.owner.uid == held.part.placement.user.0
                && serial > job.record.rerun_after
                && task.map_or(is_unstarted, |task| outranks(&held, task))
        };
        if !self.runs.contains_key(&serial) && self.jobs.get(id).is_some_and(is_wanted) {
            self.adopt(node, &held);
        }
        if held.part.share == 0
            && self.runs.contains_key(&serial)
            && self.jobs.get(id).is_some_and(|job| job.record.spec.array.is_none())
        {
            self.set_may_have_run(id, false);
        }
        match (self.runs.contains_key(&serial), held.end) {
            (true, None) => self.repeat_orders(node, &held.part, held.is_moving),
            (false, None) => self.nodes[node].send(Order::Run(serial, RunOrder::Stop { at_once: true })),
            (_, Some(end)) => self.hear(node, Report::Run(serial, RunReport::Ended(end))),
        }
    }

    fn adopt(&mut self, node: usize, held: &Held) {
        let (part, id, index) = (&held.part, held.part.placement.task.job, index_of(held));
        tracing::info!(task = %part.placement.task, node = self.nodes[node].name, "the queue takes up a job that a node has");
        let has_ended =
            self.jobs.get_mut(id).is_some_and(|job| job.failed.remove(index) | job.completed.remove(index));
        let home = if part.share == 0 { &self.nodes[node].name } else { &part.placement.shares[0].node };
        self.record_start(part, home.clone(), self.now_ms.saturating_sub(held.ran_ms));
        self.change_task(part.serial, |task| task.note = None);
        if has_ended {
            self.revive(id);
        }
        // Those that have said hello without their part have never got it, or have lost it.
        let lacks_it = |other: &usize| {
            let other_node = &self.nodes[*other];
            *other != node && other_node.is_accounted_for && !other_node.strangers.contains_key(&part.serial)
        };
        let others =
            self.runs.get(&part.serial).into_iter().flat_map(|run| &run.parts).map(|(other, _)| *other);
        for other in Vec::from_iter(others.filter(lacks_it)) {
            self.lose(part.serial, other);
        }
    }

    /// Judges a stranger whose records have been read. If the database lacks its job, its launcher is asked for that.
    pub(super) fn identify(&mut self, node: usize, serial: Serial, tasks: &HashMap<(u64, u32), TaskRecord>) {
        let Some(held) = self.nodes[node].strangers.get(&serial) else { return };
        let task = (held.part.placement.task.job, index_of(held));
        if self.jobs.get(task.0).is_none()
            && !tasks.get(&task).is_some_and(|record| record.ended_ms.is_some() && !outranks(held, record))
        {
            return self.nodes[node].send(Order::Describe(serial));
        }
        let is_being_written = self.jobs.get(task.0).is_some_and(|job| {
            job.record.indices().contains(task.1) && job.has_settled(task.1) && !job.has_ended(task.1)
        });
        match self.nodes.take_stranger(node, serial) {
            Some(held) if is_being_written => self.sort_in(node, held),
            Some(held) => self.judge(node, held, tasks.get(&task)),
            None => {}
        }
    }

    /// Makes the records for a stranger that the database lacks, and takes it up.
    pub(super) fn recover(&mut self, node: usize, serial: Serial, description: Option<Box<Description>>) {
        let Some(held) = self.nodes.take_stranger(node, serial) else { return };
        let id = held.part.placement.task.job;
        match description {
            Some(description) if self.jobs.get(id).is_none() => self.remake_job(&held, *description),
            Some(_) => {}
            // Its end cannot be recorded, so a backup that has it running must not start it again.
            None => self.disk.meta.gap.iter_mut().for_each(|gap| gap.until += 1),
        }
        match self.jobs.get(id) {
            Some(_) => self.sort_in(node, held),
            None => self.judge(node, held, None),
        }
        self.has_news = true;
        self.services.has_news = true;
    }

    fn remake_job(&mut self, held: &Held, Description { work, duty }: Description) {
        let (placement, Work { mut spec, mut launch, owner }) = (&held.part.placement, work);
        // They had come true when it started.
        spec.after.clear();
        let mut record = JobRecord {
            id: placement.task.job,
            owner,
            may_have_run: spec.array.is_some() || held.part.share > 0,
            spec,
            submit_node: placement.submit_node.clone(),
            submitted_ms: placement.started_ms,
            is_shared: placement.is_shared,
            is_allocation: launch.program == queue_api::Program::Allocation,
            is_recovered: true,
            ..JobRecord::default()
        };
        if let Some((duty, routes)) = duty {
            let copy = CopyOf { service: duty.service.name.clone(), number: duty.number, port: duty.port };
            if !self.remake_copy(&record, &launch, duty, routes) {
                return;
            }
            record.copy = Some(copy);
        }
        let environment = self.environment(std::mem::take(&mut launch.environment));
        let (id, program) = (record.id, Arc::new(Program { launch, environment }));
        tracing::warn!(job = id, "the queue's database lacks a job that a node has, and gets it back");
        self.disk.skip_numbers(id.max(placement.number) + 1);
        self.disk.batch.programs.insert(id, Arc::clone(&program));
        self.jobs.insert(Job { is_inherited: true, ..Stored { record, program, tasks: Vec::new() }.into() });
        self.changed(id, true);
    }

    /// Gives a job its place in its service, which is made again if it is missing. Returns whether that place was free.
    fn remake_copy(
        &mut self,
        job: &JobRecord,
        launch: &queue_api::Launch,
        duty: Duty,
        routes: Vec<Route>,
    ) -> bool {
        let Duty { service: spec, number, port, .. } = duty;
        let name = spec.name.clone();
        let present = self.services.all.get(&name);
        let rival = present.and_then(|service| service.copies.get(&number));
        let rival_runs = rival
            .and_then(|copy| self.run_of(copy))
            .is_some_and(|run| self.nodes[run.parts[0].0].is_accounted_for);
        if rival_runs || present.is_some_and(|service| service.record.job.owner.uid != job.owner.uid) {
            return false;
        }
        let rival = rival.map(|copy| copy.job);
        let service = self.services.all.entry(name.clone()).or_insert_with(|| {
            let mut record = ServiceRecord {
                spec,
                job: job.clone(),
                launch: launch.clone(),
                routes,
                ..ServiceRecord::default()
            };
            record.spec.copies = 0;
            Service { record, ..Service::default() }
        });
        service.record.spec.copies = service.record.spec.copies.max(number);
        service.record.is_stopping = false;
        let weight = loadsched::services::FULL_WEIGHT;
        service
            .copies
            .insert(number, Copy { job: job.id, port, health: Health::Healthy, weight, ..Copy::default() });
        self.disk.batch.services.insert(name, Some(service.record.clone()));
        rival.into_iter().for_each(|rival| self.cancel_if_no_copy(rival));
        true
    }

    /// Cancels the job of a copy if a later one has its place. One whose service cannot be read runs on.
    pub(super) fn cancel_if_no_copy(&mut self, id: u64) {
        let Some(job) = self.jobs.get(id).filter(|job| job.has_work()) else { return };
        let holder = |of: &CopyOf| Some(self.services.all.get(&of.service)?.copies.get(&of.number)?.job);
        if job.record.copy.as_ref().and_then(holder).is_some_and(|holder| holder != id) {
            self.cancel(id, None, job.record.owner.uid);
        }
    }
}

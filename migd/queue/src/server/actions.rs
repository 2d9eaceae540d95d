//! What owners and root do with jobs: cancel, hold, update, run again.

use super::admission::MAX_SECS;
use super::disk::Then;
use super::job::Job;
use super::{Client, Server};
use crate::error;
use crate::link::{Order, RunOrder, Serial};
use crate::store::chosen_indices;
use crate::store::records::{Cancelled, TaskRecord};
use api::ErrorKind;
use queue_api::{Action, Change, Exit, Indices, Outcome, Reason, State, Target};

/// The state of one of a target's tasks.
fn state_of(job: &Job, wanted: Option<&Indices>) -> State {
    let has = |indices: &Indices| !chosen_indices(indices, &[wanted]).is_empty();
    match among(job.live.iter(), wanted).next() {
        Some((_, task)) => task.state,
        None if has(&job.waiting) || has(&job.blocked) => State::Pending,
        None if has(&job.failed) => State::Failed,
        None => State::Completed,
    }
}

fn among<'a, T>(
    tasks: impl Iterator<Item = (&'a u32, T)>,
    wanted: Option<&Indices>,
) -> impl Iterator<Item = (u32, T)> {
    tasks
        .filter(move |(index, _)| wanted.is_none_or(|wanted| wanted.contains(**index)))
        .map(|(index, task)| (*index, task))
}

impl Server {
    pub(super) fn apply(&mut self, client: &Client, action: &Action, target: &Target) -> Outcome {
        let Some(job) = self.job_of(target) else { return Outcome::Unknown };
        if !client.owner.may_act_for(job.record.owner.uid, &job.record.owner.name) {
            return Outcome::Forbidden(format!("it is a job of {}", job.record.owner.name));
        }
        let copy = job.record.copy.as_ref().filter(|copy| self.services.all.contains_key(&copy.service));
        if let Some(copy) = copy.filter(|_| !matches!(action, Action::Signal { .. })) {
            return Outcome::Forbidden(format!(
                "it is a copy of the service {}: see `mosctl service --help`",
                copy.service
            ));
        }
        let (id, wanted) = (target.job, target.indices.as_ref());
        if wanted.is_some() && matches!(action, Action::Hold | Action::Release | Action::Update(_)) {
            let next = format!("name the job alone: {id}");
            return Outcome::Refused(error(
                ErrorKind::Usage,
                "nothing was changed",
                "that holds for all tasks of an array",
                &next,
            ));
        }
        if job.record.is_damaged && matches!(action, Action::Rerun { .. } | Action::Resume(_)) {
            let why = "its variables have expired, or its record in the database is damaged";
            return Outcome::Refused(error(
                ErrorKind::Refused,
                "the job cannot run again",
                why,
                "submit it again",
            ));
        }
        let state = state_of(job, wanted);
        let changed = match action {
            Action::Cancel => Ok(self.cancel(id, wanted, client.owner.uid)),
            &Action::Signal { signal, to_script, to_ranks } => {
                Ok(self.order_running(id, wanted, |_| {}, &RunOrder::Signal { signal, to_script, to_ranks }))
            }
            Action::Hold | Action::Release => self.hold(client, id, matches!(action, Action::Hold)),
            Action::Update(change) => self.update(client, id, change.clone()),
            &Action::Rerun { only_failed, also_running } => self.rerun(id, wanted, only_failed, also_running),
            &Action::Resume(secs) => self.resume(client, id, wanted, secs),
        };
        match changed {
            Ok(0) => Outcome::WrongState(state),
            Ok(count) => Outcome::Done(count),
            Err(outcome) => outcome,
        }
    }

    /// Changes the records of running tasks, and gives their launchers an order. Returns their number.
    pub(super) fn order_running(
        &mut self,
        id: u64,
        wanted: Option<&Indices>,
        change: impl Fn(&mut TaskRecord),
        order: &RunOrder,
    ) -> u64 {
        let Some(job) = self.jobs.get_mut(id) else { return 0 };
        let mut count = 0;
        for (index, task) in among(job.live.iter_mut(), wanted) {
            let Some(run) = self.runs.get_mut(&task.serial).filter(|_| task.state == State::Running) else {
                continue;
            };
            change(task);
            self.disk.batch.tasks.insert((id, index), Some(task.clone()));
            run.order(&self.nodes, order);
            count += 1;
        }
        count
    }

    pub(super) fn cancel(&mut self, id: u64, wanted: Option<&Indices>, by: u32) -> u64 {
        let running = self.order_running(
            id,
            wanted,
            |task| task.cancelled_by = Some(by),
            &RunOrder::Stop { at_once: false },
        );
        let Some(job) = self.jobs.get_mut(id) else { return 0 };
        let returning = among(job.live.iter(), wanted).filter(|(_, task)| task.state != State::Running);
        let returning: Vec<u32> = returning.map(|(index, _)| index).collect();
        let saved = job.take_saved(wanted);
        let returning: Vec<_> = returning.iter().filter_map(|index| job.live.remove_entry(index)).collect();
        let count = running + (saved.len() + returning.len()) as u64;
        for (index, mut task) in saved {
            self.discard_image(&mut task);
            self.disk.batch.tasks.insert((id, index), Some(task));
        }
        for (index, mut task) in returning {
            self.discard_image(&mut task);
            self.end_task(id, index, TaskRecord { state: State::Cancelled, cancelled_by: Some(by), ..task });
        }
        count + self.cancel_unstarted(id, wanted, Some(by), None)
    }

    pub(super) fn discard_image(&self, task: &mut TaskRecord) {
        let home = std::mem::take(&mut task.is_saved).then(|| self.nodes.find(&task.home)).flatten();
        home.into_iter().for_each(|home| self.nodes[home].send(Order::Discard(task.number)));
    }

    /// Cancels tasks that have no records. Returns their number.
    pub(super) fn cancel_unstarted(
        &mut self,
        id: u64,
        wanted: Option<&Indices>,
        by: Option<u32>,
        note: Option<&str>,
    ) -> u64 {
        let Some(job) = self.jobs.get_mut(id) else { return 0 };
        let mut count = 0;
        let is_held_back = job.obstacle.is_some_and(|reason| reason != Reason::Recovery);
        for (unstarted, was_held_back) in [(&mut job.waiting, is_held_back), (&mut job.blocked, true)] {
            let indices = chosen_indices(unstarted, &[wanted]).into_owned();
            if !indices.is_empty() {
                indices.iter().for_each(|index| _ = unstarted.remove(index));
                count += indices.len();
                self.disk.then(Then::Settle(id, indices.iter().collect(), false));
                job.record.cancelled.push(Cancelled {
                    indices,
                    at_ms: self.now_ms,
                    by,
                    was_held_back,
                    note: note.map(String::from),
                });
            }
        }
        self.changed(id, count > 0);
        count
    }

    fn hold(&mut self, client: &Client, id: u64, is_held: bool) -> Result<u64, Outcome> {
        let Some(job) = self.jobs.get_mut(id) else { return Ok(0) };
        let count = job.waiting.len() + job.blocked.len() + job.returning().count() as u64;
        if job.record.is_held_by_root && !client.is_root() {
            return Err(Outcome::Forbidden("root holds it".into()));
        }
        if count > 0 {
            (job.record.spec.hold, job.record.is_held_by_root) =
                (is_held, is_held && client.owner.uid != job.record.owner.uid);
            if !is_held {
                job.record.may_have_run = false;
                for (index, task) in job.live.iter_mut().filter(|(_, task)| task.is_in_error) {
                    task.is_in_error = false;
                    task.exit = None;
                    self.disk.batch.tasks.insert((id, *index), Some(task.clone()));
                }
            }
            self.changed(id, true);
        }
        Ok(count)
    }

    fn update(&mut self, client: &Client, id: u64, change: Change) -> Result<u64, Outcome> {
        let Some(job) = self.jobs.get(id).filter(|job| job.has_work()) else { return Ok(0) };
        let runs = job.live.values().any(|task| task.state == State::Running || task.is_saved);
        let is_of_start = change.queue.is_some() || change.memory.is_some() || change.cpus_per_rank.is_some();
        let is_of_start = is_of_start
            || change.ranks.is_some()
            || change.nodes.is_some()
            || change.after.is_some()
            || change.begin_ms.is_some();
        if is_of_start && job.waiting.is_empty() && job.blocked.is_empty() && runs {
            return Ok(0);
        }
        let mut record = job.record.clone();
        let (spec, before) = (&mut record.spec, &job.record.spec);
        if let (Some(secs), true) = (change.time_secs, runs && !client.is_root())
            && secs.unwrap_or(u64::MAX) > before.resources.time_secs.unwrap_or(u64::MAX)
        {
            return Err(Outcome::Forbidden(
                "only root may give a running job more time; at its limit, `mosq resume` goes on".into(),
            ));
        }
        let is_renamed = change.name.is_some();
        spec.name = change.name.unwrap_or_else(|| before.name.clone());
        spec.queue = change.queue.or(spec.queue.take());
        spec.account = change.account.or(spec.account.take());
        spec.comment = change.comment.or(spec.comment.take());
        spec.begin_ms = change.begin_ms.or(spec.begin_ms);
        spec.nice = change.nice.unwrap_or(spec.nice);
        spec.after = change.after.unwrap_or_else(|| before.after.clone());
        spec.array.iter_mut().for_each(|array| array.at_once = change.at_once.unwrap_or(array.at_once));
        let resources = &mut spec.resources;
        resources.time_secs = change.time_secs.unwrap_or(resources.time_secs);
        resources.memory = change.memory.or(resources.memory);
        resources.cpus_per_rank = change.cpus_per_rank.or(resources.cpus_per_rank);
        resources.ranks = change.ranks.or(resources.ranks);
        resources.nodes = change.nodes.or(resources.nodes);
        self.check(client, &mut record).map_err(Outcome::Refused)?;

        let (after, mut unneeded) = (record.spec.after.clone(), before.after.clone());
        unneeded.retain(|old| after.iter().all(|new| new.on.job != old.on.job));
        let Some(job) = self.jobs.get_mut(id) else { return Ok(0) };
        (job.record, job.allowed.0) = (record, 0);
        self.jobs.release_targets(id, &unneeded);
        self.jobs.connect(id, self.now_ms);
        if is_renamed {
            self.jobs.refresh_singletons(self.now_ms);
        }
        self.nodes.iter_mut().for_each(|node| node.work = None);
        if change.time_secs.is_some() {
            self.renew_limits(id);
        }
        self.changed(id, true);
        Ok(1)
    }

    /// Gives the tasks of a job its new time limit.
    fn renew_limits(&mut self, id: u64) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        for (index, task) in &mut job.live {
            task.time_secs = None;
            self.disk.batch.tasks.insert((id, *index), Some(task.clone()));
            if let Some(run) = self.runs.get_mut(&task.serial) {
                run.limit_ms = super::runs::limit_ms(&job.record, task);
                run.order(&self.nodes, &RunOrder::Limit(run.limit_ms));
            }
        }
    }

    fn rerun(
        &mut self,
        id: u64,
        wanted: Option<&Indices>,
        only_failed: bool,
        also_running: bool,
    ) -> Result<u64, Outcome> {
        if self.jobs.get(id).is_some_and(|job| job.record.is_allocation) {
            let why = "it has run in the foreground, and the queue has no command of it";
            return Err(Outcome::Refused(error(
                ErrorKind::Usage,
                "the job was not run again",
                why,
                "start it again by hand",
            )));
        }
        let stop = RunOrder::Stop { at_once: false };
        let running = if also_running {
            self.order_running(id, wanted, |task| task.is_requeued = true, &stop)
        } else {
            0
        };
        let Some(job) = self.jobs.get_mut(id) else { return Ok(0) };
        let ended = [Some(&job.failed), (!only_failed).then_some(&job.completed)].into_iter().flatten();
        let again: Vec<u32> =
            ended.flat_map(|indices| Vec::from_iter(chosen_indices(indices, &[wanted]).iter())).collect();
        if again.is_empty() {
            return Ok(running);
        }
        let mut images = Vec::new();
        for &index in &again {
            job.failed.remove(index);
            job.completed.remove(index);
            job.waiting.insert(index);
            job.record.cancelled.iter_mut().for_each(|cancelled| _ = cancelled.indices.remove(index));
            images.extend(job.saved.remove(&index));
            self.disk.batch.tasks.insert((id, index), None);
        }
        job.record.cancelled.retain(|cancelled| !cancelled.indices.is_empty());
        job.record.may_have_run &= job.record.ended_ms.is_none();
        job.record.reruns += 1;
        job.record.rerun_after = self.next_serial;
        job.unfit.clear();
        images.iter_mut().for_each(|task| self.discard_image(task));
        self.revive(id);
        Ok(running + again.len() as u64)
    }

    /// Lets a job start again whose tasks had ended. Its dependencies count only as far as their jobs are still there.
    pub(super) fn revive(&mut self, id: u64) {
        let Some(mut after) = self.jobs.get(id).map(|job| job.record.spec.after.clone()) else { return };
        after.retain(|one| {
            one.condition == queue_api::Condition::Singleton || self.jobs.get(one.on.job).is_some()
        });
        if let Some(job) = self.jobs.get_mut(id) {
            (job.record.spec.after, job.allowed.0) = (after, 0);
        }
        self.jobs.connect(id, self.now_ms);
        self.jobs.announce(id, &[], self.now_ms);
        self.changed(id, true);
    }

    fn resume(
        &mut self,
        client: &Client,
        id: u64,
        wanted: Option<&Indices>,
        secs: Option<u64>,
    ) -> Result<u64, Outcome> {
        let Some(job) = self.jobs.get_mut(id) else { return Ok(0) };
        let secs = secs.or(job.record.spec.resources.time_secs).filter(|secs| *secs > 0);
        let most = self
            .rules
            .queue(job.record.queue())
            .max_time
            .filter(|_| !client.is_root())
            .map_or(MAX_SECS, |most| most.as_secs());
        if secs.unwrap_or(MAX_SECS) > most {
            return Err(Outcome::Forbidden(format!("jobs of its queue run for {most} s at a time at most")));
        }
        let saved = job.take_saved(wanted);
        let count = saved.len() as u64;
        for (index, task) in saved {
            let time_secs = Some(secs.map_or(MAX_SECS, |secs| secs + task.elapsed_ms.div_ceil(1000)));
            let task = TaskRecord {
                state: State::Pending,
                time_secs,
                ended_ms: None,
                exit: None,
                note: None,
                ..task
            };
            job.failed.remove(index);
            job.live.insert(index, task.clone());
            self.disk.batch.tasks.insert((id, index), Some(task));
        }
        if count > 0 {
            self.revive(id);
        }
        Ok(count)
    }

    /// The job and the run of a client's allocation.
    pub(super) fn allocation_of(&self, client: &Client) -> Option<(u64, Serial)> {
        let is_its = |job: &Job| {
            job.holder.as_ref().is_some_and(|holder| holder.answers.same_channel(&client.answers))
        };
        self.runs
            .values()
            .find(|run| self.jobs.get(run.job).is_some_and(is_its))
            .map(|run| (run.job, run.serial))
    }

    /// Ends the allocation of a client.
    pub(super) fn finish(&mut self, client: &Client, exit: Exit) {
        if let Some((id, _)) = self.allocation_of(client) {
            self.order_running(id, None, |task| task.exit = Some(exit), &RunOrder::Stop { at_once: true });
        }
    }

    /// Gives a client an allocation of its user's that runs. Returns whether there is such a one.
    pub(super) fn reclaim(&mut self, client: &Client, id: u64) -> bool {
        let is_its = |job: &&mut Job| {
            let owner = &job.record.owner;
            job.record.is_allocation
                && !job.live.is_empty()
                && client.owner.may_act_for(owner.uid, &owner.name)
        };
        let Some(job) = self.jobs.get_mut(id).filter(is_its) else { return false };
        job.holder = Some(client.clone());
        self.order_running(id, None, |_| {}, &RunOrder::Reclaim);
        true
    }

    /// Ends the allocation of a client that has hung up, unless a newer connection holds it.
    pub(super) fn let_go(&mut self, client: &Client, id: u64) {
        let holder = self.jobs.get(id).and_then(|job| job.holder.as_ref());
        if holder.is_none_or(|holder| holder.answers.same_channel(&client.answers)) {
            self.abandon(id, 0);
        }
    }

    /// Ends an allocation that has lost its client, when no step has run in it for so long.
    pub(super) fn abandon(&mut self, id: u64, grace_ms: u64) {
        let Some(job) = self.jobs.get_mut(id).filter(|job| job.record.is_allocation) else { return };
        job.holder = None;
        self.cancel_unstarted(id, None, None, Some("its command has ended before its start"));
        self.order_running(id, None, |_| {}, &RunOrder::Abandon(grace_ms));
    }
}

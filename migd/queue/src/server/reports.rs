//! What launchers tell, and what follows from the silence of one.

use super::Server;
use super::disk::Then;
use crate::link::{Cause, End, Held, Offer, Order, Report, RunOrder, RunReport, Serial};
use queue_api::{State, StepEntry, journal};

impl Server {
    pub(super) fn hear(&mut self, node: usize, report: Report) {
        self.nodes[node].heard_ms = self.now_ms;
        match report {
            Report::Hello(offer, held) => {
                self.take_offer(node, offer);
                self.compare(node, held);
                (self.has_news, self.services.has_news) = (true, true);
            }
            Report::Alive(offer, used) => {
                self.take_offer(node, offer);
                for (serial, bytes) in used {
                    self.note_used(serial, bytes);
                }
            }
            Report::Run(serial, RunReport::Ended(end)) if self.runs.contains_key(&serial) => {
                self.end_part(serial, node, end)
            }
            Report::Run(serial, RunReport::Ended(end)) => {
                if !self.hear_next_home(serial, false, Some(end)) {
                    self.disk.then(Then::Forget(node, serial));
                }
            }
            Report::Run(serial, RunReport::Leaves(refusers)) => self.find_home(serial, &refusers),
            Report::Run(serial, RunReport::Stayed(next)) => self.hear_stayed(serial, next),
            Report::Run(serial, RunReport::Arrived) => drop(self.hear_next_home(serial, true, None)),
            Report::Proxy(state) => self.nodes[node].proxy = state,
            Report::Run(serial, RunReport::Health(health, runnable)) => {
                self.note_health(node, serial, health, runnable)
            }
            Report::Run(serial, RunReport::Unwanted) => self.replace_copy(node, serial),
            Report::Echo => self.nodes[node].send(Order::Echo),
            Report::Run(serial, RunReport::Outgrown(bytes)) => self.grow(serial, node, bytes),
            Report::Run(serial, RunReport::Moved(to, failure)) => self.note_move(serial, &to, failure),
            Report::Run(serial, RunReport::Steps(news)) => self.note_steps(serial, news),
            Report::Run(serial, RunReport::NotSaved(why)) => {
                self.runs.entry(serial).and_modify(|run| (run.can_park, run.is_ending) = (false, false));
                self.change_task(serial, |task| task.note = Some(format!("it cannot be saved: {why}")));
            }
        }
    }

    fn take_offer(&mut self, node: usize, offer: Offer) {
        if self.nodes.set_offer(node, offer) {
            self.recount_gpus();
        }
    }

    /// Changes the record of a running task.
    pub(super) fn change_task(
        &mut self,
        serial: Serial,
        change: impl FnOnce(&mut crate::store::records::TaskRecord),
    ) {
        let Some(run) = self.runs.get(&serial) else { return };
        if let Some(task) = self.jobs.get_mut(run.job).and_then(|job| job.live.get_mut(&run.index)) {
            change(task);
            self.disk.batch.tasks.insert((run.job, run.index), Some(task.clone()));
        }
        self.has_news = true;
    }

    pub(super) fn note_steps(&mut self, serial: Serial, news: Vec<StepEntry>) {
        if !news.is_empty() {
            self.change_task(serial, |task| journal::merge(&mut task.steps, news));
        }
    }

    pub(super) fn note_used(&mut self, serial: Serial, bytes: u64) {
        let Some(run) = self.runs.get_mut(&serial) else { return };
        run.used_bytes = bytes;
        // This reaches the disk with the next change.
        if let Some(task) = self.jobs.get_mut(run.job).and_then(|job| job.live.get_mut(&run.index)) {
            task.peak_bytes = task.peak_bytes.max(bytes);
        }
    }

    /// Notes where a run's program is: after a move, or as it has had to come home.
    fn note_move(&mut self, serial: Serial, to: &str, failure: Option<String>) {
        let node = self.nodes.place(to, self.now_ms);
        let Some(run) = self.runs.get_mut(&serial) else { return };
        if run.next.is_none() && std::mem::take(&mut run.is_moving) {
            let target = run.shares.pop().filter(|target| target.node == node);
            run.shares[0] = target.unwrap_or(run.shares[0]);
        }
        run.shares[0].node = node;
        run.can_move &= failure.is_none();
        let memory = run.shares[0].amount.memory;
        self.nodes[run.parts[0].0].send(Order::Run(serial, RunOrder::Memory(Some(memory))));
        self.change_task(serial, |task| {
            (task.shares[0].node, task.shares[0].memory) = (to.into(), memory);
            task.note = failure.map(|why| format!("it cannot be moved: {why}")).or(task.note.take());
        });
    }

    /// Makes the server's runs on a node those that its launcher has.
    fn compare(&mut self, node: usize, held: Vec<Held>) {
        self.lose_all_but(node, &held);
        for one in held {
            let serial = one.part.serial;
            if self.hear_next_home(serial, !one.is_moving, one.end.clone()) {
                continue;
            }
            if self.is_unrecorded(&one) {
                self.adopt(node, &one);
            }
            match (self.runs.contains_key(&serial), one.end) {
                (true, None) => self.repeat_orders(node, &one.part, one.is_moving),
                (false, None) => self.nodes[node].send(Order::Run(serial, RunOrder::Stop { at_once: true })),
                (_, Some(end)) => self.hear(node, Report::Run(serial, RunReport::Ended(end))),
            }
        }
        self.nodes[node].is_accounted_for = true;
        if self.disk.meta.nodes.insert(self.nodes[node].name.clone()) {
            self.disk.batch.meta = Some(self.disk.meta.clone());
        }
        self.disk.then(Then::Open(node));
        self.disk.hurry();
    }

    /// Whether an earlier server has started a run, and has died before that was on disk.
    fn is_unrecorded(&self, Held { part, .. }: &Held) -> bool {
        let index = part.placement.task.index.unwrap_or(0);
        let job = self
            .jobs
            .get(part.placement.task.job)
            .filter(|job| job.is_inherited && part.serial > job.record.rerun_after);
        job.is_some_and(|job| match job.live.get(&index) {
            Some(task) => task.serial.max(task.offered) < part.serial,
            None => job.waiting.contains(index) || job.blocked.contains(index),
        })
    }

    fn adopt(&mut self, node: usize, Held { part, ran_ms, .. }: &Held) {
        let home = if part.share == 0 { &self.nodes[node].name } else { &part.placement.shares[0].node };
        self.record_start(part, home.clone(), self.now_ms.saturating_sub(*ran_ms));
        // Those that have said hello without their part have never got it, or have lost it.
        let others =
            self.runs.get(&part.serial).into_iter().flat_map(|run| &run.parts).map(|(other, _)| *other);
        for other in
            Vec::from_iter(others.filter(|other| *other != node && self.nodes[*other].is_accounted_for))
        {
            self.lose(part.serial, other);
        }
    }

    /// Tells a launcher again what it may have missed, and takes in what the server has.
    fn repeat_orders(&mut self, node: usize, part: &crate::link::Part, is_moving: bool) {
        let (serial, now) = (part.serial, &part.placement.shares[part.share]);
        let Some(run) = self.runs.get_mut(&serial).filter(|run| run.next.is_none()) else { return };
        let Some(share) = run.shares.get_mut(part.share) else { return };
        share.amount.memory = share.amount.memory.max(now.memory);
        let (id, index, is_first_over) = (run.job, run.index, run.parts.iter().any(|(_, end)| end.is_some()));
        run.order(&self.nodes, &RunOrder::Limit(run.limit_ms));
        let Some((job, task)) = self.jobs.get(id).and_then(|job| Some((job, job.live.get(&index)?))) else {
            return;
        };
        run.is_ending = false;
        if task.state == State::Running
            && (task.cancelled_by.is_some() || task.is_requeued || task.exit.is_some() || is_first_over)
        {
            run.order(&self.nodes, &RunOrder::Stop { at_once: is_first_over });
        }
        match job.holder {
            Some(_) => run.order(&self.nodes, &RunOrder::Reclaim),
            None => self.abandon(id, self.rules.node_timeout_ms),
        }
        if part.share == 0 && !is_moving {
            self.note_move(serial, &now.node, None);
        } else {
            self.nodes[node].send(Order::Run(serial, RunOrder::Memory(Some(now.memory))));
        }
    }

    pub(super) fn lose(&mut self, serial: Serial, node: usize) {
        let ran_ms =
            self.runs.get(&serial).map_or(0, |run| self.nodes[node].seen_ms.saturating_sub(run.since_ms));
        let note = Some(format!("it was lost with {}", self.nodes[node].name));
        self.end_part(serial, node, End { cause: Cause::Lost, ran_ms, note, ..End::default() });
    }

    /// Loses the parts on a node that have not ended, and that its launcher does not hold.
    fn lose_all_but(&mut self, node: usize, held: &[Held]) {
        self.lose_next_homes(node, held);
        let is_missing = |run: &&super::runs::Run| {
            run.parts.iter().any(|(own, end)| *own == node && end.is_none())
                && held.iter().all(|one| one.part.serial != run.serial)
        };
        for serial in Vec::from_iter(self.runs.values().filter(is_missing).map(|run| run.serial)) {
            self.lose(serial, node);
        }
    }

    /// Ends the runs of a node that has been silent for so long that it has paused them, if it lives.
    pub(super) fn give_up(&mut self, node: usize) {
        self.nodes[node].is_accounted_for = true;
        self.lose_all_but(node, &[]);
        self.nodes.set_on_disk(node, false);
        if self.disk.meta.nodes.remove(&self.nodes[node].name) {
            tracing::warn!(node = self.nodes[node].name, "the queue gives a silent node up");
            self.disk.batch.meta = Some(self.disk.meta.clone());
        }
    }
}

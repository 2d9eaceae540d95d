//! What launchers tell.

use super::Server;
use super::disk::Then;
use crate::link::{Offer, Order, Report, RunOrder, RunReport, Serial};
use queue_api::{State, StepEntry, journal};

impl Server {
    pub(super) fn hear(&mut self, node: usize, report: Report) {
        self.nodes[node].heard_ms = self.clock_ms;
        match report {
            Report::Hello(offer, held, mark) => {
                // A later hello has this server's own mark.
                if self.nodes[node].offer.is_none() {
                    self.take_mark(&mark);
                }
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
            Report::Described(serial, description) => self.recover(node, serial, description),
            Report::Run(serial, report) if self.nodes[node].strangers.contains_key(&serial) => {
                self.hear_of_stranger(node, serial, report)
            }
            Report::Run(serial, RunReport::Ended(end)) if self.runs.contains_key(&serial) => {
                self.end_part(serial, node, end)
            }
            Report::Run(serial, RunReport::Ended(end)) => {
                if !self.hear_next_home(serial, false, Some(end)) {
                    self.disk.then(Then::Forget(node, serial));
                }
            }
            // A stranger may be a later start of this run. The launcher asks again.
            Report::Run(_, RunReport::Leaves(_))
                if self.nodes.iter().any(|node| !node.strangers.is_empty()) => {}
            Report::Run(serial, RunReport::Leaves(refusers)) => self.find_home(serial, &refusers),
            Report::Run(serial, RunReport::Stayed(next)) => self.hear_stayed(serial, next),
            Report::Run(serial, RunReport::Arrived) => drop(self.hear_next_home(serial, true, None)),
            Report::Proxy(state) => self.nodes[node].proxy = state,
            Report::Run(serial, RunReport::Health(state)) => self.note_health(node, serial, state),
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
        let node = self.nodes.place(to, self.clock_ms);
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

    /// Tells a launcher again what it may have missed, and takes in what the server has.
    pub(super) fn repeat_orders(&mut self, node: usize, part: &crate::link::Part, is_moving: bool) {
        let (serial, now) = (part.serial, &part.placement.shares[part.share]);
        let Some(run) = self.runs.get_mut(&serial).filter(|run| run.next.is_none()) else { return };
        let Some(share) = run.shares.get_mut(part.share) else { return };
        share.amount.memory = share.amount.memory.max(now.memory);
        let (id, index, is_first_over) = (run.job, run.index, run.is_over());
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
}

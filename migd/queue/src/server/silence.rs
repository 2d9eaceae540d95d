//! What follows from the silence of a node: the loss of its copies after seconds, and of its tasks after `node_timeout`.

use super::Server;
use crate::link::{Cause, End, Held, Order, RunOrder, Serial};
use loadsched::services::Standing;
use queue_api::services::Health;

/// A node gets no copy when its launcher has been silent for so long, ms. If it is down too, it loses those that it has.
pub const SILENT_MS: u64 = 4000;
/// How long the nodes take to find each other when a cut has healed, ms.
const HEALING_MS: u64 = 10_000;
/// How long a node keeps its copies while its machine answers and its daemon does not, ms.
const DAEMON_AWAY_MS: u64 = 60_000;
/// A copy that has been failing for so long is frozen for good, as its launcher would have ended any other, ms.
const FROZEN_MS: u64 = 30_000;

impl Server {
    pub(super) fn count_members(&mut self, names: &[String], standing: Standing) {
        let (clock_ms, timeout_ms) = (self.clock_ms, self.rules.node_timeout_ms);
        for name in names {
            let node = self.nodes.place(name, clock_ms);
            self.nodes[node].seen_ms = clock_ms;
        }
        for (node, reserved) in self.reserved().into_iter().enumerate() {
            // This order lets paused runs go on, which a stranger must not.
            if self.nodes[node].strangers.is_empty() {
                self.nodes[node].send(Order::Reserved(reserved.cpus, reserved.memory));
            }
            // Without a majority, this may be the side that is cut off, and the others run on.
            if self.nodes[node].is_linked() || standing < Standing::Majority {
                self.nodes[node].seen_ms = clock_ms;
            } else if clock_ms > self.nodes[node].seen_ms + timeout_ms {
                self.give_up(node);
            }
            if !self.nodes[node].is_linked() && clock_ms > self.nodes[node].heard_ms + timeout_ms {
                self.lose_cancelled(node);
            }
        }
        // The nodes beyond a cut are found to be down one after the other. Until then, this side only seems to have their votes.
        let is_doubtful = |name: &&String| {
            let silent_ms = self.nodes.find(name).map_or(0, |node| clock_ms - self.nodes[node].heard_ms);
            (SILENT_MS / 2..HEALING_MS).contains(&silent_ms)
        };
        let doubtful = names.iter().filter(is_doubtful).count();
        if standing == Standing::Minority || 2 * doubtful > names.len() {
            self.outvoted_ms = clock_ms;
        } else if doubtful == 0 && !self.was_outvoted_lately() {
            self.lose_copies(names, standing);
        }
        self.restart_frozen(standing);
        self.send_marks();
        self.jobs.begin(self.now_ms);
        self.has_news = true;
        self.services.has_news = true;
    }

    /// Whether nodes that were with the majority may still be unheard of.
    pub(super) fn was_outvoted_lately(&self) -> bool {
        self.clock_ms <= self.outvoted_ms + HEALING_MS
    }

    /// Gives up the copies on nodes that are down. A copy that must not run twice is kept from that by its lease. Half of the nodes
    /// are enough for the others, so that a cluster of two keeps its services.
    fn lose_copies(&mut self, members: &[String], standing: Standing) {
        let is_gone = |node: usize| {
            let node = &self.nodes[node];
            let silent_ms = self.clock_ms - node.heard_ms;
            let is_restarting = node.refused_ms.is_some_and(|at_ms| self.clock_ms < at_ms + SILENT_MS);
            silent_ms > if is_restarting { DAEMON_AWAY_MS } else { SILENT_MS }
                && !members.contains(&node.name)
        };
        let services = self.services.all.values();
        let replaceable = services.filter(|service| {
            service.record.job.is_shared && (standing.is_quorum() || !service.needs_lease())
        });
        let runs =
            replaceable.flat_map(|service| service.copies.values()).filter_map(|copy| self.run_of(copy));
        for (serial, home) in
            Vec::from_iter(runs.map(|run| (run.serial, run.parts[0].0)).filter(|(_, home)| is_gone(*home)))
        {
            self.lose(serial, home);
        }
    }

    /// Starts the copies again that get no lease from a quorum. That has promised it to a later start, of which a lost database knew.
    fn restart_frozen(&mut self, standing: Standing) {
        let mut due = Vec::new();
        for copy in self.services.all.values_mut().flat_map(|service| service.copies.values_mut()) {
            let run = self.jobs.get(copy.job).and_then(|job| self.runs.get(&job.live.get(&0)?.serial));
            let is_heard = run.is_some_and(|run| {
                !run.is_ending && self.clock_ms < self.nodes[run.parts[0].0].heard_ms + SILENT_MS
            });
            let is_frozen = copy.health == Health::Failing && is_heard && standing.is_quorum();
            copy.failing_ms = is_frozen.then(|| copy.failing_ms.unwrap_or(self.clock_ms));
            due.extend(
                copy.failing_ms.filter(|since_ms| self.clock_ms > since_ms + FROZEN_MS).map(|_| copy.job),
            );
        }
        for job in due {
            self.order_running(job, None, |task| task.is_requeued = true, &RunOrder::Stop { at_once: true });
        }
    }

    /// Ends the cancelled runs of a silent node. That needs no majority, as they do not start again.
    fn lose_cancelled(&mut self, node: usize) {
        let is_cancelled = |run: &&super::Run| {
            let task = self.jobs.get(run.job).and_then(|job| job.live.get(&run.index));
            run.awaits(node) && task.is_some_and(|task| task.cancelled_by.is_some())
        };
        for serial in Vec::from_iter(self.runs.values().filter(is_cancelled).map(|run| run.serial)) {
            self.lose(serial, node);
        }
    }

    pub(super) fn lose(&mut self, serial: Serial, node: usize) {
        let Some(run) = self.runs.get_mut(&serial) else { return };
        // The processes of a run that is changing its home may have been killed for that.
        run.is_presumed_lost = run.parts.len() == 1 && run.next.is_none();
        let heard_at_ms = self.now_ms.saturating_sub(self.clock_ms - self.nodes[node].heard_ms);
        let ran_ms = heard_at_ms.saturating_sub(run.since_ms);
        let note = Some(format!("it was lost with {}", self.nodes[node].name));
        self.end_part(serial, node, End { cause: Cause::Lost, ran_ms, note, ..End::default() });
    }

    /// Loses the parts on a node that have not ended, and that its launcher does not hold.
    pub(super) fn lose_all_but(&mut self, node: usize, held: &[Held]) {
        self.lose_next_homes(node, held);
        let is_missing =
            |run: &&super::Run| run.awaits(node) && held.iter().all(|one| one.part.serial != run.serial);
        for serial in Vec::from_iter(self.runs.values().filter(is_missing).map(|run| run.serial)) {
            self.lose(serial, node);
        }
    }

    /// Ends the runs of a node that has been silent for so long that it has paused them, if it lives.
    fn give_up(&mut self, node: usize) {
        self.nodes[node].is_accounted_for = true;
        self.lose_all_but(node, &[]);
        self.nodes.set_on_disk(node, false);
        if self.disk.meta.nodes.remove(&self.nodes[node].name) {
            tracing::warn!(node = self.nodes[node].name, "the queue gives a silent node up");
        }
    }
}

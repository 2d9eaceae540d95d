//! Puts the server's state before [`loadsched::queue`], and carries its decisions out.

use super::Server;
use super::job::Job;
use super::runs::Run;
use crate::link::{Order, RunOrder, Serial};
use loadsched::queue::{
    self as order, Amount, Growth, Limit, Plan, Running, Shape, Share, View, Wait, Waiting,
};
use queue_api::gpus::GPU;
use setup::config::Quota;
use std::collections::HashMap;
use std::sync::Arc;

/// So many of each user's jobs that want the same kind of nodes are looked at.
const DEPTH: usize = 100;

/// What users and groups may still take in each queue.
#[derive(Default)]
struct Limits<'a> {
    left: Vec<Limit>,
    /// By queue, whether it is of a group, and the number of the user or group.
    places: HashMap<(&'a str, bool, u32), usize>,
}

impl<'a> Limits<'a> {
    /// The places of the limits against which a job counts.
    fn of(&mut self, server: &Server, job: &'a Job) -> Vec<usize> {
        let (queue, owner) = (server.rules.queue(job.record.queue()), &job.record.owner);
        let quotas = [(queue.per_user, false, owner.uid), (queue.per_group, true, owner.gid)].into_iter();
        let place = |(quota, is_group, who): (Quota, bool, u32)| {
            *self.places.entry((job.record.queue(), is_group, who)).or_insert_with(|| {
                let [tasks, cpus, memory] =
                    [quota.jobs, quota.cpus, quota.mem].map(|most| most.unwrap_or(u64::MAX));
                self.left.push(Limit { tasks, cpus, memory });
                self.left.len() - 1
            })
        };
        quotas.filter(|(quota, ..)| *quota != Quota::default()).map(place).collect()
    }

    fn take(&mut self, places: &[usize], run: &Run) {
        for place in places {
            let left = &mut self.left[*place];
            left.tasks = left.tasks.saturating_sub(1);
            for share in run.shares.iter().skip(run.is_moving.into()) {
                left.cpus = left.cpus.saturating_sub(share.amount.cpus.into());
                left.memory = left.memory.saturating_sub(share.amount.memory);
            }
        }
    }
}

/// Tasks of one job that wait: one that has a record, or those that have none.
struct Candidate {
    job: u64,
    index: Option<u32>,
    count: u64,
    shape: Shape,
    allowed: Arc<[bool]>,
    time_ms: Option<u64>,
}

impl Server {
    pub(super) fn refresh_allowed(&mut self, id: u64) {
        if let Some(job) = self.jobs.get_mut(id).filter(|job| job.allowed.0 != self.nodes.version) {
            let allowed = self.nodes.allowed(&job.record, self.rules.queue(job.record.queue()), &job.unfit);
            job.allowed = (self.nodes.version, allowed.into());
        }
    }

    /// Whether the limits of a job's user and group in its queue leave room for one more task of this size.
    pub(super) fn is_within_limits(&self, job: &Job, amount: Amount) -> bool {
        let mut limits = Limits::default();
        let own = limits.of(self, job);
        for run in self.runs.values().take_while(|_| !own.is_empty()) {
            let places = self.jobs.get(run.job).map(|job| limits.of(self, job)).unwrap_or_default();
            limits.take(&places, run);
        }
        let has_room =
            |left: &Limit| left.tasks > 0 && left.cpus >= amount.cpus.into() && left.memory >= amount.memory;
        own.iter().all(|place| has_room(&limits.left[*place]))
    }

    fn candidates(&mut self) -> Vec<Candidate> {
        let mut all = Vec::new();
        for id in self.jobs.heads(DEPTH) {
            self.refresh_allowed(id);
            let Some(job) = self.jobs.get_mut(id) else { continue };
            let resources = &job.record.spec.resources;
            job.wait = Some(Wait::Nodes);
            let (Some(shape), mut places) = (self.nodes.shape(resources), job.free_places()) else {
                continue;
            };
            for (index, task) in job.startable().take(places.min(DEPTH as u64) as usize) {
                let time_ms = super::runs::limit_ms(&job.record, task);
                let mut one = Candidate {
                    job: id,
                    index: Some(index),
                    count: 1,
                    shape,
                    allowed: Arc::clone(&job.allowed.1),
                    time_ms,
                };
                // It goes on where its image is, with the memory that it had.
                if let Some(had) = task.shares.first().filter(|_| task.is_saved) {
                    one.allowed = self.nodes.iter().map(|node| node.name == task.home).collect();
                    one.shape =
                        Shape { memory_per_node: had.memory, memory_per_cpu: 0, memory_per_rank: 0, ..shape };
                    if let Some(home) = self.nodes.find(&task.home) {
                        one.shape.counted = self.nodes.needed(home, had);
                        one.shape.counted_per_rank = Default::default();
                    }
                }
                all.push(one);
                places -= 1;
            }
            let (count, time_ms) =
                (job.waiting.len().min(places), resources.time_secs.map(|secs| secs * 1000));
            all.extend((count > 0).then(|| Candidate {
                job: id,
                index: None,
                count,
                shape,
                allowed: Arc::clone(&job.allowed.1),
                time_ms,
            }));
        }
        all
    }

    /// Has a decision made. Running tasks are in the order of `runs`.
    fn consult<T>(&mut self, candidates: &[Candidate], decide: impl FnOnce(&View<'_>) -> T) -> T {
        Vec::from_iter(self.runs.values().map(|run| run.job))
            .into_iter()
            .for_each(|id| self.refresh_allowed(id));
        let job = |id: u64| self.jobs.get(id).expect("a job stays as long as it has work");
        let priority = |job: &Job| self.rules.queue(job.record.queue()).priority;
        let mut limits = Limits::default();
        let of_runs: Vec<_> = self.runs.values().map(|run| limits.of(self, job(run.job))).collect();
        self.runs.values().zip(&of_runs).for_each(|(run, places)| limits.take(places, run));
        let of_candidates: Vec<_> = candidates.iter().map(|one| limits.of(self, job(one.job))).collect();
        let running = self.runs.values().zip(&of_runs).map(|(run, limits)| {
            let (job, is_leaving) = (job(run.job), run.is_moving || run.is_ending);
            let is_free = !is_leaving && self.nodes[run.parts[0].0].is_linked();
            Running {
                user: job.record.owner.uid,
                shares: &run.shares,
                ends_at_ms: run.limit_ms.map(|limit_ms| run.since_ms + limit_ms),
                is_leaving,
                movable_to: if run.can_move && is_free { &job.allowed.1 } else { &[] },
                can_park: run.can_park && is_free,
                used_bytes: run.used_bytes,
                is_urgent: job.record.spec.urgent,
                limits,
            }
        });
        let waiting = candidates.iter().zip(&of_candidates).map(|(one, limits)| Waiting {
            user: job(one.job).record.owner.uid,
            count: one.count,
            shape: one.shape,
            allowed: &one.allowed,
            time_ms: one.time_ms,
            priority: priority(job(one.job)),
            is_urgent: job(one.job).record.spec.urgent,
            limits,
        });
        let mut weights = [0; order::KINDS];
        if let Some(at) = self.nodes.kind(GPU) {
            weights[at] = self.rules.gpu_weight;
        }
        decide(&View {
            now_ms: self.now_ms,
            nodes: &self.nodes.view(),
            running: &running.collect::<Vec<_>>(),
            waiting: &waiting.collect::<Vec<_>>(),
            limits: &limits.left,
            usage: &self.usage,
            weights,
            stalls: &self.stalls,
        })
    }

    /// Starts, moves and parks what is due.
    pub(super) fn schedule(&mut self) {
        let candidates = self.candidates();
        if candidates.is_empty() {
            return self.stalls.clear();
        }
        let (mut plan, serials) =
            (self.consult(&candidates, order::decide), Vec::from_iter(self.runs.keys().copied()));
        self.stalls = std::mem::take(&mut plan.stalls);
        if plan.waits.iter().all(Option::is_none) {
            self.prefer_homes(&candidates, &mut plan);
        }
        for (one, wait) in candidates.iter().zip(plan.waits).rev() {
            let Some(job) = self.jobs.get_mut(one.job) else { continue };
            let queue = self.rules.queue(job.record.queue());
            job.is_too_large =
                wait == Some(Wait::Nodes) && !self.nodes.could_take(&job.record, queue, &job.unfit);
            job.wait = wait;
        }
        plan.moves.into_iter().for_each(|(run, node)| self.order_move(serials[run], node, 0));
        for run in plan.parks {
            self.runs.entry(serials[run]).and_modify(|run| run.order(&self.nodes, &RunOrder::Park));
        }
        // Tasks that take any GPU choose last, so that they leave each type to those that were promised it.
        let takes_any = |job: &Job| job.record.spec.resources.gpus.kind.is_none();
        plan.starts.sort_by_key(|(one, _)| self.jobs.get(candidates[*one].job).is_none_or(takes_any));
        for (one, shares) in plan.starts {
            // Jobs beyond those that were looked at may fit too.
            self.has_news |= self.start(candidates[one].job, candidates[one].index, &shares).is_some()
                && candidates.len() >= DEPTH;
        }
    }

    /// Starts tasks on the nodes where they were submitted, as far as there is room: there, none is a guest. Nothing waits for that room.
    fn prefer_homes(&self, candidates: &[Candidate], plan: &mut Plan) {
        let (nodes, mut held) = (self.nodes.view(), self.reserved());
        plan.starts.iter().flat_map(|(_, shares)| shares).for_each(|share| held[share.node] += share.amount);
        for (one, shares) in &mut plan.starts {
            let (one, [share]) = (&candidates[*one], &mut shares[..]) else { continue };
            let job = self.jobs.get(one.job);
            let Some(home) = job
                .and_then(|job| self.nodes.find(&job.record.submit_node))
                .filter(|home| *home != share.node)
            else {
                continue;
            };
            let mut room = vec![Amount::default(); nodes.len()];
            room[home] = nodes[home].total - nodes[home].outside - held[home];
            if let Some(&[there]) = order::place(&one.shape, &nodes, &room, &one.allowed).as_deref() {
                held[home] += there.amount;
                held[share.node] -= share.amount;
                *share = there;
            }
        }
    }

    fn order_move(&mut self, serial: Serial, node: usize, more_bytes: u64) {
        let Some(run) = self.runs.get_mut(&serial) else { return };
        let had = run.shares[0];
        run.shares.push(Share {
            node,
            amount: Amount { memory: had.amount.memory + more_bytes, ..had.amount },
            ..had
        });
        run.is_moving = true;
        run.order(&self.nodes, &RunOrder::Move(self.nodes[node].name.clone()));
    }

    /// Has a run parked that has outgrown its memory, if its home and its limits could ever give it more.
    fn park_for_memory(&mut self, serial: Serial, used: u64) -> bool {
        let Some(run) = self.runs.get_mut(&serial).filter(|run| run.can_park) else { return false };
        let queue = self.jobs.get(run.job).map(|job| self.rules.queue(job.record.queue()));
        let quotas = queue.into_iter().flat_map(|queue| [queue.per_user.mem, queue.per_group.mem]).flatten();
        let most =
            quotas.fold(self.nodes[run.parts[0].0].offer.as_ref().map_or(0, |offer| offer.memory), u64::min);
        if used < most {
            run.parked_for = Some((used + used / 2).min(most));
            run.order(&self.nodes, &RunOrder::Park);
        }
        used < most
    }

    /// Finds memory for the part of a run on a node, which uses more than it has: with some to spare, or else just enough.
    pub(super) fn grow(&mut self, serial: Serial, node: usize, used: u64) {
        let Some((at, run)) = self.runs.values().enumerate().find(|(_, run)| run.serial == serial) else {
            return;
        };
        let Some(part) =
            run.parts.iter().position(|(own, _)| *own == node).filter(|_| !run.is_moving && !run.is_ending)
        else {
            return;
        };
        let (had, serials) = (run.shares[part], Vec::from_iter(self.runs.keys().copied()));
        self.note_used(serial, used);
        let wishes =
            [used + used / 2, used + used / 16, used].map(|wanted| wanted.saturating_sub(had.amount.memory));
        let ways = self.consult(&[], |view| wishes.map(|more| (more, order::grow(view, at, had.node, more))));
        let is_here = |(more, way): &&(u64, Growth)| *way == Growth::Here && *more > wishes[2];
        let answer =
            match ways.iter().find(is_here).or_else(|| ways.iter().find(|(_, way)| *way != Growth::Never)) {
                Some(&(more, Growth::Here)) => Some(had.amount.memory + more),
                Some(&(more, Growth::Move(run, to))) => {
                    return self.order_move(serials[run], to, if run == at { more } else { 0 });
                }
                Some(_) => return,
                None if self.park_for_memory(serial, used) => return,
                None => None,
            };
        if let Some(memory) = answer {
            self.runs.entry(serial).and_modify(|run| run.shares[part].amount.memory = memory);
            self.change_task(serial, |task| task.shares[part].memory = memory);
        }
        self.nodes[node].send(Order::Run(serial, RunOrder::Memory(answer)));
    }
}

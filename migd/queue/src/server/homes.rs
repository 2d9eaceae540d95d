//! Runs that get another home (docs/internals/homes.md).
//!
//! The server chooses the node, writes that down, and has that node's launcher expect the run under a serial of its own. The old
//! launcher only sees its processes end, so it is the new one's word that tells whether the task goes on.

use super::Server;
use super::disk::Then;
use super::runs::Run;
use crate::link::{Cause, End, Held, NO_OTHER_NODE, Order, Part, RunOrder, Serial};
use loadsched::queue::{Amount, Share};
use queue_api::gpus::GpuId;
use queue_api::{Exit, Sum};

/// The home that a run is about to get.
pub struct NextHome {
    pub serial: Serial,
    pub node: usize,
    has_arrived: bool,
    /// The end that its launcher has told.
    end: Option<End>,
    /// The orders for whichever launcher keeps the run.
    pub deferred: Vec<RunOrder>,
}

impl Run {
    /// Reserves the run's share on a node that is to be its home.
    pub(super) fn head_for(&mut self, serial: Serial, node: usize) {
        self.shares.push(Share { node, ..self.shares[0] });
        self.next = Some(NextHome { serial, node, has_arrived: false, end: None, deferred: Vec::new() });
        self.is_moving = true;
    }
}

impl Server {
    /// Answers a launcher that wants to be rid of a run. It asks again if the run is busy.
    pub(super) fn find_home(&mut self, serial: Serial, refusers: &[String]) {
        let Some(run) = self.runs.get(&serial).filter(|run| !run.is_moving && !run.is_ending) else { return };
        let home = run.parts[0].0;
        self.refresh_allowed(run.job);
        match self.choose_home(&self.runs[&serial], refusers) {
            Err(why) => self.nodes[home].send(Order::Run(serial, RunOrder::Rehome(Err(why)))),
            Ok(node) => {
                self.next_serial += 1;
                let (next, name) = (self.next_serial, self.nodes[node].name.clone());
                let gpus = self.gpus_like(self.gpus_of(&self.runs[&serial]), node).unwrap_or_default();
                self.runs.entry(serial).and_modify(|run| run.head_for(next, node));
                self.change_task(serial, |task| {
                    task.next_home = Some(name);
                    task.next_gpus = gpus;
                    task.offered = next;
                });
                self.disk.then(Then::Expect(serial, next));
                self.disk.hurry();
            }
        }
    }

    /// The GPUs of a run of one node.
    fn gpus_of(&self, run: &Run) -> &[GpuId] {
        let task = self.jobs.get(run.job).and_then(|job| job.live.get(&run.index));
        task.and_then(|task| task.shares.first()).map_or(&[], |share| &share.gpus)
    }

    /// The node whose CPUs would be least reserved with the run. They may all be reserved already: a slow job is better than none.
    pub(super) fn choose_home(&self, run: &Run, refusers: &[String]) -> Result<usize, String> {
        let job = self.jobs.get(run.job).ok_or("it has ended")?;
        let ([share], resources) = (&run.shares[..], &job.record.spec.resources) else {
            return Err("it runs on several nodes".into());
        };
        let task = job.live.get(&run.index).ok_or("it has ended")?;
        let has_devices = task.shares.iter().any(queue_api::Share::has_fixed_devices);
        let ties = [
            (job.record.is_damaged, "its record in the queue's database is damaged"),
            (job.record.is_allocation, "it runs in the foreground"),
            (!job.record.is_shared, "its folder or its output is in no shared folder"),
            (has_devices, queue_api::Share::FIXED_DEVICES),
        ];
        ties.into_iter().try_for_each(|(holds, why)| if holds { Err(why) } else { Ok(()) })?;
        if job.record.copy.is_some() {
            return self
                .home_for_copy(run, refusers)
                .ok_or_else(|| format!("{NO_OTHER_NODE} has room for it"));
        }
        let (nodes, mut held) = (self.nodes.view(), self.reserved());
        held[share.node] -= share.amount;
        let is_exclusive =
            |run: &&Run| self.jobs.get(run.job).is_some_and(|job| job.record.spec.resources.exclusive);
        let closed = self.runs.values().filter(is_exclusive).flat_map(|run| &run.shares);
        let closed = Vec::from_iter(closed.map(|share| share.node).chain([run.parts[0].0]));
        let takes_it = |at: &usize| {
            let (node, held) = (&nodes[*at], held[*at]);
            let room = node.total - node.outside - Amount { cpus: 0, ..held };
            node.is_open
                && job.allowed.1.get(*at) == Some(&true)
                && !closed.contains(at)
                && !refusers.contains(&self.nodes[*at].name)
                && share.amount.fits(&room)
                && self.gpus_like(self.gpus_of(run), *at).is_some()
                && !(resources.exclusive && held.cpus > 0)
        };
        let load =
            |at: &usize| f64::from(held[*at].cpus + share.amount.cpus) / f64::from(nodes[*at].total.cpus);
        let best = (0..nodes.len()).filter(takes_it).min_by(|one, other| load(one).total_cmp(&load(other)));
        let needs = if self.gpus_of(run).is_empty() {
            "the memory"
        } else {
            "the memory and free GPUs of the same model"
        };
        best.ok_or_else(|| format!("{NO_OTHER_NODE} is open and has {needs} for it"))
    }

    /// Tells both launchers of the next home, which is on disk now.
    pub(super) fn announce_home(&mut self, serial: Serial, next: Serial) -> Option<()> {
        let run = self.runs.get(&serial)?;
        let node = run.next.as_ref().filter(|own| own.serial == next)?.node;
        if run.parts[0].1.is_some() {
            return self.stay(serial, next);
        }
        let task = self.jobs.get(run.job)?.live.get(&run.index)?;
        let name = self.nodes[node].name.clone();
        let mut shares = vec![queue_api::Share { node: name.clone(), ..task.shares.first()?.clone() }];
        shares[0].set_gpus(task.next_gpus.clone());
        let placement = self.placement(&self.jobs.get(run.job)?.record, run.index, task, shares, &name);
        let part = Part {
            serial: next,
            born: task.born,
            placement,
            share: 0,
            limit_ms: run.limit_ms,
            resumes: false,
        };
        let (id, home) = (run.job, run.parts[0].0);
        self.send_work(node, id);
        self.send_duty(node, id, false);
        self.nodes[node].send(Order::Expect(Box::new(part)));
        self.nodes[home].send(Order::Run(serial, RunOrder::Rehome(Ok((name, next)))));
        Some(())
    }

    /// Takes in what the launcher of a next home tells. Returns whether any run is expected under this serial.
    pub(super) fn hear_next_home(&mut self, next: Serial, has_arrived: bool, end: Option<End>) -> bool {
        let mut all = self.runs.values_mut().filter_map(|run| Some((run.serial, run.next.as_mut()?)));
        let Some((serial, home)) = all.find(|(_, home)| home.serial == next) else { return false };
        (home.has_arrived, home.end) = (home.has_arrived || has_arrived, home.end.take().or(end));
        self.settle_home(serial);
        true
    }

    /// Loses the runs that a node was to expect, and that its launcher does not hold.
    pub(super) fn lose_next_homes(&mut self, node: usize, held: &[Held]) {
        let there = self.runs.values().filter_map(|run| run.next.as_ref()).filter(|next| next.node == node);
        let missing =
            there.map(|next| next.serial).filter(|next| held.iter().all(|one| one.part.serial != *next));
        for next in Vec::from_iter(missing) {
            let note = Some(format!("it was lost with {}", self.nodes[node].name));
            self.hear_next_home(next, false, Some(End { cause: Cause::Lost, note, ..End::default() }));
        }
    }

    /// Decides where a run goes on, as soon as its two launchers have told enough.
    pub(super) fn settle_home(&mut self, serial: Serial) -> Option<()> {
        let run = self.runs.get_mut(&serial)?;
        let next = run.next.as_ref()?;
        match (&mut run.parts[0].1, next.has_arrived, &next.end) {
            (Some(_), true, _) => self.go_on_there(serial),
            (Some(_), false, None) => {
                self.nodes[next.node].send(Order::Run(next.serial, RunOrder::CallOff));
                None
            }
            (_, false, Some(end)) => {
                let (next, lost) =
                    (next.serial, (end.cause == Cause::Lost).then(|| self.nodes[next.node].name.clone()));
                self.change_task(serial, |task| task.lost_home = lost);
                self.stay(serial, next)
            }
            (None, ..) => None,
        }
    }

    /// The true end of a run. Its originals are killed when their copies run, and a lost node may have had those.
    pub(super) fn lost_at_next_home(&self, serial: Serial, end: End) -> End {
        let lost = || {
            let run = self
                .runs
                .get(&serial)
                .filter(|_| matches!(end.exit, Some(Exit::Signal(9) | Exit::Code(137))))?;
            self.jobs.get(run.job)?.live.get(&run.index)?.lost_home.as_ref()
        };
        match lost().filter(|_| end.cause == Cause::Exited) {
            Some(node) => {
                End { cause: Cause::Lost, exit: None, note: Some(format!("it was lost with {node}")), ..end }
            }
            None => end,
        }
    }

    /// Takes a launcher's word that no other node has taken a run.
    pub(super) fn hear_stayed(&mut self, serial: Serial, next: Serial) {
        self.stay(serial, next);
        self.change_task(serial, |task| _ = task.lost_home.take_if(|_| task.offered == next));
    }

    /// Leaves a run at its home, unless another change than that to `next` is under way.
    fn stay(&mut self, serial: Serial, next: Serial) -> Option<()> {
        let run = self.runs.get_mut(&serial)?;
        let next = run.next.take_if(|own| own.serial == next)?;
        run.shares.truncate(1);
        let (home, end) = (run.parts[0].0, run.parts[0].1.take());
        self.nodes[next.node].send(Order::Run(next.serial, RunOrder::Stop { at_once: true }));
        self.disk.then(Then::Forget(next.node, next.serial));
        self.change_task(serial, |task| {
            task.next_home = None;
            task.next_gpus.clear();
        });
        self.keep_at(serial, home, next.deferred, end)
    }

    fn go_on_there(&mut self, serial: Serial) -> Option<()> {
        let mut run = self.runs.remove(&serial)?;
        let (next, (home, left)) = (run.next.take()?, run.parts.pop()?);
        let (left, name, id) = (left?, self.nodes[next.node].name.clone(), run.job);
        run.shares.remove(0);
        (run.serial, run.parts) = (next.serial, vec![(next.node, None)]);
        self.runs.insert(next.serial, run);
        self.change_task(next.serial, |task| {
            (task.serial, task.next_home, task.shares[0].node) = (next.serial, None, name.clone());
            (task.home, task.lost_home, task.cpu_ms) = (name, None, task.cpu_ms + left.cpu_ms);
            task.shares[0].set_gpus(std::mem::take(&mut task.next_gpus));
            task.peak_bytes = task.peak_bytes.max(left.peak_bytes);
            task.gpu_use = task.gpu_use.then(left.gpu_use);
        });
        let record = &self.jobs.get(id)?.record;
        let (user, account) = (record.owner.name.clone(), record.spec.account.clone());
        let (cpu_ms, peak_bytes) = (left.cpu_ms, left.peak_bytes);
        let sum = Sum { user, account, cpu_ms, peak_bytes, gpu_use: left.gpu_use, ..Sum::default() };
        self.disk.batch.add_usage(self.now_ms, record.owner.uid, sum);
        self.disk.then(Then::Forget(home, serial));
        self.disk.hurry();
        self.keep_at(next.serial, next.node, next.deferred, next.end)
    }

    /// Gives the launcher that keeps a run the orders that have waited, or takes the end that it has told.
    fn keep_at(
        &mut self,
        serial: Serial,
        node: usize,
        deferred: Vec<RunOrder>,
        end: Option<End>,
    ) -> Option<()> {
        let run = self.runs.get_mut(&serial)?;
        (run.is_moving, self.services.has_news) = (false, true);
        if let Some(end) = end {
            self.end_part(serial, node, end);
            return Some(());
        }
        // An earlier server may have had these two.
        let task = self.jobs.get(run.job)?.live.get(&run.index)?;
        let stop =
            (task.cancelled_by.is_some() || task.is_requeued).then_some(RunOrder::Stop { at_once: false });
        let orders = deferred.into_iter().chain([RunOrder::Limit(run.limit_ms)]).chain(stop);
        orders.for_each(|order| run.order(&self.nodes, &order));
        Some(())
    }
}

//! Tasks that hold resources, from their start to their end.

use super::Server;
use super::disk::Then;
use super::gpus;
use super::homes::NextHome;
use super::nodes::Nodes;
use crate::link::{Cause, End, Order, Part, RunOrder, Serial, Work};
use crate::store::records::{JobRecord, TaskRecord};
use loadsched::queue::{self as order, Amount};
use queue_api::gpus::{GPU, GpuUse};
use queue_api::{Dialect, Exit, Placement, Response, Share, State, Sum, TaskId, node_order};
use std::collections::BTreeMap;

/// How often a task is started again after the loss of a node. It may be the cause.
const MOST_RESTARTS: u32 = 20;
/// The statuses by which a job of Grid Engine asks to run again, and to stay in the queue with an error.
const RUN_AGAIN: Exit = Exit::Code(99);
const IN_ERROR: Exit = Exit::Code(100);

/// One start of a task.
pub struct Run {
    pub job: u64,
    pub index: u32,
    pub serial: Serial,
    /// While it moves, the one on its target is the second.
    pub shares: Vec<order::Share>,
    /// The nodes whose launchers have a part of it, with the ends of these. The first has its program.
    pub parts: Vec<(usize, Option<End>)>,
    pub since_ms: u64,
    pub limit_ms: Option<u64>,
    pub is_moving: bool,
    pub is_ending: bool,
    pub can_move: bool,
    pub can_park: bool,
    pub used_bytes: u64,
    /// It is being parked until there is so much memory for it, bytes.
    pub parked_for: Option<u64>,
    pub next: Option<NextHome>,
    /// See [`TaskRecord::is_presumed_lost`].
    pub is_presumed_lost: bool,
}

/// How long a task may still run.
pub fn limit_ms(job: &JobRecord, task: &TaskRecord) -> Option<u64> {
    Some((task.time_secs.or(job.spec.resources.time_secs)? * 1000).saturating_sub(task.elapsed_ms))
}

impl Run {
    /// The run that a record tells of.
    fn of(job: &JobRecord, index: u32, task: &TaskRecord, nodes: &mut Nodes, now_ms: u64) -> Run {
        let mut share = |share: &Share| {
            share.counted.keys().for_each(|kind| nodes.learn_kind(kind));
            let node = nodes.place(&share.node, now_ms);
            let amount = Amount { cpus: share.cpus, memory: share.memory, counted: nodes.held(node, share) };
            order::Share { node, ranks: share.ranks, amount }
        };
        let shares: Vec<_> = task.shares.iter().map(&mut share).collect();
        let others = shares.iter().skip(1).filter(|_| job.is_shared).map(|share| share.node);
        let parts =
            [nodes.place(&task.home, now_ms)].into_iter().chain(others).map(|node| (node, None)).collect();
        let is_plain =
            shares.len() == 1 && !job.is_allocation && !task.shares.iter().any(Share::has_fixed_devices);
        // A guest cannot use the devices of its host.
        let can_be_guest = is_plain && task.shares.iter().all(|share| share.counted.is_empty());
        let mut run = Run {
            job: job.id,
            index,
            serial: task.serial,
            shares,
            parts,
            since_ms: task.running_since_ms,
            limit_ms: limit_ms(job, task),
            is_moving: false,
            is_ending: task.cancelled_by.is_some() || task.is_requeued,
            // A process that was restored has namespaces of its own.
            can_move: can_be_guest
                && job.copy.is_none()
                && !job.spec.resources.exclusive
                && task.elapsed_ms == 0,
            can_park: is_plain,
            used_bytes: 0,
            parked_for: None,
            next: None,
            is_presumed_lost: false,
        };
        run.can_park &= job.copy.is_none();
        task.next_home.iter().for_each(|name| run.head_for(task.offered, nodes.place(name, now_ms)));
        run
    }

    /// Gives an order to the launchers of the parts that have not ended.
    pub fn order(&mut self, nodes: &Nodes, order: &RunOrder) {
        self.is_ending |= matches!(order, RunOrder::Stop { .. } | RunOrder::Park);
        if let Some(next) = &mut self.next {
            return next.deferred.push(order.clone());
        }
        let parts = self.parts.iter().filter(|(_, end)| end.is_none());
        parts.for_each(|(node, _)| nodes[*node].send(Order::Run(self.serial, order.clone())));
    }

    /// Whether a node has a part of it that has not ended.
    pub fn awaits(&self, node: usize) -> bool {
        self.parts.iter().any(|(own, end)| *own == node && end.is_none())
    }

    /// Whether a part has ended so that the others are to be killed. At the time limit, each gives its own processes their grace.
    pub fn is_over(&self) -> bool {
        let ends_all = |(at, (_, end)): (usize, &(usize, Option<End>))| {
            end.as_ref()
                .is_some_and(|end| end.cause != Cause::TimeLimit && (at == 0 || end.cause != Cause::Stopped))
        };
        self.parts.iter().enumerate().any(ends_all)
    }

    /// The end of the whole, if all parts have ended.
    fn end(&self) -> Option<End> {
        let ends: Vec<&End> = self.parts.iter().map(|(_, end)| end.as_ref()).collect::<Option<_>>()?;
        let is_fault = |end: &&&End| !matches!(end.cause, Cause::Exited | Cause::Stopped);
        let telling = match ends[0] {
            End { cause: Cause::Stopped, .. } => ends.iter().find(is_fault),
            // A script fails as soon as its ranks cannot be reached, which is before the reason for that is known.
            End { cause: Cause::Exited, exit, .. } if *exit != Some(Exit::Code(0)) => {
                ends.iter().find(|end| matches!(end.cause, Cause::Lost | Cause::Unfit | Cause::TimeLimit))
            }
            _ => None,
        };
        let telling = telling.unwrap_or(&ends[0]);
        Some(End {
            cause: telling.cause,
            note: telling.note.clone(),
            cpu_ms: ends.iter().map(|end| end.cpu_ms).sum(),
            peak_bytes: ends.iter().map(|end| end.peak_bytes).sum(),
            gpu_use: ends.iter().map(|end| end.gpu_use).fold(GpuUse::default(), GpuUse::beside),
            ..ends[0].clone()
        })
    }
}

/// Writes the end of a run to the log. It is a warning if the cluster is the cause, and not the job or its user.
fn log_end(task: TaskId, record: &TaskRecord, cause: Cause) {
    let TaskRecord { state, note, is_saved, .. } = record;
    let status = record.exit.map(Exit::status);
    let what = match state {
        State::Pending => "a job is requeued",
        State::Parked => "a job is parked",
        _ => "a job has ended",
    };
    match cause {
        Cause::Lost | Cause::Unfit | Cause::OutOfMemory => {
            tracing::warn!(%task, ?state, status, note, "{what}")
        }
        _ => tracing::info!(%task, ?state, status, is_saved, note, "{what}"),
    }
}

impl Server {
    /// What the runs hold of each node.
    pub(super) fn reserved(&self) -> Vec<Amount> {
        let mut reserved = vec![Amount::default(); self.nodes.len()];
        self.runs.values().flat_map(|run| &run.shares).for_each(|share| reserved[share.node] += share.amount);
        reserved
    }

    /// Makes the runs of a job that an earlier server has started.
    pub(super) fn inherit_runs(&mut self, id: u64) {
        let Some(job) = self.jobs.get(id) else { return };
        for (index, task) in job.live.iter().filter(|(_, task)| task.state == State::Running) {
            self.runs.insert(task.serial, Run::of(&job.record, *index, task, &mut self.nodes, self.clock_ms));
        }
    }

    /// A job's share with its node's name, and with the lowest free numbers of its counted resources. It has no GPUs yet.
    pub(super) fn named_share(&self, job: &JobRecord, share: &order::Share) -> Share {
        let node = &self.nodes[share.node].name;
        let free = |(kind, count): (&String, u32)| {
            let tasks = self.runs.values().filter_map(|run| self.jobs.get(run.job)?.live.get(&run.index));
            let here = tasks.flat_map(|task| &task.shares).filter(|other| other.node == *node);
            let taken: Vec<u32> =
                here.filter_map(|other| other.counted.get(kind)).flatten().copied().collect();
            (kind.clone(), (0..).filter(|number| !taken.contains(number)).take(count as usize).collect())
        };
        let is_no_gpu = |(kind, _): &(&String, u32)| *kind != GPU && gpus::kind_of(kind).is_none();
        let counted: BTreeMap<_, _> = self.nodes.named(&share.amount).filter(is_no_gpu).map(free).collect();
        Share {
            node: node.clone(),
            ranks: job.spec.resources.bundles().map_or(share.ranks, |it| it.sum(share.ranks, 1).ranks),
            cpus: share.amount.cpus,
            memory: share.amount.memory,
            counted,
            gpus: Vec::new(),
        }
    }

    /// [`Server::named_share`] with its GPUs. `None`: another start of the same plan has taken those of the job's type.
    pub(super) fn share_with_gpus(&self, job: &JobRecord, share: &order::Share) -> Option<Share> {
        let count = self.nodes.kind(GPU).map_or(0, |at| share.amount.counted[at]);
        let mut named = self.named_share(job, share);
        named.set_gpus(self.choose_gpus(job, share.node, count)?);
        Some(named)
    }

    /// Starts a task: the one of this index, which has a record, or else the first that waits.
    pub(super) fn start(&mut self, id: u64, index: Option<u32>, shares: &[order::Share]) -> Option<()> {
        let job = self.jobs.get(id)?;
        let saved = index.and_then(|index| job.live.get(&index)).filter(|task| task.is_saved);
        let name = |share: &order::Share| match saved.and_then(|task| task.shares.first()) {
            Some(had) => {
                let mut named = self.named_share(&job.record, share);
                named.set_gpus(self.gpus_like(&had.gpus, share.node)?);
                Some(named)
            }
            None => self.share_with_gpus(&job.record, share),
        };
        let mut shares: Vec<Share> = shares.iter().map(name).collect::<Option<_>>()?;
        // Scripts take the first node of any list for that of the script and of rank 0.
        shares.sort_by(|one, other| node_order(&one.node).cmp(&node_order(&other.node)));
        let job = self.jobs.get_mut(id)?;
        let index = index.or_else(|| job.waiting.iter().next())?;
        let earlier = match job.live.get(&index) {
            Some(task) => task.clone(),
            None => {
                let bounds = job.record.spec.array.as_ref().and_then(|array| array.indices.bounds());
                let is_last = bounds.is_none_or(|(_, last, _)| index == last);
                let number = if is_last { id } else { self.disk.task_number()? };
                TaskRecord { number, restarts: job.record.reruns, ..TaskRecord::default() }
            }
        };
        let home = if job.record.is_shared { &shares[0].node } else { &job.record.submit_node }.clone();
        let job = self.jobs.get(id)?;
        let placement = self.placement(&job.record, index, &earlier, shares, &home);
        self.next_serial += 1;
        let part = Part {
            serial: self.next_serial,
            born: self.next_serial,
            placement,
            share: 0,
            limit_ms: limit_ms(&job.record, &earlier),
            resumes: earlier.is_saved,
        };
        job.holder.iter().for_each(|holder| {
            holder.say(Response::Granted(Box::new(part.placement.clone()), Box::new(job.record.spec.clone())))
        });
        let (task, user, resumes) = (part.placement.task, &job.record.owner.name, part.resumes);
        tracing::info!(%task, user, node = part.placement.shares[0].node, resumes, "a job starts");
        self.record_start(&part, home, self.now_ms);
        for (share, node) in
            Vec::from_iter(self.runs.get(&part.serial)?.parts.iter().map(|(node, _)| *node).enumerate())
        {
            self.send_work(node, id);
            self.send_duty(node, id, earlier.goes_on);
            self.nodes[node].send(Order::Start(Box::new(Part { share, ..part.clone() })));
        }
        Some(())
    }

    /// What a launcher is told of a task with these shares and this home.
    pub(super) fn placement(
        &self,
        job: &JobRecord,
        index: u32,
        task: &TaskRecord,
        shares: Vec<Share>,
        home: &str,
    ) -> Placement {
        let network_of = self.nodes.find(if job.is_allocation { &job.submit_node } else { home });
        Placement {
            task: job.task_id(index),
            number: task.number,
            restarts: task.restarts,
            shares,
            submit_node: job.submit_node.clone(),
            is_shared: job.is_shared,
            user: (job.owner.uid, job.owner.name.clone()),
            gid: job.owner.gid,
            address: network_of.and_then(|node| self.nodes[node].address),
            started_ms: self.now_ms,
        }
    }

    /// Sends a launcher the work of a job, unless that is the last which it has got.
    pub(super) fn send_work(&mut self, node: usize, id: u64) {
        if let Some(job) = self.jobs.get(id)
            && self.nodes[node].work.replace(id) != Some(id)
        {
            let (spec, owner) = (job.record.spec.clone(), job.record.owner.clone());
            self.nodes[node].send(Order::Work(Box::new(Work { spec, launch: job.program.whole(), owner })));
        }
    }

    /// Notes that a task runs. `home`: the node of the launcher that has its program.
    pub(super) fn record_start(&mut self, part: &Part, home: String, since_ms: u64) {
        let (id, index) = (part.placement.task.job, part.placement.task.index.unwrap_or(0));
        let Some(job) = self.jobs.get_mut(id) else { return };
        job.waiting.remove(index);
        job.blocked.remove(index);
        let earlier = job.live.remove(&index).unwrap_or_default();
        // An earlier server has heard of that run's end, and has not written it.
        for (node, _) in self.runs.remove(&earlier.serial).into_iter().flat_map(|run| run.parts) {
            self.disk.then(Then::Forget(node, earlier.serial));
        }
        let task = TaskRecord {
            number: part.placement.number,
            serial: part.serial,
            born: if job.record.copy.is_some() { part.born } else { 0 },
            has_served: false,
            is_presumed_lost: false,
            is_in_error: false,
            exit: None,
            state: State::Running,
            restarts: part.placement.restarts,
            shares: part.placement.shares.clone(),
            home,
            started_ms: earlier.started_ms.or(Some(since_ms)),
            running_since_ms: since_ms,
            is_saved: false,
            next_home: None,
            next_gpus: Vec::new(),
            lost_home: None,
            ..earlier
        };
        self.runs.insert(part.serial, Run::of(&job.record, index, &task, &mut self.nodes, self.clock_ms));
        self.disk.batch.tasks.insert((id, index), Some(task.clone()));
        job.live.insert(index, task);
        if job.waiting.is_empty() || job.free_places() == 0 {
            self.jobs.refresh(id, self.now_ms);
        }
        self.jobs.announce(id, &[], self.now_ms);
    }

    /// Takes the end of one part of a run. The others are stopped, and the task ends with the last.
    pub(super) fn end_part(&mut self, serial: Serial, node: usize, mut end: End) {
        self.note_steps(serial, std::mem::take(&mut end.steps));
        let Some(run) = self.runs.get_mut(&serial) else { return };
        let Some(at) = run.parts.iter().position(|(own, end)| *own == node && end.is_none()) else { return };
        if run.next.is_some() {
            run.parts[at].1 = Some(end);
            self.settle_home(serial);
            return;
        }
        // A node that has closed itself gets no task until it is well, and then it will do for this job too.
        let is_closed = self.nodes[node].trouble.is_some();
        if end.cause == Cause::NotStarted {
            end.cause = if is_closed { Cause::Unfit } else { Cause::Exited };
        }
        if let (Cause::Unfit, Some(job), false) = (end.cause, self.jobs.get_mut(run.job), is_closed) {
            let refuser = if job.record.is_shared { node } else { run.shares[0].node };
            job.unfit.insert(self.nodes[refuser].name.clone());
            job.allowed.0 = 0;
        }
        run.parts[at].1 = Some(end);
        match run.end() {
            Some(end) => self.end_run(serial, self.lost_at_next_home(serial, end)),
            None if run.is_over() => run.order(&self.nodes, &RunOrder::Stop { at_once: true }),
            None => {}
        }
    }

    fn end_run(&mut self, serial: Serial, end: End) {
        let Some(run) = self.runs.remove(&serial) else { return };
        run.parts.iter().for_each(|(node, _)| self.disk.then(Then::Forget(*node, serial)));
        let Some(job) = self.jobs.get_mut(run.job) else { return };
        let Some(mut task) = job.live.remove(&run.index) else { return };
        let (record, reserved_cpu_ms) =
            (&job.record, task.shares.iter().map(|share| u64::from(share.cpus) * end.ran_ms).sum());
        let reserved_gpu_ms = task.shares.iter().map(|share| u64::from(share.gpu_count()) * end.ran_ms).sum();
        let note = end.note.clone();
        task.gpu_use = task.gpu_use.then(end.gpu_use);
        task.elapsed_ms += end.ran_ms;
        task.cpu_ms += end.cpu_ms;
        task.peak_bytes = task.peak_bytes.max(end.peak_bytes);
        (task.exit, task.is_saved, task.note) =
            (task.exit.or(end.exit), end.is_saved, end.note.or(task.note));
        task.shares[0].memory = run.parked_for.filter(|_| end.is_saved).unwrap_or(task.shares[0].memory);
        let (can_wait, is_copy) = (!record.is_allocation, record.copy.is_some());
        self.services.note_end(record, &mut task, (end.cause, end.ran_ms, note), self.clock_ms);
        let is_of_grid_engine =
            job.program.launch.dialect == Dialect::GridEngine && can_wait && end.cause == Cause::Exited;
        task.is_presumed_lost = run.is_presumed_lost && task.lost_home.is_none() && !task.is_requeued;
        task.is_in_error = is_of_grid_engine
            && task.exit == Some(IN_ERROR)
            && !task.is_requeued
            && task.cancelled_by.is_none();
        task.state = match end.cause {
            _ if task.cancelled_by.is_some() && (is_copy || end.cause != Cause::Exited) => State::Cancelled,
            _ if task.is_requeued || is_copy || task.is_in_error => State::Pending,
            _ if is_of_grid_engine && task.exit == Some(RUN_AGAIN) && task.cancelled_by.is_none() => {
                State::Pending
            }
            Cause::Lost if can_wait && !record.spec.no_requeue && task.restarts < MOST_RESTARTS => {
                State::Pending
            }
            Cause::Lost => State::NodeFail,
            Cause::Unfit
                if can_wait
                    && self.nodes.could_take(record, self.rules.queue(record.queue()), &job.unfit) =>
            {
                State::Pending
            }
            Cause::Parked => State::Parked,
            Cause::TimeLimit => State::Timeout,
            Cause::OutOfMemory => State::OutOfMemory,
            _ if task.exit == Some(Exit::Code(0)) => State::Completed,
            _ => State::Failed,
        };
        log_end(record.task_id(run.index), &task, end.cause);
        let sum = Sum {
            user: record.owner.name.clone(),
            account: record.spec.account.clone(),
            tasks: task.state.has_ended().into(),
            reserved_cpu_ms,
            cpu_ms: end.cpu_ms,
            peak_bytes: end.peak_bytes,
            reserved_gpu_ms,
            gpu_use: end.gpu_use,
        };
        self.usage.add(record.owner.uid, self.rules.charge(reserved_cpu_ms, reserved_gpu_ms), self.now_ms);
        self.disk.batch.add_usage(self.now_ms, record.owner.uid, sum);
        if end.cause == Cause::Unfit && task.state.has_ended() {
            // Its other tasks would wait for ever.
            job.unfit.clear();
            job.allowed.0 = 0;
        }
        if task.is_in_error {
            self.disk.then(Then::Settle(run.job, Vec::new(), false));
        }
        if matches!(task.state, State::Cancelled | State::Pending) {
            self.discard_image(&mut task);
        }
        if task.state.has_ended() {
            let cancelled_by = task.cancelled_by.filter(|_| task.state == State::Cancelled);
            return self.end_task(run.job, run.index, TaskRecord { cancelled_by, ..task });
        }
        if task.state == State::Pending {
            task = TaskRecord {
                number: task.number,
                serial: task.serial,
                born: task.born,
                offered: task.offered,
                restarts: task.restarts + u32::from(end.cause != Cause::Unfit),
                cpu_ms: task.cpu_ms,
                time_secs: task.time_secs,
                exit: task.exit.filter(|_| task.is_in_error),
                note: task.note,
                goes_on: task.goes_on,
                is_presumed_lost: task.is_presumed_lost,
                is_in_error: task.is_in_error,
                ..TaskRecord::default()
            };
        }
        self.disk.batch.tasks.insert((run.job, run.index), Some(task.clone()));
        self.jobs.get_mut(run.job).map(|job| job.live.insert(run.index, task));
        self.changed(run.job, false);
    }

    /// Has the end of a task written, which is no longer among its job's live ones.
    pub(super) fn end_task(&mut self, id: u64, index: u32, task: TaskRecord) {
        let task = TaskRecord { ended_ms: Some(self.now_ms), ..task };
        self.disk.then(Then::Settle(id, vec![index], task.state == State::Completed));
        if let Some(job) = self.jobs.get_mut(id).filter(|_| task.is_saved) {
            job.saved.insert(index, task.clone());
        }
        self.disk.batch.tasks.insert((id, index), Some(task));
        self.changed(id, false);
    }
}

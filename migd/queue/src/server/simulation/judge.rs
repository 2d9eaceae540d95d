//! What must hold at each step, and at the end.

use super::launcher::{Launcher, Slot};
use super::users::{CHAIN, SERVICES};
use super::{CPUS, NODES, World, address_of};
use crate::link::{Order, Part, RunOrder, Serial, Table};
use queue_api::{Spec, State, TaskId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// A request can wait for so long before the server acts on it, ms.
const REQUEST_WAITS_MS: u64 = 20_000;

#[derive(Default)]
pub struct Judge {
    pub accepted: BTreeMap<u64, Spec>,
    pub cancelled: BTreeSet<u64>,
    /// The tasks that have ended with status 0, unless that was lost with a node.
    pub completed: BTreeSet<TaskId>,
    /// When a user has last asked for an end of copies of each service.
    pub changed_services: BTreeMap<String, u64>,
    /// When each node has last been off, or without a majority.
    pub outvoted_ms: BTreeMap<usize, u64>,
    /// When the only copy has last had two starts. Nodes keep their promises to the other one for a while.
    pub rivalled_ms: u64,
    numbers: BTreeMap<u64, TaskId>,
    serials: BTreeMap<Serial, TaskId>,
    /// When each copy was first started, by the number of its task and its restarts.
    born_ms: BTreeMap<(u64, u32), u64>,
    /// The nodes on which each such start has been.
    homes: BTreeMap<(u64, u32), BTreeSet<usize>>,
    /// The services whose copies have listened at each endpoint.
    endpoints: BTreeSet<(String, SocketAddr)>,
}

fn start_of(part: &Part) -> (u64, u32) {
    (part.placement.number, part.placement.restarts)
}

fn endpoint_of(node: usize, run: &Slot) -> Option<(String, SocketAddr)> {
    let duty = run.duty.as_ref()?;
    Some((duty.service.name.clone(), SocketAddr::new(address_of(node), duty.port)))
}

fn endpoints_in(table: &Table) -> BTreeSet<(String, SocketAddr)> {
    table.pools.iter().flat_map(|(name, pool)| pool.weights.keys().map(|at| (name.clone(), *at))).collect()
}

impl World {
    /// Judges an order that has reached a node.
    pub(super) fn judge_order(&mut self, node: usize, order: &Order) {
        match order {
            Order::Start(part) | Order::Expect(part) => {
                let (task, judge) = (part.placement.task, &mut self.judge);
                assert_eq!(
                    *judge.numbers.entry(part.placement.number).or_insert(task),
                    task,
                    "a number is used twice"
                );
                assert_eq!(*judge.serials.entry(part.serial).or_insert(task), task, "a serial is used twice");
                judge.born_ms.entry(start_of(part)).or_insert(self.now_ms);
                judge.homes.entry(start_of(part)).or_default().insert(node);
                let is_start = matches!(order, Order::Start(_)) && part.share == 0;
                assert!(!is_start || !judge.completed.contains(&task), "{task} has completed before");
                let parts = self.launchers[node].running().map(|run| &run.held.part).chain([&**part]);
                let cpus: u32 = parts.map(|part| part.placement.shares[part.share].cpus).sum();
                // A node that takes over a run may have more than fits.
                let adds_cpus =
                    matches!(order, Order::Start(_)) && part.placement.shares[part.share].cpus > 0;
                assert!(!adds_cpus || cpus <= CPUS, "{task} overcommits {}", NODES[node]);
            }
            Order::Duty(duty) => {
                _ = self
                    .judge
                    .endpoints
                    .insert((duty.service.name.clone(), SocketAddr::new(address_of(node), duty.port)))
            }
            Order::Run(serial, RunOrder::Stop { .. }) => self.judge_loss(node, *serial, "is killed"),
            Order::Table(table) => {
                let foreign = Vec::from_iter(endpoints_in(table).difference(&self.judge.endpoints).cloned());
                assert_eq!(foreign, [], "routes lead where their services have never been");
            }
            _ => {}
        }
    }

    /// Fails unless a run that is stopped or frozen has been on a node without a majority, or a user has asked for its end.
    pub(super) fn judge_loss(&self, node: usize, serial: Serial, what: &str) {
        let (launcher, judge) = (&self.launchers[node], &self.judge);
        let Some(run) = launcher.running().find(|run| run.held.part.serial == serial) else { return };
        let (part, task) = (&run.held.part, run.held.part.placement.task);
        let born_ms = judge.born_ms[&start_of(part)];
        // The server may have given the order so long before.
        let is_since = |at_ms: Option<&u64>| at_ms.is_some_and(|at_ms| at_ms + REQUEST_WAITS_MS > born_ms);
        let is_wanted = match &run.duty {
            Some(duty) => is_since(judge.changed_services.get(&duty.service.name)),
            None => judge.cancelled.contains(&task.job) || part.placement.shares.len() > 1,
        };
        let was_outvoted =
            judge.homes[&start_of(part)].iter().any(|home| is_since(judge.outvoted_ms.get(home)));
        assert!(
            is_wanted || was_outvoted,
            "{task} {what} on {}, which has been with the majority",
            NODES[node]
        );
    }

    pub(super) fn judge_moment(&mut self) {
        let is_single =
            |run: &&Slot| run.duty.as_ref().is_some_and(|duty| duty.service.name == SERVICES[0].0);
        if self.launchers.iter().flat_map(Launcher::present).filter(is_single).count() > 1 {
            self.judge.rivalled_ms = self.now_ms;
        }
        let (mut tasks, mut alone) = (BTreeSet::new(), BTreeSet::new());
        for (node, launcher) in self.launchers.iter().enumerate() {
            if !self.network.is_with_majority(node) {
                self.judge.outvoted_ms.insert(node, self.now_ms);
            }
            for run in launcher.running() {
                let (part, name) = (&run.held.part, run.work.as_ref().map(|work| &work.spec.name[..]));
                let task = part.placement.task;
                assert!(run.duty.is_some() || part.share > 0 || tasks.insert(task), "{task} runs twice");
                if name == Some(SERVICES[0].0)
                    || name == Some(CHAIN)
                        && !self.judge.cancelled.contains(&task.job)
                        && !self.has_lost_database
                {
                    assert!(alone.insert(name), "{name:?} runs twice");
                }
            }
        }
    }

    /// Whether a job, or one for which it waits, was cancelled.
    fn may_be_cancelled(&self, id: u64) -> bool {
        let waits_for = |spec: &Spec| spec.after.iter().any(|one| self.may_be_cancelled(one.on.job));
        self.judge.cancelled.contains(&id) || self.judge.accepted.get(&id).is_some_and(waits_for)
    }

    /// Whether nothing but the services is left.
    pub(super) fn is_idle(&self) -> bool {
        let mut runs = self.launchers.iter().flat_map(|launcher| launcher.runs.values());
        self.life.server.jobs.iter().all(|job| job.record.copy.is_some())
            && runs.all(|run| run.duty.is_some() && !run.held.is_expected)
    }

    pub(super) fn judge_end(&mut self) {
        let left = self.life.server.jobs.iter().filter(|job| job.record.copy.is_none());
        let left =
            Vec::from_iter(left.map(|job| (job.record.id, job.obstacle, &job.record.spec.after, &job.live)));
        assert!(left.is_empty(), "{left:?}");
        let copies = SERVICES.iter().map(|(_, copies, _)| *copies as usize).sum::<usize>();
        let known = Vec::from_iter(self.life.server.jobs.iter().map(|job| job.record.id));
        assert_eq!((self.life.store.unfinished().expect("read"), known.len()), (known, copies));
        let held = Vec::from_iter(
            self.launchers.iter().flat_map(|launcher| launcher.runs.values()).map(|run| &run.held),
        );
        assert_eq!(held.len(), copies, "{held:#?}");
        let of_node = |(node, launcher): (usize, &Launcher)| {
            Vec::from_iter(launcher.running().filter_map(|run| endpoint_of(node, run)))
        };
        let serving = BTreeSet::from_iter(self.launchers.iter().enumerate().flat_map(of_node));
        assert_eq!(serving.len(), copies);
        for launcher in &self.launchers {
            assert_eq!(endpoints_in(&launcher.table), serving);
        }
        for id in Vec::from_iter(self.judge.accepted.keys().filter(|id| !self.may_be_cancelled(**id))) {
            let job = self.life.store.job(*id).expect("read").expect("kept");
            let completed = job.tasks.iter().filter(|(_, task)| task.state == State::Completed).count();
            assert_eq!(completed as u64, job.record.indices().len(), "{job:?}");
        }
    }
}

//! Processes that start others: who runs when, and who moves with whom.
//!
//! A parent uses its own CPU time first, and then starts its children, so many at a time. A child begins on the node of
//! its parent. Away from home, the processes that have left together, and those that they have started since, move on
//! together. A process at home takes along its descendants there.

use super::{Task, WARM_US, World};
use crate::trace::{Job, spans_ms};
use loadsched::Process;
use loadsched::family::{self, Member, Part, Starts};
use std::collections::BTreeMap;

/// Calls on names that the start of a program takes; see `HomeCalls` of the daemon.
const START_CALLS: f64 = 8.0;
/// A child that has lived for so long does not count as short-lived, as for the daemon, µs.
const LONG_US: u64 = 10_000_000;
/// The least CPU time of children that tells something, ms.
const LEAST_MS: f64 = 50.0;
/// CPU time after which older children weigh half, ms.
const HALF_MS: f64 = 5000.0;

/// A task's relatives, and its part in their moves.
#[derive(Debug, Clone, Default)]
pub struct Kin {
    /// The task that starts this one.
    pub parent: Option<u32>,
    /// The tasks that this one starts, in order.
    children: Vec<u32>,
    /// Number of children that were started.
    started: usize,
    /// Number of children that run.
    running: usize,
    /// The task has used its own CPU time, and waits for its children.
    pub waits: bool,
    /// CPU time of its descendants that have ended, ms.
    pub ended_ms: f64,
    /// CPU time of its short-lived and of its long-lived children that have ended, ms. Older children weigh less.
    pub short_ms: f64,
    /// See [`Kin::short_ms`].
    pub long_ms: f64,
    /// While the task is away: the first task of those that have left home together.
    pub with: Option<u32>,
    /// The task takes part in the move of this one.
    pub moves_with: Option<u32>,
    /// The tasks that take part in this one's move.
    party: Vec<u32>,
    /// The least time that the task takes with all that it starts, on CPUs of speed 1, ms.
    span_ms: f64,
}

/// The relatives of each task, before anything has started. `cpus`: the most CPUs of a node.
pub fn relatives(jobs: &[Job], cpus: f64) -> Vec<Kin> {
    let mut all: Vec<Kin> =
        spans_ms(jobs, cpus).into_iter().map(|span_ms| Kin { span_ms, ..Kin::default() }).collect();
    for (index, job) in jobs.iter().enumerate() {
        let Some(parent) = job.parent.map(|number| number - 1) else { continue };
        all[index].parent = Some(parent as u32);
        all[parent].children.push(index as u32);
    }
    all
}

impl Kin {
    /// Whether the task has a parent or children.
    pub fn is_related(&self) -> bool {
        self.parent.is_some() || !self.children.is_empty()
    }
}

impl Task {
    /// CPU time of the task and of its descendants that have ended, ms of a standard CPU.
    pub fn whole_ms(&self) -> f64 {
        self.used_ms + self.kin.ended_ms
    }

    /// Whether the task has been started, and has not ended.
    pub fn lives(&self) -> bool {
        self.started_us > 0 && !self.ended
    }
}

/// Each of these tasks as a member of its family, for the policy.
fn members(world: &World, tasks: &[u32]) -> BTreeMap<i32, Member> {
    let member = |task: &u32| {
        let state = &world.tasks[*task as usize];
        let kin = &state.kin;
        let here =
            world.family(*task).into_iter().filter(|one| world.tasks[*one as usize].node == state.node);
        let member = Member {
            pid: *task as i32,
            parent: kin.parent.map_or(-1, |parent| parent as i32),
            with: kin.with.map(|first| first as i32),
            demand: here.map(|task| world.tasks[task as usize].demand).sum(),
            used_ms: state.whole_ms() as u64,
            starts: match kin.short_ms.max(kin.long_ms) {
                ms if ms < LEAST_MS => Starts::Unknown,
                _ if kin.short_ms > kin.long_ms => Starts::ShortOnes,
                _ => Starts::LongOnes,
            },
            must_join: world.scenario.jobs[*task as usize].joined,
            ..Member::default()
        };
        (*task as i32, member)
    };
    tasks.iter().map(member).collect()
}

/// Makes the processes of a tree move together, or stay, as the policy has decided.
pub fn take_parts(world: &World, processes: &mut [Process]) {
    let tasks: Vec<u32> = processes.iter().map(|process| process.pid as u32).collect();
    let members = members(world, &tasks);
    let parts = family::parts(&members.values().copied().collect::<Vec<_>>());
    for process in processes {
        let task = process.pid as u32;
        let member = members[&process.pid];
        let parent = members.get(&member.parent);
        match parts[&process.pid] {
            Part::Follows(_) | Part::LetsGo => process.held = Some(String::new()),
            Part::Alone if parent.is_some_and(|parent| member.may_end_soon(parent)) => {
                process.settled = Some(String::new());
            }
            Part::Alone => {}
            Part::Leads => {
                let party = world.party(task);
                let all = || party.iter().map(|task| &world.tasks[*task as usize]);
                process.demand = all().map(|task| task.demand).sum();
                process.cpu_ms = all().map(Task::whole_ms).sum::<f64>() as u64;
                process.mem_bytes = world.mem_bytes(&party);
                process.expected_cpu_ms = None;
                let calls = |task: &u32| {
                    world.scenario.jobs[*task as usize].home_calls_per_sec
                        * world.tasks[*task as usize].demand
                };
                process.home_calls_per_sec = party.iter().map(calls).sum::<f64>() / process.demand.max(0.01);
                let family: Vec<Member> = party.iter().map(|task| members[&(*task as i32)]).collect();
                let movers = if member.with.is_some() { family::movers(&family) } else { Vec::new() };
                process.movers = movers.len() as u32;
                process.mover_ms = movers.iter().map(|one| one.used_ms).min().unwrap_or(0);
            }
        }
    }
}

impl World<'_> {
    /// A living task with all its living descendants.
    pub fn family(&self, task: u32) -> Vec<u32> {
        let mut family = vec![task];
        let mut at = 0;
        while let Some(member) = family.get(at).copied() {
            let children = self.tasks[member as usize].kin.children.iter().copied();
            family.extend(children.filter(|child| self.tasks[*child as usize].lives()));
            at += 1;
        }
        family
    }

    /// The tasks that move if this one does.
    pub fn party(&self, task: u32) -> Vec<u32> {
        let state = &self.tasks[task as usize];
        if let Some(first) = state.kin.with {
            let mut party = self.family(first);
            party.retain(|member| self.tasks[*member as usize].kin.with == Some(first));
            return party;
        }
        let mut party = self.family(task);
        party.retain(|member| self.tasks[*member as usize].node == state.node);
        party
    }

    /// Makes these tasks take part in the move of `task`.
    pub(crate) fn join(&mut self, task: u32, party: Vec<u32>) {
        for member in &party {
            self.tasks[*member as usize].kin.moves_with = Some(task);
        }
        self.tasks[task as usize].kin.party = party;
    }

    /// Ends the part of all tasks in the move of `task`, and returns them.
    pub(crate) fn part(&mut self, task: u32) -> Vec<u32> {
        let party = std::mem::take(&mut self.tasks[task as usize].kin.party);
        for member in &party {
            self.tasks[*member as usize].kin.moves_with = None;
        }
        party
    }

    /// Whether a relative of the task is on its way. Two moves at a time would get hold of the same process.
    pub(crate) fn is_moving_near(&self, task: u32) -> bool {
        let above = |task: &u32| self.tasks[*task as usize].kin.parent;
        let moves = |task: &u32| {
            let state = &self.tasks[*task as usize];
            state.flight.is_some() || state.kin.moves_with.is_some()
        };
        std::iter::successors(Some(task), above).any(|task| moves(&task))
            || self.family(task).iter().any(moves)
    }

    /// Whether a descendant of a task at home is away by itself.
    pub(crate) fn is_scattered(&self, task: u32) -> bool {
        let state = &self.tasks[task as usize];
        let elsewhere = |member: &u32| self.tasks[*member as usize].node != state.node;
        state.kin.with.is_none() && self.family(task).iter().any(elsewhere)
    }

    /// Takes in that a task has used its own CPU time. A parent goes on, and waits for its children.
    pub(crate) fn done(&mut self, task: u32) {
        let kin = &mut self.tasks[task as usize].kin;
        if kin.children.is_empty() {
            return self.finish_task(task);
        }
        kin.waits = true;
        let node = self.tasks[task as usize].node;
        self.hosts[node].tasks.push(task);
        self.start_children(task);
    }

    /// Starts as many children as may run.
    pub(crate) fn start_children(&mut self, parent: u32) {
        let at_once = match self.scenario.jobs[parent as usize].at_once {
            0 => usize::MAX,
            some => some,
        };
        let (node, with) = (self.tasks[parent as usize].node, self.tasks[parent as usize].kin.with);
        if node == usize::MAX {
            // The parent stands still in a move, and goes on after it.
            return;
        }
        self.advance(node);
        let is_away = self.scenario.homes[parent as usize] != node;
        let call_ms = f64::from(self.scenario.hardware.rtt_us + 40) / 1e3;
        loop {
            let kin = &mut self.tasks[parent as usize].kin;
            let Some(child) = kin.children.get(kin.started).copied().filter(|_| kin.running < at_once) else {
                break;
            };
            (kin.started, kin.running) = (kin.started + 1, kin.running + 1);
            let (now_us, started) = (self.now_us, &mut self.tasks[child as usize]);
            (started.node, started.started_us, started.kin.with) = (node, now_us, with);
            started.left_ms += if is_away { START_CALLS * call_ms } else { 0.0 };
            self.hosts[node].tasks.push(child);
            self.born.push(child);
        }
        self.share(node);
    }

    /// Ends a task, and lets its parent start the next one, or end as well.
    fn finish_task(&mut self, task: u32) {
        let now_us = self.now_us;
        let done = &mut self.tasks[task as usize];
        let node = std::mem::replace(&mut done.node, usize::MAX);
        done.ended = true;
        let (parent, age_us, whole_ms) = (done.kin.parent, now_us - done.started_us, done.whole_ms());
        let span_ms = done.kin.span_ms;
        let now_ms = (now_us - WARM_US) as f64 / 1000.0;
        let took_ms = age_us as f64 / 1000.0;
        self.outcome.makespan_ms = now_ms;
        self.outcome.took_ms[task as usize] = took_ms;
        if parent.is_none() {
            self.outcome.slowdowns.push(took_ms / (span_ms / self.fastest));
        }
        self.open -= 1;
        self.gone.push((task, node));
        let Some(parent) = parent else { return };
        let kin = &mut self.tasks[parent as usize].kin;
        kin.running -= 1;
        kin.ended_ms += whole_ms;
        let keep = 0.5_f64.powf(whole_ms / HALF_MS);
        (kin.short_ms, kin.long_ms) = (kin.short_ms * keep, kin.long_ms * keep);
        if age_us < LONG_US {
            kin.short_ms += whole_ms
        } else {
            kin.long_ms += whole_ms
        }
        if kin.started < kin.children.len() {
            self.start_children(parent);
        } else if kin.running == 0 {
            let node = self.tasks[parent as usize].node;
            self.hosts[node].tasks.retain(|other| *other != parent);
            self.finish_task(parent);
        }
    }
}

//! One job in the server's memory, with the states of its tasks.

use super::Client;
use crate::store::records::{JobRecord, Program, TaskRecord};
use crate::store::{Stored, chosen_indices};
use loadsched::queue::Wait;
use queue_api::{Condition, Dependency, Entry, Indices, Reason, State};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Whether a dependency has come true.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Never,
    NotYet,
    Met,
}

/// A job. Each of its tasks is in one of `waiting`, `blocked`, `live`, `completed` and `failed`, or its end is on the way to the disk.
#[derive(Default)]
pub struct Job {
    pub record: JobRecord,
    pub program: Arc<Program>,
    /// Tasks that have no record.
    pub waiting: Indices,
    /// Such tasks that wait for the task of the same index in another job.
    pub blocked: Indices,
    /// Tasks that run, are parked, or wait for a further start.
    pub live: BTreeMap<u32, TaskRecord>,
    pub completed: Indices,
    /// Tasks that have ended in any other way.
    pub failed: Indices,
    /// Those among them that have an image.
    pub saved: BTreeMap<u32, TaskRecord>,
    /// Why no task of it may start.
    pub obstacle: Option<Reason>,
    /// What the last decision has said of it.
    pub wait: Option<Wait>,
    /// Nodes that could not start it.
    pub unfit: BTreeSet<String>,
    /// For each node whether it may run there, and the version of the nodes for which that holds.
    pub allowed: (u64, Arc<[bool]>),
    /// These nodes could not take it even if they were up and idle.
    pub is_too_large: bool,
    /// An earlier server may have started tasks of it without a record.
    pub is_inherited: bool,
    /// The clients that wait for the end of these tasks, or of all.
    pub waiters: Vec<(Option<Indices>, Client)>,
    /// The client whose allocation this is.
    pub holder: Option<Client>,
}

impl From<Stored> for Job {
    fn from(Stored { record, program, tasks }: Stored) -> Job {
        let mut job = Job { waiting: record.indices(), record, program, ..Job::default() };
        for index in job.record.cancelled.iter().flat_map(|cancelled| cancelled.indices.iter()) {
            job.waiting.remove(index);
            job.failed.insert(index);
        }
        for (index, task) in tasks {
            job.waiting.remove(index);
            match task.state {
                State::Completed => job.completed.insert(index),
                state if state.has_ended() => {
                    job.failed.insert(index);
                    job.saved.extend(task.is_saved.then_some((index, task)));
                }
                _ => drop(job.live.insert(index, task)),
            }
        }
        if job.record.ended_ms.is_some() {
            // The records of these are damaged.
            std::mem::take(&mut job.waiting).iter().for_each(|index| job.failed.insert(index));
        }
        job
    }
}

impl Job {
    /// Whether a task is still to run, or runs.
    pub fn has_work(&self) -> bool {
        !(self.waiting.is_empty() && self.blocked.is_empty() && self.live.is_empty())
    }

    /// Whether the ends of all its tasks are on disk.
    pub fn is_over(&self) -> bool {
        self.completed.len() + self.failed.len()
            == self.record.spec.array.as_ref().map_or(1, |array| array.indices.len())
    }

    pub fn has_task(&self, index: u32) -> bool {
        self.record.spec.array.as_ref().is_some_and(|array| array.indices.contains(index))
    }

    pub fn has_ended(&self, index: u32) -> bool {
        self.completed.contains(index) || self.failed.contains(index)
    }

    /// Whether a task has ended, or its end is on the way to the disk.
    pub fn has_settled(&self, index: u32) -> bool {
        !(self.live.contains_key(&index) || self.waiting.contains(index) || self.blocked.contains(index))
    }

    /// The [returning](Job::returning) tasks that wait for nothing but room.
    pub fn startable(&self) -> impl Iterator<Item = (u32, &TaskRecord)> {
        self.returning().filter(|(_, task)| !task.is_in_error)
    }

    /// The tasks with a record that wait for a further start.
    pub fn returning(&self) -> impl Iterator<Item = (u32, &TaskRecord)> {
        self.live.iter().filter(|(_, task)| task.state != State::Running).map(|(index, task)| (*index, task))
    }

    /// Takes out those of these tasks that have ended on disk with an image.
    pub fn take_saved(&mut self, wanted: Option<&Indices>) -> Vec<(u32, TaskRecord)> {
        let is_taken =
            |index: &u32| wanted.is_none_or(|wanted| wanted.contains(*index)) && self.failed.contains(*index);
        let indices = Vec::from_iter(self.saved.keys().copied().filter(is_taken));
        indices.iter().filter_map(|index| self.saved.remove_entry(index)).collect()
    }

    /// How many more tasks the limit of its array lets run.
    pub fn free_places(&self) -> u64 {
        let running = || self.live.values().filter(|task| task.state == State::Running).count() as u64;
        let limit = self.record.spec.array.as_ref().and_then(|array| array.at_once);
        limit.map_or(u64::MAX, |most| u64::from(most).saturating_sub(running()))
    }

    /// Whether a dependency on this job has come true.
    pub fn verdict(&self, Dependency { condition, on }: Dependency) -> Verdict {
        let (is_over, has_failed, has_started) = match on.index {
            None => {
                (self.is_over(), !self.failed.is_empty(), self.waiting.is_empty() && self.blocked.is_empty())
            }
            Some(index) => (
                self.has_ended(index),
                self.failed.contains(index),
                !self.waiting.contains(index) && !self.blocked.contains(index),
            ),
        };
        match (condition, is_over, has_failed) {
            (Condition::Started, ..) if has_started => Verdict::Met,
            (Condition::Ok | Condition::SameIndexOk, _, true) | (Condition::NotOk, true, false) => {
                Verdict::Never
            }
            (_, true, _) => Verdict::Met,
            _ => Verdict::NotYet,
        }
    }

    /// Why its tasks wait, and when the first should start.
    fn reason(&self) -> (Reason, Option<u64>) {
        match (self.obstacle, self.wait) {
            (Some(Reason::BeginTime), _) => (Reason::BeginTime, self.record.spec.begin_ms),
            (Some(reason), _) => (reason, None),
            _ if self.free_places() == 0 => (Reason::ArrayLimit, None),
            (_, Some(Wait::Room(at_ms))) => (Reason::Resources, at_ms),
            (_, Some(Wait::Limit)) => (Reason::Limit, None),
            (_, Some(Wait::Nodes)) if self.is_too_large => (Reason::TooLarge, None),
            (_, Some(Wait::Nodes)) => (Reason::NodesDown, None),
            (_, Some(Wait::Order) | None) => (Reason::Priority, None),
        }
    }

    /// The entries of those `wanted` tasks that have not ended. `of_blocked`: the reason of the blocked ones.
    pub fn entries(
        &self,
        wanted: &[Option<&Indices>],
        of_blocked: Reason,
        now_ms: u64,
        with_steps: bool,
    ) -> impl Iterator<Item = Entry> {
        let (reason, expected_ms) = self.reason();
        let unstarted = [(&self.waiting, reason, expected_ms), (&self.blocked, of_blocked, None)].into_iter();
        let unstarted = unstarted.filter_map(move |(indices, reason, expected_ms)| {
            let indices = chosen_indices(indices, wanted);
            (!indices.is_empty()).then(|| Entry {
                reason: Some(reason),
                expected_ms,
                ..self.record.entry(&indices)
            })
        });
        let is_wanted = |index: u32| wanted.iter().any(|some| some.is_none_or(|some| some.contains(index)));
        unstarted.chain(self.live.iter().filter(move |(index, _)| is_wanted(**index)).map(
            move |(index, task)| Entry {
                reason: (task.state != State::Running).then_some(if task.is_in_error {
                    Reason::Error
                } else {
                    reason
                }),
                ..self.record.entry_of(*index, task, now_ms, with_steps)
            },
        ))
    }

    /// What it takes of its user's limit on the server's memory, bytes. An environment counts as if no other job shared it, but at a
    /// part of its size.
    pub fn weight(&self) -> u64 {
        weight(&self.record, &self.program)
    }
}

/// See [`Job::weight`].
pub fn weight(record: &JobRecord, program: &Program) -> u64 {
    let bytes =
        |words: &[queue_api::Text]| words.iter().map(|word| word.0.len() + size_of_val(word)).sum::<usize>();
    let own = match &program.launch.program {
        queue_api::Program::Allocation => 0,
        queue_api::Program::Command(words) => bytes(words),
        queue_api::Program::Script { text, arguments, .. } => text.0.len() + bytes(arguments),
    };
    (size_of::<Job>() + own + size_of_val(&record.spec.after[..]) + bytes(&program.environment.variables) / 4)
        as u64
}

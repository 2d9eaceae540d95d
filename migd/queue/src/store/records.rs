//! The records of the database. They are stored as JSON, so their fields keep their names.

use crate::link::{Owner, Serial};
use queue_api::gpus::{GpuId, GpuUse};
use queue_api::services::{Route, ServiceSpec};
use queue_api::{Array, Entry, Exit, Indices, Launch, Share, Spec, State, StepEntry, TaskId, Tasks, Text};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The state of the whole queue.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Meta {
    /// The format of the database.
    pub format: u32,
    /// Counts the starts of servers.
    pub epoch: u64,
    /// No number from this one on has been used.
    pub numbers_below: u64,
    /// The nodes that may run tasks.
    pub nodes: BTreeSet<String>,
    /// Rises with each commit that changes jobs or tasks. The nodes remember it, which shows a database that has gone back in time.
    pub changes: u64,
    /// The changes that it has lost most recently.
    pub gap: Option<Gap>,
    /// When it has got format 4. No variables expire sooner after that than after the end of their job.
    pub sealed_ms: u64,
}

/// The database lacks the [changes](Meta::changes) after the first of these, up to the second.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Gap {
    pub after: u64,
    pub until: u64,
}

/// A job, without its script and its environment.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobRecord {
    pub id: u64,
    pub owner: Owner,
    /// With the defaults of its queue.
    pub spec: Spec,
    pub submit_node: String,
    pub submitted_ms: u64,
    pub ended_ms: Option<u64>,
    /// See [`queue_api::Placement`].
    pub is_shared: bool,
    pub is_allocation: bool,
    pub is_held_by_root: bool,
    /// How often tasks of it were run again by hand.
    pub reruns: u32,
    /// The last start of any task before that.
    pub rerun_after: Serial,
    /// The tasks that were cancelled before their first start, which have no records.
    pub cancelled: Vec<Cancelled>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy: Option<CopyOf>,
    /// The database had lost it, and this record was made from what a launcher knew.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_recovered: bool,
    /// See [`queue_api::Reason::MayHaveRun`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_have_run: bool,
    /// See [`queue_api::Reason::Damaged`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
}

/// The place of a job in a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyOf {
    pub service: String,
    pub number: u32,
    pub port: u16,
}

/// A service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceRecord {
    pub spec: ServiceSpec,
    /// The pattern of its copies' jobs, and their launch without its output.
    pub job: JobRecord,
    pub launch: Launch,
    pub routes: Vec<Route>,
    /// Copies that have begun with this start or an earlier one are to be restarted.
    pub outdated_until: Serial,
    /// It is removed when its last copy has ended.
    pub is_stopping: bool,
}

/// Tasks that were cancelled together.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cancelled {
    pub indices: Indices,
    pub at_ms: u64,
    /// Absent: the queue has cancelled them, for the reason in `note`.
    pub by: Option<u32>,
    /// See [`Entry`].
    pub was_held_back: bool,
    pub note: Option<String>,
}

/// A job's [`Launch`], whose environment it may share with other jobs.
#[derive(Debug, Clone, Default)]
pub struct Program {
    /// Without its environment.
    pub launch: Launch,
    pub environment: Arc<Environment>,
}

impl Program {
    /// The launch with its environment.
    pub fn whole(&self) -> Launch {
        Launch { environment: self.environment.variables.clone(), ..self.launch.clone() }
    }
}

/// The variables of jobs.
#[derive(Debug, Default)]
pub struct Environment {
    pub hash: String,
    pub variables: Vec<Text>,
}

impl Environment {
    pub fn new(variables: Vec<Text>) -> Environment {
        let mut hasher = blake3::Hasher::new();
        variables.iter().for_each(|variable| _ = hasher.update(&variable.0).update(&[0]));
        Environment { hash: hasher.finalize().to_hex().to_string(), variables }
    }
}

/// A task that has been started. See [`Entry`] for most fields.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskRecord {
    pub number: u64,
    /// That of its last start.
    pub serial: Serial,
    /// For a copy of a service, the serial that this start has had at its first home.
    #[serde(skip_serializing_if = "is_zero")]
    pub born: Serial,
    /// The next start of such a copy is from its checkpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub goes_on: bool,
    pub state: State,
    pub restarts: u32,
    pub shares: Vec<Share>,
    /// The node whose launcher has its program, or its image.
    pub home: String,
    /// The node whose launcher expects it, and may have it already.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_home: Option<String>,
    /// The GPUs that are reserved for it there.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub next_gpus: Vec<GpuId>,
    /// A next home that was lost when it may have had the run, until the run's launcher has said that it has stayed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_home: Option<String>,
    /// The last serial under which another launcher was to expect it.
    #[serde(skip_serializing_if = "is_zero")]
    pub offered: Serial,
    pub started_ms: Option<u64>,
    /// The beginning of its present run, which is later than its start if it has been on disk.
    pub running_since_ms: u64,
    pub ended_ms: Option<u64>,
    /// Of the runs that have ended.
    pub elapsed_ms: u64,
    /// Its time limit, if it has been resumed. Otherwise it has the job's.
    pub time_secs: Option<u64>,
    pub cpu_ms: u64,
    pub peak_bytes: u64,
    #[serde(skip_serializing_if = "is_unused")]
    pub gpu_use: GpuUse,
    pub exit: Option<Exit>,
    pub cancelled_by: Option<u32>,
    /// It starts again when its run has ended.
    pub is_requeued: bool,
    pub is_saved: bool,
    /// The copy of a service has passed a check since its last start.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_served: bool,
    /// Its last run was given up because its node was silent. If the node returns with it before the next start, that run counts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_presumed_lost: bool,
    /// See [`queue_api::Reason::Error`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_in_error: bool,
    pub note: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<StepEntry>,
}

fn is_zero(serial: &Serial) -> bool {
    *serial == 0
}

fn is_unused(gpus: &GpuUse) -> bool {
    *gpus == GpuUse::default()
}

impl JobRecord {
    /// The indices of its tasks. A job that is no array has the index 0.
    pub fn indices(&self) -> Indices {
        self.spec.array.as_ref().map_or_else(|| [0].into_iter().collect(), |array| array.indices.clone())
    }

    pub fn task_id(&self, index: u32) -> TaskId {
        TaskId { job: self.id, index: self.spec.array.as_ref().map(|_| index) }
    }

    pub fn queue(&self) -> &str {
        self.spec.queue.as_deref().unwrap_or_default()
    }

    /// The entry of tasks that wait for their first start.
    pub fn entry(&self, indices: &Indices) -> Entry {
        let (spec, resources) = (&self.spec, &self.spec.resources);
        let (nodes, least) = resources.bundles().unwrap_or_default().least();
        Entry {
            job: self.id,
            tasks: match (&spec.array, indices.bounds()) {
                (Some(array), Some(_)) => {
                    Tasks::Many(Array { indices: indices.clone(), at_once: array.at_once })
                }
                _ => Tasks::Only,
            },
            number: self.id,
            uid: self.owner.uid,
            user: self.owner.name.clone(),
            name: spec.name.clone(),
            queue: self.queue().into(),
            account: spec.account.clone(),
            comment: spec.comment.clone(),
            cpus: least.cpus,
            gpus: least.gpus,
            nodes,
            memory: resources.memory,
            time_secs: resources.time_secs,
            submitted_ms: self.submitted_ms,
            restarts: self.reruns,
            is_allocation: self.is_allocation,
            no_requeue: spec.no_requeue,
            ..Entry::default()
        }
    }

    /// The entry of those among `indices` that were cancelled together.
    pub fn entry_of_cancelled(&self, cancelled: &Cancelled, indices: &Indices) -> Entry {
        let Cancelled { at_ms, by, was_held_back, note, .. } = cancelled.clone();
        Entry {
            state: State::Cancelled,
            ended_ms: Some(at_ms),
            cancelled_by: by,
            was_held_back,
            note,
            ..self.entry(indices)
        }
    }

    /// The entry of a task that has been started.
    pub fn entry_of(&self, index: u32, task: &TaskRecord, now_ms: u64, with_steps: bool) -> Entry {
        let usual = self.entry(&Indices::default());
        let running_ms =
            if task.state == State::Running { now_ms.saturating_sub(task.running_since_ms) } else { 0 };
        let shares = if task.state == State::Pending { Vec::new() } else { task.shares.clone() };
        Entry {
            tasks: self.task_id(index).index.map_or(Tasks::Only, Tasks::One),
            number: task.number,
            state: task.state,
            cpus: shares.iter().map(|share| share.cpus).reduce(u32::saturating_add).unwrap_or(usual.cpus),
            gpus: shares.iter().map(Share::gpu_count).reduce(u32::saturating_add).unwrap_or(usual.gpus),
            nodes: if shares.is_empty() { usual.nodes } else { shares.len() as u32 },
            time_secs: task.time_secs.or(usual.time_secs),
            shares,
            started_ms: task.started_ms,
            ended_ms: task.ended_ms,
            elapsed_ms: task.elapsed_ms + running_ms,
            cpu_ms: task.cpu_ms,
            peak_bytes: task.peak_bytes,
            gpu_use: task.gpu_use,
            exit: task.exit,
            cancelled_by: task.cancelled_by,
            restarts: task.restarts,
            is_saved: task.is_saved,
            note: task.note.clone(),
            steps: with_steps.then(|| task.steps.clone()),
            ..usual
        }
    }
}

//! What the queue tells of jobs, nodes and use. `--json` prints these structures.

use crate::gpus::{GpuEntry, GpuUse};
use crate::{Array, Launch, Memory, Share, Spec, Target};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The state of a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// It waits for its start.
    #[default]
    Pending,
    /// It runs.
    Running,
    /// It is saved on disk, and goes on when there is room.
    Parked,
    /// It has ended with status 0.
    Completed,
    /// It has ended otherwise, or could not be started.
    Failed,
    /// A user has ended it.
    Cancelled,
    /// It has reached its time limit.
    Timeout,
    /// It has needed more memory than it could get.
    OutOfMemory,
    /// It was lost with its node.
    NodeFail,
}

impl State {
    /// Whether nothing more happens unless a user asks.
    pub fn has_ended(self) -> bool {
        self >= State::Completed
    }
}

/// Why a task waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// It is next, and waits for room.
    Resources,
    /// Others come first.
    Priority,
    /// It waits for other jobs.
    Dependency,
    /// Those have ended otherwise than it needs.
    DependencyNever,
    /// Its owner holds it.
    Held,
    /// Root holds it.
    HeldByRoot,
    /// Its time to begin has not come.
    BeginTime,
    /// As many tasks of its array run as may.
    ArrayLimit,
    /// Its user or group has reached a limit of its queue.
    Limit,
    /// The nodes that could take it are down or drained, or their GPUs are out of service.
    NodesDown,
    /// The nodes that it may use could not take it even if nothing ran there.
    TooLarge,
    /// The queue has restarted, and a node has not yet told what it runs.
    Recovery,
    /// The database has lost changes, so the task may have run already. It waits for a release.
    MayHaveRun,
    /// The job's record in the database is damaged or forged, or its variables have expired.
    Damaged,
    /// It is a task of Grid Engine that has ended with the status 100. It waits for a release.
    Error,
}

/// How a task's first process has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exit {
    /// With this status.
    Code(u8),
    /// By this signal.
    Signal(u8),
}

impl Exit {
    /// The status that a shell would tell.
    pub fn status(self) -> u8 {
        match self {
            Exit::Code(code) => code,
            Exit::Signal(signal) => signal.saturating_add(128),
        }
    }
}

/// The tasks for which an [`Entry`] stands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Tasks {
    /// The job is no array.
    #[default]
    Only,
    /// One task of an array.
    One(u32),
    /// Tasks of an array that have not started: they wait, or were cancelled together.
    Many(Array),
}

/// One line of a list of jobs. Times are Unix time in ms.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The job's number.
    pub job: u64,
    /// Which of its tasks.
    pub tasks: Tasks,
    /// See [`crate::Placement::number`]. Before the start it is the job's.
    pub number: u64,
    /// Its owner's number.
    pub uid: u32,
    /// Its owner's name.
    pub user: String,
    /// See [`Spec`].
    pub name: String,
    /// Its queue.
    pub queue: String,
    /// See [`Spec`].
    pub account: Option<String>,
    /// See [`Spec`].
    pub comment: Option<String>,
    /// Its state.
    pub state: State,
    /// Why it waits.
    pub reason: Option<Reason>,
    /// The CPUs that it has, or the least that it needs.
    pub cpus: u32,
    /// The GPUs that it has, or the least that it needs.
    pub gpus: u32,
    /// The nodes that it has, or the least that it needs.
    pub nodes: u32,
    /// The memory that it has asked for, or the queue's default.
    pub memory: Option<Memory>,
    /// Its time limit, s.
    pub time_secs: Option<u64>,
    /// Where it runs, or has run last.
    pub shares: Vec<Share>,
    /// When it was submitted.
    pub submitted_ms: u64,
    /// When it has started.
    pub started_ms: Option<u64>,
    /// When it has ended.
    pub ended_ms: Option<u64>,
    /// When it should start, if that is known.
    pub expected_ms: Option<u64>,
    /// How long it has run, without the times on disk, ms.
    pub elapsed_ms: u64,
    /// Its CPU time on all nodes, ms.
    pub cpu_ms: u64,
    /// The sum of its peaks of memory on its nodes, bytes.
    pub peak_bytes: u64,
    /// What its finished runs have used of their GPUs.
    pub gpu_use: GpuUse,
    /// How it has ended.
    pub exit: Option<Exit>,
    /// The user who has cancelled it.
    pub cancelled_by: Option<u32>,
    /// How often it was started again from its beginning.
    pub restarts: u32,
    /// It has an image, from which [`crate::Action::Resume`] goes on.
    pub is_saved: bool,
    /// What else has happened to it, such as why it could not start. Only its owner and root are told.
    pub note: Option<String>,
    /// It has no program, and runs nothing but steps.
    pub is_allocation: bool,
    /// See [`Spec`].
    pub no_requeue: bool,
    /// It was cancelled while it was held, or waited for other jobs or for its time.
    pub was_held_back: bool,
    /// Its steps, in the order of their numbers. Absent: it has not started, or [`Filter::with_steps`] is not set.
    pub steps: Option<Vec<StepEntry>>,
}

/// One step of a task. This is stored as JSON, so its fields keep their names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepEntry {
    /// Its number in its task, from 0.
    pub id: u32,
    /// The name that it was given, or that of its program.
    pub name: String,
    /// The names of its nodes: `node[1-3]`.
    pub node_list: String,
    /// The number of its nodes.
    pub nodes: u32,
    /// The number of its ranks.
    pub ranks: u32,
    /// The CPUs that they take.
    pub cpus: u32,
    /// When it has started.
    pub started_ms: u64,
    /// When and how it has ended. Absent: it runs, or was killed with its task.
    pub end: Option<(u64, Exit)>,
}

impl StepEntry {
    /// The memory that it takes, bytes.
    pub fn weight(&self) -> usize {
        size_of::<StepEntry>() + self.name.len() + self.node_list.len()
    }
}

impl Entry {
    /// Its index, if it is one task of an array.
    pub fn index(&self) -> Option<u32> {
        if let Tasks::One(index) = self.tasks { Some(index) } else { None }
    }

    /// The tasks for which it stands.
    pub fn target(&self) -> Target {
        let indices = match &self.tasks {
            Tasks::Many(array) => Some(array.indices.clone()),
            _ => self.index().map(|index| [index].into_iter().collect()),
        };
        Target { job: self.job, indices }
    }

    /// Sorts by job and index. Tasks that have not started come last.
    pub fn order(&self) -> (u64, u32) {
        (self.job, self.index().unwrap_or(u32::MAX))
    }
}

/// Chooses entries. An empty list chooses all.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Filter {
    /// These jobs or tasks.
    pub targets: Vec<Target>,
    /// Of these users.
    pub uids: Vec<u32>,
    /// With these names.
    pub names: Vec<String>,
    /// In these queues.
    pub queues: Vec<String>,
    /// Of these accounts.
    pub accounts: Vec<String>,
    /// In these states.
    pub states: Vec<State>,
    /// Also tasks that have ended at this time or later, Unix time in ms. Absent: none that has ended.
    pub ended_since_ms: Option<u64>,
    /// Only jobs that were submitted before this time.
    pub submitted_before_ms: Option<u64>,
    /// The most entries of tasks that have not ended. Those that run come first, then the oldest.
    pub most: Option<u32>,
    /// The entries have their steps.
    pub with_steps: bool,
}

/// All about one job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Details {
    /// As submitted and updated, with the queue's defaults.
    pub spec: Spec,
    /// Absent for other users than its owner and root.
    pub launch: Option<Launch>,
    /// The node on which it was submitted.
    pub submit_node: String,
    /// Its owner's group.
    pub gid: u32,
    /// The tasks that were asked for.
    pub entries: Vec<Entry>,
}

/// The use of one user for one account.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    /// The user's name.
    pub user: String,
    /// The account.
    pub account: Option<String>,
    /// The number of tasks that have run and ended.
    pub tasks: u64,
    /// Their CPUs times their run times, ms.
    pub reserved_cpu_ms: u64,
    /// Their CPU time, ms.
    pub cpu_ms: u64,
    /// The largest peak of memory, bytes.
    pub peak_bytes: u64,
    /// Their GPUs times their run times, ms.
    pub reserved_gpu_ms: u64,
    /// Their time of computing on GPUs, and the largest peak of GPU memory.
    pub gpu_use: GpuUse,
}

/// The queues and the nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Overview {
    /// The node that serves the queue.
    pub server: String,
    /// The time from `SIGTERM` to `SIGKILL` there, s.
    pub kill_wait_secs: u64,
    /// The named queues.
    pub queues: Vec<QueueEntry>,
    /// The nodes, by their names.
    pub nodes: Vec<NodeEntry>,
}

/// One named queue.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueEntry {
    /// Its name.
    pub name: String,
    /// Jobs that name no queue go here.
    pub is_default: bool,
    /// The names of its nodes.
    pub nodes: Vec<String>,
    /// The time limit of jobs that name none, s.
    pub default_time_secs: Option<u64>,
    /// The longest time limit, s.
    pub max_time_secs: Option<u64>,
    /// The memory for each CPU of jobs that name none, bytes.
    pub default_memory_per_cpu: u64,
    /// The groups that may use it, beside single users. Absent: everybody may.
    pub groups: Option<Vec<String>>,
    /// Jobs of a queue with a larger one come first.
    pub priority: i32,
    /// The number of tasks that wait or are parked.
    pub pending: u64,
    /// The number of tasks that run.
    pub running: u64,
}

/// One node. Each pair is what is reserved, and what there is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEntry {
    /// Its name.
    pub name: String,
    /// Its address.
    pub address: Option<std::net::IpAddr>,
    /// Its launcher answers.
    pub is_up: bool,
    /// It takes no new jobs.
    pub is_draining: bool,
    /// The fault for which it has closed itself. It opens again when that is mended.
    pub trouble: Option<String>,
    /// CPUs.
    pub cpus: (u32, u32),
    /// Memory, bytes.
    pub memory: (u64, u64),
    /// Counted resources. GPUs that are out of service are left out.
    pub counted: BTreeMap<String, (u32, u32)>,
    /// Its GPUs.
    pub gpus: Vec<GpuEntry>,
    /// Its classes.
    pub classes: Vec<String>,
}

//! What a user submits, and where it runs. [`Spec`] and [`Launch`] are stored as JSON, so their fields keep their names.

use crate::gpus::{GPU, GpuId, GpuNeeds};
use crate::{Indices, Text};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// One task: `12`, or `12_3` in an array.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskId {
    /// The job's number.
    pub job: u64,
    /// The index in its array.
    pub index: Option<u32>,
}

impl fmt::Display for TaskId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.job)?;
        self.index.map_or(Ok(()), |index| write!(out, "_{index}"))
    }
}

/// What a job needs, and when it may start. Every user can see this.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spec {
    /// Any text without control characters, of 256 bytes at most. So are `account` and `comment`.
    pub name: String,
    /// Absent: the default queue.
    pub queue: Option<String>,
    /// The project to which its use is added.
    pub account: Option<String>,
    /// The user's remark.
    pub comment: Option<String>,
    /// What each task needs.
    pub resources: Resources,
    /// Its tasks, if it is an array.
    pub array: Option<Array>,
    /// The jobs for which it waits.
    pub after: Vec<Dependency>,
    /// One of `after` is enough.
    pub after_any_one: bool,
    /// It is cancelled if `after` can no longer come true. Otherwise it waits, and says so.
    pub cancel_if_never: bool,
    /// The earliest start, Unix time in ms.
    pub begin_ms: Option<u64>,
    /// It waits for an update or for further nodes if the present ones have too few CPUs. Otherwise it is refused.
    pub may_be_too_wide: bool,
    /// It waits for a release.
    pub hold: bool,
    /// Other jobs are moved or parked for it.
    pub urgent: bool,
    /// Larger values start later among the user's jobs. Only root may give one below 0.
    pub nice: i32,
    /// It fails if its node is lost. Otherwise it starts again.
    pub no_requeue: bool,
    /// A signal before its time limit.
    pub warning: Option<Warning>,
}

/// What one task needs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// The number of ranks (`-n`). Absent: `ranks_per_node`, or else one, on each node.
    pub ranks: Option<u32>,
    /// The least and the most nodes. Absent: as few as the ranks need.
    pub nodes: Option<(u32, u32)>,
    /// The most ranks on one node.
    pub ranks_per_node: Option<u32>,
    /// Absent: one.
    pub cpus_per_rank: Option<u32>,
    /// Absent: the queue's default.
    pub memory: Option<Memory>,
    /// Counted resources on each node, such as `gpu`.
    pub counted: BTreeMap<String, u32>,
    /// What else it asks of GPUs.
    pub gpus: GpuNeeds,
    /// It has all CPUs and GPUs of its nodes.
    pub exclusive: bool,
    /// The time limit, s. Absent: the queue's default.
    pub time_secs: Option<u64>,
    /// Each of its nodes has all of these classes.
    pub classes: Vec<String>,
    /// It runs only on nodes of these names. Empty: on any.
    pub on: Vec<String>,
    /// It does not run on these.
    pub not_on: Vec<String>,
}

/// An amount of memory, bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Memory {
    /// On each node. 0: all that the node has.
    PerNode(u64),
    /// For each CPU.
    PerCpu(u64),
    /// For each GPU that it asks for.
    PerGpu(u64),
}

/// The tasks of an array: `1-200%20`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Array {
    /// Their indices.
    pub indices: Indices,
    /// The most that run at a time.
    pub at_once: Option<u32>,
}

impl std::str::FromStr for Array {
    type Err = String;

    fn from_str(text: &str) -> Result<Array, String> {
        let (indices, limit) =
            text.split_once('%').map_or((text, None), |(indices, limit)| (indices, Some(limit)));
        let at_once = limit.map(|limit| limit.trim().parse()).transpose();
        let at_once = at_once.map_err(|_| "a number follows the %, as in 1-200%20")?.filter(|most| *most > 0);
        let array = Array { indices: indices.parse()?, at_once };
        if array.indices.is_empty() { Err("an array needs an index".into()) } else { Ok(array) }
    }
}

impl fmt::Display for Array {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.indices)?;
        self.at_once.map_or(Ok(()), |most| write!(out, "%{most}"))
    }
}

/// A condition for a job's start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// What must have happened.
    pub condition: Condition,
    /// To which task. Without an index: to all tasks of that job. A number that no job has is refused.
    pub on: TaskId,
}

/// See [`Dependency`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// It has started, or was cancelled.
    Started,
    /// It has ended.
    Any,
    /// It has ended with status 0.
    Ok,
    /// It has ended, and some task of it otherwise than with status 0.
    NotOk,
    /// For each task: the one with the same index there has ended with status 0.
    SameIndexOk,
    /// The user's earlier jobs of the same name have ended. `on` is not used.
    Singleton,
}

/// A signal that announces the time limit. A job that asks for one saves itself, so the queue does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    /// The signal's number.
    pub signal: i32,
    /// How long before the limit, s.
    pub before_secs: u64,
    /// It goes to the job's first process. Otherwise it goes to the ranks of its steps.
    pub to_script: bool,
}

/// How a job is started. Only its owner and root can see this.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Launch {
    /// What runs.
    pub program: Program,
    /// The working directory, by its absolute path.
    pub folder: Text,
    /// The directory in which it was submitted.
    pub submit_folder: Text,
    /// Each as `NAME=VALUE`. Those of [`crate::variables`] replace any of the same names.
    pub environment: Vec<Text>,
    /// See umask(2).
    pub umask: u32,
    /// A [`crate::pattern`]. Absent: `/dev/null`.
    pub stdin: Option<Text>,
    /// A pattern.
    pub stdout: Text,
    /// A pattern. Absent: the same file as `stdout`.
    pub stderr: Option<Text>,
    /// Outputs are appended to. Otherwise they are emptied at the start.
    pub append: bool,
    /// Whose variables it gets.
    pub dialect: Dialect,
    /// The symbolic links on the way to its folder and files: see [`crate::links`].
    pub links: Vec<crate::links::Link>,
}

/// See [`Launch`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Program {
    /// Nothing runs but steps. The job lasts until [`crate::Request::Finish`], or until the submitter hangs up.
    #[default]
    Allocation,
    /// A program, which is looked up in the job's `PATH`, and its arguments.
    Command(Vec<Text>),
    /// A script as it was at the submission. A copy of it is made on the job's first node.
    Script {
        /// The words before the copy's path: those of its `#!` line, or a shell.
        interpreter: Vec<Text>,
        /// Its contents.
        text: Text,
        /// The words behind the path.
        arguments: Vec<Text>,
        /// The path from which it was read, for lists.
        origin: Option<Text>,
    },
}

/// The command by which a job was submitted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum Dialect {
    #[default]
    Native,
    Slurm,
    GridEngine,
}

/// What a task has of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The node's name.
    pub node: String,
    /// The number of ranks there.
    pub ranks: u32,
    /// The number of CPUs.
    pub cpus: u32,
    /// Memory, bytes.
    pub memory: u64,
    /// The numbers of its counted resources, from 0: `gpu` → `[2, 3]`.
    pub counted: BTreeMap<String, Vec<u32>>,
    /// The identities of the GPUs among these, in the same order.
    #[serde(default)]
    pub gpus: Vec<GpuId>,
}

impl Share {
    /// The number of its GPUs.
    pub fn gpu_count(&self) -> u32 {
        self.counted.get(GPU).map_or(0, |numbers| numbers.len() as u32)
    }

    /// Why a job with [fixed devices](Share::has_fixed_devices) is neither saved nor moved.
    pub const FIXED_DEVICES: &str =
        "it has devices that cannot be exchanged, such as MIG instances or licences";

    /// Whether it has counted resources that a saved job could not exchange for others. Only whole GPUs that a driver names can be.
    pub fn has_fixed_devices(&self) -> bool {
        self.counted.keys().any(|kind| kind != GPU)
            || self.gpus.len() != self.gpu_count() as usize
            || self.gpus.iter().any(|gpu| gpu.uuid.is_empty() || gpu.is_instance())
    }

    /// Replaces its GPUs.
    pub fn set_gpus(&mut self, gpus: Vec<GpuId>) {
        self.counted.remove(GPU);
        if !gpus.is_empty() {
            self.counted.insert(GPU.into(), gpus.iter().map(|gpu| gpu.number).collect());
        }
        self.gpus = gpus;
    }
}

/// One start of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The task.
    pub task: TaskId,
    /// The task's own number. Each task of an array gets one at its start, but that of the last index has the job's.
    pub number: u64,
    /// How often it has been started from its beginning before.
    pub restarts: u32,
    /// Its shares. Its program runs on the node of the first.
    pub shares: Vec<Share>,
    /// The node on which it was submitted.
    pub submit_node: String,
    /// Its folders are shared, so it is a plain process on its nodes. Otherwise its home is `submit_node`.
    pub is_shared: bool,
    /// Its owner's number and name.
    pub user: (u32, String),
    /// Its owner's group.
    pub gid: u32,
    /// The address of the node whose network its program, or the command of its allocation, has.
    pub address: Option<std::net::IpAddr>,
    /// The time of this start, Unix time in ms.
    pub started_ms: u64,
}

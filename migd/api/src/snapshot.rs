//! The state of the cluster: nodes, processes and migrations.

use serde::{Deserialize, Serialize};

/// The state of the cluster at one moment, as this node knows it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// This node's name.
    pub node: String,
    /// Every node known.
    pub nodes: Vec<NodeInfo>,
    /// Processes of jobs whose home is this node, and guests here.
    pub processes: Vec<ProcessInfo>,
    /// Migrations: those in flight first, then recent ones, newest first.
    pub migrations: Vec<MigrationInfo>,
    /// Remarks for the administrator: see `mosctl doctor`.
    pub remarks: Vec<String>,
}

/// A node of the cluster, with its load and limits.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    /// The node's name.
    pub name: String,
    /// The node's number: its position in the list of names, from 1.
    pub number: u32,
    /// `IP:PORT` of the node's daemon.
    pub address: String,
    /// `up`, `suspect` or `down`.
    pub state: String,
    /// Load: decayed runnable threads × (10,000 ÷ speed) ÷ CPUs.
    pub load: f64,
    /// The node's speed; 10,000 is the standard node.
    pub speed: u32,
    /// CPUs that the node may use; a share of one counts as that share.
    pub cpus: f64,
    /// CPU use, per cent of `cpus`.
    pub cpu_pct: f64,
    /// Total memory, bytes.
    pub mem_total_bytes: u64,
    /// Available memory, bytes.
    pub mem_available_bytes: u64,
    /// Pressure on the CPUs: PSI `some avg10`, per cent.
    pub psi_cpu_some_pct: f64,
    /// Pressure on memory: PSI `some avg10`, per cent.
    pub psi_memory_some_pct: f64,
    /// Pressure on I/O: PSI `some avg10`, per cent.
    pub psi_io_some_pct: f64,
    /// How fast available memory shrinks, bytes a second.
    pub mem_falls_bytes_per_sec: u64,
    /// Swap space, bytes.
    pub swap_total_bytes: u64,
    /// Swap space in use, bytes.
    pub swap_used_bytes: u64,
    /// Decayed number of runnable threads, including those of guests.
    pub runnable: f64,
    /// Number of runnable threads by an average that follows more slowly.
    pub steady_runnable: f64,
    /// Decayed number of the guests' runnable threads.
    pub guest_runnable: f64,
    /// CPU time that the processes running there have used so far, with the earlier programs of scripts and builds, ms.
    /// The policy expects these processes to need as much again.
    pub work_left_ms: f64,
    /// The largest CPU time that one process running there has used so far, ms. It is expected to need as much again.
    pub longest_left_ms: f64,
    /// The node's own processes that are elsewhere.
    pub guests_out: u32,
    /// Guests that the node hosts.
    pub guests_in: u32,
    /// Memory of its guests, bytes.
    pub guest_mem_bytes: u64,
    /// The node takes no guests.
    pub blocked: bool,
    /// No process leaves the node by the balancer's choice.
    pub stay: bool,
    /// No process whose home is this node leaves by the balancer's choice.
    pub lstay: bool,
    /// The node tells no load to the others.
    pub quiet: bool,
    /// The node is being emptied of guests.
    pub draining: bool,
    /// The node takes only guests of jobs that name it.
    pub reserved: bool,
    /// Guests run only when no other process wants to.
    pub guests_yield: bool,
    /// The most guests that the node takes; absent: no limit.
    pub max_guests: Option<u32>,
    /// Most memory for all guests together, bytes; absent: no limit.
    pub max_guest_mem_bytes: Option<u64>,
    /// Words that describe the node. `mosrun -j` takes them instead of names.
    pub classes: Vec<String>,
    /// Milliseconds since these figures were measured.
    pub age_ms: u64,
}

/// One process of a job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProcessInfo {
    /// PID at home.
    pub pid: i32,
    /// The parent's PID at home; 0: it is not known here.
    pub ppid: i32,
    /// The job's name, or its number as text.
    pub job: String,
    /// The job's number at home, which no other job there has; 0: it is not known here.
    pub job_id: u64,
    /// Owner's user name.
    pub user: String,
    /// Owner's user id.
    pub uid: u32,
    /// Home node.
    pub home: String,
    /// The node on which the process runs.
    pub node: String,
    /// `running`, `sleeping`, `stopped`, `moving`, `cut off` (it waits for its link), `lost` (it has just ended with its
    /// node), …
    pub state: String,
    /// CPU use, per cent of one CPU.
    pub cpu_pct: f64,
    /// Resident memory where the process runs, bytes.
    pub rss_bytes: u64,
    /// How often the process has moved.
    pub migrations: u32,
    /// The process is pinned to its node.
    pub locked: bool,
    /// The reason why the process cannot move, if it cannot.
    pub cantmove: Option<String>,
    /// Freeze time of the last move, milliseconds.
    pub last_freeze_ms: Option<f64>,
    /// The nodes visited, in order, home first.
    pub visited: Vec<String>,
    /// The command line.
    pub command: String,
}

impl ProcessInfo {
    /// Whether the process' job has this name or number.
    pub fn is_of(&self, job: &str) -> bool {
        self.job == job || job.parse() == Ok(self.job_id)
    }
}

/// One migration, in flight or ended.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationInfo {
    /// The migration's number on the home node.
    pub id: u64,
    /// The process, by its PID at home. For a subtree, its first process.
    pub pid: i32,
    /// The processes that moved together, by their PIDs at home. Empty until they have moved.
    pub pids: Vec<i32>,
    /// The job's name, or its number as text.
    pub job: String,
    /// The process was pinned, or kept at home by `mosrun -h`. Only the answer to a user's move tells that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_pinned: bool,
    /// The node that the process leaves.
    pub from: String,
    /// The node to which it goes.
    pub to: String,
    /// `preparing`, `pre-copy`, `freezing`, `copying`, `committing`, `post-copy` (the process runs at the target, and a
    /// part of its memory is still on its way), `done` or `failed`. `lost` is no migration: the process ended with the
    /// node on which it ran.
    pub phase: String,
    /// The origin of the move: `balancer`, `user`, `retreat`, `expel`, `placement` or `checkpoint`. `fault`: nobody did.
    pub cause: String,
    /// Memory carried, bytes.
    pub bytes: u64,
    /// Bytes sent over the network.
    pub wire_bytes: u64,
    /// Pages carried.
    pub pages: u64,
    /// Number of copy rounds.
    pub rounds: u32,
    /// Total time, milliseconds.
    pub total_ms: f64,
    /// Time in which no thread of the process ran, milliseconds.
    pub freeze_ms: f64,
    /// The copy rounds. In the last one the process was frozen.
    pub round_list: Vec<RoundInfo>,
    /// The parts of the freeze time.
    pub freeze: FreezeInfo,
    /// Memory that came after the process had started to run at the target; absent: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub post_copy: Option<Box<PostCopyInfo>>,
    /// The shared folders that the process uses on its host's own mounts.
    pub direct_folders: Vec<String>,
    /// The shared folders that it reaches through home, each with the reason.
    pub through_home: Vec<String>,
    /// The reason why the migration failed.
    pub error: Option<String>,
    /// The end of the migration, Unix time in milliseconds.
    pub ended_unix_ms: u64,
    /// The owner's user id. Only the owner and root see why the migration failed.
    pub uid: u32,
}

/// One copy round of a migration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoundInfo {
    /// Pages sent, zero pages included.
    pub pages: u64,
    /// Bytes sent over the network.
    pub wire_bytes: u64,
    /// Duration, milliseconds.
    pub ms: f64,
}

/// Memory that came by post-copy, after the process had started to run at the target.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PostCopyInfo {
    /// Pages that came this way.
    pub pages: u64,
    /// Pages that a thread had to wait for.
    pub faults: u64,
    /// The average wait for a page, milliseconds.
    pub fault_ms: f64,
    /// The longest wait, milliseconds.
    pub worst_fault_ms: f64,
    /// Time from the commit until all pages were there, milliseconds.
    pub ms: f64,
}

/// The parts of a freeze, milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FreezeInfo {
    /// Time until all threads stood.
    pub stop_ms: f64,
    /// Time for the last dirty pages.
    pub pages_ms: f64,
    /// Time to read and send the state, with memory that no round had reported.
    pub state_ms: f64,
    /// Time after that until the target was ready.
    pub restore_ms: f64,
    /// Time for the commit.
    pub commit_ms: f64,
}

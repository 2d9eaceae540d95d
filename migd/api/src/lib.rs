//! The daemon's API: what travels over its Unix socket, one JSON document a line.
//!
//! The tools are thin clients of this module; `--json` prints these very structures, so a field
//! name here is part of the contract in the documentation. Every request gets exactly one
//! [`Response`], except those whose documentation names a stream of lines before (or instead of) the last one.
//!
//! The caller is known by `SO_PEERCRED`: nothing in a request is trusted to say who asks.

#![forbid(unsafe_code)]

pub mod advice;
pub mod client;
pub mod cluster;
pub mod decisions;
pub mod events;
pub mod jobs;
mod limits;
pub mod move_options;
pub mod quantity;
pub mod spelling;
mod text_only;

use decisions::Record;
pub use limits::{MAX_COMMAND, MAX_PLACES, MAX_TEXT, is_job_name, program_of, shortened_command};
use move_options::Manner;
use serde::{Deserialize, Serialize};

/// The daemon's socket, unless another one is named.
pub const DEFAULT_SOCKET: &str = "/run/migd/migd.sock";
/// The environment variable that names another socket.
pub const SOCKET_ENV: &str = "MIGD_SOCKET";
/// The exit status of a process that was lost with the node on which it ran (`EREMOTEIO`).
pub const LOST: u8 = 121;
/// Longest line either side accepts, bytes.
pub const MAX_LINE: usize = 4 << 20;

/// A request from a tool to the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum Request {
    /// Asks which daemon this is. Answered with [`Response::Hello`].
    Hello,
    /// `mosrun`: the calling process (by its credentials) becomes a job and will exec next.
    /// The daemon sees the exec as the end of the connection (the descriptor is close-on-exec).
    Register(Box<JobSpec>),
    /// Asks for everything known: nodes, processes, migrations in flight and recent.
    Snapshot,
    /// Asks for a [`Response::Snapshot`] every `interval_ms` until the client hangs up.
    Watch {
        /// Period, milliseconds.
        interval_ms: u64,
    },
    /// Move a process (or every process of a job).
    Migrate(MigrateRequest),
    /// Asks what would keep a process from moving, and what the move would cost. Nothing is stopped.
    /// Answered with [`Response::Explain`].
    Explain {
        /// PID at home, or `job:NAME`.
        what: String,
        /// Node name, number, address, `home` or `best`.
        to: String,
    },
    /// Hold a process where it is, or move it to `node` first and hold it there.
    Pin {
        /// PID at home, or `job:NAME`.
        what: String,
        /// The node to hold it on; absent: the one where it is.
        node: Option<String>,
    },
    /// Let the balancer move a process again.
    Unpin {
        /// PID at home, or `job:NAME`.
        what: String,
    },
    /// Asks for the balancer's last decision about a process. Answered with [`Response::Why`].
    Why {
        /// PID at home.
        what: String,
    },
    /// Turn a node-wide switch. Only root may.
    NodeSwitch {
        /// The switch and its new position.
        switch: NodeSwitch,
    },
    /// Send all guests of this node home; returns when done. Implies `block`.
    Expel {
        /// Time limit, milliseconds; absent: ten minutes. Guests that cannot be home by then stay.
        #[serde(default)]
        deadline_ms: Option<u64>,
    },
    /// Move all guests of a node away, to wherever there is room, and let none in; returns when done.
    Drain {
        /// The node: name, number, address or `here`.
        node: String,
        /// Time limit, milliseconds; absent: ten minutes. Guests that cannot be away by then stay.
        #[serde(default)]
        deadline_ms: Option<u64>,
    },
    /// Let guests in again after [`Request::Drain`].
    Undrain {
        /// The node: name, number, address or `here`.
        node: String,
    },
    /// Bring all of this node's own processes back; returns when done. Implies `lstay`.
    Bring,
    /// Asks what this kernel and host support. Answered with [`Response::Doctor`].
    Doctor,
    /// Set the speed that this node claims (10,000 is the standard node).
    SetSpeed {
        /// The new speed.
        speed: u32,
    },
    /// Asks for the policy's settings. Answered with [`Response::Policy`].
    PolicyShow,
    /// Change one of the policy's settings.
    PolicySet {
        /// The setting's name.
        key: String,
        /// The setting's new value, as text.
        value: String,
    },
    /// Asks for the moments at which the balancer changed a decision: a [`Response::Decided`] for each, oldest first,
    /// then [`Response::Done`].
    Decisions {
        /// Only the moments of the last so many seconds; absent: all.
        since_secs: Option<u64>,
    },
    /// Asks for past migrations. Answered with [`Response::History`].
    History {
        /// Only the migrations that ended in the last so many seconds; absent: all.
        since_secs: Option<u64>,
    },
    /// Read the settings file again, as at SIGHUP. Answered with [`Response::Reloaded`], or with an error if nothing
    /// was changed.
    Reload,
    /// Asks for the processes and migrations of all homes. Answered with [`Response::Cluster`].
    Cluster {
        /// Period at which the answer is repeated until the client hangs up, milliseconds; absent: once.
        #[serde(default)]
        interval_ms: Option<u64>,
    },
    /// Has another node answer a request about its own processes, for the same user: [`Request::Migrate`] (without
    /// progress), [`Request::Explain`], [`Request::Pin`], [`Request::Unpin`], [`Request::Why`], [`Request::Signal`],
    /// [`Request::Jobs`] or [`Request::History`].
    At {
        /// The node: name, number, address or `here`.
        node: String,
        /// The request.
        ask: Box<Request>,
    },
    /// Send a signal to a process, or to all processes of a job. Answered with [`Response::Signalled`].
    Signal {
        /// PID at home, or `job:NAME`.
        what: String,
        /// The signal's number.
        signal: i32,
    },
    /// Asks for the jobs of this home. Answered with [`Response::Jobs`].
    Jobs {
        /// Only jobs that run, or have ended in the last so many seconds; absent: all of the last week.
        since_secs: Option<u64>,
        /// Other users' jobs too.
        all: bool,
        /// Only jobs of this name or number.
        job: Option<String>,
        /// Only the latest so many.
        last: u32,
    },
    /// Asks for a stream of [`Response::Event`] lines.
    Events {
        /// Begin with the events of the last so many seconds; absent: with the next one.
        since_secs: Option<u64>,
        /// Go on until the client hangs up. Otherwise [`Response::Done`] follows the past events.
        follow: bool,
    },
    /// Take a checkpoint of a process with its descendants, or of a job. Answered with [`Response::Checkpointed`].
    Checkpoint {
        /// PID at home, or `job:NAME`.
        what: String,
        /// The folder, by its absolute path.
        folder: String,
        /// The user has named the folder. Otherwise a job's own comes first.
        is_named: bool,
    },
    /// Asks for a link that logs the caller in to the web page, once. Answered with [`Response::WebLogin`].
    WebLogin,
}

impl Request {
    /// This request, for the node `home` to answer.
    pub fn at(self, home: &str) -> Request {
        Request::At { node: home.to_string(), ask: Box::new(self) }
    }
}

/// Switches of `mosctl`, with the meaning they had in openMosix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum NodeSwitch {
    /// No process leaves this node by the balancer's choice (local and guests alike).
    Stay,
    Nostay,
    /// No local process leaves by the balancer's choice.
    Lstay,
    Nolstay,
    /// No guest arrives.
    Block,
    Noblock,
    /// No load information is sent.
    Quiet,
    Noquiet,
}

/// The wishes of `mosrun` for a new job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobSpec {
    /// The job's name (`-J`); its processes answer to `job:NAME`.
    pub name: Option<String>,
    /// Start on this node as soon as the program is running: a name, or `best`.
    pub start_on: Option<String>,
    /// Nodes the balancer may use; empty: all.
    pub any_of: Vec<String>,
    /// The job's processes are pinned where they start.
    pub locked: bool,
    /// Memory that the job will need, bytes (for placement).
    pub mem_bytes: Option<u64>,
    /// The user declares the job CPU-bound.
    pub cpu_bound: bool,
    /// The user declares the job I/O-bound: it stays home unless moved by hand.
    pub io_bound: bool,
    /// Each program of the job is placed on the best node as it starts.
    pub spread: bool,
    /// The job stays at home for good (`-h`).
    pub home: bool,
    /// Longest freeze the balancer may cause, milliseconds.
    pub max_downtime_ms: Option<u64>,
    /// The command line, for display before the exec is seen.
    pub command: Vec<String>,
    /// The device and inode of the job's standard error. If a process of the job is lost, a message is written there.
    pub stderr: Option<(u64, u64)>,
    /// How long the job waits for a link that is cut, milliseconds; absent: as long as the node's setting says.
    pub patience_ms: Option<u64>,
    /// The job's regular checkpoints (`-A`).
    pub checkpoints: Option<Checkpointing>,
}

/// The wishes of `mosrun` for a job's checkpoints.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Checkpointing {
    /// Time between two of them, milliseconds.
    pub every_ms: u64,
    /// How many of them stay.
    pub keep: u32,
    /// The folder in which they get one of their own, by its absolute path.
    pub folder: String,
    /// The job starts again from the last one when its node is lost.
    pub restarts: bool,
}

/// A checkpoint that was taken.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckpointInfo {
    /// PID at home of its first process.
    pub pid: i32,
    /// Its path, for `mosrun -R`.
    pub path: String,
    /// The node where the processes ran.
    pub node: String,
    /// Their number.
    pub processes: u32,
    /// Bytes that it has added on the disk.
    pub bytes: u64,
    /// How long the processes stood, milliseconds.
    pub freeze_ms: f64,
}

/// The wishes of `migrate` for a move.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MigrateRequest {
    /// PID at home, or `job:NAME`.
    pub what: String,
    /// Node name, number, address, `home`, `best` or `balance`.
    pub to: String,
    /// Do everything but commit.
    #[serde(default)]
    pub dry_run: bool,
    /// How the process' memory is to be moved.
    #[serde(default)]
    pub manner: Manner,
    /// Answer at once ([`Response::Done`]) instead of when the migration has ended.
    #[serde(default)]
    pub no_wait: bool,
    /// Give up after so many milliseconds.
    #[serde(default)]
    pub timeout_ms: Option<u64>,
    /// Stream [`Response::Progress`] lines.
    #[serde(default)]
    pub progress: bool,
}

/// An answer of the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "response", rename_all = "snake_case")]
pub enum Response {
    /// The request was carried out, and there is nothing more to say.
    Done,
    /// Answers [`Request::Hello`].
    Hello {
        /// This node.
        node: String,
        /// The daemon's version.
        version: String,
        /// The daemon's PID.
        pid: i32,
    },
    /// Answers [`Request::Register`].
    Registered {
        /// The job's number on this node.
        job: u64,
        /// The daemon has understood that the job wants checkpoints. An older one does not.
        #[serde(default)]
        has_checkpoints: bool,
    },
    /// Answers [`Request::Checkpoint`].
    Checkpointed {
        /// One checkpoint for each subtree.
        checkpoints: Vec<CheckpointInfo>,
    },
    /// Answers [`Request::Snapshot`] and [`Request::Watch`].
    Snapshot(Snapshot),
    /// One line of progress of a migration.
    Progress(MigrationInfo),
    /// Answers [`Request::Migrate`] when the migrations have ended.
    Migrated {
        /// One report for each process moved.
        reports: Vec<MigrationInfo>,
    },
    /// Answers [`Request::Explain`].
    Explain(Explanation),
    /// Answers [`Request::Why`].
    Why(WhyReport),
    /// Answers [`Request::Doctor`].
    Doctor {
        /// The results, one for each check.
        checks: Vec<DoctorCheck>,
    },
    /// Answers [`Request::PolicyShow`].
    Policy {
        /// The settings in force, by name.
        settings: std::collections::BTreeMap<String, String>,
        /// Settings that were asked for and are not in force, with the reason.
        #[serde(default)]
        remarks: Vec<String>,
    },
    /// Answers [`Request::Reload`].
    Reloaded {
        /// The changed settings, as `KEY=VALUE`.
        changed: Vec<String>,
        /// Settings that differ from what the daemon runs with, but are only read at its start.
        needs_restart: Vec<String>,
    },
    /// Answers [`Request::History`].
    History {
        /// The migrations, oldest first.
        migrations: Vec<MigrationInfo>,
    },
    /// One line of the answer to [`Request::Decisions`].
    Decided(Box<Record>),
    /// Answers [`Request::Cluster`].
    Cluster(cluster::Cluster),
    /// Answers [`Request::Signal`].
    Signalled {
        /// The processes that got the signal, by their PIDs at home.
        pids: Vec<i32>,
    },
    /// Answers [`Request::Jobs`].
    Jobs {
        /// The jobs: those that have ended, oldest first, then those that run.
        jobs: Vec<jobs::JobInfo>,
        /// Number of earlier jobs that are left out.
        more: u32,
    },
    /// One line of the answer to [`Request::Events`].
    Event(Box<events::Event>),
    /// Answers [`Request::WebLogin`].
    WebLogin {
        /// The link.
        url: String,
        /// How long the link is valid, seconds.
        valid_secs: u64,
    },
    /// The request failed or was refused.
    Error(ApiError),
}

/// An error for the user: what failed, why, and what to do next.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[error("{what}: {why}")]
pub struct ApiError {
    /// The kind of failure, which decides the exit code of the tool.
    pub kind: ErrorKind,
    /// The operation that failed.
    pub what: String,
    /// The reason.
    pub why: String,
    /// Advice on what to do next.
    pub next: String,
    /// Every blocker, for [`ErrorKind::NotMigratable`].
    #[serde(default)]
    pub blockers: Vec<Blocker>,
}

/// The kinds of failure and their exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The request failed. Exit code 1.
    Failed,
    /// The request itself is wrong, or names something unknown. Exit code 2.
    Usage,
    /// Policy or permissions forbid the request. Exit code 3.
    Refused,
    /// The process cannot be moved. Exit code 4.
    NotMigratable,
    /// The other node is down or cannot be reached. Exit code 5.
    NodeDown,
}

impl ErrorKind {
    /// The tools' exit code.
    pub fn exit_code(self) -> i32 {
        match self {
            ErrorKind::Failed => 1,
            ErrorKind::Usage => 2,
            ErrorKind::Refused => 3,
            ErrorKind::NotMigratable => 4,
            ErrorKind::NodeDown => 5,
        }
    }
}

/// One reason why a process cannot move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocker {
    /// The kind of thing that blocks: `fd`, `mapping`, `cpu`, `kernel`, `policy`, `tree`, `namespace`, …
    pub kind: String,
    /// The blocker in words, naming the thing: `fd 5: established TCP connection to 10.0.0.9:80`.
    pub what: String,
}

/// The answer to `migrate --explain`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Explanation {
    /// PID at home.
    pub pid: i32,
    /// The process and its descendants, which would move together.
    #[serde(default)]
    pub pids: Vec<i32>,
    /// The node to which it would go.
    pub to: String,
    /// The reasons why it cannot move. Empty: it can.
    pub blockers: Vec<Blocker>,
    /// Advice on how to remove the blockers.
    #[serde(default)]
    pub next: String,
    /// Bytes that would travel before compression.
    pub predicted_bytes: u64,
    /// Predicted total time, milliseconds.
    pub predicted_ms: u64,
    /// Predicted freeze time, milliseconds.
    pub predicted_freeze_ms: u64,
}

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
    #[serde(default)]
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
    /// CPU time that the processes running there have used so far, ms. They are expected to need as much again.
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
    #[serde(with = "text_only")]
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
    /// The node that the process leaves.
    pub from: String,
    /// The node to which it goes.
    pub to: String,
    /// `preparing`, `pre-copy`, `freezing`, `copying`, `committing`, `post-copy` (the process runs at the target, and a
    /// part of its memory is still on its way), `done` or `failed`. `lost` is no migration: the process ended with the
    /// node on which it ran.
    pub phase: String,
    /// The origin of the move: `balancer`, `user`, `retreat`, `expel` or `placement`. `fault`: nobody did.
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

/// The answer to `mosctl why`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WhyReport {
    /// PID at home.
    pub pid: i32,
    /// `stay` or `move`.
    pub decision: String,
    /// The reason in words.
    pub reason: String,
    /// The node to which the process would go, or went.
    pub target: Option<String>,
    /// Every number that went into the decision.
    pub numbers: std::collections::BTreeMap<String, f64>,
    /// The nodes on which the process could be, the best first.
    pub candidates: Vec<WhyCandidate>,
    /// Milliseconds since the decision.
    pub age_ms: u64,
}

/// How a process would fare on a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WhyCandidate {
    /// The node.
    pub node: String,
    /// The CPU power that the process would get there; 1 is a CPU of the standard node.
    pub rate: f64,
    /// The cost of having it there, to itself and to the others, ms. The least is the best.
    pub cost_ms: f64,
}

/// The result of one check of `mosctl doctor`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DoctorCheck {
    /// The name of the check.
    pub name: String,
    /// `ok`, `degraded` or `missing`.
    pub status: String,
    /// The finding.
    pub found: String,
    /// Advice on what to do about it; empty if nothing.
    pub next: String,
}

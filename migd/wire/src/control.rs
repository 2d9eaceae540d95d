//! Messages between the daemon and its shepherds over the shepherd's control socket (a Unix stream socket at
//! which the shepherd listens), one JSON document a line.
//!
//! There are two kinds of shepherd, both started by the daemon as `migd shepherd home|host`:
//!
//! * the **home shepherd**, one per process that is away or about to leave: it traces the deputy, serves the
//!   home view, and is the arbiter of every move of that process;
//! * the **host shepherd**, one per guest: it builds the guest, serves its FUSE device, and carries what the
//!   guest needs from home.
//!
//! A home shepherd dials the target's daemon on its one port (see `cluster_key::preamble`). That daemon
//! hands the raw connection (as descriptor 4) to a new host shepherd, and the two shepherds speak mutually
//! authenticated TLS over it. The daemons are not in the data path, so that a restart of a daemon costs no
//! job.
//!
//! Shepherds outlive an upgrade too. So a daemon must understand the events of the release before, whose shepherds must
//! understand its orders: a new field has a default, and none is taken away.

use crate::folders::Folders;
use crate::session::{PulledFigures, RoundFigures};
use api::move_options::Manner;
use linux::as_user::UserIds;
use machine::cpu_limit::Elsewhere;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// An order of the daemon to a home shepherd.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "snake_case")]
pub enum HomeOrder {
    /// Move the process.
    Move {
        /// The daemon's number for this migration; comes back in every event about it.
        id: u64,
        /// The node to move to; absent: home.
        target: Option<TargetNode>,
        /// Do everything but commit.
        dry_run: bool,
        /// How the memory is moved.
        #[serde(default)]
        manner: Manner,
        /// Time after which the move is given up, and the process runs on where it was.
        timeout_ms: u64,
        /// An attempt before this one has failed with [`HomeEvent::MoveFailed::is_restless`].
        #[serde(default)]
        is_restless: bool,
        /// The daemon has just found that (`migration::preflight::Look::is_plain`).
        #[serde(default)]
        is_plain: bool,
        /// The other processes of the job.
        #[serde(default)]
        relatives: Vec<i32>,
        /// The number of the job.
        #[serde(default)]
        job: Option<u64>,
        /// The subtree is all of its job. This is found out only where there are shared folders.
        #[serde(default)]
        is_whole_job: bool,
        /// The job has come home for a new connection before.
        #[serde(default)]
        is_client: bool,
        /// A user has asked for the move, or it clears a node.
        #[serde(default)]
        is_asked_for: bool,
    },
    /// Call a migration off. If it is not committed, it fails, and the process runs on where it was.
    Cancel { id: u64 },
    /// Let go of a process that has come home, and end: another shepherd is to move the process, with its parent.
    LetGo,
    /// Set how long the guests wait for a silent home, and how far their changes may be ahead of it.
    Patience {
        ms: u64,
        write_lag_ms: Option<u64>,
        /// The job's first process, which ends with a lost one.
        first: Option<i32>,
    },
    /// Take checkpoints from now on.
    Plan {
        plan: Plan,
        /// Time until the first one, ms.
        due_in_ms: u64,
    },
    /// Take one checkpoint.
    Checkpoint {
        /// The daemon's number for it; comes back in [`HomeEvent::Checkpointed`].
        id: u64,
        /// Where it is to go.
        #[serde(rename = "shelf")]
        destination: Destination,
    },
    /// Keep the sandbox of the next move for another program of the job, when the process has ended there.
    #[serde(rename = "keep_house")]
    KeepSandbox {
        /// The name of the control socket meanwhile.
        socket: PathBuf,
        /// The job's first process, with whose end the sandbox ends too.
        first: i32,
    },
    /// Be the shepherd of another process. Only one with a vacant sandbox takes this order, and no other one.
    Adopt {
        pid: i32,
        /// The name that the daemon has given the control socket.
        control: PathBuf,
        /// Where the commit of a move is recorded.
        record: PathBuf,
    },
}

/// The regular checkpoints of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// When the job's first process began, in clock ticks. A restore may give its PID to another one at once.
    pub start_time: u64,
    /// Time from the end of one to the beginning of the next, ms.
    pub every_ms: u64,
    /// The job starts again from the last one when its guests are lost.
    pub restarts: bool,
    /// Where they go.
    #[serde(rename = "shelf")]
    pub destination: Destination,
}

/// The place of a series of checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The folder of the series.
    pub folder: PathBuf,
    pub job: String,
    /// How many checkpoints stay; absent: all.
    pub keep: Option<u32>,
    /// The user who has asked for them.
    pub owner: Owner,
    /// The job's standard streams.
    #[serde(default)]
    pub streams: checkpoint::image::streams::Streams,
    /// The job's own temporary folder, of which each checkpoint has a copy.
    #[serde(default)]
    pub scratch: Option<PathBuf>,
}

/// The user with whose rights checkpoints are written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

impl Owner {
    /// Runs `work` as this user.
    pub fn act<T: Send>(&self, work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
        UserIds { uid: self.uid, gid: self.gid }.act_in(&self.groups, work)
    }
}

/// A node that has agreed to take the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetNode {
    pub name: String,
    /// `IP:PORT` of the node's daemon.
    pub address: String,
    /// The session announced to that daemon, in hexadecimal (32 digits).
    pub token: String,
    /// The user numbers that the node has checked. Root's needs no check.
    #[serde(default)]
    pub users: Vec<u32>,
    /// Those of them that have no account there.
    #[serde(default)]
    pub strangers: Vec<u32>,
    /// The limits of the job's control groups, which have to hold there.
    #[serde(default)]
    pub limits: linux::control_groups::Limits,
}

/// An event that a home shepherd reports to the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum HomeEvent {
    /// The shepherd is ready for orders.
    Ready,
    /// A migration has entered a phase, or made progress in it.
    Progress {
        id: u64,
        /// `preparing`, `freezing`, `copying`, `committing`.
        phase: String,
        /// Memory bytes carried so far.
        bytes: u64,
        /// Bytes on the wire so far.
        wire_bytes: u64,
    },
    /// A migration is committed: the process runs at `node`.
    Moved {
        id: u64,
        /// The node where the process runs.
        node: String,
        figures: MoveFigures,
        /// The processes that moved together, by their PIDs at home, parents first.
        #[serde(default)]
        pids: Vec<i32>,
    },
    /// The process runs at the migration's target, and a part of its memory is still on its way.
    /// [`HomeEvent::Moved`] follows when all of it is there.
    Arrived { id: u64 },
    /// A migration has failed; the process runs where it was, unless the error says that it is gone.
    MoveFailed {
        id: u64,
        /// The reason, and what to do next.
        error: api::ApiError,
        /// The processes have changed just before the freeze. An order that says so does not fail for that.
        #[serde(default)]
        is_restless: bool,
    },
    /// The guest did something it can only do at home (fork, exec, a socket…) and waits for the
    /// daemon to order the way home.
    Retreat {
        /// The system call or condition, for `why` and the history.
        reason: String,
    },
    /// How a guest is doing, about once a second.
    GuestStat {
        /// PID at home.
        pid: i32,
        /// User and system CPU time that the guest has used where it runs, ms.
        cpu_ms: u64,
        rss_bytes: u64,
        /// The part of these that its parent has too.
        #[serde(default)]
        common_bytes: u64,
        /// The guest shares writable memory with another process.
        #[serde(default)]
        is_joined: bool,
        /// State of the guest: `R`, `S`, `T`, …
        state: char,
        /// Number of processes that want to run, those included that the guest has started on its host.
        #[serde(default)]
        runnable: u32,
        /// Calls that home has made for the guest since it came to its host.
        #[serde(default)]
        home_calls: u64,
        /// Bytes of these calls, in both directions.
        #[serde(default)]
        home_bytes: u64,
    },
    /// The guests have used more CPU time.
    Used {
        /// The time since the last such event, ms.
        cpu_ms: u64,
    },
    /// Processes are about to run at home again.
    UsedElsewhere {
        /// The CPU time that the kernel here has not counted, by PID.
        times: Vec<(i32, Elsewhere)>,
    },
    /// The host has fallen silent, or is heard again.
    CutOff {
        /// The guests are paused.
        is_cut_off: bool,
    },
    /// A checkpoint is on the disk, or has failed.
    Checkpointed {
        /// The daemon's number, if it has ordered this one.
        id: Option<u64>,
        /// The checkpoint, or the reason why there is none.
        result: Result<api::CheckpointInfo, String>,
    },
    /// Figures of all guests together, once a second. Counts begin anew on each host.
    Effort {
        /// The requests of the host's kernel for home's files.
        requests: u64,
        /// The calls that home has made.
        calls: u64,
        /// The bytes of these calls.
        bytes: u64,
        /// Number of threads that want to run.
        runnable: u32,
        /// The guests that read much from a pipe of another one.
        fed: Vec<i32>,
    },
    /// The guests were lost, and the job runs at home from its last checkpoint on.
    Restarted {
        /// Why they were lost.
        detail: String,
        /// The file that stands for the job's standard error from now on: device and inode.
        stderr: Option<(u64, u64)>,
        /// The job's old pipes, each with the pipe that replaces it.
        #[serde(default)]
        replaced: Vec<[(u64, u64); 2]>,
    },
    /// The process is home for good or has ended; the shepherd exits now.
    Gone {
        /// The fate of the process.
        how: Fate,
        detail: String,
    },
}

/// The fate of a process whose home shepherd has no more to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// The process is at home.
    Home,
    /// The process has ended by itself, or was killed.
    Exited,
    /// The node with its only copy was lost.
    Lost,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct MoveFigures {
    pub bytes: u64,
    pub wire_bytes: u64,
    pub pages: u64,
    pub rounds: u32,
    /// Time from the order until the move was complete, post-copy included, µs.
    pub total_us: u64,
    /// Time in which no thread of the process ran, µs.
    pub freeze_us: u64,
    /// The rounds of pre-copy. The last one took place in the freeze.
    #[serde(default)]
    pub round_list: Vec<RoundFigures>,
    /// Part of the freeze: until all threads were stopped, µs.
    #[serde(default)]
    pub stop_us: u64,
    /// Part of the freeze: reading and sending the state, and memory that no round had told, µs.
    #[serde(default)]
    pub state_us: u64,
    /// Part of the freeze: from the target's message that it is ready until the process ran, µs.
    #[serde(default)]
    pub commit_us: u64,
    /// Figures of post-copy, if pages came after the process ran at the target.
    #[serde(default)]
    pub post_copy: Option<PulledFigures>,
    /// The shared folders that the guests use without home.
    #[serde(default)]
    pub direct_folders: Folders,
    /// The other shared folders, each with the reason.
    #[serde(default)]
    pub through_home: Vec<String>,
}

/// An event that a host shepherd reports to the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum HostEvent {
    /// A guest arrives, or runs here.
    Guest {
        /// The guest's PID on its home node.
        home_pid: i32,
        home: String,
        /// The guest's PID on this node, once there is one.
        pid: Option<i32>,
        uid: u32,
        /// `arriving`, `running`.
        state: String,
        command: String,
        /// The other processes of the subtree: PID at home, PID here.
        #[serde(default)]
        others: Vec<(i32, i32)>,
    },
    /// The guest has left. The shepherd stays for a while, as the guest may come back.
    Left {
        /// Bytes of memory that are retained.
        bytes: u64,
    },
    /// The guest has left or ended; the shepherd exits now.
    Gone { detail: String },
}

/// An order of the daemon to a host shepherd.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "snake_case")]
pub enum HostOrder {
    /// Give back the memory of a guest that has gone home.
    GiveBack,
}

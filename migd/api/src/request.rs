//! The requests of the tools.

#[cfg(doc)]
use crate::Response;
use crate::move_options::Manner;
use serde::{Deserialize, Serialize};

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
    /// Give a detached job another home. Answered with [`Response::Rehomed`].
    Rehome {
        /// `job:NAME` or `job:NUMBER`.
        what: String,
        /// Node name, number, address or `best`.
        to: String,
    },
    /// Drain this node, and give its jobs other homes. Answered with [`Response::Rehomed`].
    Evacuate,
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
    /// [`Request::Jobs`], [`Request::History`], [`Request::Rehome`] or [`Request::Evacuate`].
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
    /// Lets other nodes take a job over if this one dies. It must be said again after a restart of the daemon.
    #[serde(rename = "bequeath")]
    AllowTakeover(TakeoverRecord),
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
    /// The job is detached, and has this number on any home: one of [`crate::jobs::DETACHED`].
    pub number: Option<u64>,
    /// The number of the job's own `$TMPDIR` ([`crate::jobs::scratch`]). A job that goes on from a checkpoint has an earlier job's.
    pub scratch: Option<u64>,
    /// Start on this node: a name, or `best`.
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
    /// The job goes on from a checkpoint.
    pub is_restore: bool,
    /// Longest freeze the balancer may cause, milliseconds.
    pub max_downtime_ms: Option<u64>,
    /// The command line, for display before the exec is seen.
    pub command: Vec<String>,
    /// The device and inode of the job's standard error. If a process of the job is lost, a message is written there.
    pub stderr: Option<(u64, u64)>,
    /// The devices and inodes of the job's standard input and output. Checkpoints recognize the streams by them.
    pub stdin_and_stdout: [Option<(u64, u64)>; 2],
    /// How long the job waits for a link that is cut, milliseconds; absent: as long as the node's setting says.
    pub patience_ms: Option<u64>,
    /// The job's regular checkpoints (`-A`).
    pub checkpoints: Option<Checkpointing>,
    /// The address of the local network that is the job's own. The caller has entered a new network namespace for it.
    pub address: Option<std::net::IpAddr>,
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
    /// No process beside the job uploads them or holds a lease for it, so they do not tie it to its home.
    #[serde(default)]
    pub is_portable: bool,
    /// The folder of their own, if they have got one at an earlier home.
    #[serde(default)]
    pub series: Option<std::path::PathBuf>,
}

/// The facts that another node needs to go on with the job.
#[derive(Clone, Serialize, Deserialize)]
pub struct TakeoverRecord {
    /// The job's first process, at its home.
    pub pid: i32,
    /// The folder or URL of its checkpoints.
    pub series: String,
    /// How long it runs without a renewal of its lease, milliseconds. 0: the job has ended, and the takeover record is void.
    pub lease_ms: u64,
    /// Time between two of its checkpoints, milliseconds.
    pub every_ms: u64,
    /// How many of them stay.
    pub keep: usize,
    /// The variables by which a bucket is reached. They are secret.
    pub environment: Vec<(String, String)>,
    /// The job's copy here is void. This node is a successor like any other.
    #[serde(default)]
    pub is_handed_on: bool,
}

impl std::fmt::Debug for TakeoverRecord {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("TakeoverRecord")
            .field("pid", &self.pid)
            .field("series", &self.series)
            .finish_non_exhaustive()
    }
}

/// A daemon's order to take a job over.
#[derive(Debug, Serialize, Deserialize)]
pub struct TakeoverOrder {
    /// The job's takeover record.
    pub record: TakeoverRecord,
    /// The job's user.
    pub uid: u32,
    /// The name of the daemon's node.
    pub node: String,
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

//! The accounts of jobs: the rows of `mosctl jobs`.

use serde::{Deserialize, Serialize};

/// The numbers of detached jobs. They are drawn at random, so that homes need not agree on them. Each home counts its other jobs.
pub const DETACHED: std::ops::Range<u64> = 100_000_000..1_000_000_000;

/// The folder that a detached job may have as its `$TMPDIR`. It goes along to each home.
pub fn scratch(number: u64) -> std::path::PathBuf {
    format!("/tmp/mosrun-{number}").into()
}

/// The number in such a path.
pub fn scratch_number(folder: &std::path::Path) -> Option<u64> {
    folder.to_str()?.strip_prefix("/tmp/mosrun-")?.parse().ok()
}

/// Whether the text behind `job:` means the same on all nodes: a name, or the number of a detached job.
pub fn is_known_everywhere(job: &str) -> bool {
    crate::is_job_name(job) || job.parse().is_ok_and(|number| DETACHED.contains(&number))
}

/// A job that has got another home.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NewHome {
    /// The job's name, or its number as text.
    pub job: String,
    /// The node that is its home now.
    pub home: String,
    /// For how long it has stood still, ms. Absent: a fault has kept that from being measured.
    pub freeze_ms: Option<f64>,
}

/// A job that runs or has ended.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobInfo {
    /// The job's number on its home node.
    pub id: u64,
    /// The job's name, or its number as text.
    pub job: String,
    /// Owner's user name.
    pub user: String,
    /// Owner's user id.
    pub uid: u32,
    /// Home node.
    pub home: String,
    /// PID of the job's first process.
    pub pid: i32,
    /// `running`, `done` (status 0), `failed` (another status), `killed` (by a signal), `lost` (with a node), or `ended`
    /// (the status is not known).
    pub state: String,
    /// The exit status of the first process as a shell tells it: 128+N after signal N. Absent: it is not known.
    pub status: Option<i32>,
    /// The signal that ended the first process, if one did.
    pub signal: Option<i32>,
    /// The start, Unix time in milliseconds.
    pub started_unix_ms: u64,
    /// The end of the last process, Unix time in milliseconds; 0: the job runs.
    pub ended_unix_ms: u64,
    /// CPU time of all processes on all nodes, milliseconds. The last second at home may be missing.
    pub cpu_ms: u64,
    /// The most resident memory that all processes had together, bytes. It is sampled each second.
    pub max_rss_bytes: u64,
    /// The nodes on which the job has run, home first.
    pub nodes: Vec<String>,
    /// Number of the job's moves.
    pub migrations: u32,
    /// The command line.
    pub command: String,
    /// The working directory at the start.
    pub cwd: String,
    /// The standard output at the start: a path at home, or `pipe:[N]` or `socket:[N]`.
    pub stdout: String,
    /// The standard error at the start, in the same form.
    pub stderr: String,
}

impl JobInfo {
    /// Removes what only the owner and root may read.
    pub fn hide(&mut self) {
        self.command = crate::program_of(&self.command).to_string();
        (self.cwd, self.stdout, self.stderr) = Default::default();
    }
}

/// The advice for an ordinary user who wants an address for a job.
pub const ADDRESS_AS_ROOT: &str = "have root start it for you: mosrun --address IP setpriv --reuid USER --regid GROUP --init-groups COMMAND";

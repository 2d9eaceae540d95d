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
mod error;
pub mod events;
pub mod files;
pub mod jobs;
mod limits;
pub mod move_options;
pub mod node_list;
pub mod quantity;
mod request;
mod response;
mod snapshot;
pub mod spelling;
pub mod traffic;

pub use error::{ApiError, Blocker, ErrorKind, error};
pub use limits::{MAX_COMMAND, MAX_PLACES, MAX_TEXT, is_job_name, program_of, shortened, shortened_command};
pub use request::{
    Checkpointing, JobSpec, MigrateRequest, NodeSwitch, Request, TakeoverOrder, TakeoverRecord,
};
pub use response::{CheckpointInfo, DoctorCheck, Explanation, Response, WhyCandidate, WhyReport};
pub use snapshot::{FreezeInfo, MigrationInfo, NodeInfo, PostCopyInfo, ProcessInfo, RoundInfo, Snapshot};

/// The daemon's socket, unless another one is named.
pub const DEFAULT_SOCKET: &str = "/run/migd/migd.sock";
/// The environment variable that names another socket.
pub const SOCKET_ENV: &str = "MIGD_SOCKET";
/// The usual folder for checkpoints, below a home directory.
pub const USUAL_CHECKPOINTS: &str = ".local/state/mos/checkpoints";
/// The exit status of a process that was lost with the node on which it ran (`EREMOTEIO`).
pub const LOST: u8 = 121;
/// Longest line either side accepts, bytes.
pub const MAX_LINE: usize = 4 << 20;

/// Another command of this installation: the one beside this program, or else the one in `PATH`.
pub fn beside(name: &str) -> std::path::PathBuf {
    let found = std::env::current_exe().ok().map(|ours| ours.with_file_name(name));
    found.filter(|path| path.exists()).unwrap_or_else(|| name.into())
}

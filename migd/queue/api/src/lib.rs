//! The batch queue's API. A command connects to the daemon of its own node, which names the caller by `SO_PEERCRED` and passes
//! the connection on: to the queue's server, or to the launcher of a node.
//!
//! A *job* is one submission. It has one *task*, or one for each index of its array. A task that runs has a *share* of each of its
//! nodes, and may start *steps* there, whose processes are *ranks*.

#![forbid(unsafe_code)]

pub mod client;
pub mod frame;
pub mod gpus;
mod indices;
mod job;
pub mod journal;
pub mod links;
mod listing;
pub mod pattern;
mod request;
pub mod services;
pub mod step;
mod text;
pub mod variables;

pub use indices::Indices;
pub use job::{
    Array, Condition, Dependency, Dialect, Launch, Memory, Placement, Program, Resources, Share, Spec,
    TaskId, Warning,
};
pub use listing::{
    Details, Entry, Exit, Filter, NodeEntry, Overview, QueueEntry, Reason, State, StepEntry, Sum, Tasks,
};
pub use request::{Action, Change, Opened, Opening, Outcome, Places, Request, Response, Restored, Target};
pub use text::Text;

/// The most bytes of a script.
pub const MAX_SCRIPT: usize = 4 << 20;
/// The most tasks of one array.
pub const MAX_ARRAY: u64 = 4_000_000;
/// The queue that exists without any settings.
pub const DEFAULT_QUEUE: &str = "main";

/// Sorts nodes by their names and numbers: `n2` comes before `n10`.
pub fn node_order(name: &str) -> (&str, usize, &str) {
    (name.trim_end_matches(char::is_numeric), name.len(), name)
}

//! The events of a node: the lines of `mosctl events`, and the input of the hook.

use crate::MigrationInfo;
use crate::jobs::JobInfo;
use serde::{Deserialize, Serialize};

/// One thing that has happened.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// The kind: `job_started`, `job_ended`, `job_signalled`, `moved`, `move_failed`, `process_lost`, `node_up`,
    /// `node_down` or `switch`. Later versions may add kinds.
    pub event: String,
    /// The time, Unix time in milliseconds.
    pub unix_ms: u64,
    /// The node that tells it.
    pub node: String,
    /// The event in one sentence. Every user may read it.
    pub text: String,
    /// The job, for `job_started` and `job_ended`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<JobInfo>,
    /// The move, for `moved`, `move_failed` and `process_lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationInfo>,
    /// The other node, for `node_up` and `node_down`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
}

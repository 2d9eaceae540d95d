//! The whole cluster, as one node gathers it from all homes.

use crate::Snapshot;
use crate::events::Event;
use serde::{Deserialize, Serialize};

/// The answer to [`crate::Request::Cluster`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Cluster {
    /// The nodes, and the processes and migrations of all homes. Each process is in it once.
    #[serde(flatten)]
    pub snapshot: Snapshot,
    /// The latest events of all nodes, newest first, each without its job or move.
    pub events: Vec<Event>,
    /// The nodes that are not down, and have not told their processes.
    pub unanswered: Vec<Unanswered>,
}

/// A node whose processes are missing from a list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unanswered {
    /// The node's name.
    pub node: String,
    /// The reason.
    pub why: String,
}

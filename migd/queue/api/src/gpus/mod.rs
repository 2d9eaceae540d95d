//! GPUs as the queue names, counts and reports them.
//!
//! They are the counted resource [`GPU`]. Unlike other counted resources, each has an identity, a type and a health.

mod needs;
mod selector;

pub use linux::gpus::GpuFault;
pub use needs::{Bundles, GpuConflict, GpuNeeds, Portion};
pub use selector::{GpuRuntime, GpuSelector};

use crate::{NodeEntry, TaskId};
use api::quantity::bytes_short;
use serde::{Deserialize, Serialize};

/// The name of GPUs among the counted resources.
pub const GPU: &str = "gpu";

/// One GPU or MIG instance of a node. The texts are empty if no driver reports them. This is stored as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuId {
    /// Its number on its node, from 0.
    pub number: u32,
    /// `GPU-…` or `MIG-…`.
    pub uuid: String,
    /// The type by which users ask for it: `h200`.
    pub kind: String,
    /// The driver's name for it: `NVIDIA H200`.
    pub model: String,
}

impl GpuId {
    /// Whether both name the same GPU of a node. Numbers can change when a daemon restarts, so UUIDs decide if both have one.
    pub fn is(&self, other: &GpuId) -> bool {
        if self.uuid.is_empty() || other.uuid.is_empty() {
            self.number == other.number
        } else {
            self.uuid == other.uuid
        }
    }

    /// Whether it is a MIG instance.
    pub fn is_instance(&self) -> bool {
        self.uuid.starts_with("MIG-")
    }
}

/// The state of one GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuEntry {
    /// Which one it is.
    pub id: GpuId,
    /// Why it is out of service.
    pub fault: Option<GpuFault>,
    /// Its used and its total memory, bytes.
    pub memory: Option<(u64, u64)>,
    /// The part of the last moment in which it computed.
    pub busy_percent: Option<u32>,
    /// The task that holds it.
    pub task: Option<TaskId>,
}

impl GpuEntry {
    /// The headings of a table of GPUs. Those that begin with a space are aligned to the right.
    pub const HEADINGS: [&str; 7] = ["NODE", " GPU", "TYPE", " USE", " MEMORY", "JOB", "HEALTH"];

    /// Its row in that table. Nothing is known of the present state of a GPU whose node is down.
    pub fn cells(&self, node: &NodeEntry) -> Vec<String> {
        let memory = |(used, total)| format!("{}/{}", bytes_short(used), bytes_short(total));
        let health = || self.fault.map_or("ok".into(), |fault| format!("out of service: {fault}"));
        let cells = [
            Some(node.name.clone()),
            Some(self.id.number.to_string()),
            Some(self.id.kind.clone()).filter(|kind| !kind.is_empty()),
            self.busy_percent.filter(|_| node.is_up).map(|percent| format!("{percent}%")),
            self.memory.filter(|_| node.is_up).map(memory),
            self.task.map(|task| task.to_string()),
            node.is_up.then(health),
        ];
        cells.into_iter().map(|cell| cell.unwrap_or("-".into())).collect()
    }
}

/// What a task has used of its GPUs. This is stored as JSON.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuUse {
    /// The time in which they computed for it, summed over the GPUs, ms.
    pub busy_ms: u64,
    /// The most memory that it has had on them together, bytes.
    pub peak_bytes: u64,
}

impl GpuUse {
    /// The use of this run and a later one.
    pub fn then(self, later: GpuUse) -> GpuUse {
        GpuUse { busy_ms: self.busy_ms + later.busy_ms, peak_bytes: self.peak_bytes.max(later.peak_bytes) }
    }

    /// The use on this node and on another one at the same time.
    pub fn beside(self, other: GpuUse) -> GpuUse {
        GpuUse { busy_ms: self.busy_ms + other.busy_ms, peak_bytes: self.peak_bytes + other.peak_bytes }
    }
}

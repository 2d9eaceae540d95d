//! The GPUs of this node: the daemon watches them, and tells its launcher with each pulse.

mod numbering;
mod watch;

pub use watch::GpuWatch;

use linux::control_groups::devices::CharDevice;
use linux::gpus::{Gpu, ProcessUse};
use queue_api::gpus::{GpuEntry, GpuId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The GPUs of a node, as they were seen last.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeGpus {
    /// All of them by their numbers, also those that the queue does not offer.
    pub all: BTreeMap<u32, Gpu>,
    /// No driver reports any. They are only a number in the settings, with the device files that NVIDIA's driver would give them.
    pub are_assumed: bool,
    /// The processes that use them.
    pub processes: Vec<ProcessUse>,
}

fn id_of(number: u32, gpu: &Gpu) -> GpuId {
    let kind = if gpu.model.is_empty() { String::new() } else { gpu.kind() };
    GpuId { number, uuid: gpu.uuid.clone(), kind, model: gpu.model.clone() }
}

impl NodeGpus {
    /// Those that the queue offers. `configured` is the setting `queue.resources.gpu`.
    pub fn offer(&self, configured: Option<u32>) -> Vec<GpuEntry> {
        let entry = |(number, gpu): (&u32, &Gpu)| GpuEntry {
            id: id_of(*number, gpu),
            fault: gpu.fault,
            memory: gpu.memory.map(|memory| (memory.used_bytes, memory.total_bytes)),
            busy_percent: gpu.busy_percent,
            task: None,
        };
        self.all.range(..configured.unwrap_or(u32::MAX)).map(entry).collect()
    }

    /// The GPU that a share names.
    pub fn find(&self, id: &GpuId) -> Option<&Gpu> {
        let is_it = |(number, gpu): &(&u32, &Gpu)| {
            id.is(&GpuId { number: **number, uuid: gpu.uuid.clone(), ..GpuId::default() })
        };
        self.all.iter().find(is_it).map(|(_, gpu)| gpu)
    }

    /// The device files of all GPUs.
    pub fn files(&self) -> impl Iterator<Item = CharDevice> {
        self.all.values().flat_map(|gpu| &gpu.files).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_found_by_its_uuid_even_if_its_number_has_changed() {
        let all =
            (0..).zip(["GPU-a", "GPU-b", "GPU-c"].map(|uuid| Gpu { uuid: uuid.into(), ..Gpu::default() }));
        let node = NodeGpus { all: all.collect(), ..NodeGpus::default() };
        let find = |number, uuid: &str| {
            Some(&*node.find(&GpuId { number, uuid: uuid.into(), ..GpuId::default() })?.uuid)
        };
        assert_eq!([find(0, "GPU-b"), find(2, ""), find(0, "GPU-x")], [Some("GPU-b"), Some("GPU-c"), None]);
        assert_eq!([None, Some(2)].map(|configured| node.offer(configured).len()), [3, 2]);
    }
}

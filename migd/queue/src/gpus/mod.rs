//! The GPUs of this node: the daemon watches them, and tells its launcher with each pulse.

mod numbering;
mod watch;

pub use watch::GpuWatch;

use linux::control_groups::devices::CharDevice;
use linux::gpus::{Gpu, ProcessUse};
use queue_api::gpus::{GpuEntry, GpuId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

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

    /// The device files that a job with these GPUs must not open. MIG instances of one GPU have a file in common.
    pub fn foreign_files(&self, own: &[GpuId]) -> BTreeSet<CharDevice> {
        let own = Vec::from_iter(own.iter().filter_map(|id| self.find(id)).flat_map(|gpu| &gpu.files));
        self.all.values().flat_map(|gpu| &gpu.files).filter(|file| !own.contains(file)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mig_instance_keeps_the_file_of_its_gpu_and_loses_those_of_its_siblings() {
        let file = |minor| CharDevice { major: 1, minor };
        let gpu = |uuid: &str, minors: &[u32]| Gpu {
            uuid: uuid.into(),
            files: minors.iter().copied().map(file).collect(),
            ..Gpu::default()
        };
        let all = (0..).zip([gpu("MIG-a", &[0, 10]), gpu("MIG-b", &[0, 11]), gpu("GPU-c", &[1])]).collect();
        let node = NodeGpus { all, ..NodeGpus::default() };
        let offered = node.offer(Some(2));
        assert_eq!(offered.len(), 2);
        assert_eq!(node.foreign_files(&[offered[1].id.clone()]), [1, 10].map(file).into());
        assert_eq!(node.foreign_files(&[]), [0, 1, 10, 11].map(file).into());
    }
}

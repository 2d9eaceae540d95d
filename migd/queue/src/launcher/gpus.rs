//! The GPUs of one run on this node: its access to them, their names for its programs, and what it uses of them.

use super::group::{Group, Groups};
use crate::gpus::NodeGpus;
use linux::control_groups::devices::CharDevice;
use linux::gpus::{Gpu, GpuClass};
use queue_api::gpus::{GpuId, GpuRuntime, GpuSelector, GpuUse};
use queue_api::services::Check;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The longest time for which one sample counts. The daemon sends none while it restarts.
const LONGEST_SAMPLE: Duration = Duration::from_secs(5);

/// A share names a GPU that the node does not have.
#[derive(Debug, thiserror::Error)]
#[error("it has no GPU {} {}", .0.number, .0.uuid)]
pub struct UnknownGpu(GpuId);

/// The GPUs that a run holds.
pub struct RunGpus {
    own: Vec<GpuId>,
    /// The device files of `own`. MIG instances of one GPU have a file in common.
    own_files: BTreeSet<CharDevice>,
    /// Those of all GPUs that the node has had during the run. A daemon that restarts while the driver hangs knows of none.
    known_files: BTreeSet<CharDevice>,
    /// Its processes can open no others. This is false where the kernel refuses the filter.
    is_confined: bool,
    used: GpuUse,
    sampled: Instant,
}

impl RunGpus {
    /// Confines a new run to these GPUs.
    pub fn new(own: &[GpuId], node: &NodeGpus, group: &Group) -> Result<RunGpus, UnknownGpu> {
        let mut gpus = RunGpus {
            own: Vec::new(),
            own_files: BTreeSet::new(),
            known_files: BTreeSet::new(),
            is_confined: true,
            used: GpuUse::default(),
            sampled: Instant::now(),
        };
        gpus.assign(own, node, group).map(|()| gpus)
    }

    /// Replaces the run's GPUs. Its processes keep the device files that they have open.
    pub fn assign(&mut self, own: &[GpuId], node: &NodeGpus, group: &Group) -> Result<(), UnknownGpu> {
        let found = own.iter().map(|id| node.find(id).ok_or_else(|| UnknownGpu(id.clone())));
        let found = found.collect::<Result<Vec<_>, _>>()?;
        self.own_files = found.iter().flat_map(|gpu| &gpu.files).copied().collect();
        self.own = own.into();
        self.confine(node, group);
        Ok(())
    }

    /// Denies all other GPUs of the node, among them any that have appeared since the last call.
    pub fn confine(&mut self, node: &NodeGpus, group: &Group) {
        self.known_files.extend(node.files());
        let denied = group.deny_devices(&(&self.known_files - &self.own_files));
        if let Err(error) = &denied
            && self.is_confined
        {
            tracing::warn!(%error, "a job can open GPUs that are not its own");
        }
        self.is_confined = denied.is_ok();
    }

    /// Whether the run's variables stay true if it gets other GPUs.
    pub fn can_be_exchanged(&self) -> bool {
        self.own.is_empty() || self.is_confined
    }

    /// All memory of its GPUs, bytes.
    pub fn capacity(&self, node: &NodeGpus) -> u64 {
        self.own.iter().filter_map(|id| node.find(id)?.memory).map(|memory| memory.total_bytes).sum()
    }

    /// How the run's programs name its GPUs. Absent: the node has none.
    pub fn selector(&self, node: &NodeGpus) -> Option<GpuSelector> {
        let is_amd = node.all.values().next()?.class == GpuClass::Amd;
        let runtime = if is_amd { GpuRuntime::Rocm } else { GpuRuntime::Cuda };
        // A runtime numbers only the GPUs that a process can open. It gives no number to a MIG instance.
        let is_relative = self.is_confined && !node.are_assumed && !self.own.iter().any(GpuId::is_instance);
        let name = |(place, id): (usize, &GpuId)| match id.uuid.as_str() {
            _ if is_relative => place.to_string(),
            "" => id.number.to_string(),
            uuid => uuid.into(),
        };
        Some(GpuSelector { runtime, names: self.own.iter().enumerate().map(name).collect() })
    }

    /// Adds the time since the last sample to the run's use.
    pub fn sample(&mut self, node: &NodeGpus, group: &Group) {
        let elapsed = std::mem::replace(&mut self.sampled, Instant::now()).elapsed().min(LONGEST_SAMPLE);
        if self.own.is_empty() {
            return;
        }
        let members = group.members();
        let samples = self.own.iter().filter_map(|id| node.find(id)).map(|gpu| use_of(gpu, node, &members));
        let (percent, bytes) = samples.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
        let busy_ms = elapsed.as_millis() as u64 * u64::from(percent) / 100;
        self.used = self.used.then(GpuUse { busy_ms, peak_bytes: bytes });
    }

    pub fn used(&self) -> GpuUse {
        self.used
    }
}

/// The control group of the commands that check a service's copy. They are no part of its run, and get no GPU either.
#[derive(Default)]
pub struct CheckGroup(Option<Group>);

impl CheckGroup {
    /// The group, which denies all GPUs of the node. Absent: the check needs none, or it cannot be made.
    pub fn confined(&mut self, check: &Check, groups: &Groups, node: &NodeGpus) -> Option<&Group> {
        if self.0.is_none() && matches!(check, Check::Command(_)) && !node.all.is_empty() {
            self.0 = groups.take(None).ok();
        }
        // If the kernel refuses the filter, the copy's own run has logged that.
        self.0.as_ref().filter(|group| group.deny_devices(&node.files().collect()).is_ok())
    }
}

/// The percentage of a GPU's time and the bytes of its memory that these processes use.
fn use_of(gpu: &Gpu, node: &NodeGpus, members: &[i32]) -> (u32, u64) {
    let whole_percent = gpu.busy_percent.unwrap_or(0);
    if gpu.class == GpuClass::Amd {
        return (whole_percent, gpu.memory.map_or(0, |memory| memory.used_bytes));
    }
    let own = node.processes.iter().filter(|it| it.uuid == gpu.uuid && members.contains(&it.pid));
    let percent: u32 = own.clone().map(|process| process.busy_percent.unwrap_or(whole_percent)).sum();
    (percent.min(100), own.map(|process| process.bytes).sum())
}

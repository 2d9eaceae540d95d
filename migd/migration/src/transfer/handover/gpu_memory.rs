//! Sends the GPU memory of a job that gets another home (docs/internals/gpus.md).
//!
//! The driver can copy GPU memory only while the job stands still, but it does so much faster than a network. So the job stands twice:
//! once for a copy that the rounds send while it runs, and once at the end, when only the differences to that copy are sent.

use crate::transfer::source::precopy::PreCopy;
use checkpoint::gpu::{Digests, GpuError, Gpus};
use std::collections::BTreeMap;
use std::time::Duration;

/// Less GPU memory than this is sent in the freeze, as that takes less time than a further pause, bytes.
const WORTH_A_PAUSE: u64 = 1 << 30;
/// The slowest rate at which a machine is expected to provide memory and fill it from a GPU, bytes a second.
const SLOWEST_COPY: u64 = 128 << 20;

/// The time for which the driver's calls may keep an end from answering.
pub fn time_for(gpus: &Gpus) -> Duration {
    if gpus.is_empty() { Duration::ZERO } else { Duration::from_secs(60 + gpus.bytes() / SLOWEST_COPY) }
}

/// Reserves the staging areas, and makes the first copy in them if that pays. Returns whether it has.
pub fn stage_ahead(gpus: &mut Gpus, root: i32) -> Result<bool, GpuError> {
    gpus.reserve()?;
    let pays = gpus.bytes() >= WORTH_A_PAUSE;
    if pays {
        let frozen = gpus.freeze(root)?;
        gpus.thaw(frozen)?;
    }
    Ok(pays)
}

/// What the new home has of the staging areas, by the PIDs of their processes.
#[derive(Default)]
pub struct GpuMemory(BTreeMap<i32, Digests>);

impl GpuMemory {
    /// Makes the next round send the parts of the staging areas that the new home lacks.
    pub fn report(&mut self, gpus: &Gpus, memory: &mut PreCopy) -> Result<(), GpuError> {
        for area in gpus.areas() {
            let changes = self.0.entry(area.pid).or_default().update(area.pid, area.staged_bytes)?;
            memory.report_changes(area.pid, area.mapping, changes);
        }
        Ok(())
    }
}

//! Makes the task that retains the memory of a guest, and takes that memory up when the guest returns.

use super::Incoming;
use crate::host::moves::retained::RetainedMemory;
use crate::sandbox::Sandbox;
use crate::transfer::target::arrivals::MemoryChange;
use anyhow::{Context, bail};
use checkpoint::image::Vma;
use checkpoint::restore::memory_holder::MemoryHolder;
use checkpoint::restore::prefill::{self, Prefill};
use checkpoint::tracee::Tracee;
use parking_lot::Mutex;
use std::sync::Arc;
use wire::sandbox::ProcessIds;

impl Incoming {
    /// Makes the task that holds the memory of a guest after it has gone, at the end of the guest's first round.
    pub fn keep(&mut self, sandbox: &mut Sandbox, pid: i32, told: &MemoryChange, holder_pid: i32) {
        let wanted = self.memory.arms && self.memory_holder.is_none() && self.tasks.pids.len() == 1;
        if !wanted || !matches!(told, MemoryChange::End(_)) {
            return;
        }
        let Some(tracee) = self.tasks.tracees.get_mut(&pid) else { return };
        match MemoryHolder::of(tracee, holder_pid) {
            Ok(memory_holder) => {
                if let Err(error) = sandbox.reaps(memory_holder.pid(), holder_pid) {
                    tracing::debug!(%error, "the guests see who keeps their memory");
                }
                self.memory_holder = Some(memory_holder);
            }
            Err(error) => tracing::debug!(%error, "a guest's memory goes with it"),
        }
    }

    /// Rebuilds a returning guest's task from the memory that is here.
    pub fn take_up(
        &mut self,
        sandbox: &mut Sandbox,
        kept: RetainedMemory,
        announced: &[ProcessIds],
    ) -> anyhow::Result<()> {
        let RetainedMemory { mut memory_holder, inside, mm, .. } = kept;
        if announced.iter().map(|ids| ids.pid).ne([inside]) {
            bail!("others come than the one whose memory is here");
        }
        let mut tracee = memory_holder.revive(inside).context("making its process")?;
        prefill::unmap_others(&mut tracee, &mm).context("unmapping its files")?;
        sandbox.adopt(inside, tracee.pid()).context("telling its parent")?;
        let (call, group) = match announced {
            [ids] if ids.sid == ids.pid => (libc::SYS_setsid, 0),
            _ => (libc::SYS_setpgid, announced.first().map_or(0, |ids| ids.pgid)),
        };
        // If the task cannot join its group, home is asked about the group.
        let _ = tracee.syscall(0, call, [0, group as u64, 0, 0, 0, 0]).context("joining its group")?;
        self.tasks.pids.insert(inside, tracee.pid());
        self.tasks.tracees.insert(inside, tracee);
        self.memory.prefills.insert(inside, Arc::new(Mutex::new(Prefill::of_kept(&mm, self.memory.arms))));
        self.memory_holder = Some(memory_holder);
        (self.is_back, self.announced) = (true, announced.to_vec());
        Ok(())
    }
}

/// Moves the stub to where the process has nothing, as the stub was placed before the mappings were known.
/// Returns whether the stub was in the way.
pub fn make_way(tracee: &mut Tracee, vmas: &[Vma]) -> anyhow::Result<bool> {
    let wanted: Vec<(u64, u64)> = vmas.iter().map(|vma| (vma.start, vma.end)).collect();
    tracee.make_way(&wanted).context("moving the stub")
}

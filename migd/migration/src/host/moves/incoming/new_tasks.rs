//! The tasks of a sandbox in which memory is placed ahead.

use super::file_sources::ByPath;
use crate::error::MoveError;
use crate::transfer::target::{Act, Tasks};
use anyhow::Context;
use checkpoint::deputy::refork::Fork;
use checkpoint::image::Vma;
use checkpoint::tracee::Tracee;
use machine::process;
use std::collections::btree_map::{BTreeMap, Entry};

/// Tasks of the sandbox that are to become guests.
pub struct NewTasks {
    pub files: ByPath,
    /// PIDs on this node of the tasks that are there, by their PIDs at home.
    pub pids: BTreeMap<i32, i32>,
    /// The tasks that are stopped in their stubs, by their PIDs at home.
    pub tracees: BTreeMap<i32, Tracee>,
}

impl NewTasks {
    /// The task of a process, stopped in its stub. A new stub lies outside of the ranges in `avoid`.
    pub fn traced(
        &mut self,
        pid: i32,
        avoid: impl Iterator<Item = (u64, u64)>,
    ) -> Result<&mut Tracee, MoveError> {
        match self.tracees.entry(pid) {
            Entry::Occupied(there) => Ok(there.into_mut()),
            Entry::Vacant(place) => {
                let unknown = || MoveError::Failed("memory of a process that is not there".into());
                let outside = *self.pids.get(&pid).ok_or_else(unknown)?;
                Ok(place.insert(adopt(outside, &avoid.collect::<Vec<_>>()).map_err(MoveError::failed)?))
            }
        }
    }
}

impl Drop for NewTasks {
    fn drop(&mut self) {
        for tracee in std::mem::take(&mut self.tracees).into_values() {
            tracee.into_tids();
        }
    }
}

impl Tasks for NewTasks {
    fn has_ended(&self, _: i32) -> Result<bool, MoveError> {
        Ok(false)
    }

    fn in_stub(&mut self, pid: i32, vmas: &[Vma], act: &mut Act<'_>) -> Result<(), MoveError> {
        let mut files = self.files.clone();
        act(self.traced(pid, vmas.iter().map(|vma| (vma.start, vma.end)))?, &mut files)
            .map_err(MoveError::failed)
    }

    fn parent(&self, pid: i32) -> Option<i32> {
        let above = process::parent(*self.pids.get(&pid)?)?;
        self.pids.iter().find(|(_, outside)| **outside == above).map(|(inside, _)| *inside)
    }

    fn refork(&mut self, pid: i32, parent: i32, vmas: &[Vma]) -> Result<bool, MoveError> {
        self.in_stub(pid, vmas, &mut |_, _| Ok(()))?;
        let unknown = || MoveError::Failed("a process has no task".into());
        let old = self.tracees.remove(&pid).ok_or_else(unknown)?;
        let parent = self.tracees.get_mut(&parent).ok_or_else(unknown)?;
        let Some(fork) = Fork::prepare(parent, &old) else {
            self.tracees.insert(pid, old);
            return Ok(false);
        };
        let mut new = fork.replace(parent, old, &mut Vec::new())?;
        // All tasks wait for their orders in the same way, each on its own socket.
        new.thaw_like(parent);
        let with_parent = [libc::PR_SET_PDEATHSIG as u64, libc::SIGKILL as u64, 0, 0, 0, 0];
        new.must(0, "PR_SET_PDEATHSIG", libc::SYS_prctl, with_parent)?;
        self.pids.insert(pid, new.pid());
        self.tracees.insert(pid, new);
        Ok(true)
    }
}

/// Traces a task, so that memory can be placed in it.
fn adopt(outside: i32, avoid: &[(u64, u64)]) -> anyhow::Result<Tracee> {
    let mut tracee = Tracee::freeze(outside).context("adopting the guest's process")?;
    tracee.install_stub(avoid).context("mapping the stub")?;
    Ok(tracee)
}

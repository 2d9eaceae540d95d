//! Work that a target does while the source reads the state of a single process.
//!
//! Most of this work needs no word from the source: the task stops being a program of the house, becomes a
//! child of its PID 1, and gets the filter. Both nodes work at the same time, which shortens the freeze.

use super::files::{Program, enter_directory};
use super::receive::{Coming, outlive_parent};
use super::retained_memory::make_way;
use crate::sandbox::GuestHouse;
use crate::syscalls;
use anyhow::{Context, bail};
use checkpoint::image::ProcessImage;
use checkpoint::restore::prefill;
use checkpoint::tracee::Tracee;

/// Makes the task a child of PID 1 for good, under the PID that it has in the house.
fn settle_in(house: &mut GuestHouse, tracee: &mut Tracee, inside: i32) -> anyhow::Result<()> {
    outlive_parent(tracee)?;
    house.adopt(inside, tracee.pid()).context("telling its parent")
}

impl Coming {
    /// Readies the task of a single process that was frozen at its source and has no children. `stays`: the process
    /// works in the directory that it had when home was last asked.
    pub(super) fn make_stand(&mut self, house: &mut GuestHouse, stays: bool) -> anyhow::Result<()> {
        let root = self.root;
        let (Some((&pid, tracee)), 1) = (self.tasks.tracees.iter_mut().next(), self.tasks.pids.len()) else {
            bail!("it does not come alone");
        };
        let prefill = self.memory.prefills.get(&pid).context("nothing has come of its memory")?;
        if self.standing.is_some() {
            bail!("it stands twice");
        }
        if !self.is_back {
            settle_in(house, tracee, pid)?;
        }
        let prefill = prefill::lock(prefill);
        make_way(tracee, prefill.wanted())?;
        prefill.unmap_own(tracee).context("unmapping its own program")?;
        drop(prefill);
        self.opened.set_program(tracee)?;
        self.directory = match self.directory.filter(|_| stays) {
            Some(entered) => Some(entered),
            None => Some(enter_directory(tracee, pid, &self.token)?),
        };
        let makes_children = !self.may_lack.contains(&pid);
        let listener = syscalls::install(tracee, &root, makes_children);
        self.standing = Some(listener.context("installing the filter")?);
        Ok(())
    }

    /// Gives the task of a process that comes alone everything but its memory and its state. Returns how far
    /// it has its program.
    pub(super) fn complete_alone(
        &mut self,
        house: &mut GuestHouse,
        tracee: &mut Tracee,
        image: &ProcessImage,
    ) -> anyhow::Result<Program> {
        let has_moved = make_way(tracee, &image.mm.vmas)?;
        if self.standing.is_none() && !self.is_back {
            settle_in(house, tracee, image.pid)?;
        }
        if self.standing.is_some() && has_moved {
            // The filter lets calls through only from where the stub was.
            tracee.suspend_filters().context("suspending the filter")?;
        }
        std::mem::take(&mut self.opened).complete(
            house,
            tracee,
            &image.files,
            image.creds.owner(),
            &image.mm.exe,
        )
    }
}

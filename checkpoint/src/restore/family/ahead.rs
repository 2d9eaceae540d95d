//! Tasks that are made before the image of their processes, so that memory can be placed in them while the originals run.

use super::create_children::forget_signals;
use super::{Family, Hooks, Member, Memory, end};
use crate::image::shares::SharesImage;
use crate::image::{ProcessImage, Vma};
use crate::restore::prefill::Prefill;
use crate::restore::{Rebuild, RebuildOptions, RestoreError, program_of};
use crate::tracee::{Call, NewChild, Tracee};
use std::collections::{BTreeMap, BTreeSet};

/// Empty tasks in their stubs, all in the session of the first one. Dropped, they are ended.
pub struct Tasks {
    /// Each task with its parent's PID, parents first. The first one has 0 for that.
    all: Vec<(i32, Tracee)>,
}

/// The PIDs of the processes that fit the tasks which were made for them. `made`: the PIDs of these, each with its parent's. The other
/// processes get new tasks, and so all of their memory has to be in the image.
pub fn fitting(made: &[(i32, i32)], images: &[ProcessImage]) -> BTreeSet<i32> {
    let mut fitting = BTreeSet::from_iter(images.first().map(|root| root.pid));
    for image in images.iter().skip(1) {
        let has_leader = |one: &ProcessImage| one.pid == image.ppid && one.threads[0].apart.ended.is_none();
        let is_plain_fork = image.exit_signal == libc::SIGCHLD
            && image.shares == SharesImage::default()
            && image.parent_tid == image.ppid
            && image.sid == images[0].sid
            && images.iter().any(has_leader);
        if is_plain_fork && made.contains(&(image.pid, image.ppid)) && fitting.contains(&image.ppid) {
            fitting.insert(image.pid);
        }
    }
    fitting
}

impl Tasks {
    /// Begins with the root, which has no descriptors.
    pub(in crate::restore) fn of(root: Tracee) -> Result<Tasks, RestoreError> {
        let mut tasks = Tasks { all: vec![(0, root)] };
        let root = &mut tasks.all[0].1;
        root.end_with_tracer()?;
        root.install_stub(&[])?;
        // See `Family::of`.
        let mut action = [0; 32];
        action[8] = libc::SA_NOCLDSTOP as u8;
        let args = [libc::SIGCHLD as u64, 0, 0, 8, 0, 0];
        root.must_all(0, &[Call::must("setting an action", libc::SYS_rt_sigaction, args).input(1, &action)])?;
        Prefill::default().unmap_own(root).map(|()| tasks)
    }

    /// The PIDs of the tasks, each with its parent's.
    pub fn made(&self) -> Vec<(i32, i32)> {
        self.all.iter().map(|(parent, task)| (task.pid(), *parent)).collect()
    }

    fn get(&mut self, pid: i32) -> Result<&mut Tracee, RestoreError> {
        let found = self.all.iter_mut().map(|(_, task)| task).find(|task| task.pid() == pid);
        found.ok_or_else(|| RestoreError::Unfit(format!("process {pid} has no task")))
    }

    /// The task of a process, with its stub outside of these mappings.
    pub fn beside(&mut self, pid: i32, vmas: &[Vma]) -> Result<&mut Tracee, RestoreError> {
        let task = self.get(pid)?;
        task.make_way(&Vec::from_iter(vmas.iter().map(|vma| (vma.start, vma.end))))?;
        Ok(task)
    }

    /// Makes a task as a fork of its parent's.
    pub fn fork(&mut self, pid: i32, parent: i32) -> Result<(), RestoreError> {
        let child =
            self.get(parent)?.make_child(0, NewChild { pid, flags: 0, exit_signal: libc::SIGCHLD })?;
        self.all.push((parent, child));
        Ok(())
    }

    /// Ends a task that has no children. Its parent keeps no trace of it.
    pub fn remove(&mut self, pid: i32) -> Result<(), RestoreError> {
        let Some((parent, task)) = self.all.extract_if(1.., |(_, task)| task.pid() == pid).next() else {
            return Ok(());
        };
        end(vec![task]);
        let parent = self.get(parent)?;
        parent.must(
            0,
            "waiting for a child",
            libc::SYS_wait4,
            [pid as u64, 0, libc::__WALL as u64, 0, 0, 0],
        )?;
        forget_signals(parent, 1 << (libc::SIGCHLD - 1))
    }

    /// Ends the tasks that do not fit these processes, and moves the stubs of the others out of their way.
    pub(in crate::restore) fn fit(&mut self, images: &[ProcessImage]) -> Result<(), RestoreError> {
        let (made, all) = (self.made(), images.iter().flat_map(|image| &image.mm.vmas));
        let (fitting, wanted) = (fitting(&made, images), Vec::from_iter(all.map(|vma| (vma.start, vma.end))));
        made.iter()
            .rev()
            .filter(|(pid, _)| !fitting.contains(pid))
            .try_for_each(|(pid, _)| self.remove(*pid))?;
        Ok(self.all.iter_mut().try_for_each(|(_, task)| task.make_way(&wanted).map(drop))?)
    }

    /// Makes the tasks members of a family. `prefills`: the memory that was placed in them, by their PIDs.
    pub(in crate::restore) fn into_family<'a>(
        mut self,
        mut prefills: BTreeMap<i32, Prefill>,
        images: &'a [ProcessImage],
        options: [RebuildOptions; 2],
    ) -> Result<Family<'a>, RestoreError> {
        let mut family = Family::of(images, self.all.remove(0).1, options)?;
        for (_, tracee) in std::mem::take(&mut self.all) {
            let who = family.place_of(tracee.pid()).ok_or_else(|| RestoreError::inconsistent("its PIDs"))?;
            family.members[who] = Some(Member { tracee, filled: None, born: None });
        }
        for member in family.members.iter_mut().flatten() {
            let pid = member.tracee.pid();
            member.born = Some(Memory::Anothers);
            family.prefills.insert(pid, prefills.remove(&pid).unwrap_or_default());
        }
        Ok(family)
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        end(std::mem::take(&mut self.all).into_iter().map(|(_, task)| task).collect());
    }
}

/// Begins the rebuild of a task that was made ahead.
pub(super) fn begin<'a>(
    tracee: &'a mut Tracee,
    image: &'a ProcessImage,
    prefill: Prefill,
    hooks: &mut dyn Hooks,
    options: RebuildOptions,
) -> Result<Rebuild<'a>, RestoreError> {
    if image.sid == image.pid {
        hooks.session_made(image.sid, tracee)?;
    }
    let mut rebuild = Rebuild::begin_prefilled(tracee, image, prefill, hooks, options)?;
    rebuild.filled.program = program_of(image, hooks)?;
    Ok(rebuild)
}

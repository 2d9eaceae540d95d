//! Work that a target does while the source reads the state of frozen processes, or before a steady family is frozen.
//!
//! If the processes are those that were announced, their tasks need not make any others. They stop being programs of
//! the sandbox, and get their programs and filters. Both nodes work at the same time, which shortens the freeze.
//!
//! A task at the target keeps its own program until the freeze, as it may have to make children that were forked meanwhile.
//! Giving that up, and getting its program and its filter, takes 2 to 3 ms a task. On the way to a host, a family of
//! three or more has this done before the freeze if no process came or went during the rounds. If one does in the last
//! milliseconds, the family is thawed at once, and the daemon begins the move anew without relying on it.

use super::Incoming;
use super::file_sources::WithProgram;
use super::files::{Opened, Program, enter_directory};
use super::kept::make_way;
use crate::sandbox::{self, Sandbox};
use crate::syscalls::install;
use anyhow::{Context, bail};
use checkpoint::image::ProcessImage;
use checkpoint::restore::prefill::Prefill;
use checkpoint::tracee::{SameCpu, Tracee};
use parking_lot::Mutex;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use wire::rounds::Outline;
use wire::sandbox::ProcessIds;

/// The parts that a task has before the state of its process comes.
#[derive(Default)]
pub struct PreparedTask {
    pub opened: Opened,
    /// Whether the task is in its working directory already; `None`: home has not been asked.
    pub directory: Option<bool>,
    /// The listener of the task's filter.
    pub listener: Option<OwnedFd>,
}

impl PreparedTask {
    /// Notes whether a new task is in the directory that its process still works in. It has stayed in the root if it
    /// could not enter that.
    fn note_directory(&mut self, task: i32) {
        let has_entered = linux::proc::link(task, "cwd").is_ok_and(|directory| directory != b"/");
        self.directory = has_entered.then_some(true);
    }
}

/// Keeps a task in the sandbox for good, under the PID that it has there.
fn settle_in(sandbox: &mut Sandbox, tracee: &mut Tracee, inside: i32, is_top: bool) -> anyhow::Result<()> {
    outlive_parent(tracee)?;
    if is_top {
        sandbox.adopt(inside, tracee.pid()).context("telling its parent")?;
    }
    Ok(())
}

impl Incoming {
    /// Readies the tasks of processes that will come as they were announced. `stays`: the processes work in the directories
    /// that they had when home was last asked.
    pub fn prepare_tasks(&mut self, sandbox: &mut Sandbox, stays: bool) -> anyhow::Result<()> {
        if std::mem::replace(&mut self.as_announced, true) {
            bail!("the processes were frozen twice");
        }
        let announced = self.announced.clone();
        let ids_of = |pid: i32| announced.iter().find(|ids| ids.pid == pid).copied();
        let mut tasks: Vec<(ProcessIds, &mut Tracee)> =
            self.tasks.tracees.iter_mut().filter_map(|(&pid, tracee)| Some((ids_of(pid)?, tracee))).collect();
        if tasks.len() != announced.len() {
            bail!("no memory has come of some processes");
        }
        // The filter depends on the groups. One whose number cannot be had here goes to its first member.
        tasks.sort_by_cached_key(|(ids, _)| announced.iter().position(|other| other == ids));
        sandbox::join_groups(&mut tasks);
        for (ids, tracee) in tasks {
            if !self.is_back {
                settle_in(sandbox, tracee, ids.pid, ids.ppid == 0)?;
            }
            if let Some(prefill) = self.memory.prefills.get(&ids.pid).map(|it| it.lock()) {
                make_way(tracee, prefill.wanted())?;
                prefill.unmap_own(tracee).context("unmapping its own program")?;
            }
            let prepared = self.prepared.entry(ids.pid).or_default();
            prepared.opened.set_program(tracee)?;
            prepared.directory = match prepared.directory.filter(|_| stays) {
                Some(entered) => Some(entered),
                // A process that still runs may leave its directory just now. The task then tries again in the freeze.
                None => enter_directory(tracee, ids.pid, &self.token).ok(),
            };
            let at_home = if ids.ppid == 0 { ProcessIds { ppid: self.root.ppid, ..ids } } else { ids };
            let left = self.left_at_home.lock().clone();
            let listener = install::install(tracee, &at_home, &left);
            prepared.listener = Some(listener.context("installing the filter")?);
        }
        Ok(())
    }

    /// Readies the task of a single process of which no memory comes ahead. `ranges`: those of its mappings.
    pub fn prepare_lone_task(
        &mut self,
        sandbox: &mut Sandbox,
        pid: i32,
        ranges: Vec<(u64, u64)>,
    ) -> anyhow::Result<()> {
        let task = self.tasks.traced(pid, ranges.into_iter())?.pid();
        let _same_cpu = SameCpu::of([task]);
        self.prepared.entry(pid).or_default().note_directory(task);
        self.prepare_tasks(sandbox, true)
    }

    /// Readies such a task by the outline of its process, and gives it the mapped files and the program too.
    pub fn prepare_by_outline(
        &mut self,
        sandbox: &mut Sandbox,
        pid: i32,
        Outline { vmas, program }: Outline,
    ) -> anyhow::Result<()> {
        let by_path = self.tasks.files.clone();
        anyhow::ensure!(by_path.0.settle_names(), "the kernel keeps old names of files");
        let tracee = self.tasks.traced(pid, std::iter::empty())?;
        let _same_cpu = SameCpu::of([tracee.pid()]);
        make_way(tracee, &vmas)?;
        let prepared = self.prepared.entry(pid).or_default();
        prepared.note_directory(tracee.pid());
        let mut files = WithProgram { by_path, program, opened: &mut prepared.opened };
        let prefill = Prefill::of_files(tracee, vmas, &mut files).context("mapping its files")?;
        self.memory.prefills.insert(pid, Arc::new(Mutex::new(prefill)));
        self.prepare_tasks(sandbox, true)
    }

    /// Whether the tasks are all that is needed, and take their files from PID 1. Otherwise they go back to their program.
    pub fn has_all_tasks(&self, images: &[ProcessImage]) -> bool {
        let is_there = |image: &ProcessImage| {
            let is_told =
                |ids: &ProcessIds| (ids.pid, ids.ppid, ids.sid) == (image.pid, image.ppid, image.sid);
            image.zombies.is_empty()
                && self.tasks.tracees.contains_key(&image.pid)
                && (self.is_back || self.announced.iter().any(is_told))
        };
        (self.as_announced || images.len() == 1)
            && images.len() == self.tasks.pids.len()
            && images.iter().all(is_there)
    }

    /// Gives the tasks everything but their memory and their state. Returns how far each has its program.
    pub fn complete_tasks(
        &mut self,
        sandbox: &mut Sandbox,
        tracees: &mut [Tracee],
        images: &[ProcessImage],
    ) -> anyhow::Result<Vec<Program>> {
        let is_alone = images.len() == 1;
        if !is_alone {
            sandbox.share(images).context("opening the files that they share")?;
        }
        let mut programs = Vec::with_capacity(images.len());
        for (who, (tracee, image)) in tracees.iter_mut().zip(images).enumerate() {
            let has_moved = make_way(tracee, &image.mm.vmas)?;
            if !self.as_announced && !self.is_back {
                settle_in(sandbox, tracee, image.pid, true)?;
            }
            if self.as_announced && has_moved {
                // The filter lets calls through only from where the stub was.
                tracee.suspend_filters().context("suspending the filter")?;
            }
            let opened = std::mem::take(&mut self.prepared.entry(image.pid).or_default().opened);
            programs.push(opened.complete(
                tracee,
                &image.files,
                image.mm.program(),
                sandbox.helper(),
                &mut |rest| match is_alone {
                    true => sandbox.open(rest, image.creds.owner()),
                    false => sandbox.open_of(who, rest),
                },
            )?);
        }
        Ok(programs)
    }
}

/// Clears the task's parent-death signal: until this call it would die with its parent.
pub fn outlive_parent(tracee: &mut Tracee) -> anyhow::Result<()> {
    let args = [libc::PR_SET_PDEATHSIG as u64, 0, 0, 0, 0, 0];
    tracee.must(0, "PR_SET_PDEATHSIG", libc::SYS_prctl, args).context("readying a guest")?;
    Ok(())
}

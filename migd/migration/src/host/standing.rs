//! Work that a target does while the source reads the state of frozen processes, or before a steady family is frozen.
//!
//! If the processes are those that were announced, their tasks need not make any others. They stop being programs of
//! the house, and get their programs and filters. Both nodes work at the same time, which shortens the freeze.
//!
//! A task at the target keeps its own program until the freeze, as it may have to make children that were born meanwhile.
//! Giving that up, and getting its program and its filter, takes 2 to 3 ms a task. On the way out from home, a family of
//! three or more has this done before the freeze if no process came or went during the rounds. If one does in the last
//! milliseconds, the family is thawed at once, and the daemon begins the move anew without relying on it.

use super::coming::Coming;
use super::file_sources::WithProgram;
use super::files::{Opened, Program, enter_directory};
use super::receive::outlive_parent;
use super::retained_memory::make_way;
use crate::messages::rounds::Outline;
use crate::sandbox::{self, GuestHouse, Kin};
use crate::syscalls;
use anyhow::{Context, bail};
use checkpoint::image::ProcessImage;
use checkpoint::restore::prefill::Prefill;
use checkpoint::tracee::{Alongside, Tracee};
use std::os::fd::OwnedFd;

use parking_lot::Mutex;
use std::sync::Arc;

/// The parts that a task has before the state of its process comes.
#[derive(Default)]
pub(super) struct Readied {
    pub opened: Opened,
    /// Whether the task is in its working directory already; `None`: home has not been asked.
    pub directory: Option<bool>,
    /// The listener of the task's filter.
    pub listener: Option<OwnedFd>,
}

impl Readied {
    /// Notes whether a new task is in the directory that its process still works in. It has stayed in the root if it
    /// could not enter that.
    fn note_directory(&mut self, task: i32) {
        let has_entered = linux::proc::link(task, "cwd").is_ok_and(|directory| directory != b"/");
        self.directory = has_entered.then_some(true);
    }
}

/// Keeps a task in the house for good, under the PID that it has there.
fn settle_in(house: &mut GuestHouse, tracee: &mut Tracee, inside: i32, is_top: bool) -> anyhow::Result<()> {
    outlive_parent(tracee)?;
    if is_top {
        house.adopt(inside, tracee.pid()).context("telling its parent")?;
    }
    Ok(())
}

impl Coming {
    /// Readies the tasks of processes that will come as they were announced. `stays`: the processes work in the directories
    /// that they had when home was last asked.
    pub(super) fn make_stand(&mut self, house: &mut GuestHouse, stays: bool) -> anyhow::Result<()> {
        if std::mem::replace(&mut self.stands, true) {
            bail!("the processes were frozen twice");
        }
        let kins = self.kins.clone();
        let kin_of = |pid: i32| kins.iter().find(|kin| kin.pid == pid).copied();
        let mut tasks: Vec<(Kin, &mut Tracee)> =
            self.tasks.tracees.iter_mut().filter_map(|(&pid, tracee)| Some((kin_of(pid)?, tracee))).collect();
        if tasks.len() != kins.len() {
            bail!("no memory has come of some processes");
        }
        // The filter depends on the groups. One whose number cannot be had here goes to its first member.
        tasks.sort_by_cached_key(|(kin, _)| kins.iter().position(|other| other == kin));
        sandbox::join_groups(&mut tasks);
        for (kin, tracee) in tasks {
            if !self.is_back {
                settle_in(house, tracee, kin.pid, kin.ppid == 0)?;
            }
            if let Some(prefill) = self.memory.prefills.get(&kin.pid).map(|it| it.lock()) {
                make_way(tracee, prefill.wanted())?;
                prefill.unmap_own(tracee).context("unmapping its own program")?;
            }
            let readied = self.readied.entry(kin.pid).or_default();
            readied.opened.set_program(tracee)?;
            readied.directory = match readied.directory.filter(|_| stays) {
                Some(entered) => Some(entered),
                // A process that still runs may leave its directory just now. The task then tries again in the freeze.
                None => enter_directory(tracee, kin.pid, &self.token).ok(),
            };
            let at_home = if kin.ppid == 0 { Kin { ppid: self.root.ppid, ..kin } } else { kin };
            let left = self.left_at_home.lock().clone();
            let listener = syscalls::install(tracee, &at_home, &left);
            readied.listener = Some(listener.context("installing the filter")?);
        }
        Ok(())
    }

    /// Readies the task of a single process of which no memory comes ahead. `ranges`: those of its mappings.
    pub(super) fn make_stand_alone(
        &mut self,
        house: &mut GuestHouse,
        pid: i32,
        ranges: Vec<(u64, u64)>,
    ) -> anyhow::Result<()> {
        let task = self.tasks.traced(pid, ranges.into_iter())?.pid();
        let _alongside = Alongside::of([task]);
        self.readied.entry(pid).or_default().note_directory(task);
        self.make_stand(house, true)
    }

    /// Readies such a task by the outline of its process, and gives it the mapped files and the program too.
    pub(super) fn make_stand_by(
        &mut self,
        house: &mut GuestHouse,
        pid: i32,
        Outline { vmas, program }: Outline,
    ) -> anyhow::Result<()> {
        let by_path = self.tasks.files.clone();
        anyhow::ensure!(by_path.0.settle_names(), "the kernel keeps old names of files");
        let tracee = self.tasks.traced(pid, std::iter::empty())?;
        let _alongside = Alongside::of([tracee.pid()]);
        make_way(tracee, &vmas)?;
        let readied = self.readied.entry(pid).or_default();
        readied.note_directory(tracee.pid());
        let mut files = WithProgram { by_path, program, opened: &mut readied.opened };
        let prefill = Prefill::of_files(tracee, vmas, &mut files).context("mapping its files")?;
        self.memory.prefills.insert(pid, Arc::new(Mutex::new(prefill)));
        self.make_stand(house, true)
    }

    /// Whether the tasks are all that is needed, and take their files from PID 1. Otherwise they go back to their program.
    pub(super) fn has_all_tasks(&self, images: &[ProcessImage]) -> bool {
        let is_there = |image: &ProcessImage| {
            let is_told = |kin: &Kin| (kin.pid, kin.ppid, kin.sid) == (image.pid, image.ppid, image.sid);
            image.zombies.is_empty()
                && self.tasks.tracees.contains_key(&image.pid)
                && (self.is_back || self.kins.iter().any(is_told))
        };
        (self.stands || images.len() == 1)
            && images.len() == self.tasks.pids.len()
            && images.iter().all(is_there)
    }

    /// Gives the tasks everything but their memory and their state. Returns how far each has its program.
    pub(super) fn complete_tasks(
        &mut self,
        house: &mut GuestHouse,
        tracees: &mut [Tracee],
        images: &[ProcessImage],
    ) -> anyhow::Result<Vec<Program>> {
        let is_alone = images.len() == 1;
        if !is_alone {
            house.share(images).context("opening the files that they share")?;
        }
        let mut programs = Vec::with_capacity(images.len());
        for (who, (tracee, image)) in tracees.iter_mut().zip(images).enumerate() {
            let has_moved = make_way(tracee, &image.mm.vmas)?;
            if !self.stands && !self.is_back {
                settle_in(house, tracee, image.pid, true)?;
            }
            if self.stands && has_moved {
                // The filter lets calls through only from where the stub was.
                tracee.suspend_filters().context("suspending the filter")?;
            }
            let opened = std::mem::take(&mut self.readied.entry(image.pid).or_default().opened);
            programs.push(opened.complete(tracee, &image.files, image.mm.program(), &mut |rest| {
                match is_alone {
                    true => house.open(rest, image.creds.owner()),
                    false => house.open_of(who, rest),
                }
            })?);
        }
        Ok(programs)
    }
}

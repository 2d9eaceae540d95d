//! Removes everything that a lab has left, with or without the help of its supervisor.

use super::cgroup::{self, CpuController};
use super::identity::ProcessId;
use super::place::{self, Place};
use super::state::LabState;
use anyhow::{Context, Result, bail};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::{Signal, kill as send};
use nix::unistd::Pid;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time that a killed process may take to be gone.
const DEATH_PATIENCE: Duration = Duration::from_secs(10);

/// Kills a process, unless its PID belongs to another one by now, and waits until it is gone.
pub fn kill(process: ProcessId) {
    if !process.alive() {
        return;
    }
    // The process may end by itself in between.
    let _ = send(Pid::from_raw(process.pid), Signal::SIGKILL);
    super::wait::until(DEATH_PATIENCE, 2, || (!process.alive()).then_some(()));
}

/// Removes the rest of a lab whose supervisor is gone, or does not answer.
pub fn sweep(place: &Place) -> Result<()> {
    let state = LabState::load(place).unwrap_or_default();
    let mut groups = Vec::new();
    if let Some(state) = &state {
        kill(state.keeper);
        state.nodes.iter().filter_map(|node| node.init).for_each(kill);
        groups.extend(state.cgroups.iter().cloned());
    }
    // The group may have been made before the state said so, or the state may be lost.
    groups.extend(CpuController::find().map(|cpu| cpu.lab_dir(place.name())));
    groups.extend(cgroup::job_groups(place.name()));
    for group in groups.iter().filter(|group| group.exists()) {
        for pid in cgroup::members(group) {
            ProcessId::of(pid).into_iter().for_each(kill);
        }
        cgroup::remove(group)?;
    }
    remove_files(place)
}

/// Removes the lab's folders.
pub fn remove_files(place: &Place) -> Result<()> {
    remove_tree(&place.files_dir())?;
    remove_tree(&place.run_dir())
}

fn remove_tree(dir: &Path) -> Result<()> {
    detach_mounts(dir)?;
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("{} cannot be removed", dir.display()))
        }
        _ => Ok(()),
    }
}

/// Detaches mounts under a folder before its files are removed. A lab mounts nothing outside its nodes. If something is
/// mounted there all the same, removing the files would reach through into it.
fn detach_mounts(dir: &Path) -> Result<()> {
    for mount_point in mounts_under(dir)? {
        umount2(&mount_point, MntFlags::MNT_DETACH)
            .with_context(|| format!("{} is a mount and cannot be detached", mount_point.display()))?;
    }
    if let Some(mount_point) = mounts_under(dir)?.first() {
        bail!("{} is still a mount; nothing under it was removed", mount_point.display());
    }
    Ok(())
}

/// Mount points in or under a folder, the deepest first.
fn mounts_under(dir: &Path) -> Result<Vec<PathBuf>> {
    let mounts = linux::proc::mountinfo::own().context("the mounts cannot be read")?;
    Ok(mounts.into_iter().rev().map(|mount| mount.point).filter(|point| point.starts_with(dir)).collect())
}

/// Whether a lab has left anything.
pub fn anything_left(place: &Place) -> bool {
    place.run_dir().exists()
        || place.files_dir().exists()
        || CpuController::find().is_some_and(|cpu| cpu.lab_dir(place.name()).exists())
}

/// Removes the rest of a lab, and the folders of all labs if no lab is left. Holds the lock meanwhile.
pub fn sweep_locked(place: &Place) -> Result<()> {
    let _lock = place::lock()?;
    sweep(place)?;
    place::remove_empty_parents();
    Ok(())
}

//! Puts guests into a control group: the owner's choice (`guest_group`), or one that runs only after the node's own
//! processes (`guests_yield`).
//!
//! A guest must not see that its own priority has changed, and a nice value would travel with it. So the priority is
//! set around the guest:
//!
//! * by a control group for all guests that runs only when no other process wants to (`cpu.idle`, Linux 5.15, or the
//!   least weight). In version 1 it lies in the group where guests are otherwise, by default the daemon's own. In
//!   version 2 a group that has processes cannot share out CPU time among groups below it. There systemd makes the
//!   group, as a scope: systemd takes back what others write into its tree whenever it reads its units again. Without
//!   systemd the group lies at the top, unless the other group has a quota, which guests must not escape;
//! * else by the nice value of their session, where the kernel groups processes so (autogroup, sched(7)).
//!
//! The daemon checks again and again that guests are still there, as others administer control groups too.

use super::quota::{Quotas, enter, limited_top};
use crate::Daemon;
use machine::scopes::Scope;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};
use tokio::task::JoinHandle;

const GROUP: &str = "migd-guests";
/// The pause between two checks.
const EVERY: Duration = Duration::from_secs(15);

/// The mechanism by which guests of this node run after its other processes.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Way {
    /// Two control groups: `behind` for guests that yield, and `usual` for guests that do not.
    Group { behind: PathBuf, usual: PathBuf },
    /// Two such groups, where systemd makes `behind` as a scope when there are guests for it.
    Scope { behind: PathBuf, usual: PathBuf },
    /// The nice value of each guest's session.
    Sessions,
}

impl Way {
    /// Finds the mechanism that this node offers. `chosen`: the owner's `guest_group`.
    fn find(chosen: Option<&Path>) -> io::Result<Way> {
        let usual = |controller| {
            let own = machine::own_group(controller)?;
            Some(chosen.map_or(own, Path::to_path_buf))
        };
        if let Some(usual) = usual("cpu") {
            return Way::group(usual.join(GROUP), usual);
        }
        let unified = usual("").zip(machine::group_root(""));
        if let Some((usual, root)) = unified
            && read(&root, "cgroup.controllers").split_whitespace().any(|name| name == "cpu")
        {
            if read(&usual, "cpu.max").split_whitespace().next().is_some_and(|quota| quota != "max") {
                return Err(io::Error::other("the control group of guests has a quota of CPU time"));
            }
            if let Some(behind) = Scope::YIELDING.folder() {
                return Ok(Way::Scope { behind, usual });
            }
            fs::write(root.join("cgroup.subtree_control"), "+cpu")?;
            return Way::group(root.join(GROUP), usual);
        }
        match read(Path::new("/proc/sys/kernel"), "sched_autogroup_enabled").trim() {
            "1" => Ok(Way::Sessions),
            _ => Err(io::Error::other("there are neither control groups for CPU time nor groups by session")),
        }
    }

    fn group(behind: PathBuf, usual: PathBuf) -> io::Result<Way> {
        make_group(&behind)?;
        let weighed = fs::write(behind.join("cpu.idle"), "1")
            .or_else(|_| fs::write(behind.join("cpu.weight"), "1"))
            .or_else(|_| fs::write(behind.join("cpu.shares"), "2"));
        weighed.map(|()| Way::Group { behind, usual })
    }

    /// Whether the group is as it was made: others may have changed or removed it.
    fn holds(&self) -> bool {
        match self {
            Way::Group { behind, .. } => is_behind(behind),
            Way::Scope { .. } | Way::Sessions => true,
        }
    }

    fn place(&self, pids: &[i32], yields: bool) -> io::Result<()> {
        let mut free = pids.to_vec();
        if let Way::Group { usual, .. } | Way::Scope { usual, .. } = self {
            // Guests with limits of their own keep their groups, which yield together.
            for (pid, top) in pids.iter().filter_map(|&pid| Some((pid, limited_top(pid, usual)?))) {
                free.retain(|other| *other != pid);
                for above in Vec::from_iter(top.ancestors().skip(1))
                    .iter()
                    .rev()
                    .map(|above| above.join("cgroup.subtree_control"))
                {
                    _ = above.exists().then(|| fs::write(above, "+cpu"));
                }
                fs::write(top.join("cpu.idle"), if yields { "1" } else { "0" })?;
            }
        }
        let pids = &free;
        match self {
            Way::Group { behind, usual } => enter(if yields { behind } else { usual }, pids),
            Way::Scope { usual, .. } if !yields => enter(usual, pids),
            Way::Scope { behind, .. } => enter_scope(behind, pids),
            Way::Sessions => {
                for pid in pids {
                    // A process that has just ended needs no place.
                    if let Err(error) =
                        fs::write(format!("/proc/{pid}/autogroup"), if yields { "19" } else { "0" })
                    {
                        tracing::debug!(pid, %error, "a guest stays where it is among the others");
                    }
                }
                Ok(())
            }
        }
    }
}

/// Whether this control group runs only when no other process wants to.
fn is_behind(group: &Path) -> bool {
    [("cpu.idle", "1"), ("cpu.weight", "1"), ("cpu.shares", "2")]
        .iter()
        .any(|(name, least)| read(group, name).trim() == *least)
}

/// Puts guests into the scope. It ends with the last of them, and is made anew for the next.
fn enter_scope(group: &Path, pids: &[i32]) -> io::Result<()> {
    if pids.is_empty() {
        return Ok(());
    }
    Scope::YIELDING.start(pids)?;
    enter(group, pids)?;
    match is_behind(group) {
        true => Ok(()),
        false => Err(io::Error::other(format!("{} has a greater weight than the least", group.display()))),
    }
}

/// Makes a control group, unless it exists.
///
/// # Errors
/// Those of mkdir(2); `InvalidInput` where the folder is no control group.
pub fn make_group(folder: &Path) -> io::Result<()> {
    let made = fs::create_dir(folder);
    match &made {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return made,
        _ if folder.join("cgroup.procs").exists() => return Ok(()),
        Ok(()) => fs::remove_dir(folder)?,
        Err(_) => {}
    }
    Err(io::Error::new(
        io::ErrorKind::InvalidInput,
        "control groups are elsewhere, mostly below /sys/fs/cgroup",
    ))
}

fn read(folder: &Path, name: &str) -> String {
    fs::read_to_string(folder.join(name)).unwrap_or_default()
}

/// The mechanism that was found when guests first had to yield, and the groups of those that do not: the batch queue's.
#[derive(Debug, Default)]
pub struct Yielding {
    way: Mutex<Option<Way>>,
    quotas: OnceLock<Quotas>,
}

/// Puts all guests where the settings want them. To be called when the settings may have changed, and when a guest has
/// come. Nobody need wait for the task that does it.
pub fn apply(daemon: &Arc<Daemon>) -> JoinHandle<()> {
    let daemon = Arc::clone(daemon);
    // systemd may take seconds, so this runs on a thread that may block.
    tokio::task::spawn_blocking(move || {
        let misplaced = place_all(&daemon).err().map(|error| error.to_string());
        let state = &mut *daemon.lock();
        state.guests.placed(state.settings.limits.guests_yield, misplaced);
    })
}

/// Checks for ever whether guests are still where they were put.
pub async fn run(daemon: Arc<Daemon>) {
    loop {
        tokio::time::sleep(EVERY).await;
        if daemon.lock().settings.limits.guests_yield || daemon.config.guest_group.is_some() {
            let _ = apply(&daemon).await;
        }
    }
}

fn place_all(daemon: &Daemon) -> io::Result<()> {
    let (yields, mut pids, reserved) = {
        let state = daemon.lock();
        let pids: Vec<i32> = state.guests.processes().map(|(pid, _)| pid).collect();
        (state.settings.limits.guests_yield, pids, state.guests.reserved())
    };
    let chosen = daemon.config.guest_group.as_deref();
    let mut way = daemon.yielding.way.lock();
    let quotas = daemon.yielding.quotas.get_or_init(|| Quotas::new(&daemon.config));
    if let Err(error) = quotas.apply(&reserved) {
        tracing::warn!(%error, "a guest of the batch queue is not held to its CPUs");
    }
    pids.retain(|pid| !quotas.holds(*pid));
    if way.as_ref().is_some_and(|way| !way.holds()) {
        *way = None;
    }
    let way = match &mut *way {
        Some(way) => way,
        // An earlier daemon may have made these guests yield.
        none if yields || pids.iter().any(|pid| is_in_our_group(*pid)) => none.insert(Way::find(chosen)?),
        _ => return chosen.map_or(Ok(()), |group| enter(group, &pids)),
    };
    way.place(&pids, yields)
}

fn is_in_our_group(pid: i32) -> bool {
    linux::proc::text(pid, "cgroup").is_ok_and(|groups| groups.contains(GROUP))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_that_is_no_control_group_is_refused_and_not_left_behind() {
        let folder = tempfile::tempdir().expect("a folder");
        for group in [folder.path().join("new"), folder.path().into()] {
            let error = make_group(&group).expect_err("refused");
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
            assert!(enter(&group, &[1]).is_err(), "a limit that cannot hold is no success");
        }
        assert!(!folder.path().join("new").exists());
    }

    #[test]
    fn a_group_that_others_have_changed_is_found_out() {
        let folder = tempfile::tempdir().expect("a folder");
        let way = Way::Group { behind: folder.path().into(), usual: folder.path().into() };
        assert!(!way.holds(), "the files of the controller are gone");
        fs::write(folder.path().join("cpu.weight"), "1\n").expect("written");
        assert!(way.holds());
        fs::write(folder.path().join("cpu.weight"), "100\n").expect("written");
        assert!(!way.holds());
    }

    #[test]
    fn a_process_goes_behind_the_others_and_back() {
        let Ok(way) = Way::find(None) else { return skips::skip_this("no right to do it here") };
        let mut child = std::process::Command::new("sleep").arg("60").spawn().expect("sleep runs");
        let pid = child.id() as i32;
        let groups = || linux::proc::text(pid, "cgroup").unwrap_or_default();
        let before = groups();
        let there = way.place(&[pid], true);
        let placed = groups();
        let back = way.place(&[pid], false);
        let after = groups();
        let _ = child.kill();
        let _ = child.wait();
        there.and(back).expect("placed");
        if let Way::Group { behind, .. } = &way {
            assert!(placed.contains(GROUP) && before == after, "{before}{placed}{after}");
            // The group stays if somebody else uses it at the same time.
            let _ = fs::remove_dir(behind);
        }
    }
}

//! Puts frozen processes into their process groups, at home or in a sandbox.
//!
//! A group can be joined only while somebody is in it, and only the process with its number can begin it (setpgid(2)). Where
//! that one has ended, a child with its number leads the group until a member is in.

use super::children;
use crate::image::ZombieImage;
use crate::restore::RestoreError;
use crate::tracee::{Call, NewChild, Tracee, TraceeError};

/// A process that is to be in a group. The numbers are those of its own PID namespace.
pub struct Joiner<'a> {
    /// Its PID.
    pub pid: i32,
    /// The group.
    pub group: i32,
    /// The process, which is in the group's session, and does not lead that.
    pub tracee: &'a mut Tracee,
}

/// Puts the processes into their groups. Returns those that are in another one, by their places, each with the reason.
pub fn join_all(all: &mut [Joiner<'_>]) -> Vec<(usize, RestoreError)> {
    let groups: Vec<i32> = all.iter().map(|one| one.group).collect();
    // A process may have left the group that has its number. It begins that group, and leaves it last.
    let (leaders, others): (Vec<usize>, Vec<usize>) =
        (0..all.len()).partition(|&at| groups.contains(&all[at].pid));
    let mut strays = Vec::new();
    for &at in &leaders {
        strays.extend(join(all[at].tracee, 0).err().map(|error| (at, error.into())));
    }
    for at in others.into_iter().chain(leaders) {
        let Joiner { pid, group, ref mut tracee } = all[at];
        if group != pid && join(tracee, group).is_err() {
            strays.extend(found(tracee, group).err().map(|error| (at, error)));
        }
    }
    strays
}

/// Puts a process into a group that exists. 0 is the group with its own number.
pub fn join(tracee: &mut Tracee, group: i32) -> Result<(), TraceeError> {
    tracee.must(0, JOINING, libc::SYS_setpgid, [0, group as u64, 0, 0, 0, 0]).map(drop)
}

/// Puts the ended children of a process into their groups, by which it may wait for them. One whose group is gone stays where it is.
pub fn put_zombies(parent: &mut Tracee, zombies: &[ZombieImage]) -> Result<(), TraceeError> {
    let members = zombies.iter().filter(|zombie| zombie.pgid > 0 && zombie.pgid != zombie.pid);
    let put = |zombie: &ZombieImage| {
        Call::may(JOINING, libc::SYS_setpgid, [zombie.pid as u64, zombie.pgid as u64, 0, 0, 0, 0])
    };
    parent.must_all(0, &members.map(put).collect::<Vec<_>>()).map(drop)
}

/// Makes a group whose leader has ended, and puts `member` in. The number must be free.
pub fn found(member: &mut Tracee, group: i32) -> Result<(), RestoreError> {
    // Nothing is copied for a child that never runs.
    let flags = (libc::CLONE_VM | libc::CLONE_FILES) as u64;
    let leader = children::fork_child_as(member, NewChild { pid: group, flags, exit_signal: 0 })?;
    let put = |pid: i32| Call::must(JOINING, libc::SYS_setpgid, [pid as u64, group as u64, 0, 0, 0, 0]);
    let joined = member.must_all(0, &[put(group), put(0)]);
    leader.kill()?;
    children::forget(member, group)?;
    Ok(joined.map(drop)?)
}

/// Operation of setpgid(2), as errors name it.
const JOINING: &str = "joining its process group";

//! Deputies of processes that were born away from home. Each is made by the deputy of its parent, under the PID that the
//! process has there, which is free at home. All numbers are those of the deputies' own PID namespace.

use crate::image::ZombieImage;
use crate::inspect::tree;
use crate::restore::{RestoreError, finish_off};
use crate::tracee::{Call, NewChild, Tracee, TraceeError};
use linux::namespaces::{PidNamespace, inner_group, inner_id, inner_session};
use nix::errno::Errno;

/// Makes a child of a frozen deputy. The child stands in the same stub, and has copies of its parent's descriptors.
pub fn fork_child(parent: &mut Tracee, pid: i32, exit_signal: i32) -> Result<Tracee, RestoreError> {
    fork_child_as(parent, NewChild { pid, flags: 0, exit_signal })
}

/// Like [`fork_child`], with flags.
pub(super) fn fork_child_as(parent: &mut Tracee, child: NewChild) -> Result<Tracee, RestoreError> {
    let pid = child.pid;
    match parent.make_child(0, child) {
        // As with threads, an ordinary user's process may not choose a PID. The next one is chosen from outside.
        Err(TraceeError::Inside { errno: Errno::EPERM, .. }) => {}
        made => return Ok(made?),
    }
    let made = parent.retry_for_pid(pid, |parent| -> Result<_, RestoreError> {
        let made = parent.make_child(0, NewChild { pid: 0, ..child })?;
        let got = made.inner_pid();
        if got == pid {
            return Ok(Some(made));
        }
        finish_off(made, 0)?;
        forget(parent, got)?;
        Ok(None)
    })?;
    let what = "a process that was born on the host node cannot get its PID at home: another task has it";
    Ok(made.ok_or(TraceeError::Unfit { pid, what })?)
}

/// Makes a process whose parent has ended: a child of the process that takes orphans here. Returns the PID of the
/// process that has stood between them as well. That one begins `session` if nothing has the session's number.
pub fn fork_orphan(
    relative: &mut Tracee,
    pid: i32,
    session: i32,
    exit_signal: i32,
) -> Result<(Tracee, i32), RestoreError> {
    let is_lost = session > 1 && session != pid && !PidNamespace::of(relative.pid()).is_in_use(session);
    let leader = is_lost.then(|| fork_child(relative, session, 0).ok()).flatten();
    let any = NewChild { pid: 0, flags: 0, exit_signal: 0 };
    let mut between = leader.map_or_else(|| relative.make_child(0, any), Ok)?;
    let passing = between.inner_pid();
    if passing == session {
        relate(&mut between, session, session);
    }
    // The new process must not stay behind if either of its makers is killed meanwhile.
    let born = between
        .end_with_tracer()
        .map_err(RestoreError::from)
        .and_then(|()| fork_child(&mut between, pid, exit_signal));
    let passed = finish_off(between, 0).and_then(|()| Ok(forget(relative, passing)?));
    let mut born = born?;
    if let Err(error) = passed {
        born.kill()?;
        return Err(error);
    }
    born.outlive()?;
    Ok((born, passing))
}

/// Makes an orphan under any PID that uses the memory of `relative`, and is to execute a program at once. That takes the
/// same time whatever memory the relative retains.
pub(super) fn fork_child_passing(relative: &mut Tracee) -> Result<Tracee, RestoreError> {
    let sharing = NewChild { pid: 0, flags: libc::CLONE_VM as u64, exit_signal: 0 };
    let mut between = relative.make_child(0, sharing)?;
    let passing = between.inner_pid();
    let born = between.end_with_tracer().and_then(|()| between.make_child(0, sharing));
    finish_off(between, 0)?;
    forget(relative, passing)?;
    Ok(born?)
}

/// Leaves the children that have ended and that the process has not waited for, as far as they are not there.
pub fn leave_zombies(parent: &mut Tracee, zombies: &[ZombieImage]) -> Result<(), RestoreError> {
    let there: Vec<i32> = tree::children(parent.pid()).into_iter().filter_map(inner_id).collect();
    for zombie in zombies.iter().filter(|zombie| !there.contains(&zombie.pid)) {
        let mut child = fork_child(parent, zombie.pid, zombie.exit_signal)?;
        relate(&mut child, zombie.pgid, zombie.sid);
        finish_off(child, zombie.status)?;
    }
    Ok(())
}

/// Ends a process that was made for nothing. Its parent never had it.
pub fn unmake(parent: &mut Tracee, child: Tracee) -> Result<(), RestoreError> {
    let pid = child.inner_pid();
    // Both may have been filled: the child then has threads, and the parent no stub.
    child.end()?;
    parent.install_stub(&[])?;
    Ok(forget(parent, pid)?)
}

/// Puts a process into the session and the group that it has away from home. What cannot be right shows in ps only.
pub fn relate(tracee: &mut Tracee, pgid: i32, sid: i32) {
    let pid = tracee.pid();
    let call = match sid == tracee.inner_pid() {
        true if inner_session(pid) != Some(sid) => (libc::SYS_setsid, [0; 6]),
        _ if inner_group(pid) != Some(pgid) && pgid > 0 => (libc::SYS_setpgid, [0, pgid as u64, 0, 0, 0, 0]),
        _ => return,
    };
    if let Err(error) = tracee.must(0, "joining its group", call.0, call.1) {
        tracing::debug!(pid, pgid, sid, %error, "a process is in another group at home");
    }
}

/// Waits for a child that has ended, which its parent never had.
pub(super) fn forget(parent: &mut Tracee, child: i32) -> Result<(), TraceeError> {
    let wait = [child as u64, 0, libc::__WALL as u64, 0, 0, 0];
    let set = 1u64 << (libc::SIGCHLD - 1);
    let calls = [
        // The child of a process that has ended is not this one's any more.
        Call::may("waiting for a child", libc::SYS_wait4, wait),
        Call::may("forgetting its end", libc::SYS_rt_sigtimedwait, [0, 0, 0, 8, 0, 0])
            .input(0, &set.to_le_bytes())
            .input(2, &[0; 16]),
    ];
    parent.must_all(0, &calls).map(drop)
}

//! The empty process in which an image is rebuilt: a child with the wanted PID and the image's descriptors, with all
//! signals blocked, waiting to be seized.
//!
//! A program that makes one must have a single thread ([`linux::fork`]). Programs with more threads use a helper
//! process.

use super::RestoreError;
use super::descriptors::numbers::set_aside;
use crate::image::{FilesImage, ZombieImage};
use linux::fork::{Side, die_of, exit_now, fork};
use linux::proc::status::Status;
use linux::wait;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::{Pid, Uid, pause, pipe2, setpgid, setresuid, setsid};
use std::convert::Infallible;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

/// Longest text of a child's failure, bytes.
const MAX_TEXT: u64 = 8 << 10;
/// Message of a child that is ready.
const READY: &[u8] = b"ready";
/// Longest wait until the parent of a saved process notices its end. For descendants, that parent is the first process
/// of the system, with all of them at once.
const ZOMBIE_LIMIT: Duration = Duration::from_secs(10);

/// Starts a child with PID `pid`, and runs `setup` in it. `setup` gets the one descriptor number that it must leave
/// open, which `files` does not have. Gives the child's PID as this process knows it.
pub fn spawn(
    pid: i32,
    files: &FilesImage,
    setup: impl FnOnce(i32) -> Result<(), RestoreError>,
) -> Result<i32, RestoreError> {
    let (ours, theirs) =
        pipe2(OFlag::O_CLOEXEC).map_err(|errno| RestoreError::file("making a pipe", errno))?;
    match fork_as(pid)? {
        Side::Child => {
            drop(ours);
            let Err(error) = become_shell(setup, theirs, files);
            tracing::debug!("{error}");
            exit_now(1)
        }
        Side::Parent(child) => {
            drop(theirs);
            hear(child, ours)?;
            Ok(child)
        }
    }
}

/// Reads what a child says before it waits. A child that has failed is reaped.
fn hear(child: i32, ours: OwnedFd) -> Result<(), RestoreError> {
    let mut text = Vec::new();
    let read = File::from(ours).take(MAX_TEXT).read_to_end(&mut text);
    if read.is_ok() && text == READY {
        return Ok(());
    }
    let _ = wait::kill(child, libc::SIGKILL);
    let _ = wait::child(child);
    Err(RestoreError::Child(match text.is_empty() {
        true => "the new process died while its files were opened".into(),
        false => String::from_utf8_lossy(&text).into_owned(),
    }))
}

/// Forks with this PID, by clone3(2).
fn fork_as(pid: i32) -> Result<Side, RestoreError> {
    make_under(pid, || fork(0, Some(pid)))
}

/// Makes a process with this PID by `make`. Waits a little while a zombie has the PID.
pub(super) fn make_under<T>(pid: i32, make: impl FnMut() -> Result<T, Errno>) -> Result<T, RestoreError> {
    act_under(pid, make).map_err(|errno| match errno {
        Errno::EEXIST => taken(pid),
        _ => RestoreError::Fork { pid, errno },
    })
}

/// Repeats `act`, which needs a PID for a moment, while a zombie has the PID. Gives the result of `act`.
pub(super) fn act_under<T>(pid: i32, mut act: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
    let deadline = Instant::now() + ZOMBIE_LIMIT;
    loop {
        match act() {
            Err(Errno::EEXIST) if is_zombie(pid) && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(5));
            }
            other => return other,
        }
    }
}

pub(super) fn is_zombie(pid: i32) -> bool {
    // The task's struct may be gone a moment before the PID is free. 'X' is seen while the parent takes note of the
    // end.
    let has_ended = |status: Status| matches!(status.state(), 'Z' | 'X');
    Status::read(pid).map_or(!std::path::Path::new(&format!("/proc/{pid}")).exists(), has_ended)
}

/// The error for a PID or TID that is in use. It names the holder.
pub(super) fn taken(id: i32) -> RestoreError {
    let holder = match Status::read(id) {
        Ok(status) => {
            let name = status.line("Name").unwrap_or("?").to_string();
            match (status.state(), status.decimal("Tgid")) {
                ('Z', _) => format!("{name}, which has ended, but whose parent has not waited for it"),
                (_, Some(group)) if group != id as u64 => format!("{name}, a thread of process {group}"),
                _ => name,
            }
        }
        Err(_) => "a process group or session that still has members".into(),
    };
    RestoreError::Taken { id, holder }
}

fn become_shell(
    setup: impl FnOnce(i32) -> Result<(), RestoreError>,
    told: OwnedFd,
    files: &FilesImage,
) -> Result<Infallible, std::io::Error> {
    let mut tell = File::from(set_aside(told, files).map_err(std::io::Error::other)?);
    // Signals that come before the process is filled have to wait.
    let blocked = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::all()), None)
        .map_err(|errno| RestoreError::file("blocking signals", errno));
    if let Err(error) = blocked.and_then(|()| setup(tell.as_raw_fd())) {
        let text = error.to_string();
        tell.write_all(&text.as_bytes()[..text.len().min(MAX_TEXT as usize)])?;
        return Err(std::io::Error::other(text));
    }
    tell.write_all(READY)?;
    drop(tell);
    loop {
        pause();
    }
}

/// Ends this process as the zombie has ended, and as one of `user`'s.
pub fn end_as(zombie: &ZombieImage, user: u32) -> ! {
    let user = Uid::from_raw(user);
    let _ = setresuid(user, user, user);
    if libc::WIFEXITED(zombie.status) {
        exit_now(libc::WEXITSTATUS(zombie.status));
    }
    die_of(libc::WTERMSIG(zombie.status))
}

/// Makes a child that ends as the zombie has ended, and waits until it has. It belongs to `user`, who may then signal it.
pub fn leave_zombie(zombie: &ZombieImage, user: u32) -> Result<(), RestoreError> {
    match fork_as(zombie.pid)? {
        Side::Child => {
            let own = Pid::from_raw(0);
            // The zombie led its session or group, or these did not matter. A failure shows in nothing but ps.
            let _ = match (zombie.sid == zombie.pid, zombie.pgid == zombie.pid) {
                (true, _) => setsid().map(drop),
                (_, true) => setpgid(own, own),
                _ => Ok(()),
            };
            end_as(zombie, user)
        }
        Side::Parent(pid) => waitid(Id::Pid(Pid::from_raw(pid)), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT)
            .map(drop)
            .map_err(|errno| RestoreError::file("waiting for a child that ends", errno)),
    }
}

/// Takes SIGCHLD away. All signals are blocked here, so that the end of a child stays pending.
pub fn forget_ends_of_children() -> nix::Result<()> {
    let set = SigSet::from(Signal::SIGCHLD);
    let ends = SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    // At most one SIGCHLD is ever pending (signal(7)).
    ends.read_signal().map(drop)
}

//! Waits for a child as a shell does: passes signals on, and reports its exit status.

use super::interrupt::Held;
use super::{FAILED, Failure};
use linux::wait;
use nix::errno::Errno;
use nix::unistd::{Pid, getpgid, getpgrp};

/// The exit status as shells report it.
pub fn exit_status(status: i32) -> u8 {
    match libc::WIFEXITED(status) {
        true => libc::WEXITSTATUS(status) as u8,
        false => 128u8.wrapping_add(libc::WTERMSIG(status) as u8),
    }
}

/// Waits for the process' end, and passes signals on meanwhile.
pub fn wait_for(pid: i32, signals: &Held) -> Result<u8, Failure> {
    wait_status(pid, signals).map(exit_status)
}

/// Like [`wait_for`]. Returns the status as wait(2) tells it.
pub fn wait_status(pid: i32, signals: &Held) -> Result<i32, Failure> {
    let lost = |errno: Errno| {
        Failure::new(FAILED, format!("cannot wait for process {pid}"), errno, "it runs on by itself")
    };
    loop {
        match wait::any_child(libc::__WALL).map_err(lost)? {
            Some((ended, status)) if ended == pid => return Ok(status),
            Some(_) => continue,
            None => {}
        }
        pass_on(pid, signals).map_err(lost)?;
    }
}

/// Waits for a signal, and passes it on to the process.
pub fn pass_on(pid: i32, signals: &Held) -> nix::Result<()> {
    let Some((signal, from_terminal)) = signals.next()? else { return Ok(()) };
    // The terminal has sent the signal to every process of the group.
    let same_group = getpgid(Some(Pid::from_raw(pid))) == Ok(getpgrp());
    if !(from_terminal && same_group) {
        let _ = wait::kill(pid, signal);
    }
    Ok(())
}

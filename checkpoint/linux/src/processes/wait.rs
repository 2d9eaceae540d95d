//! waitpid(2) and kill(2) with plain numbers. nix refuses real-time signals, and loses a status that names one.

use nix::errno::Errno;

/// PID and raw status of any child that has changed its state. `None` if there is none at the moment. `ECHILD`: there
/// are no children. `flags` are such as `WUNTRACED | WCONTINUED`.
pub fn any_child(flags: i32) -> Result<Option<(i32, i32)>, Errno> {
    let mut status = 0;
    // SAFETY: `status` outlives the call.
    let got = unsafe { libc::waitpid(-1, &raw mut status, flags | libc::WNOHANG) };
    Ok(match Errno::result(got)? {
        0 => None,
        pid => Some((pid, status)),
    })
}

/// Waits for the end of a child. Returns its raw status.
pub fn child(pid: i32) -> Result<i32, Errno> {
    let mut status = 0;
    loop {
        // SAFETY: `status` outlives the call.
        let got = unsafe { libc::waitpid(pid, &raw mut status, libc::__WALL) };
        match Errno::result(got) {
            Ok(_) => return Ok(status),
            Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno),
        }
    }
}

/// Turns off SIGCHLD for children and tracees that stop. Waiting for them works as before.
pub fn hear_ends_only() -> Result<(), Errno> {
    // SAFETY: all zero is a valid action: the default one, with no flags and no signals.
    let mut action = unsafe { std::mem::zeroed::<libc::sigaction>() };
    action.sa_flags = libc::SA_NOCLDSTOP;
    // SAFETY: `action` outlives the call, and runs no code of ours.
    Errno::result(unsafe { libc::sigaction(libc::SIGCHLD, &raw const action, std::ptr::null_mut()) })
        .map(drop)
}

/// kill(2).
pub fn kill(pid: i32, signal: i32) -> Result<(), Errno> {
    // SAFETY: no pointers.
    Errno::result(unsafe { libc::kill(pid, signal) }).map(drop)
}

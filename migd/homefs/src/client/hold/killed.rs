//! Guests that are killed while home waits for a file server.
//!
//! At home, a fatal signal ends a wait for NFS or an automounter. FUSE keeps a killed thread until its request is answered
//! (`request_wait_answer`, fs/fuse/dev.c), so the host answers. A request that changes something still waits: the change must not
//! come after the end of its process.

use checkpoint::tracee::thread_goes_on;
use linux::proc::status::Status;

use crate::proto::fuse::{OpenIn, Request, op};

/// The signals whose default action leaves a process alive (signal(7)).
const HARMLESS: [i32; 8] = [
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGURG,
    libc::SIGWINCH,
];

/// Whether a thread ends as soon as its call does. One that is held has its signal still pending.
pub fn is_killed(tid: i32) -> bool {
    Status::read(tid).is_ok_and(|status| {
        let any = |keys: &[&str]| keys.iter().fold(0, |all, key| all | status.mask(key).unwrap_or(0));
        let spared =
            HARMLESS.iter().fold(any(&["SigBlk", "SigIgn", "SigCgt"]), |all, signal| all | 1 << (signal - 1));
        any(&["SigPnd", "ShdPnd"]) & !spared != 0 || !thread_goes_on(tid)
    })
}

/// Whether a killed thread may be let out of a request before home has answered.
pub fn changes_nothing(request: Request<'_>) -> bool {
    match request.header.opcode {
        op::LOOKUP | op::GETATTR | op::STATX | op::STATFS | op::ACCESS | op::READLINK | op::FSYNC => true,
        op::GETXATTR | op::LISTXATTR | op::OPENDIR | op::READDIR => true,
        op::OPEN => request.arguments().is_ok_and(|open: OpenIn| !open.writes()),
        _ => false,
    }
}

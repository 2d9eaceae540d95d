//! Guests that are killed while home waits for a file server.
//!
//! At home, a fatal signal ends a wait for NFS or an automounter. FUSE keeps a killed thread until its request is answered
//! (`request_wait_answer`, fs/fuse/dev.c), so the host answers. A request that changes something still waits: the change must not
//! come after the end of its process.

use checkpoint::tracee::thread_goes_on;
use linux::proc::status::Status;

use super::{HostView, Request, Table};
use crate::abi::{self, Reader, op};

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

/// Whether a thread ends as soon as its call does. One that is held for a stat(2) has its signal still pending.
fn is_killed(tid: i32) -> bool {
    Status::read(tid).is_ok_and(|status| {
        let any = |keys: &[&str]| keys.iter().fold(0, |all, key| all | status.mask(key).unwrap_or(0));
        let spared =
            HARMLESS.iter().fold(any(&["SigBlk", "SigIgn", "SigCgt"]), |all, signal| all | 1 << (signal - 1));
        any(&["SigPnd", "ShdPnd"]) & !spared != 0 || !thread_goes_on(tid)
    })
}

fn changes_nothing(request: &Request) -> bool {
    match request.opcode {
        op::LOOKUP | op::GETATTR | op::STATX | op::STATFS | op::ACCESS | op::READLINK | op::FSYNC => true,
        op::GETXATTR | op::LISTXATTR | op::OPENDIR | op::READDIR => true,
        op::OPEN => request.changes.is_none() && request.ahead.is_none(),
        _ => false,
    }
}

impl HostView {
    /// Ends the requests of killed threads that were waiting at the last call already. To be called now and then.
    pub fn release_killed(&self) {
        let mut old = Vec::new();
        for (&unique, request) in self.table().requests.iter_mut().filter(|(_, it)| changes_nothing(it)) {
            if std::mem::replace(&mut request.is_old, true) {
                old.push((unique, request.tid));
            }
        }
        for (unique, _) in old.into_iter().filter(|&(_, tid)| is_killed(tid)) {
            let note = |table: &mut Table, request: &Request| {
                table.given_up.extend(
                    matches!(request.opcode, op::OPEN | op::OPENDIR).then_some((unique, request.node)),
                );
            };
            // After any other error, the kernel would drop the name, and others would lose their places below it.
            self.take(unique, note).inspect(|request| self.refuse(unique, request, libc::EINTR));
        }
    }

    /// Takes an answer for which nobody waits, and closes what it has opened.
    pub(super) fn take_late(&self, header: &abi::OutHeader, body: &[u8]) -> std::io::Result<()> {
        let Some(node) = self.table().given_up.remove(&header.unique).filter(|_| header.error == 0) else {
            return Ok(());
        };
        // The answer may have been the one to tell the kernel that its pages are old.
        self.drop_pages_soon(node, crate::home::pages_notice(node))?;
        self.close_at_home(vec![Reader(body).u64()?])
    }
}

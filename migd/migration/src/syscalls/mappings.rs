//! Shared mappings of home's files. Home allows one while nobody elsewhere is in its way (`home/mapped_files.rs`).

use super::descriptors::{handle_of, inode_of, with_copy};
use super::{Outcome, SupervisorHooks};
use crate::messages::session::Question;
use linux::seccomp::Call;
use nix::fcntl::{FcntlArg, fcntl};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::os::fd::BorrowedFd;

/// How home protects a mapped file. Its answer to [`Question::MayMap`] is this number, or 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mapping {
    /// As long as a guest has the file.
    Guarded = 1,
    /// For the whole stay, against writers.
    Leased = 2,
}

/// The inode numbers of the files that are [`Mapping::Leased`]. Each program that a script starts maps the same ones.
#[derive(Default)]
pub struct LeasedFiles(Mutex<BTreeSet<u64>>);

impl LeasedFiles {
    fn inodes(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.0.lock()
    }

    /// Forgets the files of an earlier stay.
    pub fn clear(&self) {
        self.inodes().clear();
    }
}

/// Whether home has leased the file of an mmap(2). No descriptor of such a file is open for writing.
pub(super) fn is_leased(call: &Call, hooks: &dyn SupervisorHooks) -> bool {
    let inode = inode_of(call.tid, call.args[4] as i32);
    inode.zip(hooks.leased_files()).is_some_and(|(inode, leased)| leased.inodes().contains(&inode))
}

/// Decides about an mmap(2) of a file with `MAP_SHARED`.
pub(super) fn decide(call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let fd = call.args[4];
    let handle = match handle_of(guest, fd) {
        Ok(handle) => handle,
        Err(outcome) => return outcome,
    };
    let retreat = match with_copy(guest, fd, |file| fcntl(file, FcntlArg::F_GETFL))
        .map(|flags| flags & libc::O_ACCMODE)
    {
        Ok(libc::O_RDONLY) => Outcome::Retreat("mmap of a shared file that another process writes".into()),
        Ok(libc::O_RDWR) => {
            let retreat = Outcome::Retreat("mmap of a shared, writable file".into());
            // Such a descriptor has no cache, and older kernels cannot map it (`FUSE_DIRECT_IO_ALLOW_MMAP`).
            if linux::kernel::version() < (6, 7) {
                return retreat;
            }
            hooks.has_mapped();
            retreat
        }
        // The kernel refuses the call.
        Ok(_) => return Outcome::NATIVE,
        Err(_) => return Outcome::Again,
    };
    match hooks.ask(Question::MayMap(handle)).map(|reply| reply.result) {
        Ok(answer) if answer == Mapping::Guarded as i64 => {}
        Ok(answer) if answer == Mapping::Leased as i64 => {
            hooks.leased_files().inspect(|leased| leased.inodes().extend(inode_of(call.tid, fd as i32)));
        }
        Ok(_) => return retreat,
        Err(_) => return Outcome::Again,
    }
    hooks.view().inspect(|view| view.prepare_mapping(call.tid, fd as i32));
    Outcome::NATIVE
}

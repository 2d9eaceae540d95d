//! Locks of whole files, under which guests lock and unlock on their host (`syscalls/wide_locks.rs`).
//!
//! Nobody can tell such a lock from the guest's own ones as long as nobody else has the file open. So each open has the host
//! narrow the lock, and waits for that (`mapped_files.rs`). An open that is let in sooner finds more locked, and never less.

use super::peer::Host;
use super::{Home, Place};
use crate::messages::session::{Reply, ToHost};
use checkpoint::deputy::whole_file;
use checkpoint::image::LockImage;
use linux::file_lock::nobody_else_has;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::fstat;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

struct Wide {
    owner: i32,
    fd: i32,
    handle: u64,
    host: Host,
    /// The locks that are to stay, once the host has told them.
    narrow: Option<Vec<LockImage>>,
}

/// The wide locks of a job, by device and inode of their files.
#[derive(Clone, Default)]
pub(super) struct WideLocks(Arc<Mutex<BTreeMap<(u64, u64), Wide>>>);

fn identity(file: BorrowedFd<'_>) -> Result<(u64, u64), Errno> {
    fstat(file).map(|found| (found.st_dev, found.st_ino))
}

impl WideLocks {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(u64, u64), Wide>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a file has a wide lock.
    pub fn are_on(&self, file: BorrowedFd<'_>) -> bool {
        identity(file).is_ok_and(|file| self.lock().contains_key(&file))
    }

    /// Asks the host to narrow the lock of a file. `None`: it has no wide one.
    pub fn recall(&self, file: BorrowedFd<'_>) -> Option<()> {
        let host = self.lock().get(&identity(file).ok()?)?.host.clone();
        // A lost link is reported by the link itself.
        let _ = host.tell(&ToHost::Narrow);
        Some(())
    }
}

impl Home {
    /// Has a deputy lock the whole file of a guest's descriptor.
    pub(super) fn widen(&mut self, handle: u64, owner: i32, fd: i32) -> Result<Reply, Errno> {
        let view = self.view.clone().ok_or(Errno::EBADF)?;
        let file = view.handle_file(handle).ok_or(Errno::EBADF)?;
        let (file, key) = (file.as_fd(), identity(file.as_fd())?);
        // Other machines open the files of a network file system unseen.
        if self.wide_locks.are_on(file) || !view.is_only_here(file) || !nobody_else_has(file) {
            return Err(Errno::EBUSY);
        }
        self.guard_mapped(&view, file).map_err(|_| Errno::EBUSY)?;
        let Place::Away(away) = &mut self.place else { return Err(Errno::ESRCH) };
        if away.members.iter().any(|one| one.carried.shared.contains(&handle))
            || !view.shared_with_deputy(handle)
        {
            return Err(Errno::EBUSY);
        }
        let writes = fcntl(file, FcntlArg::F_GETFL)? & libc::O_ACCMODE != libc::O_RDONLY;
        // Opens wait from here on, so nobody gets in after the second look.
        self.wide_locks.lock().insert(key, Wide { owner, fd, handle, host: away.host.clone(), narrow: None });
        let reply = match nobody_else_has(file) {
            true => away.lock(owner, (fd, handle, file), libc::F_SETLK, &whole_file(writes)),
            false => Reply::refused(Errno::EBUSY),
        };
        if reply.result != 0 {
            self.wide_locks.lock().remove(&key);
        }
        Ok(reply)
    }

    /// Notes the locks that are to stay of a wide one.
    pub(super) fn narrow(&mut self, owner: i32, fd: i32, locks: Vec<LockImage>) {
        // A descriptor may have led to another file before.
        let is_it = |wide: &&mut Wide| (wide.owner, wide.fd) == (owner, fd) && wide.narrow.is_none();
        if let Some(wide) = self.wide_locks.lock().values_mut().find(is_it) {
            wide.narrow = Some(locks);
        }
        self.attend_wide_locks();
    }

    /// Narrows the locks of deputies that can make calls.
    pub(super) fn attend_wide_locks(&mut self) {
        let Place::Away(away) = &mut self.place else { return };
        self.wide_locks.lock().retain(|_, &mut Wide { owner, fd, handle, ref narrow, .. }| {
            let Some(locks) = narrow else { return true };
            // The lock has ended with its deputy, or with its descriptor.
            let member = away.member(owner).filter(|member| member.carried.fds.get(&fd) == Some(&handle));
            let done = member.map_or(Ok(true), |member| member.deputy.narrow(fd, locks));
            done.inspect_err(|error| tracing::warn!(%error, owner, "a deputy could not narrow its lock"))
                .is_ok_and(|done| !done)
        });
    }
}

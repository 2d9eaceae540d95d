//! Files that guests write through memory. A file counts as long as a handle lives by which it was mapped.
//!
//! Descriptors of such a file are opened without a cache. With a cache, the host's kernel may drop a whole page during a
//! write(2), because somebody asks for the file's attributes. It can then read the page again before the write has come
//! home, and keeps the old contents (`fuse_perform_write`, fs/fuse/file.c). A read(2) would notice by the file's time; a
//! mapping never would. After a write through a descriptor that was open before, the host is told to read the pages again.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard, PoisonError, Weak};

use foldhash::HashMap;
use nix::fcntl::{FcntlArg, fcntl};

use super::devices::Found;
use super::handles::{Handle, HandleKind, Kind};
use super::nodes::Key;
use super::{Call, HomeView, Shared, names};
use crate::abi::{NOTIFY_INVAL_INODE, Reply, fopen};

const PAGE: u64 = 4096;

/// The handles by which files were mapped, by inode numbers as hosts are told them.
pub(super) type Mapped = HashMap<u64, Vec<Weak<Handle>>>;

impl Shared {
    fn mapped(&self) -> MutexGuard<'_, Mapped> {
        self.mapped.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that a file is mapped by this handle. `false`: guests cannot write it in that way.
    pub(super) fn note_mapped(&self, handle: &Arc<Handle>) -> bool {
        let Ok(found) = self.devices.find(handle.file.as_fd()) else { return false };
        if !reads_and_writes(handle) || !matches!(handle.kind, Kind::Regular(_)) {
            return false;
        }
        let (mut mapped, handle) = (self.mapped(), Arc::downgrade(handle));
        mapped.retain(|_, handles| {
            handles.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&handle));
            !handles.is_empty()
        });
        mapped.entry(found.shown_inode()).or_default().push(handle);
        drop(mapped);
        // The next opens need other flags than a host would give them.
        self.recall(&found);
        found.device.cached
    }

    /// Ends the delegation of a file.
    pub(super) fn recall(&self, found: &Found) {
        if let Some(node) = self.nodes.number(&Key::of(found, 0)) {
            self.leases.with_delegations(|all| all.recall_one(self, node));
        }
    }

    /// Whether guests write the file through memory.
    pub(super) fn is_mapped(&self, file: BorrowedFd<'_>) -> bool {
        if self.mapped().is_empty() {
            return false;
        }
        let Ok(found) = self.devices.find(file) else { return false };
        let mapped = self.mapped();
        let mut handles = mapped.get(&found.shown_inode()).into_iter().flatten();
        handles.any(|handle| handle.strong_count() > 0)
    }
}

fn reads_and_writes(handle: &Handle) -> bool {
    fcntl(&handle.file, FcntlArg::F_GETFL).is_ok_and(|flags| flags & libc::O_ACCMODE == libc::O_RDWR)
}

/// Has the host read again the whole pages of a mapped file that a write(2) through its cache has changed.
pub(super) fn written(call: &Call<'_>, handle: &Handle, offset: u64, length: u64) {
    let (start, end) = (offset.next_multiple_of(PAGE), (offset + length) / PAGE * PAGE);
    if start < end && handle.open_flags & fopen::DIRECT_IO == 0 && call.shared.is_mapped(handle.file.as_fd())
    {
        let mut notice = Reply::empty();
        [call.header.nodeid, start, end - start].into_iter().for_each(|word| notice.u64(word));
        call.connection.send(notice.finish_notification(NOTIFY_INVAL_INODE));
    }
}

impl HomeView {
    /// Hands over a file that the guest has mapped, and gives the path by which it is to be opened for that.
    pub fn add_mapped(&self, file: OwnedFd) -> io::Result<PathBuf> {
        let handle = self.shared.hand_over(file, HandleKind::Regular { shared_position: false })?;
        self.maps(handle);
        let directory = PathBuf::from("/").join(&self.shared.token_name);
        Ok(directory.join(format!("{}{handle}", names::FOR_MAPPING)))
    }

    /// Notes that a guest maps an open file in order to write it. `false`: that is possible only at home.
    pub fn maps(&self, handle: u64) -> bool {
        self.shared.handles.get(handle).is_ok_and(|handle| self.shared.note_mapped(&handle))
    }

    /// Whether guests write the file through memory.
    pub fn is_mapped(&self, file: BorrowedFd<'_>) -> bool {
        self.shared.is_mapped(file)
    }

    /// Whether guests write any file through memory.
    pub fn has_mapped(&self) -> bool {
        self.shared.mapped().values().flatten().any(|handle| handle.strong_count() > 0)
    }

    /// Whether guests could write any file through memory. Home does not hear of a mapping that mprotect(2) makes writable.
    pub fn may_have_mapped(&self) -> bool {
        self.shared.handles.regular().iter().any(|handle| reads_and_writes(handle))
    }

    /// Whether a file lies on a disk or in the memory of this node, where each open and each lock is this kernel's.
    pub fn is_only_here(&self, file: BorrowedFd<'_>) -> bool {
        self.shared.devices.find(file).is_ok_and(|found| found.device.changes_only_here)
    }

    /// Whether a guest has opened the file of this handle, and nobody else has it open or mapped. This is quick, but a
    /// second open file of the guests counts as somebody else's.
    pub fn is_only_open(&self, handle: u64) -> bool {
        let is_alone =
            |handle: &Handle| !handle.handed_over && linux::file_lock::nobody_else_has(handle.file.as_fd());
        self.shared.handles.get(handle).is_ok_and(|handle| is_alone(&handle))
    }
}

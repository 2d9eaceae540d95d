//! Files that guests write through memory. A file counts as long as a handle lives by which it was mapped.
//!
//! Descriptors of such a file bypass the host's pages, so that a read(2) drops none of them.

use super::handles::{Handle, HandleKind, Kind};
use super::{HomeView, Shared};
use crate::proto::paths::FOR_MAPPING;
use parking_lot::Mutex;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use foldhash::HashMap;

/// The handles by which files were mapped, by inode numbers as hosts are told them.
pub(super) type Mapped = Mutex<HashMap<u64, Vec<Weak<Handle>>>>;

impl Shared {
    /// Notes that a file is mapped by this handle. `false`: guests cannot write it in that way.
    pub(super) fn note_mapped(&self, handle: &Arc<Handle>) -> bool {
        let Ok(found) = self.devices.find(handle.file.as_fd()) else { return false };
        if handle.access() != libc::O_RDWR || !matches!(handle.kind, Kind::Regular(_)) {
            return false;
        }
        let (mut mapped, handle) = (self.mapped.lock(), Arc::downgrade(handle));
        mapped.retain(|_, handles| {
            handles.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&handle));
            !handles.is_empty()
        });
        mapped.entry(found.shown_inode()).or_default().push(handle);
        found.device.cached
    }

    /// A handle by which guests write the file through memory.
    pub(super) fn mapping_of(&self, file: BorrowedFd<'_>) -> Option<Arc<Handle>> {
        let found = (!self.mapped.lock().is_empty()).then(|| self.devices.find(file))?.ok()?;
        self.mapped.lock().get(&found.shown_inode())?.iter().find_map(Weak::upgrade)
    }
}

impl HomeView {
    /// Hands over a file that the guest has mapped, and gives the path by which it is to be opened for that.
    pub fn add_mapped(&self, file: OwnedFd) -> io::Result<PathBuf> {
        Ok(self.path_for_mapping(self.add_handle(file, HandleKind::Regular { shared_position: false })?))
    }

    /// The path by which a host maps the file of a handle.
    pub fn path_for_mapping(&self, handle: u64) -> PathBuf {
        self.maps(handle);
        self.shared.in_token_dir(&format!("{FOR_MAPPING}{handle}"))
    }

    /// Notes that a guest maps an open file in order to write it. `false`: that is possible only at home.
    pub fn maps(&self, handle: u64) -> bool {
        self.shared.handles.get(handle).is_ok_and(|handle| self.shared.note_mapped(&handle))
    }

    /// Whether guests write any file through memory.
    pub fn has_mapped(&self) -> bool {
        self.shared.mapped.lock().values().flatten().any(|handle| handle.strong_count() > 0)
    }

    /// Whether guests could write any file through memory. Home does not hear of a mapping that mprotect(2) makes writable.
    pub fn may_have_mapped(&self) -> bool {
        self.shared.handles.regular().iter().any(|handle| handle.access() == libc::O_RDWR)
    }

    /// Whether a guest has opened the file of this handle, and nobody else has it open or mapped. This is quick, but a
    /// second open file of the guests counts as somebody else's.
    pub fn is_only_open(&self, handle: u64) -> bool {
        let is_alone =
            |handle: &Handle| !handle.handed_over && linux::file_lock::nobody_else_has(handle.file.as_fd());
        self.shared.handles.get(handle).is_ok_and(|handle| is_alone(&handle))
    }
}

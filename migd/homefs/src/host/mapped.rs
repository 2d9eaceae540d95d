//! Reads and writes of files that guests write through memory, on kernels before Linux 6.7.
//!
//! Descriptors of such a file have no cache (`home/mapped.rs`), and these kernels do not keep them in step with the mapping
//! (`fuse_direct_io`, fs/fuse/file.c). So such a call is made at home. Most programs never make one.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::answers::AsksHome;
use super::{Hold, HostView};
use crate::abi::{InHeader, Reader, fopen, op};

/// `FUSE_READ_LOCKOWNER` and `FUSE_WRITE_LOCKOWNER`, which requests for the cache never have.
const WITHOUT_CACHE: u32 = 1 << 1;

/// The files that are mapped. There are none on newer kernels.
#[derive(Default)]
pub struct Mapped(Mutex<BTreeSet<u64>>);

impl Mapped {
    fn nodes(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a file that was opened with these `FOPEN_*` flags while guests were built. Later they go home to map one.
    pub fn opened(&self, node: u64, flags: u32) {
        if flags & (fopen::DIRECT_IO | fopen::NOFLUSH) == 0 && linux::kernel::version() < (6, 7) {
            self.nodes().insert(node);
        }
    }
}

impl HostView {
    /// Whether a guest's READ or WRITE would miss what is written through memory, or be missed there.
    pub(super) fn passes_mapping(&self, header: &InHeader, body: &[u8]) -> bool {
        // The flags follow handle, offset and size.
        let flags = Reader(body.get(20..).unwrap_or_default()).u32().unwrap_or(0);
        flags & WITHOUT_CACHE != 0
            && self.mapped.nodes().contains(&header.nodeid)
            && self.hooks.may_hold(header.pid as i32) != Hold::No
            && !AsksHome::does(header.pid as i32)
    }

    /// Has the thread make such a call at home.
    pub(super) fn repeat_at_home(&self, header: &InHeader) -> io::Result<()> {
        let call = if header.opcode == op::READ { "read" } else { "write" };
        self.retreat_now_and_then(&format!("{call} of a mapped file, on a host before Linux 6.7"));
        self.repeat_call(header)
    }
}

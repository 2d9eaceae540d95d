//! Calls whose result FUSE cannot give. The guest's thread is [held](super::hold), and the result is set right, or the call is repeated.

pub mod appends;
pub mod forked_buffers;
pub mod mount_points;
pub mod polls;
pub mod renames;
pub mod repeat;
pub mod stat;

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Time after which a retreat that did not happen is asked for again.
const RETREAT_AGAIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Threads {
    pub mount_points: mount_points::MountPoints,
    renames: renames::Renames,
    /// When the way home was last asked for.
    retreated: Mutex<Option<Instant>>,
    /// The files that guests write through memory, on kernels before Linux 6.7.
    mapped: Mutex<BTreeSet<u64>>,
}

impl Threads {
    /// Whether the way home is to be asked for now.
    pub fn may_retreat(&self) -> bool {
        let mut asked = self.retreated.lock();
        asked.is_none_or(|asked| asked.elapsed() >= RETREAT_AGAIN)
            && asked.insert(Instant::now()).elapsed() < RETREAT_AGAIN
    }

    /// Notes a file that was opened for such a mapping while guests were built. Later they go home to map one.
    pub fn note_mapped(&self, node: u64) {
        if linux::kernel::version() < (6, 7) {
            self.mapped.lock().insert(node);
        }
    }
}

/// Whether a call names the offset at which it reads, and that at which it writes.
pub fn named_offsets(number: libc::c_long, arguments: [u64; 6]) -> (bool, bool) {
    match number {
        libc::SYS_preadv2 | libc::SYS_pwritev2 if arguments[3] as i64 == -1 => (false, false),
        libc::SYS_pread64 | libc::SYS_preadv | libc::SYS_preadv2 => (true, false),
        libc::SYS_pwrite64 | libc::SYS_pwritev | libc::SYS_pwritev2 => (false, true),
        libc::SYS_sendfile => (arguments[2] != 0, false),
        libc::SYS_splice | libc::SYS_copy_file_range => (arguments[1] != 0, arguments[3] != 0),
        _ => (false, false),
    }
}

//! Changes that fail at home after the host has told its guest that they are made.
//!
//! Home allows such early answers only where it expects no failure. But a disk may break, and a quota may be new or hidden. The guest
//! may have closed the file by then, so its user is told, and the job's further writes wait for home.

use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::errno::Errno;
use smallvec::SmallVec;

use super::{Call, HomeView};
use crate::abi::{InHeader, Reader, op};

type Listener = dyn Fn(&Path, Errno) + Send + Sync;

/// The late failures of a job.
#[derive(Default)]
pub struct LateFailures {
    listener: OnceLock<Box<Listener>>,
    has_lost_bytes: AtomicBool,
}

impl LateFailures {
    /// Whether an early write has failed.
    pub fn has_lost_bytes(&self) -> bool {
        self.has_lost_bytes.load(Ordering::Relaxed)
    }
}

impl HomeView {
    /// Has `listener` called for each file of which an early change fails. Nothing that the host has sent later is done meanwhile.
    pub fn set_on_late_failure(&self, listener: impl Fn(&Path, Errno) + Send + Sync + 'static) {
        self.shared.late_failures.listener.get_or_init(|| Box::new(listener));
    }
}

/// A change that a guest takes for made.
pub enum Promise {
    Bytes(u32),
    Attributes,
    Name(SmallVec<[u8; 64]>),
}

impl Promise {
    /// The promise of a request, if it is an early change.
    pub fn of(header: &InHeader, body: &[u8]) -> Option<Promise> {
        let name = |at: usize| Some(Promise::Name(Reader(body.get(at..)?).name().ok()?.into()));
        // The places are those of `struct fuse_write_in`, `fuse_create_in` and `fuse_rename_in`.
        match header.opcode {
            op::WRITE_AHEAD => Reader(body.get(16..)?).u32().ok().map(Promise::Bytes),
            op::SETATTR_AHEAD | op::SETXATTR_AHEAD => Some(Promise::Attributes),
            op::CREATE_AHEAD => name(16),
            op::RENAME_AHEAD => name(8),
            op::UNLINK_AHEAD | op::RMDIR_AHEAD => name(0),
            _ => None,
        }
    }

    /// Reports a failure, unless the call has kept the promise.
    pub fn check(self, call: &Call<'_>, error: Option<Errno>) {
        let error = match (&self, error) {
            // Somebody else has removed the file.
            (_, Some(Errno::ENOENT)) if matches!(call.header.opcode, op::UNLINK_AHEAD | op::RMDIR_AHEAD) => {
                return;
            }
            (_, Some(error)) => error,
            (Promise::Bytes(size), None) if Reader(call.thread.reply.body()).u32() != Ok(*size) => {
                Errno::ENOSPC
            }
            _ => return,
        };
        // A pipe loses its last bytes with its reader at home too.
        let Some(node) = call.shared.nodes.get(call.header.nodeid).ok().filter(|node| !node.is_stream())
        else {
            return;
        };
        let path = node
            .fd()
            .ok()
            .and_then(|fd| std::fs::read_link(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd())).ok());
        let (mut path, failures) = (path.unwrap_or_default(), &call.shared.late_failures);
        match self {
            Promise::Bytes(_) => failures.has_lost_bytes.store(true, Ordering::Relaxed),
            Promise::Name(name) => path.push(OsStr::from_bytes(&name)),
            Promise::Attributes => {}
        }
        if let Some(listener) = failures.listener.get() {
            listener(&path, error);
        }
    }
}

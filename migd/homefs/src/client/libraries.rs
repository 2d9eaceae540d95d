//! The files that a new guest maps. Home looks all of them up and opens them with the first request that goes there.

use super::HostView;
use crate::proto::fuse::{InHeader, ROOT_ID, op};
use crate::proto::{MOST_WALKS, Prefetch, TOKEN_DIR_ID, Walk};
use parking_lot::Mutex;

/// Longest path that is sent ahead, so that all fit into a frame.
const LONGEST: usize = 512;

/// A task that opens the files.
struct Task {
    thread: i32,
    walks: Vec<Walk>,
    /// The task has looked a handle up, so its next OPEN means that one.
    opens_handle: bool,
}

#[derive(Default)]
pub struct Libraries(Mutex<Option<Task>>);

impl Libraries {
    /// Whether a request is about such a file.
    pub fn concern(&self, header: &InHeader) -> bool {
        let mut task = self.0.lock();
        let Some(task) = task.as_mut().filter(|task| task.thread == header.tid()) else { return false };
        if header.opcode == op::LOOKUP {
            task.opens_handle = header.nodeid == TOKEN_DIR_ID;
        }
        matches!(header.opcode, op::LOOKUP | op::OPEN) && !task.opens_handle
    }

    pub fn are_opened_by(&self, thread: i32) -> bool {
        self.0.lock().as_ref().is_some_and(|task| task.thread == thread)
    }

    /// Takes the walks to the files, as many as one request can have.
    pub fn take_walks(&self) -> Option<Vec<Walk>> {
        self.0.lock().as_mut().map(|task| task.walks.drain(..task.walks.len().min(MOST_WALKS)).collect())
    }
}

impl HostView {
    /// Calls `open`, by which a task that is to become a guest opens these files for reading, and does nothing but open files.
    pub fn with_libraries<'a, T>(
        &self,
        thread: i32,
        paths: impl Iterator<Item = &'a [u8]>,
        open: impl FnOnce() -> T,
    ) -> T {
        let walk = |path: &[u8]| Walk { from: ROOT_ID, path: path.to_vec(), open: Some(Prefetch::Handle) };
        let walks = paths.filter(|path| path.len() <= LONGEST).map(walk).collect();
        *self.libraries.0.lock() = Some(Task { thread, walks, opens_handle: false });
        let opened = open();
        *self.libraries.0.lock() = None;
        opened
    }
}

//! The files that a new guest maps. Home answers for all of them at once, with the first request that goes there.
//!
//! No other answer is used again while guests are built, as home has to see how it leads their tasks.

use std::sync::{MutexGuard, PoisonError};

use super::HostView;
use crate::abi::{InHeader, TOKEN_DIR_ID, op};
use crate::foresight::{MOST_PATHS, Wish};

/// The flags of such an OPEN: `O_RDONLY`, and the kernel's own `O_LARGEFILE`.
const FLAGS: u64 = 0o100_000;
/// Longest path that is wished for, so that all fit into a frame.
const LONGEST: usize = 512;

/// A task that opens the files.
pub struct Libraries {
    thread: u32,
    wish: Option<Wish>,
    /// The task has looked a handle up, so its next OPEN means that one.
    opens_handle: bool,
}

impl HostView {
    fn libraries(&self) -> MutexGuard<'_, Option<Libraries>> {
        self.libraries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `open`, by which a task that is to become a guest opens these files for reading, and does nothing but open files.
    pub fn with_libraries<'a, T>(
        &self,
        thread: i32,
        paths: impl Iterator<Item = &'a [u8]>,
        open: impl FnOnce() -> T,
    ) -> T {
        let paths = paths
            .filter(|path| path.len() <= LONGEST)
            .take(MOST_PATHS)
            .flat_map(|path| [path, b"\0"].concat())
            .collect();
        let wish = Wish { paths, questions: vec![(op::OPEN, FLAGS.to_le_bytes().into())], ..Wish::default() };
        *self.libraries() = Some(Libraries { thread: thread as u32, wish: Some(wish), opens_handle: false });
        let opened = open();
        *self.libraries() = None;
        opened
    }

    /// Whether a request is about such a file.
    pub(super) fn is_for_library(&self, header: &InHeader) -> bool {
        let mut libraries = self.libraries();
        let Some(task) = libraries.as_mut().filter(|task| task.thread == header.pid) else { return false };
        if header.opcode == op::LOOKUP {
            task.opens_handle = header.nodeid == TOKEN_DIR_ID;
        }
        matches!(header.opcode, op::LOOKUP | op::OPEN) && !task.opens_handle
    }

    /// Takes the wish for the files.
    pub(super) fn wish_for_libraries(&self) -> Option<Wish> {
        self.libraries().as_mut()?.wish.take().filter(|wish| !wish.paths.is_empty())
    }
}

//! Resources that processes of an image share, as threads of one process do (clone(2)).

use serde::{Deserialize, Serialize};

/// For each resource, the PID of the earlier process of the image that shares it; 0: the process has its own. If
/// several processes share a resource, all of them name the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharesImage {
    /// `CLONE_VM`: the address space. The stream has its contents once, with the first process.
    pub memory: i32,
    /// `CLONE_FILES`: the descriptor table. The image of every process has it.
    pub files: i32,
    /// `CLONE_FS`: working directory, root, umask.
    pub fs: i32,
    /// `CLONE_SIGHAND`: signal actions.
    pub handlers: i32,
}

impl SharesImage {
    /// Every resource, with its `CLONE_*` flag and a name for people.
    pub fn each(&self) -> [(i32, u64, &'static str); 4] {
        [
            (self.memory, libc::CLONE_VM as u64, "its memory"),
            (self.files, libc::CLONE_FILES as u64, "its descriptor table"),
            (self.fs, libc::CLONE_FS as u64, "its working directory"),
            (self.handlers, libc::CLONE_SIGHAND as u64, "its signal actions"),
        ]
    }

    /// Whether the process shares none of its resources.
    pub fn is_empty(&self) -> bool {
        *self == SharesImage::default()
    }
}

/// Differences between a thread and the rest of its process: resources of its own (unshare(2)), and a leader that has
/// ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsharedImage {
    /// Working directory, root and umask, where they differ from the leader's.
    pub fs: Option<super::FsImage>,
    /// The earlier thread with which this one shares them; 0: none, or they are the leader's.
    pub fs_with: i32,
    /// Wait status of the leader, if it has ended before the other threads.
    pub ended: Option<i32>,
}

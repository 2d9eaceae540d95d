//! The messages about open files.

use crate::syscalls::policy::Reported;
use serde::{Deserialize, Serialize};
use wire::parcel::{Message, Traits};

/// The flags that a guest changes at home. It goes home to change other flags of a shared file.
pub const SHARED_FLAGS: i32 = libc::O_APPEND | libc::O_NONBLOCK;

/// The state that an open file has in common with others, beside its flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// Nothing: it is a pipe, a terminal or a socket.
    Flags,
    /// The position of a regular file.
    Position,
    /// The position in a folder's list.
    Listing,
}

/// An open file that processes elsewhere may have too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFile {
    pub handle: u64,
    /// The inode number on a host.
    pub inode: u64,
    pub part: Part,
}

/// A guest's lseek(2), for home to make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seek {
    pub handle: u64,
    /// The position in the host's kernel.
    pub position: i64,
    pub offset: i64,
    pub whence: i32,
}

/// A request about an inotify.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchRequest {
    /// inotify_init(2). The answer has the path of the new handle.
    Make,
    /// inotify_add_watch(2).
    Add { handle: u64, place: u64, mask: u32 },
    /// inotify_rm_watch(2).
    Remove { handle: u64, wd: i32 },
}

/// A guest's question about open files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// The file system of a file of home's, given by its handle.
    FileSystem(u64),
    /// Writes the file system of the open file with this handle to its disk; without a handle, all of them.
    Flush(Option<u64>),
    /// A new inotify, or a change of what one watches.
    Watch { request: WatchRequest, person: (u32, u32) },
    /// The capacity of a pipe.
    PipeSize {
        handle: u64,
        /// The capacity that is to be set first, bytes.
        wanted: Option<i32>,
        person: (u32, u32),
    },
    /// Changes flags of a shared open file, and asks for all of them.
    Flags {
        handle: u64,
        /// The flags that are to be changed.
        mask: i32,
        values: i32,
    },
    /// An lseek(2) of a file whose position is shared.
    Seek(Seek),
}

impl Message for Question {
    const NAME: &'static str = "files";

    fn traits(&self) -> Traits {
        match self {
            Question::FileSystem(_) | Question::PipeSize { .. } => Traits::TRANSIENT,
            Question::Watch { .. } | Question::Seek(_) => Traits { holds_freeze: true, ..Traits::NONE },
            Question::Flush(_) | Question::Flags { .. } => Traits::NONE,
        }
    }
}

/// A message of home's about open files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Notice {
    /// The open files that others may have too. This comes before the stream of a move, and from home again in the freeze.
    Shared(Reported, Vec<SharedFile>),
}

impl Message for Notice {
    const NAME: &'static str = "shared files";
}

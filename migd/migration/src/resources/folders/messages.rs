//! The messages about files of shared folders.

use checkpoint::image::LockImage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use wire::parcel::{Message, Traits};

/// A file that a guest has open, and of which home is to open a twin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Original {
    /// Its link in `/proc`, which may lead elsewhere by now.
    pub path: Vec<u8>,
    /// The type and the bytes of its file handle, which are the same on all nodes.
    pub handle: (i32, Vec<u8>),
    /// The flags of open(2).
    pub flags: i32,
}

/// Something that a guest has in a shared folder when it leaves its host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Part {
    Open(Original),
    /// An open FIFO, with the bytes that wait in it if it is not home's kernel that has them.
    Fifo(Original, Vec<u8>),
    Mapped(Original),
    /// The working directory of the process with this PID at home.
    Directory(i32, Original),
    /// The POSIX locks that the deputy with this PID has taken through this descriptor.
    Locks(i32, i32),
}

/// Home's answer about a [`Part`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Taken {
    Handle(u64),
    /// The path by which the file is mapped.
    Path(Vec<u8>),
    Directory,
    Locks(Vec<LockImage>),
}

/// A host's question about files of shared folders.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// Opens a twin that is to be locked. The result is its handle.
    Twin(Original),
    /// The guests are frozen, and their data are on the server. The reply has a [`Taken`] for each part, or the reason for a failure.
    Leave(Vec<Part>),
    /// The guests have these twins still. Home closes all others.
    Keep(BTreeSet<u64>),
}

impl Message for Question {
    const NAME: &'static str = "shared folders";

    fn traits(&self) -> Traits {
        match self {
            Question::Twin(_) => Traits { needs_deputy: true, ..Traits::NONE },
            Question::Leave(_) => Traits { holds_freeze: true, ..Traits::NONE },
            Question::Keep(_) => Traits { needs_deputy: true, releases: true, ..Traits::TRANSIENT },
        }
    }
}

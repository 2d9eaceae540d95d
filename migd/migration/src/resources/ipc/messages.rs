//! The messages about IPC.

use super::system_v::IpcCall;
use linux::message_queue::Attributes;
use serde::{Deserialize, Serialize};
use wire::parcel::{Message, Traits};

/// A call on a queue. Home does not wait in it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum QueueRequest {
    /// mq_open(2). The answer has the path of the new handle.
    Open {
        name: Vec<u8>,
        /// Flags of open(2).
        flags: i32,
        /// Rights of a new queue, less the caller's umask.
        mode: u32,
        /// Sizes of a new queue.
        attributes: Option<Attributes>,
    },
    /// mq_unlink(2) of a name.
    Unlink(Vec<u8>),
    /// mq_timedsend(2): the handle, the text, its priority.
    Send(u64, Vec<u8>, u32),
    /// mq_timedreceive(2): the handle, and the room for the text. The answer's result is the priority.
    Receive(u64, u64),
    /// mq_getattr(3) of a handle.
    Attributes(u64),
}

impl QueueRequest {
    /// A job goes home for a longer message. The kernel's usual limit is 8 KiB.
    pub const LONGEST: u64 = 64 << 10;
}

/// A segment that home holds for the guests.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Segment {
    pub id: i32,
    /// Its length in whole pages, bytes.
    pub length: u64,
    /// The inode number of its file, as guests' mappings have it.
    pub inode: u64,
    /// The path by which guests open that file, and whether they may write it.
    pub path: (Vec<u8>, bool),
}

/// A guest's call of IPC.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// A call on a semaphore set, message queue or segment, for the deputy with this PID.
    SystemV(i32, IpcCall),
    /// A call on a POSIX message queue.
    Queue { request: QueueRequest, person: (u32, u32) },
    /// The System V segments that guests have attached. The answer has a list of [`Segment`].
    Segments,
}

impl Message for Question {
    const NAME: &'static str = "ipc";

    fn traits(&self) -> Traits {
        if matches!(self, Question::Segments) { Traits::NONE } else { Traits::DEPUTY_CALL }
    }
}

//! The messages between a host and home.

use super::semaphore::Access;
use super::stat::{Entry, Stat, Time};
use crate::lease::{Lease, Object};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;

/// A BLAKE3 hash.
pub type Digest = [u8; 32];

/// A host's message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToHome {
    /// A request of the host's kernel, whose bytes are the payload. Home sends one [`Reply`].
    Request(Hints),
    /// The request with this number is to stop waiting for its stream.
    Interrupt(u64),
    /// The host has no further use for so many look-ups of these nodes.
    Forget(Vec<(u64, u64)>),
    /// Each of these handles has one open less.
    Close(Vec<u64>),
    /// Each of these handles has one open more ([`Purpose::OpenHandles`]).
    Opened(Vec<u64>),
    /// A guest has made this folder its working directory.
    Entered(u64),
    /// The thread with this number at home works in this folder. `None`: in one that is not home's.
    WorksIn { thread: i32, node: Option<u64> },
    /// The host's kernel has followed a [`ToHost::Look`].
    Looked,
    /// The host has no use for the delegation of this node. `None`: for any delegation.
    DeclineDelegation(Option<u64>),
}

/// What the host knows of a request beyond its bytes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Hints {
    pub purpose: Purpose,
    /// The program has named the offset at which it reads, so a shared position stays. Each FUSE request has an offset.
    pub reads_at: bool,
    /// The same for the offset at which it writes.
    pub writes_at: bool,
    /// The caller's process group at home, for the job control of a terminal.
    pub group: Option<i32>,
    /// The version of which the host's kernel has the pages, for an OPEN.
    pub pages: Option<Version>,
    /// Look-ups that home is to make too.
    pub walks: Vec<Walk>,
    /// The host wants the list of the folder that the request is about.
    pub wants_list: bool,
    /// The bytes of a READ are for the kernel's pages, and the host has no lease on the file's attributes.
    pub wants_lease: bool,
}

/// The way in which home is to take a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purpose {
    #[default]
    Plain,
    /// A WRITE that the guest takes for done. Home makes it before it looks at the next message.
    WriteBehind,
    /// A READ for which the host has bytes with this hash. Home answers [`Outcome::Same`] if they are right.
    ReadUnless(Digest),
    /// The second LOOKUP of an [`Outcome::Automount`].
    Automount { enters: bool },
    /// A READ of a semaphore's page, which stands for this access.
    Semaphore(Access),
    /// An OPEN that stands for the LOOKUP and the OPEN of each of these handles.
    OpenHandles(Vec<u64>),
}

/// A path that home looks up name by name, as far as it leads through folders.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Walk {
    pub from: u64,
    pub path: Vec<u8>,
    /// A regular file at the end is opened for reading, unless this is `None`.
    pub open: Option<Prefetch>,
}

/// How much of a file is prefetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Prefetch {
    Handle,
    /// The handle, and the contents if they are small.
    Contents,
}

/// Home's message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToHost {
    Reply(Box<Reply>),
    /// These leases are over.
    Recall(Vec<Object>),
    /// The readiness of a stream may have changed. The number is the kernel's handle of a poll.
    Poll(u64),
    /// The pipe with this handle has lost its last reader.
    NoReader(u64),
    /// A folder that guests hold was renamed or removed. The host's kernel is to look this path up.
    Look(Vec<u8>),
    /// These open files have changed since the host opened them for a move.
    Changed(Vec<u64>),
    /// Home has too many nodes or open files, and the host is to give up those that no guest uses.
    Crowded,
    /// This file will not change as long as the host is connected.
    Delegated {
        node: u64,
        file: Described,
    },
    /// Somebody waits to write the delegated file with this node.
    DelegationWanted(u64),
}

/// The reply to a request. The host takes its parts in this order.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Reply {
    pub unique: u64,
    pub recalls: Vec<Object>,
    /// What home has found, each with the lease under which the host may keep it.
    pub facts: Vec<(Option<Lease>, Fact)>,
    /// The outcome, or an errno.
    pub result: Result<Outcome, i32>,
}

/// Something that a host can answer from.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Fact {
    /// The file that a name leads to, of which home has counted one look-up. `None`: the name is missing.
    Name {
        folder: u64,
        name: Vec<u8>,
        node: Option<u64>,
    },
    Stat {
        node: u64,
        stat: Stat,
    },
    /// All entries of a folder, as in the replies to READDIR.
    List {
        folder: u64,
        #[serde(with = "serde_bytes")]
        entries: Vec<u8>,
    },
    /// The state of a file's contents.
    Contents {
        node: u64,
        version: Version,
    },
    /// The request has the same reply whenever this user makes it: READLINK, ACCESS, GETXATTR or LISTXATTR.
    Repeatable,
    /// A file that was prefetched, for the caller.
    Opened {
        node: u64,
        file: Opened,
    },
}

/// The result of a request that has not failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Outcome {
    /// The payload is the body of the reply for the kernel.
    Bytes,
    Entry(Entry),
    /// An entry whose name never changes, so that the kernel may remember it without a lease.
    FixedEntry(Entry),
    /// `version`: that of the contents, if the request has named an open file and any change would show.
    Stat {
        stat: Stat,
        version: Option<Version>,
    },
    Opened(Opened),
    Created(Entry, Opened),
    /// The answers for [`Purpose::OpenHandles`], of the handles that have any.
    OpenedHandles(Vec<(Entry, Opened)>),
    Written(Written),
    /// The host's own bytes are right.
    Same,
    /// The name is that of an automount with this path. A look at one mounts nothing (`follow_automount`, fs/namei.c), and a LOOKUP
    /// does not tell whether the program only looks. So the host asks again.
    Automount(Vec<u8>),
    /// An fcntl(2) lease is in the way of an open. It may be the guest's own, which it gives up when it gets the signal. So the
    /// host has the call repeated, as after an interrupt.
    Busy,
    /// The file is in a tmpfs, where its pages count against the job's limit of memory only if the job writes them at home.
    InMemory,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Opened {
    pub handle: u64,
    /// Bits of [`super::fuse::fopen`].
    pub flags: u32,
    /// Processes at home may share the position.
    pub shares_position: bool,
    /// Writes may be answered before home has made them.
    pub takes_write_behind: bool,
    /// The handle may serve the same user's later opens as long as this lease holds.
    pub lease: Option<Lease>,
    /// The state of the contents, if any change would show.
    pub version: Option<Version>,
    /// Nothing would show a change, so reads had better bypass the kernel's pages.
    pub is_changing: bool,
    /// The contents, if they are small and leased, and the host lacks them.
    #[serde(with = "serde_bytes")]
    pub contents: Option<Vec<u8>>,
    /// The file, if the host may have a copy.
    pub described: Option<Described>,
}

/// A file of which a host may have a copy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Described {
    pub path: OsString,
    pub size: u64,
    /// The hash of the whole file, if it is known.
    pub digest: Option<Digest>,
    /// Everybody at home may read the file by this path, so a copy may outlast the job.
    pub is_public: bool,
}

/// The result of a WRITE.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Written {
    pub size: u32,
    /// The position after an append.
    pub end: Option<i64>,
    pub room: Room,
}

/// How much of the next writes may be answered before home has made them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Room {
    #[default]
    None,
    /// The file's disk is far from full.
    Disk,
    /// So many bytes fit into the pipe.
    Pipe(u32),
}

/// A state of a file's contents. No version comes a second time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Version {
    /// Size, and the times of the last write and the last change.
    Times(u64, Time, Time),
    /// The generation of a lease on the contents, where times would miss a change.
    Lease(u64),
}

//! The codes of frames that answer no request: the kernel's notifications, and home's notices to a host.

/// `fuse_notify_code`: an open file's readiness may have changed.
pub const NOTIFY_POLL: i32 = 1;
/// `FUSE_NOTIFY_INVAL_INODE`: pages of a file are to be read again. The body has node, offset and length.
pub const NOTIFY_INVAL_INODE: i32 = 2;
/// `fuse_notify_code`: the kernel is to ask again for a name.
pub const NOTIFY_INVAL_ENTRY: i32 = 3;
/// Time-out of a name that a host's kernel may remember until something changes in its folder, s. It only bounds what a
/// mistake could do.
pub const NAME_SECONDS: u64 = 599;
/// Private to migd: home opens a file for reading. The body has the file's handle (u64), its size (u64), its hash (32
/// bytes; zeros: unknown), whether the host may keep a copy (u32), and its path at home.
pub const NOTIFY_NAME: i32 = 0x4d47;
/// Private to migd: a directory that guests hold was renamed or removed. The host's kernel is to look up the path that
/// is the body.
pub const NOTIFY_LOOK: i32 = 0x4d48;
/// Private to migd: something has changed in these folders (their nodes, u64 each; 0: all). Answers that end with one of
/// them ([`LEASED`](super::LEASED)) are not to be used again.
pub const NOTIFY_CHANGED: i32 = 0x4d49;
/// Bit of a node in a [`NOTIFY_CHANGED`]: the answers that have found it by a name end, as they have its attributes.
pub const ITS_NAMES: u64 = 1 << 54;
/// Private to migd: all names in a folder. The body has the folder's node (u64), and the names, each with a NUL. Other names are
/// missing until [`NOTIFY_NAMES`].
pub const NOTIFY_LISTED: i32 = 0x4d4a;
/// Private to migd: others have changed names in these folders (their nodes, u64 each), or the rights to look them up. This
/// has the meaning of [`NOTIFY_CHANGED`] too.
pub const NOTIFY_NAMES: i32 = 0x4d4b;
/// Private to migd: the answers that a guest would get about the files of a folder (`foresight.rs`).
pub const NOTIFY_FORESEEN: i32 = 0x4d4f;
/// Private to migd: home has told of all folders that were wished for. The body has the number of those that are left (u64).
pub const NOTIFY_WALKED: i32 = 0x4d50;
/// Private to migd: the pipe with this handle (u64) has lost its last reader, so its [`PIPE_ROOM`](super::PIPE_ROOM) counts no more.
pub const NOTIFY_NO_READER: i32 = 0x4d4d;
/// Private to migd: the delegations of these files, and of names in these folders, are over (their nodes, u64 each; 0: all).
pub const NOTIFY_RECALL: i32 = 0x4d4e;
/// Private to migd: a file will not change as long as the host is connected. The body has its node (u64), its size (u64), its hash
/// (32 bytes) and its path.
pub const NOTIFY_LENT: i32 = 0x4d51;
/// Private to migd: somebody waits to write the lent file with this node (u64).
pub const NOTIFY_WANTED: i32 = 0x4d52;
/// Private to migd: a user's next files in a folder may be made and renamed [ahead](super::op::AHEAD), as long as its list of names holds. The
/// body has the folder (u64), user and group (u32 each), the first free node and handle, and the number of files (u64 each). If the
/// folder takes [spares](NOTIFY_SPARES), its kind follows (u64).
pub const NOTIFY_PERMIT: i32 = 0x4d53;
/// Private to migd: numbers for the handles of [`OPEN_AHEAD`](super::op::OPEN_AHEAD), instead of all earlier ones. The body has the first, and the one
/// behind the last (u64 each).
pub const NOTIFY_HANDLES: i32 = 0x4d54;
/// Home has too many nodes, and the host's kernel is to forget those that no guest uses. A host that lacks this notice drops it.
pub const NOTIFY_CROWDED: i32 = 0x4d55;
/// A [`Head`](crate::glimpse::Head) and [`Record`](crate::foresight::Record)s, which come before the answer to their request. The notice is no word of its own.
///
/// Home has counted a look-up for each record of a LOOKUP, and that of the request itself only once. A READDIR has the
/// entries alone, and the handle as its question if they are all.
pub const NOTIFY_GLIMPSE: i32 = 0x4d56;
/// Files of a folder (u64) may be removed ahead by a user and a group (u32 each), since protocol [`WITH_REMOVERS`](super::WITH_REMOVERS). If a 1
/// follows (u32), so may the folder itself when it is empty, if the one above allows removals too.
pub const NOTIFY_REMOVALS: i32 = 0x4d57;
/// Files without a name, for the folders of one kind (u64). Each has its `struct fuse_attr` and its [`HomeStat`](crate::home_stat::HomeStat).
/// The notice is no word of its own.
pub const NOTIFY_SPARES: i32 = 0x4d58;

//! The FUSE protocol's bytes: numbers, a reader of requests, a writer of replies.
//!
//! Shapes are those of `include/uapi/linux/fuse.h` (protocol 7.45), little-endian as the kernel of
//! every machine this runs on writes them. Nothing here touches a file or a device, and nothing
//! trusts a length: a short request is [`Errno::EINVAL`], never a panic.

mod notices;

use nix::errno::Errno;
pub use notices::*;
use std::time::Duration;

/// Result of an operation whose failure is told to the caller as an errno.
pub type Answer<T> = Result<T, Errno>;

/// The first version of the shepherds' protocol that has [`op::FORESEE`] and [`op::SETXATTR_AHEAD`].
pub const WITH_FORESIGHT: u32 = 30;
/// The first version that has [`NOTIFY_LENT`] and [`fopen::UNREAD`].
pub const WITH_LOANS: u32 = 31;
/// The first version whose hosts take streams among the answers to [`op::OPEN_HANDLES`].
pub const WITH_STREAMS_AHEAD: u32 = 41;
/// The first version that has [`ITS_NAMES`].
pub const WITH_SINGLE_NAMES: u32 = 42;
/// The first version that has [`NOTIFY_HANDLES`], [`op::GETATTR_AHEAD`] and [`op::ENTERED`], and whose hosts follow
/// a delegated file through a LINK and an [`op::SETXATTR_AHEAD`].
pub const WITH_EARLY_OPENS: u32 = 43;
/// The first version that has [`op::PICKED`] and [`FOLLOWS_TRAILS`].
pub const WITH_TRAILS: u32 = 43;
/// The first version whose homes tell of a folder's files from the guest's own on (`home/large_folders.rs`).
pub const WITH_ORDERS: u32 = 43;
/// The first version whose hosts take a delegation with the answer to a GETATTR or a TMPFILE.
pub const WITH_LATE_DELEGATIONS: u32 = 45;
/// The first version that has [`WANTS_PREVIEW`] and [`op::TAKEN`].
pub const WITH_PREVIEWS: u32 = 45;
/// The first version whose hosts use a preview for recv(2) too, so that sockets of TCP can have one.
pub const WITH_SOCKET_PREVIEWS: u32 = 52;
/// The first version in which the answer to an OPENDIR may come [`WITH_FILE`].
pub const WITH_OPENED_FOLDERS: u32 = 53;
/// The first version in which an UNLINK behind the questions of a wish marks a guest that removes a tree.
pub const WITH_REMOVERS: u32 = 54;

/// Largest WRITE (and READ) this file system negotiates, bytes.
pub const MAX_WRITE: u32 = 1 << 20;
/// Pages in one request: `MAX_WRITE` in 4 KiB pages; the kernel's default upper limit.
pub const MAX_PAGES: u16 = 256;
/// Longest frame either side accepts: the largest WRITE with its headers, or a setxattr.
pub const MAX_FRAME: usize = MAX_WRITE as usize + (64 << 10) + 4096;
/// Length of the header of a request.
pub const IN_HEADER: usize = 40;
/// Length of the header of a reply.
pub const OUT_HEADER: usize = 16;
/// Length of `struct fuse_attr`.
pub const ATTR: usize = 88;
/// Place of the mode in `struct fuse_attr`.
pub const MODE_AT: usize = 60;
/// Place of the length there.
pub const SIZE_AT: usize = 8;
/// Place of the number of names there.
pub const LINKS_AT: usize = 64;

/// The time of the last change in a `struct fuse_attr`: seconds and nanoseconds.
pub fn changed_at(attributes: &[u8]) -> Option<(u64, u32)> {
    Some((Reader(attributes.get(40..)?).u64().ok()?, Reader(attributes.get(56..)?).u32().ok()?))
}

/// Makes the times of the last write and the last change in a `struct fuse_attr` later.
pub fn add_to_times(attributes: &mut [u8; ATTR], time: Duration) {
    for (seconds_at, rest_at) in [(32, 52), (40, 56)] {
        let rest = Reader(&attributes[rest_at..]).u32().unwrap_or(0);
        let sum = time + Duration::from_nanos(rest.into());
        let seconds = Reader(&attributes[seconds_at..]).u64().unwrap_or(0).wrapping_add(sum.as_secs());
        attributes[seconds_at..][..8].copy_from_slice(&seconds.to_le_bytes());
        attributes[rest_at..][..4].copy_from_slice(&sum.subsec_nanos().to_le_bytes());
    }
}

/// Length of `struct fuse_entry_out`.
pub const ENTRY: usize = 40 + ATTR;
/// Length of `struct fuse_open_out`.
pub const OPENED: usize = 16;

/// Length of the kernel's part of an answer [`WITH_FILE`].
pub fn opened_len(opcode: u32) -> usize {
    match opcode {
        op::CREATE | op::TMPFILE => ENTRY + OPENED,
        op::LOOKUP => ENTRY,
        op::FSYNC => 0,
        _ => OPENED,
    }
}

/// The upper 16 bits of the inode number that a host gives to a file which home has yet to make. The others are the file's node.
pub const PROVISIONAL: u64 = 0xfffe << 48;

/// The node of a file with such an inode number.
pub fn provisional_node(inode: u64) -> Option<u64> {
    Some(inode ^ PROVISIONAL).filter(|node| node >> 48 == 0)
}

/// The root directory's node.
pub const ROOT_ID: u64 = 1;
/// Names in the root on which each host mounts a file system of its own.
pub const COVERED: [&[u8]; 2] = [b"dev", b"proc"];
/// The node of the directory of handles.
pub const TOKEN_DIR_ID: u64 = 2;

/// Request numbers (`enum fuse_opcode`).
pub mod op {
    #![allow(missing_docs)]
    pub const LOOKUP: u32 = 1;
    pub const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const SETATTR: u32 = 4;
    pub const READLINK: u32 = 5;
    pub const SYMLINK: u32 = 6;
    pub const MKNOD: u32 = 8;
    pub const MKDIR: u32 = 9;
    pub const UNLINK: u32 = 10;
    pub const RMDIR: u32 = 11;
    pub const RENAME: u32 = 12;
    pub const LINK: u32 = 13;
    pub const OPEN: u32 = 14;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub const STATFS: u32 = 17;
    pub const RELEASE: u32 = 18;
    pub const FSYNC: u32 = 20;
    pub const SETXATTR: u32 = 21;
    pub const GETXATTR: u32 = 22;
    pub const LISTXATTR: u32 = 23;
    pub const REMOVEXATTR: u32 = 24;
    pub const FLUSH: u32 = 25;
    pub const INIT: u32 = 26;
    pub const OPENDIR: u32 = 27;
    pub const READDIR: u32 = 28;
    pub const RELEASEDIR: u32 = 29;
    pub const FSYNCDIR: u32 = 30;
    pub const ACCESS: u32 = 34;
    pub const CREATE: u32 = 35;
    pub const INTERRUPT: u32 = 36;
    pub const DESTROY: u32 = 38;
    pub const IOCTL: u32 = 39;
    pub const POLL: u32 = 40;
    pub const BATCH_FORGET: u32 = 42;
    pub const FALLOCATE: u32 = 43;
    pub const READDIRPLUS: u32 = 44;
    pub const RENAME2: u32 = 45;
    pub const LSEEK: u32 = 46;
    pub const COPY_FILE_RANGE: u32 = 47;
    pub const TMPFILE: u32 = 51;
    pub const STATX: u32 = 52;
    /// Private to migd: a READ whose body is followed by the BLAKE3 hash of the bytes that the host has in its own copy
    /// of the file. Home answers [`super::SAME`] if its file has the same bytes.
    pub const READ_UNLESS: u32 = 0x4d47_0000 | READ;
    /// Private to migd: marks a change that the guest takes for done. Home makes it before it looks at the next frame.
    pub const AHEAD: u32 = 0x4d47_0000;
    /// A WRITE that is marked in this way.
    pub const WRITE_AHEAD: u32 = AHEAD | WRITE;
    /// A SETATTR that is marked in this way.
    pub const SETATTR_AHEAD: u32 = AHEAD | SETATTR;
    /// A SETXATTR that is marked in this way.
    pub const SETXATTR_AHEAD: u32 = AHEAD | SETXATTR;
    /// A CREATE that is marked in this way. The file's node and handle (u64 each) follow its name
    /// ([`super::NOTIFY_PERMIT`]), and then the inode number at home if the file is a spare (u64).
    pub const CREATE_AHEAD: u32 = AHEAD | CREATE;
    /// A RENAME that is marked in this way.
    pub const RENAME_AHEAD: u32 = AHEAD | RENAME;
    /// An UNLINK that is marked in this way.
    pub const UNLINK_AHEAD: u32 = AHEAD | UNLINK;
    /// An RMDIR that is marked in this way, of a folder for which home has allowed that ([`super::NOTIFY_REMOVALS`]).
    pub const RMDIR_AHEAD: u32 = AHEAD | RMDIR;
    /// An OPEN that is marked in this way. The file's handle (u64) follows ([`super::NOTIFY_HANDLES`]). The answer has no body,
    /// and is [`super::OWNED`] if further opens may be early.
    pub const OPEN_AHEAD: u32 = AHEAD | OPEN;
    /// An OPENDIR with its handle, likewise. There is no answer.
    pub const OPENDIR_AHEAD: u32 = AHEAD | OPENDIR;
    /// A GETATTR without a body, for which no guest waits yet.
    pub const GETATTR_AHEAD: u32 = AHEAD | GETATTR;
    /// Private to migd: a guest has made the folder `nodeid` its working directory. There is no answer.
    pub const ENTERED: u32 = 0x4d4f_0000;
    /// Private to migd: a LOOKUP or an OPEN whose answer had come ahead, for a trail. The request is the body, and for a LOOKUP
    /// `nodeid` is the file that it has found. There is no answer.
    pub const PICKED: u32 = 0x4d51_0000;
    /// Private to migd: guests have read so many bytes (u64) of the preview of the handle `nodeid`. There is no answer.
    pub const TAKEN: u32 = 0x4d52_0000;
    /// Private to migd: an access to the semaphore `nodeid` (`semaphore.rs`).
    pub const SEMAPHORE: u32 = 0x4d53_0000;
    /// Private to migd: a thread of a guest works in the directory `nodeid`, or in one that is not home's (0). The
    /// header's `pid` is the thread's number at home. There is no answer.
    pub const DIRECTORY: u32 = 0x4d47_0000;
    /// Private to migd: the host's kernel has looked up the path that home has told it ([`super::NOTIFY_LOOK`]). There
    /// is no answer.
    pub const LOOKED: u32 = 0x4d48_0000;
    /// Private to migd: asks what home would answer to LOOKUP and OPEN of handles of regular files. The body has the
    /// handles' numbers (u64 each). The answer has, for each handle, its number and the bodies of both answers. Handles
    /// of other files are left out.
    pub const OPEN_HANDLES: u32 = 0x4d49_0000;
    /// Private to migd: handles that the host has opened with the answers to [`OPEN_HANDLES`]. There is no answer.
    pub const OPENED_HANDLES: u32 = 0x4d4a_0000;
    /// Private to migd: a wish for answers that guests will need (`foresight.rs`).
    pub const FORESEE: u32 = 0x4d4d_0000;
    /// Private to migd: the wish of a host before [`super::WITH_FORESIGHT`]. Home passes over its 12 bytes, and answers the
    /// request that follows.
    pub const WITH_NEIGHBOURS: u32 = 0x4d4b_0000;
    /// Private to migd: closes files and folders whose close cannot fail (u64 each). There is no answer.
    pub const CLOSE_ALL: u32 = 0x4d4c_0000;
    /// Private to migd: the host has no use for the loan of the file `nodeid` ([`super::NOTIFY_LENT`]); 0: for any loan. There is
    /// no answer.
    pub const DECLINED: u32 = 0x4d4e_0000;
}

/// Bits of `fuse_open_out.open_flags`.
pub mod fopen {
    #![allow(missing_docs)]
    pub const DIRECT_IO: u32 = 1 << 0;
    pub const KEEP_CACHE: u32 = 1 << 1;
    pub const NONSEEKABLE: u32 = 1 << 2;
    pub const CACHE_DIR: u32 = 1 << 3;
    pub const STREAM: u32 = 1 << 4;
    pub const NOFLUSH: u32 = 1 << 5;
    pub const PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
    pub const PASSTHROUGH: u32 = 1 << 7;
    /// A flag of ours, which the kernel ignores: home looks at the times of this file as long as it is open, and has
    /// room to keep it so.
    pub const STAYS: u32 = 1 << 30;
    /// Another flag of ours: only this host's guests change the file until [`NOTIFY_RECALL`](super::NOTIFY_RECALL), and their
    /// writes after the first may be answered early. After a CREATE, the name leads to the file for that long.
    pub const DELEGATED: u32 = 1 << 29;
    /// Another flag of ours: the file is opened ahead, and is too large for its contents to follow.
    pub const UNREAD: u32 = 1 << 28;
}

/// Bits of `fuse_setattr_in.valid`.
pub mod fattr {
    #![allow(missing_docs)]
    pub const MODE: u32 = 1 << 0;
    pub const UID: u32 = 1 << 1;
    pub const GID: u32 = 1 << 2;
    pub const SIZE: u32 = 1 << 3;
    pub const ATIME: u32 = 1 << 4;
    pub const MTIME: u32 = 1 << 5;
    pub const FH: u32 = 1 << 6;
    pub const ATIME_NOW: u32 = 1 << 7;
    pub const MTIME_NOW: u32 = 1 << 8;
    pub const LOCKOWNER: u32 = 1 << 9;
    pub const KILL_SUIDGID: u32 = 1 << 11;
}

/// Bit of ours in the umask of a CREATE or a MKDIR: the host wants that permit for the file's folder, or for the new one. Homes
/// that give no permits pass over the bit.
pub const WANTS_PERMIT: u32 = 1 << 31;
/// Another such bit of a CREATE: the host wants [`NOTIFY_SPARES`] like that file. Only homes that tell a folder's kind get it.
pub const WANTS_SPARES: u32 = 1 << 30;
/// Bit of ours in the flags of an FSYNC: the answer is to come [`WITH_FILE`]. Older homes pass over the bit.
pub const WANTS_ATTRIBUTES: u32 = 1 << 31;
/// A byte of ours behind the name of a LOOKUP: a guest runs, and the look-up is a step of a trail (`home/trails.rs`).
pub const MAKES_TRAILS: u8 = 1;
/// Another such byte: the rest of an earlier trail is to come ahead, if there is one.
pub const FOLLOWS_TRAILS: u8 = 2;
/// Bit of ours in the mask of an ACCESS: a program only asks, and does not enter the folder.
pub const ONLY_ASKS: u8 = 1 << 7;
/// Bit in the padding of `struct fuse_write_out`: the other bits are the bytes that fit into the pipe after this write.
pub const PIPE_ROOM: u32 = 1 << 31;
/// Length of `struct fuse_statx`.
pub const STATX: usize = 256;
/// Bit in the number of a reply: the answer may be used again until something changes in the folder whose node (u64)
/// follows the body, also that of an error. The kernel's numbers do not have the bit.
pub const LEASED: u64 = 1 << 61;
/// Bit in the number of a reply to a request that opens a file or folder: the answer is followed by the file's `struct fuse_attr`, the numbers
/// of [`HomeStat`](crate::home_stat::HomeStat), and the contents if [`WHOLE`] is set. The answer to a LOOKUP is
/// followed by what `put_stat` in `home/attributes.rs` writes.
pub const WITH_FILE: u64 = 1 << 59;
/// Bit in the number of a reply [`WITH_FILE`]: the whole contents of the file follow. Of a READDIR: the list ends here. Of an
/// UNLINK, RMDIR or RENAME: the folder's list of names ([`NOTIFY_LISTED`]) is whole without the old name. Of a LOOKUP or LINK: the name leads
/// to this regular file as long as that list holds, or until a guest changes it.
pub const WHOLE: u64 = 1 << 58;
/// Bit in the number of a reply to a GETATTR, LOOKUP, LINK, MKDIR or early CREATE: the attributes are right until home's next word. With a name, they
/// are those of a folder or a regular file whose inode number has 48 bits at most.
pub const FRESH: u64 = 1 << 57;
/// Bit in the number of a reply to a CREATE, MKDIR or OPEN with `O_TRUNC`: the caller owns the file, and only a full or
/// broken disk can hinder changes of it. The host may answer them before home has made them. In a reply to an UNLINK,
/// the same holds for the caller's next removals in the folder, and in one to a SETATTR for like changes. In a reply to
/// a LOOKUP, the name leads to a delegated file until [`NOTIFY_RECALL`]. In one to a GETATTR, the file is delegated from now on,
/// and [`WHOLE`] adds that nobody else has it open or mapped.
pub const OWNED: u64 = 1 << 56;
/// In a reply to [`op::READ_UNLESS`], instead of an error: home has the same bytes as the host.
pub const SAME: i32 = 0x4d47;
/// `__FMODE_EXEC` (`include/linux/fs.h`): the file is opened to be executed.
pub const FMODE_EXEC: u32 = 0o40;
/// Flag in `fuse_poll_in.flags`: the kernel wants to be notified when the readiness changes.
pub const POLL_SCHEDULE_NOTIFY: u32 = 1;
/// Flag in `fuse_write_in.write_flags`: the bytes come from the page cache, and the kernel has guessed the file handle.
pub const WRITE_CACHE: u32 = 1;
/// Flag in the same field: the write passes by the kernel's pages (`fuse_direct_io`).
pub const WRITE_LOCKOWNER: u32 = 2;
/// Flag in `fuse_read_in.read_flags`: a program calls read(2), and the kernel does not fill a page of its cache
/// (`fuse_direct_io`).
pub const READ_LOCKOWNER: u32 = 2;
/// Private flag in the same field: an answer may be longer than asked. The surplus is still in the pipe (`home/previews.rs`).
pub const WANTS_PREVIEW: u32 = 1 << 31;

/// `struct fuse_in_header`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InHeader {
    /// Length of the whole request.
    pub len: u32,
    /// Number of the operation ([`op`]).
    pub opcode: u32,
    /// The request's number.
    pub unique: u64,
    /// The node that the request is about.
    pub nodeid: u64,
    /// The caller's file system user id.
    pub uid: u32,
    /// The caller's file system group id.
    pub gid: u32,
    /// The calling thread, in the mounter's PID namespace; 0 if not visible there.
    pub pid: u32,
}

impl InHeader {
    /// The node of the file whose contents or attributes the request may change.
    pub fn changed_file(&self, body: &[u8]) -> Option<u64> {
        match self.opcode {
            op::WRITE
            | op::WRITE_AHEAD
            | op::SETATTR
            | op::SETATTR_AHEAD
            | op::SETXATTR_AHEAD
            | op::FALLOCATE => Some(self.nodeid),
            op::OPEN if Reader(body).u32().ok()? as i32 & libc::O_TRUNC != 0 => Some(self.nodeid),
            op::LINK => Reader(body).u64().ok(),
            // `struct fuse_copy_file_range_in` begins with the source's handle and position.
            op::COPY_FILE_RANGE => Reader(body.get(16..)?).u64().ok(),
            _ => None,
        }
    }

    /// The delegated file whose name a host follows through a rename or a removal. The host appends its node, which older homes pass over.
    pub fn renamed_file(&self, body: &[u8]) -> Option<u64> {
        // `struct fuse_rename_in` or `struct fuse_rename2_in`, and both names.
        let mut r = match self.opcode {
            op::RENAME => Reader(body.get(8..)?),
            op::RENAME2 => Reader(body.get(16..)?),
            op::UNLINK => return Reader(body.splitn(2, |&byte| byte == 0).nth(1)?).u64().ok(),
            _ => return None,
        };
        r.string().and_then(|_| r.string()).and_then(|_| r.u64()).ok()
    }

    /// Whether a frame comes from a guest's call, and is no preparation for later ones.
    pub fn is_of_call(&self) -> bool {
        !matches!(self.opcode, op::PICKED | op::GETATTR_AHEAD | op::TAKEN)
    }

    /// Whether the guest has had its answer already ([`op::AHEAD`]).
    pub fn is_ahead(&self) -> bool {
        matches!(
            self.opcode,
            op::WRITE_AHEAD
                | op::SETATTR_AHEAD
                | op::SETXATTR_AHEAD
                | op::UNLINK_AHEAD
                | op::RMDIR_AHEAD
                | op::CREATE_AHEAD
                | op::RENAME_AHEAD
                | op::OPEN_AHEAD
                | op::OPENDIR_AHEAD
                | op::GETATTR_AHEAD
        )
    }

    /// Splits a whole request into header and body; `None` if the frame is not one.
    pub fn parse(frame: &[u8]) -> Option<(InHeader, &[u8])> {
        let mut r = Reader(frame);
        let header = InHeader {
            len: r.u32().ok()?,
            opcode: r.u32().ok()?,
            unique: r.u64().ok()?,
            nodeid: r.u64().ok()?,
            uid: r.u32().ok()?,
            gid: r.u32().ok()?,
            pid: r.u32().ok()?,
        };
        r.u32().ok()?;
        (header.len as usize == frame.len() && frame.len() <= MAX_FRAME).then_some((header, r.0))
    }
}

impl InHeader {
    /// A flag in [`InHeader::pid`] of a request on a stream: the number is the caller's process group at home.
    pub const OF_GROUP: u32 = 1 << 31;

    /// The header of a message that is no request, and gets no answer.
    pub fn word(opcode: u32, nodeid: u64, pid: i32) -> InHeader {
        InHeader { len: IN_HEADER as u32, opcode, unique: 0, nodeid, uid: 0, gid: 0, pid: pid as u32 }
    }

    /// The bytes of the header. The length is that of the whole request.
    pub fn to_bytes(&self) -> [u8; IN_HEADER] {
        let mut out = [0; IN_HEADER];
        out[..4].copy_from_slice(&self.len.to_le_bytes());
        out[4..8].copy_from_slice(&self.opcode.to_le_bytes());
        out[8..16].copy_from_slice(&self.unique.to_le_bytes());
        out[16..24].copy_from_slice(&self.nodeid.to_le_bytes());
        out[24..28].copy_from_slice(&self.uid.to_le_bytes());
        out[28..32].copy_from_slice(&self.gid.to_le_bytes());
        out[32..36].copy_from_slice(&self.pid.to_le_bytes());
        out
    }
}

/// `struct fuse_out_header`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutHeader {
    /// 0, or a negative errno. In a notification: its code.
    pub error: i32,
    /// Number of the request that is answered; 0 in a notification.
    pub unique: u64,
}

impl OutHeader {
    /// Splits a whole reply into header and body; `None` if the frame is not one.
    pub fn parse(frame: &[u8]) -> Option<(OutHeader, &[u8])> {
        let mut r = Reader(frame);
        let len = r.u32().ok()?;
        let error = r.u32().ok()? as i32;
        let unique = r.u64().ok()?;
        (len as usize == frame.len() && frame.len() <= MAX_FRAME)
            .then_some((OutHeader { error, unique }, r.0))
    }
}

/// A reply without a body.
pub fn bare_reply(unique: u64, error: i32) -> [u8; OUT_HEADER] {
    let mut out = [0; OUT_HEADER];
    put_header(&mut out, unique, error);
    out
}

/// Writes the header into a whole reply, whose first bytes are left free for it.
pub fn put_header(frame: &mut [u8], unique: u64, error: i32) {
    let length = frame.len() as u32;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame[4..8].copy_from_slice(&error.to_le_bytes());
    frame[8..OUT_HEADER].copy_from_slice(&unique.to_le_bytes());
}

/// Takes a request apart, front to back.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// The next `n` bytes.
    pub fn bytes(&mut self, n: usize) -> Answer<&'a [u8]> {
        let (head, rest) = self.0.split_at_checked(n).ok_or(Errno::EINVAL)?;
        self.0 = rest;
        Ok(head)
    }

    /// The next 16 bits.
    pub fn u16(&mut self) -> Answer<u16> {
        Ok(u16::from_le_bytes(self.bytes(2)?.try_into().map_err(|_| Errno::EINVAL)?))
    }

    /// The next 32 bits.
    pub fn u32(&mut self) -> Answer<u32> {
        Ok(u32::from_le_bytes(self.bytes(4)?.try_into().map_err(|_| Errno::EINVAL)?))
    }

    /// The next 64 bits.
    pub fn u64(&mut self) -> Answer<u64> {
        Ok(u64::from_le_bytes(self.bytes(8)?.try_into().map_err(|_| Errno::EINVAL)?))
    }

    /// The next 64 bits, as a file offset.
    pub fn offset(&mut self) -> Answer<i64> {
        i64::try_from(self.u64()?).map_err(|_| Errno::EINVAL)
    }

    /// The bytes up to the next NUL. The NUL is taken too.
    pub fn string(&mut self) -> Answer<&'a [u8]> {
        let end = self.0.iter().position(|b| *b == 0).ok_or(Errno::EINVAL)?;
        let text = &self.0[..end];
        self.0 = &self.0[end + 1..];
        Ok(text)
    }

    /// A NUL-ended name of one directory entry: not empty, no slash, not `.` or `..`.
    pub fn name(&mut self) -> Answer<&'a [u8]> {
        let name = self.string()?;
        if name.len() > 255 {
            return Err(Errno::ENAMETOOLONG);
        }
        if name.is_empty() || name == b"." || name == b".." || name.contains(&b'/') {
            return Err(Errno::EINVAL);
        }
        Ok(name)
    }
}

/// `struct fuse_dirent`.
#[derive(Debug, Clone, Copy)]
pub struct Dirent<'a> {
    /// The file's inode number.
    pub inode: u64,
    /// The position of the next entry.
    pub next: u64,
    /// The file's type (`DT_REG` and its like).
    pub kind: u8,
    /// The file's name.
    pub name: &'a [u8],
}

impl<'a> Dirent<'a> {
    /// The entries in the answer to a READDIR.
    pub fn all(list: &'a [u8]) -> impl Iterator<Item = Dirent<'a>> {
        let mut r = Reader(list);
        std::iter::from_fn(move || {
            let (inode, next, length, kind) =
                (r.u64().ok()?, r.u64().ok()?, r.u32().ok()? as usize, r.u32().ok()? as u8);
            Some(Dirent { inode, next, kind, name: &r.bytes(length.next_multiple_of(8)).ok()?[..length] })
        })
    }

    /// The bytes that the entry takes.
    pub fn size(&self) -> usize {
        24 + self.name.len().next_multiple_of(8)
    }

    /// Adds the entry to a list.
    pub fn put(&self, out: &mut Reply) {
        out.u64(self.inode);
        out.u64(self.next);
        out.u32(self.name.len() as u32);
        out.u32(self.kind.into());
        out.bytes(self.name);
        out.bytes(&[0; 7][..self.name.len().next_multiple_of(8) - self.name.len()]);
    }
}

/// A reply under construction. The buffer is kept from one reply to the next, so that a large READ
/// costs no fresh memory.
#[derive(Debug, Default)]
pub struct Reply {
    buffer: Vec<u8>,
    len: usize,
}

impl Reply {
    /// A reply without a body.
    pub fn empty() -> Reply {
        Reply { buffer: vec![0; OUT_HEADER], len: OUT_HEADER }
    }

    /// Empties the reply.
    pub fn clear(&mut self) {
        self.len = OUT_HEADER;
        if self.buffer.len() < OUT_HEADER {
            self.buffer.resize(OUT_HEADER, 0);
        }
    }

    /// Length of the body so far, bytes.
    pub fn body_len(&self) -> usize {
        self.len.saturating_sub(OUT_HEADER)
    }

    /// The body so far.
    pub fn body(&self) -> &[u8] {
        self.buffer.get(OUT_HEADER..self.len).unwrap_or_default()
    }

    /// Room for `n` more bytes, which hold old content. [`Reply::advance`] then says how many were used.
    pub fn room(&mut self, n: usize) -> &mut [u8] {
        let end = self.len + n;
        if self.buffer.len() < end {
            // Most replies grow by a word at a time.
            self.buffer.resize(end.next_multiple_of(512), 0);
        }
        &mut self.buffer[self.len..end]
    }

    /// Adds the first `n` bytes of the room to the body.
    pub fn advance(&mut self, n: usize) {
        self.len = (self.len + n).min(self.buffer.len());
    }

    /// Adds bytes.
    pub fn bytes(&mut self, data: &[u8]) {
        self.room(data.len()).copy_from_slice(data);
        self.advance(data.len());
    }

    /// Adds 32 bits.
    pub fn u32(&mut self, value: u32) {
        self.bytes(&value.to_le_bytes());
    }

    /// Adds 64 bits.
    pub fn u64(&mut self, value: u64) {
        self.bytes(&value.to_le_bytes());
    }

    /// Replaces 64 bits of the body, if it is that long.
    pub fn put_u64_at(&mut self, at: usize, value: u64) {
        if at + 8 <= self.body_len() {
            self.buffer[OUT_HEADER + at..][..8].copy_from_slice(&value.to_le_bytes());
        }
    }

    /// Cuts the body to its first `n` bytes.
    pub fn truncate_body(&mut self, n: usize) {
        self.len = self.len.min(OUT_HEADER + n);
    }

    /// The whole frame, with its header; an error carries no body.
    pub fn finish(&mut self, unique: u64, error: i32) -> &[u8] {
        if error != 0 || self.len < OUT_HEADER {
            self.clear();
        }
        self.header(unique, error)
    }

    /// The whole frame with a [`LEASED`] answer.
    pub fn finish_leased(&mut self, unique: u64, error: i32, folder: u64) -> &[u8] {
        if error != 0 {
            self.clear();
        }
        self.u64(folder);
        self.header(unique | LEASED, error)
    }

    /// The whole frame as a notification. The code stands where a reply has its error, and the number is 0.
    pub fn finish_notification(&mut self, code: i32) -> &[u8] {
        self.header(0, code)
    }

    fn header(&mut self, unique: u64, error: i32) -> &[u8] {
        put_header(&mut self.buffer[..self.len], unique, error);
        &self.buffer[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_must_be_whole() {
        let mut frame = vec![0u8; IN_HEADER + 3];
        frame[..4].copy_from_slice(&43u32.to_le_bytes());
        frame[4..8].copy_from_slice(&op::LOOKUP.to_le_bytes());
        frame[40..42].copy_from_slice(b"ab");
        let (header, body) = InHeader::parse(&frame).expect("well formed");
        assert_eq!((header.opcode, body), (op::LOOKUP, &b"ab\0"[..]));
        assert_eq!(Reader(body).name(), Ok(&b"ab"[..]));
        assert_eq!(header.to_bytes(), frame[..IN_HEADER]);
        assert!(InHeader::parse(&frame[..42]).is_none());
        frame.push(0);
        assert!(InHeader::parse(&frame).is_none());
    }

    #[test]
    fn names_are_checked() {
        for bad in [&b"\0"[..], b".\0", b"..\0", b"a/b\0", b"unended"] {
            assert!(Reader(bad).name().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_reply_has_its_length_and_errors_have_no_body() {
        let mut reply = Reply::empty();
        reply.u64(7);
        assert_eq!(reply.finish(5, 0).len(), 24);
        let (header, body) = OutHeader::parse(reply.finish(5, -2)).expect("well formed");
        assert_eq!((header.error, header.unique, body.len()), (-2, 5, 0));
    }
}

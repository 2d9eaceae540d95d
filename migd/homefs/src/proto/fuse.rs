//! The FUSE protocol: its numbers and structures, and a reader of requests.
//!
//! The structures are those of `include/uapi/linux/fuse.h` (protocol 7.45), with the kernel's names for their fields. Nothing here
//! trusts a length: a short request is [`Errno::EINVAL`].

use nix::errno::Errno;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Result of an operation whose failure the caller gets as an errno.
pub type Answer<T> = Result<T, Errno>;

/// Largest WRITE and READ that this file system negotiates, bytes.
pub const MAX_WRITE: u32 = 1 << 20;
/// Longest request: the largest WRITE with its headers, or a SETXATTR.
pub const MAX_REQUEST: usize = MAX_WRITE as usize + (64 << 10) + 4096;
/// The root directory's node.
pub const ROOT_ID: u64 = 1;

/// `enum fuse_opcode`.
pub mod op {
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
    pub const RENAME2: u32 = 45;
    pub const LSEEK: u32 = 46;
    pub const COPY_FILE_RANGE: u32 = 47;
    pub const TMPFILE: u32 = 51;
    pub const STATX: u32 = 52;
}

/// `enum fuse_notify_code`.
pub mod notify {
    pub const POLL: i32 = 1;
    pub const INVAL_INODE: i32 = 2;
    pub const INVAL_ENTRY: i32 = 3;
}

/// Bits of [`OpenOut::open_flags`].
pub mod fopen {
    pub const DIRECT_IO: u32 = 1 << 0;
    pub const KEEP_CACHE: u32 = 1 << 1;
    pub const NONSEEKABLE: u32 = 1 << 2;
    pub const STREAM: u32 = 1 << 4;
    pub const NOFLUSH: u32 = 1 << 5;
    pub const PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
    pub const PASSTHROUGH: u32 = 1 << 7;
}

/// Bits of [`SetattrIn::valid`].
pub mod fattr {
    pub const MODE: u32 = 1 << 0;
    pub const UID: u32 = 1 << 1;
    pub const GID: u32 = 1 << 2;
    pub const SIZE: u32 = 1 << 3;
    pub const ATIME: u32 = 1 << 4;
    pub const MTIME: u32 = 1 << 5;
    pub const FH: u32 = 1 << 6;
    pub const ATIME_NOW: u32 = 1 << 7;
    pub const MTIME_NOW: u32 = 1 << 8;
}

/// Bit of [`PollIn::flags`]: the kernel wants a notification when the readiness changes.
pub const POLL_SCHEDULE_NOTIFY: u32 = 1;

macro_rules! structures {
    ($($(#[$doc:meta])* $name:ident { $($field:ident: $kind:ty),* })*) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, FromBytes, IntoBytes, Immutable, KnownLayout)]
        #[repr(C)]
        pub struct $name { $(pub $field: $kind),* }
    )*};
}

structures! {
    /// `uid` and `gid` are the caller's file system ids. `pid` is its thread in the mounter's PID namespace, or 0.
    InHeader { len: u32, opcode: u32, unique: u64, nodeid: u64, uid: u32, gid: u32, pid: u32, padding: u32 }
    /// A notification has the number 0, and its code as `error`.
    OutHeader { len: u32, error: i32, unique: u64 }
    InitIn { major: u32, minor: u32, max_readahead: u32, flags: u32 }
    InitOut {
        major: u32, minor: u32, max_readahead: u32, flags: u32, max_background: u16, congestion_threshold: u16, max_write: u32,
        time_gran: u32, max_pages: u16, map_alignment: u16, flags2: u32, max_stack_depth: u32, unused: [u32; 6]
    }
    Attr {
        ino: u64, size: u64, blocks: u64, atime: i64, mtime: i64, ctime: i64, atimensec: u32, mtimensec: u32, ctimensec: u32,
        mode: u32, nlink: u32, uid: u32, gid: u32, rdev: u32, blksize: u32, flags: u32
    }
    AttrOut { valid: [u64; 2], attr: Attr }
    /// Node 0 says that the name is missing.
    EntryOut { nodeid: u64, generation: u64, entry_valid: u64, attr_valid: u64, valid_nsec: [u32; 2], attr: Attr }
    SxTime { tv_sec: i64, tv_nsec: u32, reserved: u32 }
    /// `struct fuse_statx_out` with its `struct fuse_statx`.
    StatxOut {
        valid: [u64; 4], mask: u32, blksize: u32, attributes: u64, nlink: u32, uid: u32, gid: u32, mode: u32, ino: u64, size: u64,
        blocks: u64, attributes_mask: u64, atime: SxTime, btime: SxTime, ctime: SxTime, mtime: SxTime, rdev: [u32; 2], dev: [u32; 2],
        spare: [u64; 14]
    }
    /// The arguments of a GETATTR. Those of a STATX begin in the same way.
    GetattrIn { getattr_flags: u32, dummy: u32, fh: u64 }
    SetattrIn {
        valid: u32, padding: u32, fh: u64, size: u64, lock_owner: u64, atime: i64, mtime: i64, ctime: i64, atimensec: u32,
        mtimensec: u32, ctimensec: u32, mode: u32, unused4: u32, uid: u32, gid: u32, unused5: u32
    }
    ForgetOne { nodeid: u64, nlookup: u64 }
    BatchForgetIn { count: u32, dummy: u32 }
    MknodIn { mode: u32, rdev: u32, umask: u32, padding: u32 }
    MkdirIn { mode: u32, umask: u32 }
    Rename2In { newdir: u64, flags: u32, padding: u32 }
    OpenIn { flags: u32, open_flags: u32 }
    CreateIn { flags: u32, mode: u32, umask: u32, open_flags: u32 }
    OpenOut { fh: u64, open_flags: u32, backing_id: i32 }
    /// `struct fuse_read_in`, and `struct fuse_write_in`, which has the same form. `flags` are those of the open file.
    TransferIn { fh: u64, offset: i64, size: u32, transfer_flags: u32, lock_owner: u64, flags: u32, padding: u32 }
    /// `struct fuse_write_out`, `fuse_getxattr_out` and `fuse_poll_out`.
    NumberOut { number: u32, padding: u32 }
    FsyncIn { fh: u64, fsync_flags: u32, padding: u32 }
    /// `struct fuse_getxattr_in`, and `struct fuse_setxattr_in` without its extension.
    XattrIn { size: u32, flags: u32 }
    FallocateIn { fh: u64, offset: i64, length: i64, mode: u32, padding: u32 }
    LseekIn { fh: u64, offset: i64, whence: u32, padding: u32 }
    CopyFileRangeIn { fh_in: u64, off_in: i64, nodeid_out: u64, fh_out: u64, off_out: i64, len: u64, flags: u64 }
    IoctlIn { fh: u64, flags: u32, cmd: u32, arg: u64, in_size: u32, out_size: u32 }
    IoctlOut { result: i32, flags: u32, in_iovs: u32, out_iovs: u32 }
    PollIn { fh: u64, kh: u64, flags: u32, events: u32 }
    StatfsOut {
        blocks: u64, bfree: u64, bavail: u64, files: u64, ffree: u64, bsize: u32, namelen: u32, frsize: u32, spare: [u32; 7]
    }
    DirentHead { ino: u64, off: u64, namelen: u32, kind: u32 }
    InvalInodeOut { ino: u64, off: i64, len: i64 }
    InvalEntryOut { parent: u64, namelen: u32, flags: u32 }
}

impl InHeader {
    pub fn tid(&self) -> i32 {
        self.pid as i32
    }

    pub fn user(&self) -> (u32, u32) {
        (self.uid, self.gid)
    }
}

impl GetattrIn {
    /// The open file for which the kernel asks on its own behalf, as before a read(2). A stat(2) never names one, and neither does
    /// an fstat(2) (`fuse_getattr`, fs/fuse/dir.c).
    pub fn handle(&self) -> Option<u64> {
        (self.getattr_flags & 1 != 0).then_some(self.fh)
    }
}

impl OpenIn {
    /// The flag of an open by execve(2) (`__FMODE_EXEC`, include/linux/fs.h).
    pub const EXECUTES: u32 = 0o40;

    /// Whether the file is opened to be executed.
    pub fn executes(&self) -> bool {
        self.flags & OpenIn::EXECUTES != 0
    }

    /// Whether the open needs the right to write.
    pub fn writes(&self) -> bool {
        self.flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY
    }
}

impl TransferIn {
    /// Whether a WRITE is the write-back of a mapped page (`FUSE_WRITE_CACHE`). The kernel has guessed its handle.
    pub fn is_write_back(&self) -> bool {
        self.transfer_flags & 1 != 0
    }

    /// Whether the bytes bypass the kernel's pages. Only such requests have a lock owner (`fuse_direct_io`, fs/fuse/file.c).
    pub fn is_direct(&self) -> bool {
        self.transfer_flags & 2 != 0
    }

    /// Whether the open file has this flag of open(2).
    pub fn has(&self, flag: i32) -> bool {
        self.flags as i32 & flag != 0
    }
}

impl NumberOut {
    pub fn new(number: usize) -> NumberOut {
        NumberOut { number: number as u32, padding: 0 }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    pub header: InHeader,
    pub body: &'a [u8],
}

impl<'a> Request<'a> {
    /// `None`: the bytes are not one whole request.
    pub fn parse(bytes: &'a [u8]) -> Option<Request<'a>> {
        let (header, body) = InHeader::read_from_prefix(bytes).ok()?;
        (header.len as usize == bytes.len() && bytes.len() <= MAX_REQUEST).then_some(Request { header, body })
    }

    /// The structure with which the body begins.
    pub fn arguments<T: FromBytes>(&self) -> Answer<T> {
        Reader(self.body).parse()
    }

    /// The open file that the request is about.
    pub fn handle(&self) -> Option<u64> {
        match self.header.opcode {
            op::GETATTR | op::STATX => self.arguments::<GetattrIn>().ok()?.handle(),
            op::READ | op::WRITE | op::FLUSH | op::FSYNC | op::RELEASE | op::IOCTL | op::POLL => {
                self.arguments().ok()
            }
            op::READDIR | op::RELEASEDIR => self.arguments().ok(),
            _ => None,
        }
    }

    /// The names that the request looks up, makes or removes, with their folders. A rename has the old name first.
    pub fn names(&self) -> Answer<Vec<(u64, &'a [u8])>> {
        let (folder, mut r) = (self.header.nodeid, Reader(self.body));
        let target = match self.header.opcode {
            op::LOOKUP | op::SYMLINK | op::UNLINK | op::RMDIR => None,
            op::MKDIR => r.parse::<MkdirIn>().map(|_| None)?,
            op::MKNOD => r.parse::<MknodIn>().map(|_| None)?,
            op::CREATE => r.parse::<CreateIn>().map(|_| None)?,
            op::LINK => r.parse::<u64>().map(|_| None)?,
            op::RENAME => Some(r.parse()?),
            op::RENAME2 => Some(r.parse::<Rename2In>()?.newdir),
            _ => return Ok(Vec::new()),
        };
        [folder].into_iter().chain(target).map(|folder| Ok((folder, r.name()?))).collect()
    }

    pub fn rename_flags(&self) -> Answer<u32> {
        match self.header.opcode {
            op::RENAME2 => Ok(self.arguments::<Rename2In>()?.flags),
            _ => Ok(0),
        }
    }
}

/// Takes a request's body apart, front to back.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// The next structure or number.
    pub fn parse<T: FromBytes>(&mut self) -> Answer<T> {
        let (value, rest) = T::read_from_prefix(self.0).map_err(|_| Errno::EINVAL)?;
        self.0 = rest;
        Ok(value)
    }

    pub fn bytes(&mut self, count: usize) -> Answer<&'a [u8]> {
        self.0.split_off(..count).ok_or(Errno::EINVAL)
    }

    /// The bytes up to the next NUL. The NUL is taken too.
    pub fn string(&mut self) -> Answer<&'a [u8]> {
        let end = self.0.iter().position(|byte| *byte == 0).ok_or(Errno::EINVAL)?;
        Ok(&self.bytes(end + 1)?[..end])
    }

    /// The name of one directory entry, which ends with a NUL.
    pub fn name(&mut self) -> Answer<&'a [u8]> {
        self.string().and_then(|name| check_name(name).map(|()| name))
    }
}

/// Refuses what is not the name of one directory entry.
pub fn check_name(name: &[u8]) -> Answer<()> {
    match name {
        _ if name.len() > 255 => Err(Errno::ENAMETOOLONG),
        b"" | b"." | b".." => Err(Errno::EINVAL),
        _ if name.contains(&b'/') => Err(Errno::EINVAL),
        _ => Ok(()),
    }
}

/// An entry in the reply to a READDIR.
#[derive(Debug, Clone, Copy)]
pub struct Dirent<'a> {
    /// `off` is the position of the next entry.
    pub head: DirentHead,
    pub name: &'a [u8],
}

impl<'a> Dirent<'a> {
    /// The entries of a reply.
    pub fn all(list: &'a [u8]) -> impl Iterator<Item = Dirent<'a>> {
        let mut r = Reader(list);
        std::iter::from_fn(move || {
            let head: DirentHead = r.parse().ok()?;
            let length = head.namelen as usize;
            Some(Dirent { head, name: &r.bytes(length.next_multiple_of(8)).ok()?[..length] })
        })
    }

    /// The bytes that the entry takes.
    pub fn size(&self) -> usize {
        size_of::<DirentHead>() + self.name.len().next_multiple_of(8)
    }

    /// Appends the entry to a reply.
    pub fn put(&self, list: &mut Vec<u8>) {
        let end = list.len() + self.size();
        list.extend_from_slice(self.head.as_bytes());
        list.extend_from_slice(self.name);
        list.resize(end, 0);
    }
}

/// The errno of a failed call.
pub fn errno_of(error: std::io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn structures_have_the_sizes_of_the_kernels() {
        assert_eq!([size_of::<InHeader>(), size_of::<OutHeader>(), size_of::<InitOut>()], [40, 16, 64]);
        assert_eq!([size_of::<AttrOut>(), size_of::<EntryOut>(), size_of::<StatxOut>()], [104, 128, 288]);
        assert_eq!([size_of::<SetattrIn>(), size_of::<TransferIn>(), size_of::<StatfsOut>()], [88, 40, 80]);
    }

    #[test]
    fn a_name_is_one_entry_of_a_folder() {
        assert_eq!(Reader(b"a b\0rest").name(), Ok(&b"a b"[..]));
        for bad in [&b"\0"[..], b".\0", b"..\0", b"a/b\0", b"unended"] {
            assert_eq!(Reader(bad).name(), Err(Errno::EINVAL), "{bad:?}");
        }
        assert_eq!(check_name(&[b'x'; 256]), Err(Errno::ENAMETOOLONG));
    }
}

//! A file's attributes as home tells them, and the forms in which the host's kernel gets them.

use super::fuse::{Attr, EntryOut, StatxOut, SxTime};
use serde::{Deserialize, Serialize};

/// The bits of an inode number that a host's kernel is told as they are. Those above them tell file systems apart.
pub const INODE_BITS: u32 = 48;
/// The size of a stream in an entry. No program sees it. It lets several threads write at once, as direct writes beyond the end take
/// the inode's lock (`fuse_dio_wr_exclusive_lock`). Its low 32 bits are 0, as a FIONREAD must not count it.
const STREAM_SIZE: u64 = 1 << 40;

/// Seconds and nanoseconds.
pub type Time = (i64, u32);

/// What statx(2) tells at home.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stat {
    /// Major and minor number of the file system. No FUSE reply can carry them (`fuse_fillattr`, fs/fuse/dir.c).
    pub device: (u32, u32),
    pub inode: u64,
    /// The inode number that the host's kernel is told.
    pub shown_inode: u64,
    pub mode: u32,
    /// The file is a pipe, a terminal or a socket that the host's kernel takes for a regular file.
    pub is_stream: bool,
    pub links: u32,
    pub owner: (u32, u32),
    /// The device that the file stands for (`st_rdev`).
    pub stands_for: (u32, u32),
    pub size: u64,
    pub blocks: u64,
    pub block_size: u32,
    pub accessed: Time,
    pub born: Time,
    pub changed: Time,
    pub modified: Time,
    /// `stx_mask`, `stx_attributes` and `stx_attributes_mask`.
    pub mask: u32,
    pub attributes: (u64, u64),
}

impl Stat {
    /// The file's type (`S_IFMT` bits).
    pub fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }

    /// The attributes that the host's kernel is to know.
    fn shown(&self) -> Stat {
        match self.is_stream {
            true => Stat {
                mode: libc::S_IFREG | self.mode & 0o7777,
                size: 0,
                blocks: 0,
                stands_for: (0, 0),
                ..*self
            },
            false => *self,
        }
    }

    pub fn attr(&self) -> Attr {
        let it = self.shown();
        Attr {
            ino: it.shown_inode,
            size: it.size,
            blocks: it.blocks,
            atime: it.accessed.0,
            mtime: it.modified.0,
            ctime: it.changed.0,
            atimensec: it.accessed.1,
            mtimensec: it.modified.1,
            ctimensec: it.changed.1,
            mode: it.mode,
            nlink: it.links,
            uid: it.owner.0,
            gid: it.owner.1,
            rdev: encode_dev(it.stands_for.0, it.stands_for.1),
            blksize: it.block_size,
            flags: 0,
        }
    }

    pub fn statx(&self) -> StatxOut {
        let (it, time) = (self.shown(), |(tv_sec, tv_nsec)| SxTime { tv_sec, tv_nsec, reserved: 0 });
        StatxOut {
            mask: it.mask & (libc::STATX_BASIC_STATS | libc::STATX_BTIME),
            blksize: it.block_size,
            attributes: it.attributes.0,
            nlink: it.links,
            uid: it.owner.0,
            gid: it.owner.1,
            mode: it.mode,
            ino: it.shown_inode,
            size: it.size,
            blocks: it.blocks,
            attributes_mask: it.attributes.1,
            atime: time(it.accessed),
            btime: time(it.born),
            ctime: time(it.changed),
            mtime: time(it.modified),
            rdev: it.stands_for.into(),
            ..StatxOut::default()
        }
    }
}

/// A file that a name leads to. Home has counted one look-up of its node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub node: u64,
    pub stat: Stat,
}

impl Entry {
    /// The entry for a kernel that may remember the name for so many seconds.
    pub fn out(&self, entry_valid: u64) -> EntryOut {
        let mut attr = self.stat.attr();
        if self.stat.is_stream {
            attr.size = STREAM_SIZE;
        }
        EntryOut { nodeid: self.node, entry_valid, attr, ..EntryOut::default() }
    }
}

/// `new_encode_dev` of the kernel (include/linux/kdev_t.h).
pub fn encode_dev(major: u32, minor: u32) -> u32 {
    (minor & 0xff) | (major << 8) | ((minor & !0xff) << 12)
}

/// `new_decode_dev`: major and minor.
pub fn decode_dev(dev: u32) -> (u32, u32) {
    ((dev & 0xf_ff00) >> 8, (dev & 0xff) | ((dev >> 12) & 0xf_ff00))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_numbers_survive_their_encoding() {
        for device in [(1, 3), (136, 255), (259, 70_000), (4095, 0xf_ffff)] {
            assert_eq!(decode_dev(encode_dev(device.0, device.1)), device);
        }
    }
}

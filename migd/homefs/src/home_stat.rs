//! The part of a stat(2) result that no FUSE reply can carry: the device number of the file's file system, the whole
//! inode number, and the true type of a stream.
//!
//! The kernel answers stat(2) with the mount's own device number (`fuse_fillattr`, fs/fuse/dir.c). So home appends
//! these numbers to its reply to each request that comes from a stat(2). The host removes them again, and writes them
//! where the guest looks (`host/stat.rs`).

use super::abi::{Answer, Reader, Reply, op};

/// Bit of `getattr_flags`, the first word of a GETATTR and of a STATX: the request names an open file. The kernel names
/// one when it asks for itself, before a read(2) for example; never for a stat(2), not even for an fstat(2)
/// (`fuse_getattr`, fs/fuse/dir.c).
pub const NAMES_FILE: u32 = 1;

/// The bits of an inode number that a host's kernel is told as they are. Those above them tell file systems apart.
pub const INODE_BITS: u32 = 48;

/// The numbers of stat(2) that home appends to a reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HomeStat {
    /// Major and minor number of the file's file system.
    pub device: (u32, u32),
    /// Inode number.
    pub inode: u64,
    /// `st_mode`. 0: the file is not one of home's, and the kernel's answer is right.
    pub mode: u32,
    /// Major and minor number of the device that the file stands for (`st_rdev`).
    pub stands_for: (u32, u32),
}

impl HomeStat {
    /// Length of the numbers behind a reply, bytes.
    pub const LEN: usize = 28;

    /// Appends the numbers to a reply.
    pub fn put(&self, out: &mut Reply) {
        out.u32(self.device.0);
        out.u32(self.device.1);
        out.u64(self.inode);
        out.u32(self.mode);
        out.u32(self.stands_for.0);
        out.u32(self.stands_for.1);
    }

    /// Splits the body of a reply into the kernel's part and the numbers behind it.
    pub fn split_off(body: &[u8]) -> Answer<(&[u8], HomeStat)> {
        let (reply, added) = body.split_at(body.len().saturating_sub(HomeStat::LEN));
        let mut r = Reader(added);
        let device = (r.u32()?, r.u32()?);
        let (inode, mode) = (r.u64()?, r.u32()?);
        Ok((reply, HomeStat { device, inode, mode, stands_for: (r.u32()?, r.u32()?) }))
    }
}

/// Whether a request comes from a stat(2) of a program.
pub fn is_asked(opcode: u32, body: &[u8]) -> bool {
    matches!(opcode, op::GETATTR | op::STATX) && Reader(body).u32().is_ok_and(|flags| flags & NAMES_FILE == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_added_comes_off_again() {
        let told = HomeStat { device: (8, 1), inode: u64::MAX - 1, mode: 0o10600, stands_for: (4, 64) };
        let mut reply = Reply::empty();
        reply.u64(7);
        told.put(&mut reply);
        assert_eq!(HomeStat::split_off(reply.body()), Ok((&7u64.to_le_bytes()[..], told)));
        assert!(HomeStat::split_off(&[0; HomeStat::LEN - 1]).is_err());
    }

    #[test]
    fn the_kernels_own_questions_are_not_a_programs() {
        assert!(is_asked(op::GETATTR, &[0; 16]));
        assert!(is_asked(op::STATX, &[0; 24]));
        assert!(!is_asked(op::GETATTR, &[1, 0, 0, 0]));
        assert!(!is_asked(op::LOOKUP, &[0; 16]));
        assert!(!is_asked(op::GETATTR, &[]));
    }
}

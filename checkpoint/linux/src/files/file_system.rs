//! statfs(2), with the kernel's own bytes.

use nix::errno::Errno;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Length of a `struct statfs`.
pub const BYTES: usize = size_of::<libc::statfs>();

/// Describes the file system of an open file (`O_PATH` will do).
pub fn describe(file: BorrowedFd<'_>) -> Result<[u8; BYTES], Errno> {
    let mut found = [0; BYTES];
    // SAFETY: the buffer has the size of a `struct statfs`, and the kernel copies its bytes there, aligned or not.
    Errno::result(unsafe { libc::syscall(libc::SYS_fstatfs, file.as_raw_fd(), found.as_mut_ptr()) })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn the_kind_comes_first() {
        let proc = std::fs::File::open("/proc").expect("opens");
        let found = describe(proc.as_fd()).expect("described");
        assert_eq!(i64::from_ne_bytes(found[..8].try_into().expect("eight bytes")), libc::PROC_SUPER_MAGIC);
    }
}

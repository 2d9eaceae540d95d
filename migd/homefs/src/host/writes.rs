//! Requests of a write(2) that the host looks into: the question for capabilities, and writes of a lone number.
//!
//! Before each write, the kernel asks whether the file has capabilities, which a write takes away. Home's kernel takes them away
//! by itself, as the write is made there. So here the answer is that there are none.

use linux::proc::call_of;

use crate::abi::{InHeader, Reader};

/// Calls that write or truncate a file.
const WRITES: [libc::c_long; 13] = [
    libc::SYS_open,
    libc::SYS_openat,
    libc::SYS_creat,
    libc::SYS_truncate,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_sendfile,
    libc::SYS_copy_file_range,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
];

/// Whether a GETXATTR is this question, and not that of a program. `is_new`: the file has no capabilities, whoever asks.
pub fn asks_for_rights(header: &InHeader, body: &[u8], is_new: impl FnOnce() -> bool) -> bool {
    // `struct fuse_getxattr_in`: size and padding.
    let name = Reader(body.get(8..).unwrap_or_default()).string();
    if name != Ok(&b"security.capability"[..]) {
        return false;
    }
    // The thread may not have come to rest yet, and then nobody can say which call it makes.
    is_new() || call_of(header.pid as i32).is_some_and(|(number, _)| WRITES.contains(&number))
}

/// The number that a WRITE (`struct fuse_write_in`) has, if it has only blanks beside it.
pub fn lone_number(body: &[u8]) -> Option<i32> {
    const WRITE_IN: usize = 40;
    const LONGEST: usize = 16;
    let bytes = body.get(WRITE_IN..).filter(|bytes| bytes.len() <= LONGEST)?;
    str::from_utf8(bytes.trim_ascii()).ok()?.parse().ok()
}

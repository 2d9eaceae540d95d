//! The flags for open files whose position guests share with processes at home, as in `{ mosrun a & b; } >out`.
//!
//! Each request of FUSE names an offset, whether the program has given it or the kernel has taken the file's position. Home must
//! follow its own position in the second case only, so the host looks at the program's call.

use crate::abi::{IN_HEADER, InHeader, Reader, op};

/// A flag of ours in the answer to an OPEN: the file has such a position.
pub const IS_SHARED: u32 = 1 << 27;
/// A flag of ours in a READ or a COPY_FILE_RANGE: the program has named the offset at which it reads.
pub const READS_AT: u32 = 1 << 30;
/// A flag of ours in a WRITE or a COPY_FILE_RANGE: the program has named the offset at which it writes.
pub const WRITES_AT: u32 = 1 << 29;

/// The request with these flags, if it needs any. `is_shared` is asked about handles.
pub fn marked(header: &InHeader, frame: &[u8], is_shared: impl Fn(u64) -> bool) -> Option<Vec<u8>> {
    // The places in `struct fuse_read_in`, `fuse_write_in` and `fuse_copy_file_range_in`.
    let (handles, flags_at, meant): (&[usize], _, _) = match header.opcode {
        op::READ => (&[0], 20, READS_AT),
        op::WRITE => (&[0], 20, WRITES_AT),
        op::COPY_FILE_RANGE => (&[0, 24], 48, READS_AT | WRITES_AT),
        _ => return None,
    };
    let field = |at: usize| Reader(frame.get(IN_HEADER + at..).unwrap_or_default());
    handles.iter().any(|&at| field(at).u64().is_ok_and(&is_shared)).then_some(())?;
    // Requests for the kernel's pages have no lock owner, and the program need not wait for them.
    let flags = field(flags_at).u32().ok()?;
    (header.opcode == op::COPY_FILE_RANGE || flags & crate::abi::READ_LOCKOWNER != 0).then_some(())?;
    let (number, arguments) = linux::proc::call_of_asker(header.pid as i32)?;
    let named = Some(named_offsets(number, arguments) & meant).filter(|named| *named != 0)?;
    let mut frame = frame.to_vec();
    frame[IN_HEADER + flags_at..][..4].copy_from_slice(&(flags | named).to_le_bytes());
    Some(frame)
}

/// The flags that a call needs.
pub fn named_offsets(number: libc::c_long, arguments: [u64; 6]) -> u32 {
    let with_address = |index: usize, flag| if arguments[index] == 0 { 0 } else { flag };
    match number {
        libc::SYS_preadv2 | libc::SYS_pwritev2 if arguments[3] as i64 == -1 => 0,
        libc::SYS_pread64 | libc::SYS_preadv | libc::SYS_preadv2 => READS_AT,
        libc::SYS_pwrite64 | libc::SYS_pwritev | libc::SYS_pwritev2 => WRITES_AT,
        libc::SYS_sendfile => with_address(2, READS_AT),
        libc::SYS_splice | libc::SYS_copy_file_range => {
            with_address(1, READS_AT) | with_address(3, WRITES_AT)
        }
        _ => 0,
    }
}

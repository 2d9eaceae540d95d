//! Start of the host's view: the answer to INIT, and the read-ahead, which INIT can only lower (`process_init_reply` in
//! `fs/fuse/inode.c` takes the smaller).

use std::fs;
use std::io;

use super::remembered::WITH_EXPIRY;
use crate::abi::{Answer, InHeader, MAX_PAGES, MAX_WRITE, Reader, Reply};

/// Newest protocol minor whose INIT this was written for.
const MINOR: u32 = 45;
/// Background requests (read-ahead, writeback, RELEASE) in flight at once.
const MAX_BACKGROUND: u16 = 64;
/// Background requests in flight from which the kernel calls the device congested.
const CONGESTION: u16 = 48;
/// Read-ahead, KiB. A page fault waits for all of it, as a page of a mapped file comes with its neighbours: 5 ms at
/// 1024, 1.5 ms at 256. Files are read as fast with either.
const READ_AHEAD_KIB: u32 = 256;

/// INIT flags wanted, if the kernel has them (names as in `linux/fuse.h`).
const WANTED: u64 = (1 << 0)   // ASYNC_READ
    | (1 << 3)                 // ATOMIC_O_TRUNC
    | (1 << 4)                 // EXPORT_SUPPORT: a directory tells its node (name_to_handle_at(2))
    | (1 << 5)                 // BIG_WRITES
    | (1 << 6)                 // DONT_MASK: home applies the umask, or the directory's default ACL
    | (1 << 12)                // AUTO_INVAL_DATA
    | (1 << 15)                // ASYNC_DIO
    | (1 << 18)                // PARALLEL_DIROPS
    | (1 << 22)                // MAX_PAGES
    | (1 << 23)                // CACHE_SYMLINKS: another target is another link
    | (1 << 28)                // HANDLE_KILLPRIV_V2
    | INIT_EXT
    | (1 << 36)                // DIRECT_IO_ALLOW_MMAP
    | (1 << 37); // PASSTHROUGH
const INIT_EXT: u64 = 1 << 30;
/// DO_READDIRPLUS and READDIRPLUS_AUTO (`lists.rs`), which help only if the kernel may remember names.
const PLUS: u64 = 1 << 13 | 1 << 14;

/// The reply to INIT. Not asked for, and why: POSIX_LOCKS and FLOCK_LOCKS (locking calls are made at
/// home), WRITEBACK_CACHE (an append at home would be lost to the guest), POSIX_ACL (home checks).
pub fn reply(header: &InHeader, body: &[u8], out: &mut Reply) -> Answer<()> {
    let mut r = Reader(body);
    let major = r.u32()?;
    let minor = r.u32()?;
    let max_readahead = r.u32()?;
    let mut offered = u64::from(r.u32()?);
    if offered & INIT_EXT != 0 {
        offered |= u64::from(r.u32()?) << 32;
    }
    let granted = offered & (WANTED | if minor >= WITH_EXPIRY { PLUS } else { 0 });
    tracing::debug!(major, minor, granted, unique = header.unique, "FUSE INIT");
    out.u32(7);
    out.u32(minor.min(MINOR));
    out.u32(max_readahead);
    out.u32(granted as u32);
    out.u32(u32::from(MAX_BACKGROUND) | u32::from(CONGESTION) << 16);
    out.u32(MAX_WRITE);
    out.u32(1); // time granularity, ns
    out.u32(u32::from(MAX_PAGES)); // and map_alignment 0
    out.u32((granted >> 32) as u32);
    // `max_stack_depth`. No file of an overlay is passed through, as its mappings might show the host's name for it.
    out.u32(1);
    out.bytes(&[0; 24]);
    Ok(())
}

/// Raises the read-ahead of the mount with this device number, after INIT is answered. Without `/sys`, reads of large files are slower.
pub fn raise_read_ahead(device: u64) -> io::Result<()> {
    let path = format!("/sys/class/bdi/{}:{}/read_ahead_kb", libc::major(device), libc::minor(device));
    fs::write(path, READ_AHEAD_KIB.to_string())
}

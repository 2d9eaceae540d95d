//! Start of the host's view: the answer to INIT, and the read-ahead, which INIT can only lower (`process_init_reply` in
//! `fs/fuse/inode.c` takes the smaller).

use crate::client::call::Call;
use crate::proto::fuse::{Answer, InitIn, InitOut, MAX_WRITE, Reader};
use std::{fs, io};
use zerocopy::IntoBytes;

/// Newest protocol minor whose INIT this was written for.
const MINOR: u32 = 45;
/// The first one with `FUSE_EXPIRE_ONLY`, of Linux 6.2.
const WITH_EXPIRY: u32 = 38;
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

/// Answers INIT. Not asked for, and why: POSIX_LOCKS and FLOCK_LOCKS (locking calls are made at home), WRITEBACK_CACHE (an append at
/// home would be lost to the guest), POSIX_ACL (home checks).
pub fn answer(call: &Call<'_>) -> Answer<()> {
    let mut r = Reader(call.request.body);
    let InitIn { minor, max_readahead, flags, .. } = r.parse()?;
    let more: u32 = if u64::from(flags) & INIT_EXT != 0 { r.parse()? } else { 0 };
    let granted = (u64::from(flags) | u64::from(more) << 32) & WANTED;
    tracing::debug!(minor, granted, "FUSE INIT");
    call.view.cache.dentries.set_able(minor >= WITH_EXPIRY);
    let out = InitOut {
        major: 7,
        minor: minor.min(MINOR),
        max_readahead,
        flags: granted as u32,
        flags2: (granted >> 32) as u32,
        max_background: MAX_BACKGROUND,
        congestion_threshold: CONGESTION,
        max_write: MAX_WRITE,
        time_gran: 1,
        max_pages: (MAX_WRITE / 4096) as u16,
        // No file of an overlay is passed through, as its mappings might show the host's name for it.
        max_stack_depth: 1,
        ..InitOut::default()
    };
    call.answer(out.as_bytes())
}

/// Raises the read-ahead of the mount with this device number, after INIT is answered. Without `/sys`, reads of large files are slower.
pub fn raise_read_ahead(device: u64) -> io::Result<()> {
    let path = format!("/sys/class/bdi/{}:{}/read_ahead_kb", libc::major(device), libc::minor(device));
    fs::write(path, READ_AHEAD_KIB.to_string())
}

//! close_range(2).

use nix::errno::Errno;

/// Closes every descriptor from `first` to `last`, both included.
///
/// This is for a process that is about to give up all its descriptors. Owners of these numbers must not use them
/// afterwards.
pub fn close_range(first: u32, last: u32) -> Result<(), Errno> {
    // SAFETY: no pointers; what becomes of owners of the numbers is the caller's, as told above.
    let got = unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) };
    Errno::result(got).map(drop)
}

/// Gives this thread an empty table of descriptors. Nothing is copied or closed for that (`CLOSE_RANGE_UNSHARE`).
///
/// The thread must not use the descriptors of other threads afterwards.
pub fn leave_table() -> Result<(), Errno> {
    // SAFETY: no pointers; the descriptors stay open in the table that the other threads have.
    let got = unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
    Errno::result(got).map(drop)
}

/// Keeps all descriptors but the standard three from the programs that this process starts.
pub fn keep_from_programs() -> Result<(), Errno> {
    // SAFETY: no pointers, and nothing is closed.
    let got = unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    Errno::result(got).map(drop)
}

/// dup3(2) to a descriptor number that has no owner, or whose owner does not use it any more.
pub fn place(from: i32, to: i32, cloexec: bool) -> Result<(), Errno> {
    let flags = if cloexec { libc::O_CLOEXEC } else { 0 };
    // SAFETY: no pointers.
    let got = unsafe { libc::dup3(from, to, flags) };
    Errno::result(got).map(drop)
}

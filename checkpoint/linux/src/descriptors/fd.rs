//! Takes ownership of descriptors that a kernel interface returns as numbers.

use nix::errno::Errno;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// Owns a descriptor that a system call has just returned to the caller.
pub fn own(raw: i32) -> OwnedFd {
    // SAFETY: by the contract above the number is open and nobody else's.
    unsafe { OwnedFd::from_raw_fd(raw) }
}

/// The events of poll(2) that a file has now. nix knows no `POLLRDHUP`.
pub fn events_now(file: BorrowedFd<'_>, wanted: u16) -> Result<u16, Errno> {
    let mut asked = libc::pollfd { fd: file.as_raw_fd(), events: wanted as i16, revents: 0 };
    // SAFETY: the list has this one entry, which outlives the call.
    Errno::result(unsafe { libc::poll(&raw mut asked, 1, 0) }).map(|_| asked.revents as u16)
}

/// Copies the descriptor with this number, whoever owns it.
pub fn copy(number: i32) -> Result<OwnedFd, Errno> {
    // SAFETY: no pointers; a number that is not open gives EBADF.
    Errno::result(unsafe { libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 0) }).map(own)
}

/// Makes a descriptor refer to the open file description of another one (dup3(2)). Threads that use it find either of the two.
pub fn redirect(fd: &OwnedFd, to: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: no pointers; the number stays open at every moment, and keeps its owner.
    Errno::result(unsafe { libc::dup3(to.as_raw_fd(), fd.as_raw_fd(), libc::O_CLOEXEC) }).map(drop)
}

/// pidfd_open(2), for a process or a thread.
pub fn pidfd_open(pid: i32) -> Result<OwnedFd, Errno> {
    /// `PIDFD_THREAD`, since Linux 6.9.
    const THREAD: u32 = libc::O_EXCL as u32;
    pidfd_open_with(pid, 0).or_else(|errno| match errno {
        // The number is not a process', but may be a thread's.
        Errno::EINVAL | Errno::ENOENT => pidfd_open_with(pid, THREAD).map_err(|_| errno),
        errno => Err(errno),
    })
}

/// pidfd_open(2) with flags (`PIDFD_NONBLOCK`, `PIDFD_THREAD`).
pub fn pidfd_open_with(pid: i32, flags: u32) -> Result<OwnedFd, Errno> {
    // SAFETY: no pointers.
    let got = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, flags) };
    Errno::result(got).map(|raw| own(raw as i32))
}

/// pidfd_getfd(2): copies descriptor `fd` of another process.
pub fn pidfd_getfd(pidfd: BorrowedFd<'_>, fd: i32) -> Result<OwnedFd, Errno> {
    // SAFETY: no pointers.
    let got = unsafe { libc::syscall(libc::SYS_pidfd_getfd, pidfd.as_raw_fd(), fd, 0) };
    Errno::result(got).map(|raw| own(raw as i32))
}

/// Copies descriptor `fd` of the process `pid`.
pub fn copy_of(pid: i32, fd: i32) -> Result<OwnedFd, Errno> {
    pidfd_getfd(pidfd_open(pid)?.as_fd(), fd)
}

/// pidfd_send_signal(2): signals a process, and never a later one with its PID.
pub fn pidfd_send_signal(pidfd: BorrowedFd<'_>, signal: i32) -> Result<(), Errno> {
    // SAFETY: the only pointer is null.
    let sent = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, pidfd.as_raw_fd(), signal, 0_usize, 0) };
    Errno::result(sent).map(drop)
}

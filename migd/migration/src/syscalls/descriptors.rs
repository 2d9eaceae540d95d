//! The descriptors in the arguments of calls, and the open files of home's behind them.

use super::Outcome;
use linux::fd::{copy_of, pidfd_getfd};
use linux::seccomp::{self, Call};
use linux::{file_identity, private_fds};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// An open file of home's.
pub struct Open {
    pub handle: u64,
    /// The file is a pipe or a terminal.
    pub is_stream: bool,
}

/// Calls `act` with a copy of a guest's descriptor.
pub fn with_copy<T: Send>(
    guest: BorrowedFd<'_>,
    descriptor: u64,
    act: impl FnOnce(&OwnedFd) -> Result<T, Errno> + Send,
) -> Result<T, Errno> {
    // Questions about the copy and its closing are requests that this process serves itself.
    private_fds::ask(|| {
        let guest = copy_of(std::process::id() as i32, guest.as_raw_fd())?;
        act(&pidfd_getfd(guest.as_fd(), descriptor as i32)?)
    })
}

/// The open file behind a guest's descriptor, or the outcome of a call that does not concern home.
pub fn look_at(guest: BorrowedFd<'_>, descriptor: u64) -> Result<Open, Outcome> {
    let found = with_copy(guest, descriptor, |file| {
        let handle = homefs::handle_of(file.as_fd()).map_err(|_| Errno::ENOTTY)?;
        Ok(Open { handle, is_stream: is_stream(file) })
    });
    found.map_err(|errno| match errno {
        // This process has reached its own limit of open files.
        Errno::EMFILE | Errno::ENFILE => Outcome::Again,
        _ => Outcome::NATIVE,
    })
}

/// Ends a call with a new descriptor of the handle that has this path. The `flags` are those of open(2).
pub fn give(call: &Call, listener: BorrowedFd<'_>, handle: &[u8], flags: i32) -> Result<(), Errno> {
    with_opened(call, listener, handle, flags, &|listener, file| {
        seccomp::answer_with_file(listener, call.id, file, flags & libc::O_CLOEXEC != 0)
    })
}

/// Like [`give`], but the new descriptor takes the place of the call's first argument, and the call still waits.
pub fn replace(call: &Call, listener: BorrowedFd<'_>, handle: &[u8], flags: i32) -> Result<(), Errno> {
    with_opened(call, listener, handle, flags, &|listener, file| {
        seccomp::replace_file(listener, call.id, file, call.args[0] as u32, flags & libc::O_CLOEXEC != 0)
    })
}

fn with_opened(
    call: &Call,
    listener: BorrowedFd<'_>,
    handle: &[u8],
    flags: i32,
    act: &(dyn Fn(BorrowedFd<'_>, BorrowedFd<'_>) -> Result<(), Errno> + Sync),
) -> Result<(), Errno> {
    let path = [format!("/proc/{}/root", call.tid).as_bytes(), handle].concat();
    private_fds::ask(|| {
        let listener = copy_of(std::process::id() as i32, listener.as_raw_fd())?;
        let file = open(path.as_slice(), OFlag::from_bits_retain(flags) | OFlag::O_CLOEXEC, Mode::empty())?;
        act(listener.as_fd(), file.as_fd())
    })
}

/// Home's handle of a guest's descriptor, like [`look_at`].
pub fn handle_of(guest: BorrowedFd<'_>, descriptor: u64) -> Result<u64, Outcome> {
    look_at(guest, descriptor).map(|open| open.handle)
}

/// The descriptors among the arguments of a call that are files of home's.
pub fn of_home(call: &Call) -> impl Iterator<Item = i32> {
    let places: &[usize] = match call.nr {
        libc::SYS_mmap => &[4],
        libc::SYS_splice | libc::SYS_copy_file_range => &[0, 2],
        libc::SYS_sendfile => &[1],
        libc::SYS_tee => &[0, 1],
        _ => &[0],
    };
    let device = |link: &str| {
        file_identity::of(Path::new(&format!("/proc/{}/{link}", call.tid))).ok().map(|found| found.dev)
    };
    let home = device("root");
    places.iter().map(|&place| call.args[place] as i32).filter(move |fd| device(&format!("fd/{fd}")) == home)
}

/// Whether a call names a file of home's. Nobody is asked for that.
pub fn concerns_home(call: &Call) -> bool {
    of_home(call).next().is_some()
}

/// The inode number behind a thread's descriptor. Nobody is asked for that.
pub fn inode_of(tid: i32, fd: i32) -> Option<u64> {
    file_identity::of(format!("/proc/{tid}/fd/{fd}").as_ref()).ok().map(|found| found.ino)
}

/// Whether a file of home's is a pipe or a terminal. These have no position.
pub fn is_stream(file: &OwnedFd) -> bool {
    lseek(file, 0, Whence::SeekCur) == Err(Errno::ESPIPE)
}

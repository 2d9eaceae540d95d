//! Finds out whether an eventfd counts down by one (`EFD_SEMAPHORE`). Before Linux 6.5, `fdinfo` does not tell that.
//!
//! This program reads from a copy of the descriptor while the process is frozen, and puts the count back. A read(2)
//! takes one from a semaphore, and everything from another eventfd. An asynchronous poll of it (io_submit(2)) ends by that.

use crate::image::{FileKind, FilesImage};
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::proc;
use linux::proc::fdinfo::FdInfo;
use nix::errno::Errno;
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::LazyLock;

/// Whether this kernel's `fdinfo` tells semaphores apart.
static IS_TOLD: LazyLock<bool> = LazyLock::new(|| {
    let semaphore = EventFd::from_value_and_flags(0, EfdFlags::EFD_SEMAPHORE | EfdFlags::EFD_CLOEXEC);
    let info = semaphore.ok().and_then(|semaphore| own_info(semaphore.as_fd()));
    info.is_some_and(|info| info.number("eventfd-semaphore", 10) == Some(1))
});

fn own_info(file: BorrowedFd<'_>) -> Option<FdInfo> {
    FdInfo::parse(&proc::read(std::process::id() as i32, &format!("fdinfo/{}", file.as_raw_fd())).ok()?)
}

/// Completes the record of a frozen process' files.
pub fn complete(pid: i32, files: &mut FilesImage) {
    if *IS_TOLD {
        return;
    }
    let Ok(pidfd) = pidfd_open(pid) else { return };
    for (fd, file) in files.first_fds().into_iter().zip(&mut files.files) {
        let (Some(fd), FileKind::EventFd { count, semaphore }) = (fd, &mut file.kind) else { continue };
        let tried = pidfd_getfd(pidfd.as_fd(), fd).and_then(|copy| is_semaphore(copy.as_fd(), *count));
        match tried {
            Ok(found) => *semaphore = found,
            Err(errno) => tracing::warn!(pid, fd, %errno, "whether an eventfd is a semaphore is not known"),
        }
    }
}

/// Whether an eventfd is a semaphore. Its count is `count` before and after.
fn is_semaphore(eventfd: BorrowedFd<'_>, count: u64) -> Result<bool, Errno> {
    let add = |value: u64| match value {
        0 => Ok(()),
        _ => nix::unistd::write(eventfd, &value.to_ne_bytes()).map(drop),
    };
    let take = || {
        let mut value = [0; 8];
        nix::unistd::read(eventfd, &mut value).map(|_| u64::from_ne_bytes(value))
    };
    // From a count of 2 or more, the two kinds give different values. A read from 0 might wait.
    let lent = 2u64.saturating_sub(count);
    add(lent)?;
    let taken = take()?;
    if taken != 1 {
        add(taken - lent)?;
        return Ok(false);
    }
    match lent {
        0 => add(1)?,
        1 => {}
        _ => drop(take()?),
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_are_told_apart_and_stay_as_they_are() {
        for count in [0, 1, 2, 7] {
            for semaphore in [false, true] {
                let kind = if semaphore { EfdFlags::EFD_SEMAPHORE } else { EfdFlags::empty() };
                let made = EventFd::from_value_and_flags(count, kind | EfdFlags::EFD_NONBLOCK).expect("made");
                assert_eq!(is_semaphore(made.as_fd(), count.into()), Ok(semaphore), "{count}");
                let info = own_info(made.as_fd()).expect("an fdinfo");
                assert_eq!(info.number("eventfd-count", 16), Some(count.into()));
            }
        }
    }
}

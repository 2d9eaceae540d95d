//! Waits for a condition, a descriptor or a signal.

use anyhow::{Context, Result};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

/// Calls `look` every so many milliseconds until it finds something. `None`: it has not within the limit.
pub fn until<T>(limit: Duration, pause_ms: u64, mut look: impl FnMut() -> Option<T>) -> Option<T> {
    let begun = Instant::now();
    loop {
        match look() {
            None if begun.elapsed() <= limit => std::thread::sleep(Duration::from_millis(pause_ms)),
            found => return found,
        }
    }
}

/// Waits until one of the descriptors that are there can be read, and tells which can. After a signal, none may.
pub fn readable<const N: usize>(fds: [Option<BorrowedFd<'_>>; N]) -> Result<[bool; N]> {
    let mut polled = Vec::from_iter(fds.iter().flatten().map(|fd| PollFd::new(*fd, PollFlags::POLLIN)));
    poll(&mut polled, PollTimeout::NONE)
        .or_else(|errno| if errno == Errno::EINTR { Ok(0) } else { Err(errno) })
        .context("poll failed")?;
    let mut ready = polled.iter().map(|fd| fd.any() == Some(true));
    Ok(fds.map(|fd| fd.is_some() && ready.next() == Some(true)))
}

/// Blocks these signals, and makes them readable.
pub fn signals(signals: &[Signal], flags: SfdFlags) -> Result<SignalFd> {
    let set: SigSet = signals.iter().copied().collect();
    set.thread_block()?;
    Ok(SignalFd::with_flags(&set, flags | SfdFlags::SFD_CLOEXEC)?)
}

//! Handles Ctrl-C while another process is frozen: that process must be let go before this program ends.
//!
//! The signals are blocked, and polled between two steps. SIGKILL cannot be blocked. The next command on the process
//! repairs the damage then ([`crate::tracee::recover`]).

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::cell::Cell;
use std::os::fd::{AsFd, BorrowedFd};

/// Blocks the signals that would end this program.
pub struct Interrupt {
    signals: SignalFd,
    came: Cell<bool>,
}

impl Interrupt {
    /// Blocks the signals until the end of the program.
    pub fn hold() -> nix::Result<Interrupt> {
        let set = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT]);
        set.thread_block()?;
        let signals = SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        Ok(Interrupt { signals, came: Cell::new(false) })
    }

    /// Whether a signal has come.
    pub fn came(&self) -> bool {
        if matches!(self.signals.read_signal(), Ok(Some(_))) {
            self.came.set(true);
        }
        self.came.get()
    }

    /// Waits until `out` can be written, or until a signal has come. Returns whether a signal has come.
    pub fn wait(&self, out: BorrowedFd<'_>) -> nix::Result<bool> {
        let mut asked =
            [PollFd::new(out, PollFlags::POLLOUT), PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
        match poll(&mut asked, PollTimeout::NONE) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(self.came()),
            Err(errno) => Err(errno),
        }
    }
}

/// Blocked signals that are passed on to the process for which this program waits.
pub struct Held(SignalFd);

impl Held {
    /// Blocks the signals that are passed on, and SIGCHLD.
    pub fn hold() -> nix::Result<Held> {
        let set = SigSet::from_iter([
            Signal::SIGHUP,
            Signal::SIGINT,
            Signal::SIGQUIT,
            Signal::SIGTERM,
            Signal::SIGUSR1,
            Signal::SIGUSR2,
            Signal::SIGALRM,
            Signal::SIGWINCH,
            Signal::SIGCHLD,
        ]);
        set.thread_block()?;
        Ok(Held(SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC)?))
    }

    /// Waits until a signal has come, or until `other` can be read, which takes precedence. Returns whether it is a
    /// signal.
    pub fn comes_before(&self, other: BorrowedFd<'_>) -> nix::Result<bool> {
        let mut asked =
            [PollFd::new(other, PollFlags::POLLIN), PollFd::new(self.0.as_fd(), PollFlags::POLLIN)];
        loop {
            match poll(&mut asked, PollTimeout::NONE) {
                Ok(_) => return Ok(!asked[0].any().unwrap_or(true)),
                Err(nix::errno::Errno::EINTR) => {}
                Err(errno) => return Err(errno),
            }
        }
    }

    /// Waits for a signal. Returns its number, and whether the kernel sent it (for the keys of a terminal). `None`: a
    /// child has changed.
    pub fn next(&self) -> nix::Result<Option<(i32, bool)>> {
        match self.0.read_signal() {
            Ok(Some(info)) if info.ssi_signo == libc::SIGCHLD as u32 => Ok(None),
            // A code above 0 means that the kernel sent the signal (sigaction(2), si_code).
            Ok(Some(info)) => Ok(Some((info.ssi_signo as i32, info.ssi_code > 0))),
            Ok(None) | Err(nix::errno::Errno::EINTR) => Ok(None),
            Err(errno) => Err(errno),
        }
    }
}

//! The terms of both sides for pipes, FIFOs, sockets, terminals and semaphores of home's. Nothing of them is leased, and a request
//! may wait for ever.
//!
//! The host's kernel takes a stream for a regular file, as it would otherwise open a pipe or terminal of its own.

use super::fuse::IoctlIn;
use linux::terminal_ioctl::{Argument, argument};
use std::time::Duration;

/// Longest wait of a stream's end for signals.
pub const LONGEST: Duration = Duration::from_millis(500);
pub const LOOK_EVERY: Duration = Duration::from_micros(200);

/// The requests by which C libraries ask whether a file is a terminal. None of them concerns job control.
pub const IS_TERMINAL: [libc::Ioctl; 3] = [libc::TCGETS, libc::TCGETS2, libc::TIOCGWINSZ];

/// The length of the result of such a request. `None`: this is another one.
pub fn length_of(test: &IoctlIn) -> Option<usize> {
    match argument(test.cmd) {
        Some(Argument::Out(length)) if IS_TERMINAL.contains(&test.cmd.into()) => Some(length),
        _ => None,
    }
}

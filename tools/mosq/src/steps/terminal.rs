//! The command's terminal, while a rank on another node has it.

use nix::sys::termios::{self, SetArg, Termios};
use std::io;
use std::os::fd::AsFd;

/// Whether this is the caller's terminal, and another process group has it.
pub fn is_in_background(file: impl AsFd) -> bool {
    nix::unistd::tcgetpgrp(file).is_ok_and(|group| group != nix::unistd::getpgrp())
}

/// Its rows and columns.
pub fn size() -> (u16, u16) {
    terminal_size::terminal_size_of(io::stdin()).map_or((24, 80), |(columns, rows)| (rows.0, columns.0))
}

/// The terminal passes all keys on, until this is dropped.
pub struct Raw(Termios);

impl Raw {
    pub fn begin() -> Option<Raw> {
        let before = termios::tcgetattr(io::stdin()).ok()?;
        let mut raw = before.clone();
        termios::cfmakeraw(&mut raw);
        termios::tcsetattr(io::stdin(), SetArg::TCSADRAIN, &raw).ok().map(|()| Raw(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        // A terminal that has hung up needs no settings.
        let _ = termios::tcsetattr(io::stdin(), SetArg::TCSADRAIN, &self.0);
    }
}

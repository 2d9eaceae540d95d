//! Writes back what guests write into mapped files, about once a second, so that a lost host takes little
//! with it. The kernel by itself takes half a minute.
//!
//! A thread of PID 1 does this. It waits for home's answers in a way that no signal ends
//! (folio_wait_writeback). The shepherd, which alone has `/dev/fuse` open, must be able to die at any time:
//! its death ends such waits.

use std::fs::File;
use std::time::Duration;
use std::{io, thread};

/// The pause from the end of one write-back to the next.
const PAUSE: Duration = Duration::from_secs(1);

/// Starts the thread. All threads of the guests must have their TIDs by then, as this one takes a TID that is free.
pub fn start() -> io::Result<()> {
    let root = File::open("/")?;
    let run = move || {
        loop {
            thread::sleep(PAUSE);
            // The guest learns by its own msync(2) what could not be written, and home by the msync(2) of a move.
            if let Err(error) = nix::unistd::syncfs(&root) {
                tracing::debug!(%error, "not all that guests have written into mapped files is at home");
            }
        }
    };
    linux::threads::spawn("write-back", run).map(drop)
}

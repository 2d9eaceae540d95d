//! Ends the home file system of a sandbox whose shepherd was killed.
//!
//! The kernel does so by itself when nobody has `/dev/fuse` open any more. But a thread of the shepherd may be telling the
//! kernel to ask again for a name. It then waits for the folder, which a guest may hold while it waits for the shepherd.
//! Neither would ever end.

use super::mounts::{self, Stage};
use anyhow::{Context, Result};
use linux::wait;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs::File;
use std::io::Write;

/// The kernel's switch that ends a file system (Documentation/filesystems/fuse.rst, "Control filesystem").
pub struct Guard(File);

impl Guard {
    /// Opens the switch of home's file system.
    pub fn of(stage: &Stage) -> Result<Guard> {
        mounts::open_switch(stage).map(Guard)
    }

    /// Waits for the end of PID 1 of the sandbox, or of the shepherd, and then ends what is left.
    pub fn watch(mut self, init: i32) -> Result<()> {
        let signals = Signal::SIGCHLD | Signal::SIGTERM;
        signals.thread_block().context("cannot block signals")?;
        // Until here, the end of the shepherd ends this process.
        set_pdeathsig(Signal::SIGTERM).context("cannot ask to be told of the shepherd's end")?;
        loop {
            if !matches!(wait::any_child(0), Ok(None)) {
                return Ok(());
            }
            if signals.wait() == Ok(Signal::SIGTERM) {
                // The sandbox may have ended by itself.
                let _ = kill(Pid::from_raw(init), Signal::SIGKILL);
                let _ = self.0.write_all(b"1");
                return wait::child(init).map(drop).context("waiting for PID 1");
            }
        }
    }
}

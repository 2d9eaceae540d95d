//! Slows down a process that changes its memory faster than the link can send, by freezing it for a part of its time.
//!
//! The process can notice that only by the clock: after each freeze it goes on as after a failed move.

use checkpoint::dump::tree::FrozenTree;
use checkpoint::tracee::TraceeError;
use std::time::{Duration, Instant};

/// How long the process runs between two freezes.
const RUNS: Duration = Duration::from_millis(4);

/// One process with its descendants. They run on when this is dropped.
pub struct Throttle {
    root: i32,
    frozen: Option<FrozenTree>,
    since: Instant,
}

impl Throttle {
    pub fn new(root: i32) -> Throttle {
        Throttle { root, frozen: None, since: Instant::now() }
    }

    /// Freezes and thaws the processes in turn; to be called all the time. `level`: 0 does not slow them
    /// down, and each further level halves their time.
    pub fn attend(&mut self, level: u32) -> Result<(), TraceeError> {
        let frozen_for = RUNS * ((1 << level.min(4)) - 1);
        match &self.frozen {
            None if level > 0 && self.since.elapsed() >= RUNS => {
                self.frozen = Some(FrozenTree::freeze(self.root)?);
                self.since = Instant::now();
            }
            Some(_) if self.since.elapsed() >= frozen_for => self.let_run()?,
            _ => {}
        }
        Ok(())
    }

    /// Lets the processes run as fast as they can.
    pub fn let_run(&mut self) -> Result<(), TraceeError> {
        self.since = Instant::now();
        self.frozen.take().map_or(Ok(()), FrozenTree::thaw)
    }
}

//! Pauses the guests while home is silent ([`crate::commit::lease`]).

use super::{Host, SILENCE_LIMIT};
use crate::commit::lease::PAUSE_AFTER;
use crate::syscalls;
use crate::transport::link::Link;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often the link is looked at while the guests run, and while they are paused.
const LOOK_EVERY: Duration = Duration::from_millis(500);
const LOOK_EVERY_IN_PAUSE: Duration = Duration::from_millis(50);

impl Host {
    fn silence(&self) -> Duration {
        self.wiring.link.get().map_or(Duration::ZERO, Link::silence)
    }

    /// Has the link wait for home as long as suits what is here.
    pub(super) fn apply_patience(&self) {
        let patience = if self.released { self.patience } else { SILENCE_LIMIT };
        self.wiring.link.get().inspect(|link| link.set_patience(patience));
    }

    /// The time until [`Host::attend_silence`] is due again.
    pub(super) fn next_look(&self) -> Duration {
        PAUSE_AFTER.saturating_sub(self.silence()).clamp(LOOK_EVERY_IN_PAUSE, LOOK_EVERY)
    }

    /// Begins the pause, extends it to threads that could not be held before, or ends it.
    pub(super) fn attend_silence(&mut self) {
        // A thread that waits for a silent home does not stop in time for a freeze.
        checkpoint::tracee::let_late_go();
        if !self.released || self.silence() < PAUSE_AFTER {
            return self.end_pause();
        }
        if self.pause.is_empty() && !self.guests.is_empty() {
            tracing::warn!(pid = self.guests[0].inside, "a guest waits, as its home is silent");
        }
        // A thread may make another one until it is held.
        while self.pause.is_due() {
            let natives = self.natives().into_iter().map(|found| found.pid);
            let pids: Vec<i32> = self.guests.iter().map(|guest| guest.pid).chain(natives).collect();
            self.wiring.freezing.store(true, Ordering::Release);
            syscalls::pause(&mut self.pause, &pids, self.supervisors.iter());
            self.thawed();
        }
    }

    pub(super) fn end_pause(&mut self) {
        if !self.pause.is_empty() {
            tracing::info!("the guests go on, as their home is heard again");
            // Calls that wait at home for a pipe or a terminal end at once, and are made again.
            self.wiring.freezing.store(true, Ordering::Release);
            self.pause.end(syscalls::is_told);
            self.thawed();
        }
    }
}

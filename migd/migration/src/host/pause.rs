//! Pauses the guests while home is silent ([`crate::transfer::commit::fencing`]), while a process elsewhere uses a file that they have
//! mapped (`resources/mappings/home.rs`), and before an installed file that they read from this disk can change.

use super::{Host, SILENCE_LIMIT};
use crate::syscalls::freezing;
use crate::transfer::commit::fencing::PAUSE_AFTER;
use std::sync::atomic::Ordering;
use std::time::Duration;
use wire::link::Link;

/// How often the link is looked at while the guests run, and while they are paused.
const LOOK_EVERY: Duration = Duration::from_millis(500);

const LOOK_EVERY_IN_PAUSE: Duration = Duration::from_millis(50);

impl Host {
    fn is_pause_ordered(&self) -> bool {
        self.stay.is_released() && self.shared.resources.mappings.is_pause_ordered()
    }

    fn is_overdue(&self) -> bool {
        self.stay.view.get().is_some_and(|view| view.is_overdue())
    }

    fn silence(&self) -> Duration {
        self.stay.home.link.get().map_or(Duration::ZERO, Link::silence)
    }

    /// Has the link wait for home as long as suits what is here.
    pub fn apply_patience(&self) {
        let patience = if self.stay.is_released() { self.patience } else { SILENCE_LIMIT };
        self.stay.home.link.get().inspect(|link| link.set_patience(patience));
    }

    /// The time until [`Host::attend_silence`] is due again.
    pub fn next_look(&self) -> Duration {
        PAUSE_AFTER.saturating_sub(self.silence()).clamp(LOOK_EVERY_IN_PAUSE, LOOK_EVERY)
    }

    /// Begins the pause, extends it to threads that could not be held before, or ends it.
    pub fn attend_silence(&mut self) {
        // A thread that waits for a silent home does not stop in time for a freeze.
        checkpoint::tracee::let_late_go();
        if self.is_pause_ordered() {
            self.guests.pause_firmly();
            // A memory holder that ends is writing pages.
            if self.retained.dismissed.is_gone() {
                self.shared.resources.mappings.answer_pause(
                    &self.stay,
                    self.retained.memory_holder.as_ref().map(|memory_holder| memory_holder.pid()),
                );
            }
            return;
        }
        if !self.stay.is_released() || self.silence() < PAUSE_AFTER && !self.is_overdue() {
            return self.end_pause();
        }
        if self.guests.pause.is_empty() && !self.guests.known.is_empty() {
            let cause =
                if self.is_overdue() { "an installed file is about to change" } else { "its home is silent" };
            tracing::warn!(pid = self.guests.known[0].inside, "a guest waits, as {cause}");
        }
        // Home keeps trying to fetch such guests, and they must not run after an attempt that fails.
        if self.is_overdue() && self.silence() < PAUSE_AFTER {
            return self.guests.pause_firmly();
        }
        // A thread may make another one until it is held.
        while self.guests.pause.is_due() {
            let pids = self.guests.pids();
            self.guests.pause(&pids);
        }
    }

    pub fn end_pause(&mut self) {
        if !self.guests.pause.is_empty() && !self.is_pause_ordered() && !self.is_overdue() {
            tracing::info!("the guests go on after a pause");
            // Calls that wait at home for a pipe or a terminal end at once, and are made again.
            self.stay.freezing.store(true, Ordering::Release);
            self.guests.pause.end(freezing::is_told);
            self.stay.thawed();
        }
    }
}

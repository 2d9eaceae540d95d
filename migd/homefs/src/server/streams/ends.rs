//! Keeps the end of a stream behind the signals that deputies have got before it.
//!
//! Ctrl-C ends both programs of `producer | mosrun consumer`. The signal has the longer way, and the consumer would take its input
//! for complete. A deputy sleeps, except from the sending of a signal until the shepherd has taken that, and for work of the
//! shepherd's. So the end waits until each deputy has been seen asleep while the shepherd holds no signal.

use crate::proto::streams::{LONGEST, LOOK_EVERY};
use crate::server::call::Call;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use linux::proc::status::Stat;

/// The field of `/proc/PID/stat` with the state.
const STATE: usize = 3;

/// The state of the signals at home.
#[derive(Default)]
pub struct Signals {
    /// The deputies for which an end has waited in vain, as they are stopped or in a move. They count again when they have slept.
    sleepless: Mutex<Vec<i32>>,
    are_held: AtomicBool,
}

impl Signals {
    /// Notes whether the shepherd may have taken signals from its deputies that it has not passed on.
    pub fn set_held(&self, may: bool) {
        self.are_held.store(may, Ordering::SeqCst);
    }
}

/// Waits until the host has been sent the signals that the deputies have got so far.
pub(super) fn await_signals(call: &Call<'_>) {
    let is_awake = |pid: &i32| Stat::read(*pid).is_ok_and(|stat| stat.field(STATE) != Some("S"));
    let sleepless = || call.shared.streams.signals.sleepless.lock();
    let are_held = || call.shared.streams.signals.are_held.load(Ordering::SeqCst);
    let (begun, mut awake) = (Instant::now(), call.shared.identity.family());
    sleepless().retain(is_awake);
    awake.retain(|pid| !sleepless().contains(pid));
    while call.wait.as_ref().is_some_and(|wait| !wait.is_cancelled()) {
        // A deputy also sleeps in calls that it makes for the shepherd, with its signals blocked.
        awake.retain(|pid| are_held() || is_awake(pid) || are_held());
        if awake.is_empty() || begun.elapsed() > LONGEST {
            return sleepless().extend(awake.into_iter().filter(is_awake));
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

//! Keeps the end of a stream behind the signals that deputies have got before it.
//!
//! Ctrl-C ends both programs of `producer | mosrun consumer`. The signal has the longer way, and the consumer would take its input
//! for complete. A deputy sleeps, except from the sending of a signal until the shepherd has taken that, and for work of the
//! shepherd's. So the end waits until each deputy has been seen asleep while the shepherd holds no signal.

use crate::client::HostView;
use crate::client::hold::is_stopped_by_others;
use crate::server::call::Call;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use linux::proc::status::Stat;

/// Longest wait of an end.
const LONGEST: Duration = Duration::from_millis(500);
const LOOK_EVERY: Duration = Duration::from_micros(200);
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

/// The number of signals from home that the guests of a host have yet to get.
#[derive(Default)]
pub struct PendingSignals(AtomicUsize);

impl PendingSignals {
    pub fn comes(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }

    pub fn is_passed(&self) {
        let _ = self.0.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |count| count.checked_sub(1));
    }

    pub fn is_any(&self) -> bool {
        self.0.load(Ordering::SeqCst) > 0
    }
}

/// Waits on the host until a thread cannot run on without its signals. The freeze in which guests get a signal may be waiting for this
/// very read, so the wait has a limit.
pub(super) fn await_passed(view: &HostView, tid: i32) {
    let (begun, signals) = (Instant::now(), &view.streams.signals);
    while signals.is_any() && !is_stopped_by_others(tid, true) {
        if begun.elapsed() > 2 * LONGEST {
            signals.0.store(0, Ordering::SeqCst);
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

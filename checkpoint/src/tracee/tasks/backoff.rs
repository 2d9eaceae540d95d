//! Polls for events that mostly come within microseconds, with growing pauses.
//!
//! sched_yield(2) is no such pause: on a busy CPU, a thread that yields waits for a whole slice of the others. The
//! scheduler pays even a short sleep back with an early turn.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// Number of polls without a pause. The other task runs on another CPU, and needs no longer than these.
const EAGER: u32 = 30;
/// The first pause after that. A sleep that is over as soon as its timer is set is no pause: no other task runs
/// on this CPU meanwhile, and the awaited one may have to. Setting the timer takes up to 10 µs in a virtual machine.
const SHORTEST_PAUSE: Duration = Duration::from_micros(20);
/// Later pauses are one of so many parts of the wait so far. A poll costs twice the shortest pause, so a task that needs this
/// CPU would get little of it between many polls.
const PARTS: u32 = 8;
const LONGEST_PAUSE: Duration = Duration::from_millis(1);

/// The number of unsuccessful polls, and when the pauses began.
#[derive(Debug)]
pub struct Backoff(u32, Option<Instant>);

thread_local! {
    static SHARES_CPU: Cell<bool> = const { Cell::new(false) };
}

/// Sets whether the tasks that the calling thread awaits need its CPU, so that polls without a pause are useless.
pub fn set_shares_cpu(shares: bool) {
    SHARES_CPU.set(shares);
}

impl Default for Backoff {
    fn default() -> Backoff {
        Backoff(if SHARES_CPU.get() || linux::sched::cpus() == 1 { EAGER } else { 0 }, None)
    }
}

impl Backoff {
    /// Whether the next poll comes without a pause.
    pub fn is_eager(&self) -> bool {
        self.0 < EAGER
    }

    /// Pauses before the next poll.
    pub fn pause(&mut self) {
        self.0 = self.0.saturating_add(1);
        if self.0 <= EAGER {
            return std::hint::spin_loop();
        }
        let waited = self.1.get_or_insert_with(Instant::now).elapsed();
        exactly((SHORTEST_PAUSE + waited / PARTS).min(LONGEST_PAUSE));
    }
}

/// Sleeps without the slack that the kernel allows itself (50 µs; `PR_SET_TIMERSLACK`, prctl(2)). The slack is
/// restored at once, as children inherit it.
fn exactly(pause: Duration) {
    use nix::sys::prctl::{get_timerslack, set_timerslack};
    let slack = get_timerslack().unwrap_or(0);
    let exact = slack > 1 && set_timerslack(1).is_ok();
    std::thread::sleep(pause);
    if exact {
        // Setting the slack was allowed a moment ago.
        let _ = set_timerslack(slack as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::{Backoff, EAGER};
    use nix::sys::resource::{UsageWho, getrusage};

    #[test]
    fn a_pause_lets_others_run() {
        let switches = || getrusage(UsageWho::RUSAGE_THREAD).expect("usage").voluntary_context_switches();
        // Now and then a pause is over before it has begun, when this thread was away while its timer was set.
        patience::until("ten first pauses in a row that let others run", || {
            let before = switches();
            (0..10).for_each(|_| Backoff(EAGER, None).pause());
            switches() - before >= 10
        });
    }
}

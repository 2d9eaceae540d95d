//! Waits for conditions. The limit only ends a test that has failed, so it is long enough for the busiest machine.

#![forbid(unsafe_code)]

use std::time::{Duration, Instant};

/// Longest wait for anything.
pub const LIMIT: Duration = Duration::from_mins(4);

/// Whether a condition comes true within the [`LIMIT`].
#[must_use]
pub fn comes_true(mut holds: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + LIMIT;
    while !holds() {
        if Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(3));
    }
    true
}

/// Waits for a condition, which `what` names.
#[track_caller]
pub fn until(what: &str, holds: impl FnMut() -> bool) {
    assert!(comes_true(holds), "waited in vain for {what}");
}

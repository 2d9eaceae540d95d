//! The decayed number of runnable threads.

/// Part of the old value that remains after a second. openMosix had a fast decay of 926 per mille an interval, with ten
/// intervals a second.
const KEEP_PER_SECOND: f64 = 0.4636;
/// Part of the old value that remains in a steady average after a second. Such an average forgets within some 15
/// seconds, and does not sway with every program that starts.
const KEEP_STEADILY: f64 = 0.935;

/// A decayed average of a number that is sampled at irregular times.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Average {
    value: f64,
    seen: bool,
    steady: bool,
}

impl Average {
    /// An average that follows slowly, for [`crate::Node::steady_runnable`].
    pub fn steady() -> Average {
        Average { steady: true, ..Average::default() }
    }

    /// An average that has been 0 until now. A default average begins with its first sample.
    pub fn of_nothing() -> Average {
        Average { seen: true, ..Average::default() }
    }

    /// Takes in a sample, `elapsed_secs` after the last one.
    pub fn see(&mut self, now: f64, elapsed_secs: f64) {
        let keep = match (self.seen, self.steady) {
            (false, _) => 0.0,
            (true, false) => not_seen_after(elapsed_secs),
            (true, true) => not_steady_after(elapsed_secs),
        };
        self.value = self.value * keep + now * (1.0 - keep);
        self.seen = true;
    }

    /// The average so far.
    pub fn value(self) -> f64 {
        self.value
    }
}

/// The part of a change that the fast average does not show yet after so many seconds.
pub fn not_seen_after(seconds: f64) -> f64 {
    KEEP_PER_SECOND.powf(seconds.max(0.0))
}

/// The part of a change that a steady average does not show yet after so many seconds.
pub(crate) fn not_steady_after(seconds: f64) -> f64 {
    KEEP_STEADILY.powf(seconds.max(0.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_follows() {
        let mut average = Average::default();
        average.see(4.0, 1.0);
        assert_eq!(average.value(), 4.0);
        for _ in 0..10 {
            average.see(0.0, 0.5);
        }
        assert!(average.value() < 0.1);
    }
}

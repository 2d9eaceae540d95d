//! Estimates how long a process can do without its home, until it makes another call that only home can make.

/// The times at which a process needed its home, for [`crate::Process::away_ms`]. Times are of any clock that does not
/// go back, ms.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Returns {
    last_ms: Option<u64>,
    /// Usual time between two such calls, ms.
    gap_ms: Option<u64>,
}

impl Returns {
    /// Records that the process has made a call that only its home can make.
    pub fn seen(&mut self, now_ms: u64) {
        if let Some(last_ms) = self.last_ms {
            let gap_ms = now_ms.saturating_sub(last_ms);
            self.gap_ms = Some(self.gap_ms.map_or(gap_ms, |usual| (usual + gap_ms) / 2));
        }
        self.last_ms = Some(now_ms);
    }

    /// How long the process is expected to go on without its home, ms; absent: it has never needed it.
    ///
    /// A process that has not needed its home for some time is expected to go on for as long again, but not beyond the
    /// next call that is due.
    pub fn away_ms(&self, now_ms: u64) -> Option<u64> {
        let quiet_ms = now_ms.saturating_sub(self.last_ms?);
        let due_ms = self.gap_ms.and_then(|gap_ms| gap_ms.checked_sub(quiet_ms));
        Some(due_ms.map_or(quiet_ms, |due_ms| due_ms.min(quiet_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_needs_its_home_all_the_time_never_goes_on_for_long() {
        let mut returns = Returns::default();
        assert_eq!(returns.away_ms(60_000), None, "it computes");
        (0..30).for_each(|second| returns.seen(second * 1000));
        assert!((29_000..30_000).all(|now_ms| returns.away_ms(now_ms).is_some_and(|ms| ms <= 500)));
        assert_eq!(returns.away_ms(69_000), Some(40_000), "it has stopped to do so");
        returns.seen(69_000);
        assert_eq!(returns.away_ms(79_000), Some(10_000), "the next one may be due in twenty seconds");
        assert_eq!(returns.away_ms(88_000), Some(1_500));
    }
}

//! Remembers whether the children of a process run for long, or end soon after their start.

/// A child that has run for so long was worth a move of its own, ms.
pub const LONG_MS: u64 = 10_000;
/// CPU time after which older children weigh half, ms.
const HALF_MS: f64 = 5000.0;
/// The least CPU time of children that tells something, ms.
const LEAST_MS: f64 = 50.0;

/// The CPU time of the children that a process has waited for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Children {
    /// The sum at the last look, ms.
    pub total_ms: u64,
    /// The most that one of them had used at the last look before its end, on any node, ms.
    pub longest_ms: u64,
    /// The parent's age when a child that had computed was last seen to end, ms.
    pub last_end_ms: u64,
    /// CPU time of children that ended after a long life, and that the parent may still have to wait for, ms.
    owed_ms: u64,
    short_ms: f64,
    long_ms: f64,
}

impl Children {
    /// Records the end of a child that was known, with its CPU time and that of its own children.
    pub fn ended(&mut self, age_ms: u64, used_ms: u64) {
        if age_ms >= LONG_MS {
            self.owed_ms = self.owed_ms.saturating_add(used_ms);
            self.age(used_ms);
            self.long_ms += used_ms as f64;
        }
    }

    /// Records the end of a child on any node.
    pub fn departed(&mut self, used_ms: u64, parent_age_ms: u64) {
        self.longest_ms = self.longest_ms.max(used_ms);
        if used_ms as f64 >= LEAST_MS {
            self.last_end_ms = parent_age_ms;
        }
    }

    /// Takes in the CPU time of all children that the process has waited for. Returns the part that is new, and that
    /// short-lived ones have used.
    pub(super) fn looked(&mut self, total_ms: u64) -> u64 {
        let new_ms = total_ms.saturating_sub(std::mem::replace(&mut self.total_ms, total_ms));
        let short_ms = new_ms.saturating_sub(self.owed_ms);
        self.owed_ms = self.owed_ms.saturating_sub(new_ms);
        self.age(short_ms);
        self.short_ms += short_ms as f64;
        short_ms
    }

    fn age(&mut self, by_ms: u64) {
        let keep = 0.5_f64.powf(by_ms as f64 / HALF_MS);
        (self.short_ms, self.long_ms) = (self.short_ms * keep, self.long_ms * keep);
    }

    /// Whether most of the work is done by children that run for long.
    pub fn are_long(&self) -> bool {
        self.long_ms >= LEAST_MS && !self.are_short()
    }

    /// Whether most of the work is done by children that end soon.
    pub fn are_short(&self) -> bool {
        self.short_ms >= LEAST_MS && self.short_ms > self.long_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_that_has_run_a_long_program_starts_short_ones_again() {
        let mut children = Children::default();
        assert!(!children.are_short(), "nothing is known");
        assert_eq!(children.looked(400), 400);
        assert!(children.are_short());
        children.ended(60_000, 55_000);
        assert_eq!(children.looked(55_400), 0, "the same CPU time");
        assert!(!children.are_short());
        (1..=40).for_each(|second| assert_eq!(children.looked(55_400 + second * 900), 900));
        assert!(children.are_short());
    }
}

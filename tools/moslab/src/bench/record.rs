//! The record that a victim prints at its end: the gaps in its clock, and the work that it got done.

use super::stats;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Shorter gaps are not recorded, ns. A tick and its wake-up take half of this.
pub const SHORTEST_GAP_NS: u64 = 500_000;
/// Limit of recorded gaps; the latest ones count. A busy machine makes hundreds a second.
const MAX_GAPS: usize = 1 << 16;
/// Limit of recorded samples; the latest ones count.
const MAX_SAMPLES: usize = 1 << 16;

/// A time in which the victim could not read its clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The last reading before the gap, Unix time.
    pub start_ns: u64,
    /// Time until the next reading.
    pub length_ns: u64,
}

/// The victim's progress at a moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// Time of the sample, Unix time.
    pub at_ns: u64,
    /// Units of work done.
    pub work: u64,
    /// CPU time that the victim's thread has used on this node.
    pub cpu_ns: u64,
    /// Time in units of work that nothing has interrupted.
    pub worked_ns: u64,
}

/// Everything that a victim has recorded.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// Gaps, in order of time.
    pub gaps: VecDeque<Gap>,
    /// Samples, in order of time.
    pub samples: VecDeque<Sample>,
    /// Pages that the victim was able to write to in a second.
    pub pages_per_s: f64,
    /// The fault in the victim's memory, if there is one.
    pub wrong: Option<String>,
}

impl Record {
    /// Takes in two consecutive readings of the clock.
    pub fn note_readings(&mut self, last_ns: u64, now_ns: u64) {
        let length_ns = now_ns.saturating_sub(last_ns);
        if length_ns >= SHORTEST_GAP_NS {
            keep(&mut self.gaps, MAX_GAPS, Gap { start_ns: last_ns, length_ns });
        }
    }

    /// Takes in a sample of the victim's progress.
    pub fn note_sample(&mut self, sample: Sample) {
        keep(&mut self.samples, MAX_SAMPLES, sample);
    }

    /// The longest gap that overlaps the time between two moments.
    pub fn longest_gap(&self, from_ns: u64, until_ns: u64) -> Option<Gap> {
        let inside = |gap: &&Gap| gap.start_ns < until_ns && gap.start_ns + gap.length_ns > from_ns;
        self.gaps.iter().filter(inside).max_by_key(|gap| gap.length_ns).copied()
    }

    /// Length of the longest gap between two moments, ms; 0 if none was recorded.
    pub fn longest_gap_ms(&self, from_ns: u64, until_ns: u64) -> f64 {
        self.longest_gap(from_ns, until_ns).map_or(0.0, |gap| gap.length_ns as f64 / 1e6)
    }

    /// Sum of all gaps between two moments, ms. Only their parts within that time count.
    pub fn gaps_ms(&self, from_ns: u64, until_ns: u64) -> f64 {
        let part = |gap: &Gap| {
            (gap.start_ns + gap.length_ns).min(until_ns).saturating_sub(gap.start_ns.max(from_ns)) as f64
        };
        self.gaps.iter().map(part).sum::<f64>() / 1e6
    }

    /// The first and the last sample between two moments.
    fn ends(&self, from_ns: u64, until_ns: u64) -> Option<(&Sample, &Sample)> {
        let mut inside = self.samples.iter().filter(|s| (from_ns..=until_ns).contains(&s.at_ns));
        inside.next().zip(inside.next_back())
    }

    /// The part of the time between two moments in which the victim worked. Unlike the amount of work, it does not depend on
    /// the CPU's speed, which changes by a tenth from minute to minute in a virtual machine.
    pub fn share_at_work(&self, from_ns: u64, until_ns: u64) -> Option<f64> {
        let (first, last) = self.ends(from_ns, until_ns)?;
        stats::ratio((last.worked_ns - first.worked_ns) as f64, (last.at_ns - first.at_ns) as f64)
    }

    /// Work done for each second of CPU time between two moments. Absent if the thread's CPU time was reset, as on
    /// another node.
    pub fn work_per_cpu_s(&self, from_ns: u64, until_ns: u64) -> Option<f64> {
        let (first, last) = self.ends(from_ns, until_ns)?;
        let cpu_s = last.cpu_ns.checked_sub(first.cpu_ns)? as f64 / 1e9;
        stats::ratio((last.work - first.work) as f64, cpu_s)
    }
}

fn keep<T>(kept: &mut VecDeque<T>, most: usize, new: T) {
    if kept.len() == most {
        kept.pop_front();
    }
    kept.push_back(new);
}

/// The freeze, ms: the victim's longest gap, less that of the twin at the same time.
pub fn freeze_ms(felt_ms: f64, twin_ms: f64) -> f64 {
    (felt_ms - twin_ms).max(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn the_longest_gap_is_that_of_the_move() {
        let mut record = Record::default();
        record.note_readings(10 * MS, 90 * MS);
        record.note_readings(100 * MS, 100 * MS + 1000);
        record.note_readings(150 * MS, 157 * MS);
        record.note_readings(300 * MS, 303 * MS);
        record.note_readings(900 * MS, 999 * MS);
        assert_eq!(record.gaps.len(), 4);
        assert_eq!(record.longest_gap_ms(100 * MS, 400 * MS), 7.0);
        // One gap began before the time in question, and one goes on after it.
        assert_eq!(record.longest_gap_ms(80 * MS, 400 * MS), 80.0);
        assert_eq!(record.longest_gap_ms(200 * MS, 950 * MS), 99.0);
        assert_eq!(record.longest_gap_ms(400 * MS, 500 * MS), 0.0);
        assert_eq!(record.gaps_ms(80 * MS, 302 * MS), 10.0 + 7.0 + 2.0);
        // A clock that was set back makes no gap.
        record.note_readings(999 * MS, 998 * MS);
        assert_eq!(record.gaps.len(), 4);
    }

    #[test]
    fn the_twins_gap_is_not_the_moves() {
        assert_eq!(freeze_ms(12.0, 4.0), 8.0);
        assert_eq!(freeze_ms(3.0, 4.0), 0.0);
    }

    #[test]
    fn old_gaps_make_room() {
        let mut record = Record::default();
        (0..MAX_GAPS as u64 + 5).for_each(|n| record.note_readings(n * MS, n * MS + MS));
        assert_eq!(record.gaps.len(), MAX_GAPS);
        assert_eq!(record.gaps[0].start_ns, 5 * MS);
    }

    #[test]
    fn work_is_counted_against_cpu_time() {
        let mut record = Record::default();
        for n in 0..100 {
            record.note_sample(Sample {
                at_ns: n * MS,
                work: n * 3,
                cpu_ns: n * MS / 2,
                worked_ns: n * MS / 4,
            });
        }
        assert_eq!(record.work_per_cpu_s(10 * MS, 50 * MS), Some(6000.0));
        assert_eq!(record.work_per_cpu_s(200 * MS, 300 * MS), None);
        assert_eq!(record.share_at_work(10 * MS, 50 * MS), Some(0.25));
        // CPU time starts from zero on another node.
        record.note_sample(Sample { at_ns: 100 * MS, work: 300, cpu_ns: 0, worked_ns: 25 * MS });
        assert_eq!(record.work_per_cpu_s(90 * MS, 100 * MS), None);
    }
}

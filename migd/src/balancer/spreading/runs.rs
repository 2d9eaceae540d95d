//! Learns how long the programs of a job run, and from that when the next run is placed.

use lru::LruCache;
use std::collections::VecDeque;
use std::num::NonZeroUsize;

/// CPU time after which an unknown program is placed, ms. A move costs about as much.
pub const SHOWS_MS: u64 = 50;
/// A run of less CPU time gains nothing by a move, ms.
const SHORT_MS: u64 = 3 * SHOWS_MS;
/// CPU time after which a program is placed that is likely to start others, ms.
pub const PARENT_MS: u64 = 500;
/// Runs that are remembered of a program, and the fewest from which anything is concluded.
const REMEMBERED: usize = 8;
const FEWEST: usize = 3;
/// Most programs that are remembered.
const MOST: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// The number of a job, and the name of a program's file.
pub type File = (u64, Vec<u8>);

/// The runs that are expected to be alike.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Program {
    pub file: File,
    /// The number of ancestors that run the same file. In `sh -c 'sh work.sh'`, one shell waits and the other one works.
    pub depth: usize,
}

/// The CPU times of the last runs of each program, ms. `None`: the run has started other programs.
pub struct Runs(LruCache<Program, VecDeque<Option<u64>>>);

impl Default for Runs {
    fn default() -> Runs {
        Runs(LruCache::new(MOST))
    }
}

impl Runs {
    /// Notes a run that has ended, or has started other programs.
    pub fn note(&mut self, program: Program, cpu_ms: Option<u64>) {
        let runs = self.0.get_or_insert_mut(program, VecDeque::new);
        runs.truncate(REMEMBERED - 1);
        runs.push_front(cpu_ms);
    }

    /// The CPU time after which the next run is placed, ms. A short program stays, unless this run is far longer than the
    /// others. A program whose runs would mostly be placed in any case goes at its start: it is smallest then, and does not wait for its
    /// turns on a crowded home.
    pub fn places_after_ms(&self, program: &Program) -> u64 {
        let Some(runs) = self.0.peek(program).filter(|runs| runs.len() >= FEWEST) else { return SHOWS_MS };
        let mostly = |is: fn(&&Option<u64>) -> bool| 2 * runs.iter().filter(is).count() > runs.len();
        match runs.iter().flatten().max() {
            _ if mostly(|ms| ms.is_none()) => PARENT_MS,
            Some(&longest @ ..SHORT_MS) => SHOWS_MS.max(2 * longest),
            _ if mostly(|ms| **ms >= Some(SHOWS_MS)) => 0,
            _ => SHOWS_MS,
        }
    }

    /// Whether some program is placed at its start.
    pub fn has_long_ones(&self) -> bool {
        self.0.iter().any(|(program, _)| self.places_after_ms(program) == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(times: &[u64]) -> u64 {
        let of_job = |job| Program { file: (job, b"/bin/cc".to_vec()), depth: 0 };
        let (mut runs, program) = (Runs::default(), of_job(1));
        times.iter().for_each(|&ms| runs.note(program.clone(), Some(ms)));
        assert_eq!(runs.places_after_ms(&of_job(2)), SHOWS_MS, "another job has other work");
        runs.places_after_ms(&program)
    }

    #[test]
    fn long_programs_go_at_once_and_short_ones_stay() {
        assert_eq!(after(&[900, 700]), SHOWS_MS, "two runs tell too little");
        assert_eq!(after(&[900, 700, 2000]), 0);
        assert_eq!(after(&[60, 90, 70]), 180);
        assert_eq!(after(&[60, 90, 700]), 0);
        assert_eq!(after(&[0, 10, 0]), SHOWS_MS);
        assert_eq!(after(&[900, 700, 2000, 20]), 0);
        assert_eq!(after(&[900, 700, 20, 20]), SHOWS_MS);
        assert_eq!(after(&[&[20; 8][..], &[600; 5]].concat()), 0, "old runs are forgotten");
    }
}

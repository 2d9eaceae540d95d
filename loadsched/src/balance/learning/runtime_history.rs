//! Learns from earlier runs of a command how much CPU time it needs ([`crate::Process::expected_cpu_ms`]), and whether
//! it lost by leaving home ([`crate::Process::away_rate`]).
//!
//! A wrong estimate can do more harm than none, so there is one only if the last runs agree. `tools/loadsim/README.md` has
//! figures.
//!
//! # Use
//!
//! When a process ends, its home calls [`Habits::remember`] with the CPU time that it had everywhere, in ms of a
//! standard CPU. A run that was killed early disagrees with the others. When a process starts, [`Habits::expect`]
//! estimates it, and the estimate stays with the process until it ends. The key is any text that is the same when the
//! same work comes again, such as the program with its arguments and its folder. The key is stored as a hash.
//!
//! [`Habits::lost_away`] records a run that has lost by leaving. The next runs of that command stay at home, and then
//! one may try again. Each further loss keeps more runs at home. The whole can be stored with `serde`, and takes some
//! 80 KiB at most.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Limit of remembered commands.
const MAX_COMMANDS: usize = 1024;
/// Runs that are remembered of each command.
const RUNS: usize = 5;
/// With fewer runs, a command has no estimate.
const LEAST_RUNS: usize = 3;
/// If the longest run took more than so many times the shortest, there is no estimate either.
const AGREE: f64 = 2.0;
/// A command that has never run for longer is not remembered, ms: its processes do not move anyway.
const SHORT_MS: u64 = 5000;

/// Runs that stay at home after one that has lost by leaving; also the factor by which their number grows after each
/// further one.
const STAY_RUNS: u32 = 8;
const MAX_LOST: u32 = 5;
/// Limit of commands whose losses are remembered.
const MAX_LOSERS: usize = 256;

/// The CPU time that commands needed, and what they lost away from home. The module describes its use.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Habits {
    commands: BTreeMap<u64, Command>,
    /// Number of records so far. It orders the commands by their last record.
    seen: u64,
    #[serde(default)]
    losers: BTreeMap<u64, Loser>,
}

/// A command whose runs get less away than at home.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Loser {
    /// The share of a standard CPU that the runs had away from home.
    rate: f64,
    /// Runs that have lost away from home.
    times: u32,
    /// Further runs that stay at home.
    stay: u32,
    seen: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Command {
    /// CPU time of the last runs, ms, the latest last.
    runs: Vec<u64>,
    seen: u64,
}

impl Habits {
    /// Records that a run of this command has ended, after so much CPU time (ms of a standard CPU).
    pub fn remember(&mut self, command: &str, cpu_ms: u64) {
        let key = hash(command);
        if !self.commands.contains_key(&key) {
            if cpu_ms < SHORT_MS {
                return;
            }
            if self.commands.len() >= MAX_COMMANDS {
                let oldest =
                    self.commands.iter().min_by_key(|(_, command)| command.seen).map(|(key, _)| *key);
                oldest.and_then(|key| self.commands.remove(&key));
            }
        }
        self.seen += 1;
        let command = self.commands.entry(key).or_default();
        command.seen = self.seen;
        if command.runs.len() >= RUNS {
            command.runs.remove(0);
        }
        command.runs.push(cpu_ms);
    }

    /// Records that a run of this command has ended, wherever it ran: one run less has to stay at home.
    pub fn stayed(&mut self, command: &str) {
        if let Some(loser) = self.losers.get_mut(&hash(command)).filter(|loser| loser.stay > 0) {
            loser.stay -= 1;
            self.seen += 1;
        }
    }

    /// Records that a run of this command got only `rate` of a standard CPU away from home, and more at home.
    pub fn lost_away(&mut self, command: &str, rate: f64) {
        let key = hash(command);
        if !self.losers.contains_key(&key) && self.losers.len() >= MAX_LOSERS {
            let oldest = self.losers.iter().min_by_key(|(_, loser)| loser.seen).map(|(key, _)| *key);
            oldest.and_then(|key| self.losers.remove(&key));
        }
        self.seen += 1;
        let loser = self.losers.entry(key).or_default();
        (loser.rate, loser.seen) = (rate, self.seen);
        loser.stay = STAY_RUNS.saturating_pow(loser.times.min(MAX_LOST) + 1);
        loser.times = loser.times.saturating_add(1);
    }

    /// The share of a standard CPU that a run of this command would get away from home, while its past losses keep it
    /// at home.
    pub fn away_rate(&self, command: &str) -> Option<f64> {
        self.losers.get(&hash(command)).filter(|loser| loser.stay > 0).map(|loser| loser.rate)
    }

    /// Number of records so far. A changed number means that there is something new to store.
    pub fn count(&self) -> u64 {
        self.seen
    }

    /// The CPU time that the next run of this command will need (ms of a standard CPU), if the last runs agree.
    pub fn expect(&self, command: &str) -> Option<u64> {
        let runs = &self.commands.get(&hash(command))?.runs;
        let (least, most) = (runs.iter().min()?, runs.iter().max()?);
        let spread = *most as f64 / (*least).max(1) as f64;
        let agree = runs.len() >= LEAST_RUNS && spread <= AGREE;
        agree.then(|| mean(runs))
    }
}

fn mean(runs: &[u64]) -> u64 {
    let sum: u128 = runs.iter().map(|ms| u128::from(*ms)).sum();
    (sum / runs.len().max(1) as u128) as u64
}

/// FNV-1a. The hash is stored, so it must be the same in every version and on every node.
fn hash(command: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    command.bytes().fold(0xcbf2_9ce4_8422_2325, step)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_is_steady_is_expected_to_be() {
        let mut habits = Habits::default();
        for cpu_ms in [60_000, 62_000] {
            habits.remember("render a", cpu_ms);
            assert_eq!(habits.expect("render a"), None, "too few runs");
        }
        habits.remember("render a", 64_000);
        assert_eq!(habits.expect("render a"), Some(62_000));
        assert_eq!(habits.expect("render b"), None);
        habits.remember("render a", 200);
        assert_eq!(habits.expect("render a"), None, "one run was quite different");
        (0..RUNS).for_each(|_| habits.remember("render a", 90_000));
        assert_eq!(habits.expect("render a"), Some(90_000), "new habits");
    }

    #[test]
    fn memory_is_bounded_and_can_be_stored() {
        let mut habits = Habits::default();
        for number in 0..2 * MAX_COMMANDS {
            habits.remember(&format!("short {number}"), SHORT_MS - 1);
            habits.remember(&format!("long {number}"), SHORT_MS);
            (0..3).for_each(|_| habits.remember("daily", 60_000));
        }
        assert_eq!(habits.commands.len(), MAX_COMMANDS);
        let mut space = vec![0; 80 << 10];
        let stored = postcard::to_slice(&habits, &mut space).expect("it fits");
        let read: Habits = postcard::from_bytes(stored).expect("as written");
        assert_eq!(read, habits);
        assert!(read.expect("daily").is_some(), "who comes again stays");
    }

    #[test]
    fn who_has_lost_by_leaving_tries_again_ever_more_seldom() {
        let mut habits = Habits::default();
        let stays = |habits: &mut Habits| {
            habits.lost_away("tar", 0.1);
            (0..).take_while(|_| habits.away_rate("tar").inspect(|_| habits.stayed("tar")).is_some()).count()
        };
        assert_eq!((stays(&mut habits), stays(&mut habits)), (8, 64));
        habits.lost_away("cp", 0.1);
        let before = habits.count();
        habits.stayed("cp");
        assert_ne!(habits.count(), before, "a run that stayed is to be stored");
        assert_eq!(habits.away_rate("xz"), None);
        (0..2 * MAX_LOSERS).for_each(|number| habits.lost_away(&format!("{number}"), 0.5));
        assert_eq!((habits.losers.len(), habits.away_rate("tar")), (MAX_LOSERS, None));
    }

    #[test]
    fn absurd_figures_do_no_harm() {
        let mut habits = Habits::default();
        (0..9).for_each(|_| habits.remember("", u64::MAX));
        assert_eq!(habits.expect(""), Some(u64::MAX));
    }
}

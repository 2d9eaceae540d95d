//! Judges whether the balancer's moves helped a process.
//!
//! The loads of two nodes promise a gain that may not come true: the nodes may share CPUs, or another process may
//! come. A process that has moved in vain stays twice as long the next time.
//!
//! A process that waits for its home while it is away is compared with itself at home, by its CPU time in a second of
//! wall-clock time. If it gets less away it goes home, and does not leave again for a place as good as that one.

use std::collections::HashMap;

/// A process that has moved in vain stays for at least so long, ms, and twice as long after each further time.
const STAY_MS: u64 = 15_000;
const MAX_DOUBLINGS: u32 = 6;
/// Number of consecutive looks that must disappoint, as one alone says little.
const LOOKS: u32 = 2;
/// A move that brings so many times the former rate is never in vain, whatever was promised.
const CLEARLY: f64 = 1.25;
/// A process that gets less than this part of what it had at home has lost by leaving.
const LOST: f64 = 0.9;
/// A process that went home because it lost by leaving may do something else after a while. The loss is remembered for
/// so long after the first time, and so many times longer after each further time, ms.
const REMEMBER_MS: u64 = 60_000;
const LONGER: u64 = 4;
const MAX_LONGER: u32 = 6;

/// The outcomes of the balancer's moves, by the process' PID at home.
#[derive(Debug, Default)]
pub struct MoveOutcomes(HashMap<i32, Outcome>);

#[derive(Debug, Clone, Copy, Default)]
struct Outcome {
    /// The least share of a standard CPU for which the last move was worth it.
    wanted: Option<f64>,
    disappointed: u32,
    /// Moves that have brought nothing, less those that have brought something.
    in_vain: u32,
    /// The share that the process had at home when it left.
    at_home: Option<f64>,
    /// Consecutive looks that found a smaller share than at home.
    lost: u32,
    /// The share that the process had away from home, if it has lost by leaving.
    away: Option<f64>,
    /// How often the process went home for that, and for how long the loss is still remembered, ms.
    gave_up: u32,
    remember_ms: u64,
}

impl MoveOutcomes {
    /// Records a move of a process that got `rate` of a standard CPU, and is promised `gain` times that. If `gain` is
    /// not above 1, the process moved for other reasons.
    pub fn moved(&mut self, pid: i32, rate: f64, gain: f64) {
        // Half of the way to the promised rate is enough, and so is a factor of `CLEARLY`: other processes of this home
        // may have followed.
        let wanted = (gain > 1.0).then(|| rate * gain.sqrt().min(CLEARLY));
        let outcome = self.0.entry(pid).or_default();
        (outcome.wanted, outcome.disappointed) = (wanted, 0);
    }

    /// Takes in the share of a standard CPU that a process gets. The process must have settled, and want to run all the
    /// time.
    pub fn looked(&mut self, pid: i32, rate: f64) {
        let Some(outcome) = self.0.get_mut(&pid) else { return };
        let Some(wanted) = outcome.wanted else { return };
        if rate >= wanted {
            (outcome.wanted, outcome.in_vain) = (None, outcome.in_vain.saturating_sub(1));
            return;
        }
        outcome.disappointed += 1;
        if outcome.disappointed >= LOOKS {
            (outcome.wanted, outcome.in_vain) = (None, outcome.in_vain + 1);
        }
    }

    /// Records that a process has left its home, where it had `rate` of a standard CPU.
    pub fn left_home(&mut self, pid: i32, rate: f64) {
        let outcome = self.0.entry(pid).or_default();
        (outcome.at_home, outcome.lost) = (Some(rate), 0);
    }

    /// Takes in the share that a process gets away from home, where it waits for its home again and again.
    pub fn looked_away(&mut self, pid: i32, rate: f64) {
        let Some(outcome) = self.0.get_mut(&pid) else { return };
        let Some(at_home) = outcome.at_home else { return };
        if rate >= at_home * LOST {
            (outcome.lost, outcome.away) = (0, None);
            return;
        }
        outcome.lost += 1;
        if outcome.lost >= LOOKS {
            outcome.away = Some(rate);
            outcome.remember_ms = outcome.remember_ms.max(REMEMBER_MS);
        }
    }

    /// Records that a process goes home because it gets only `rate` where it is.
    pub fn gave_up(&mut self, pid: i32, rate: f64) {
        let outcome = self.0.entry(pid).or_default();
        outcome.away = Some(rate);
        outcome.remember_ms = REMEMBER_MS * LONGER.pow(outcome.gave_up.min(MAX_LONGER));
        outcome.gave_up += 1;
    }

    /// Lets so many ms pass, after which a loss may be forgotten.
    pub fn forgive(&mut self, ms: u64) {
        for outcome in self.0.values_mut().filter(|outcome| outcome.remember_ms > 0) {
            outcome.remember_ms = outcome.remember_ms.saturating_sub(ms);
            if outcome.remember_ms == 0 {
                outcome.away = None;
            }
        }
    }

    /// The share that the process had away from home, if it has lost by leaving.
    pub fn away_rate(&self, pid: i32) -> Option<f64> {
        self.0.get(&pid).and_then(|outcome| outcome.away)
    }

    /// Least time that the process stays after its last move, ms.
    pub fn stay_ms(&self, pid: i32) -> u64 {
        let in_vain = self.0.get(&pid).map_or(0, |outcome| outcome.in_vain);
        in_vain.checked_sub(1).map_or(0, |more| STAY_MS << more.min(MAX_DOUBLINGS))
    }

    /// Forgets the processes that do not live.
    pub fn keep(&mut self, lives: impl Fn(i32) -> bool) {
        self.0.retain(|pid, _| lives(*pid));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_has_moved_for_nothing_stays_longer_each_time() {
        let mut outcomes = MoveOutcomes::default();
        let mut stays = |gets: &[f64], gain| {
            outcomes.moved(7, 0.5, gain);
            gets.iter().for_each(|rate| outcomes.looked(7, *rate));
            outcomes.stay_ms(7)
        };
        assert_eq!(stays(&[0.5, 0.9], 2.0), 0, "one look says little");
        assert_eq!(stays(&[0.5, 0.6, 0.5], 2.0), STAY_MS);
        assert_eq!(stays(&[0.5, 0.5], 2.0), 2 * STAY_MS);
        assert_eq!(stays(&[0.1, 0.1], 0.0), 2 * STAY_MS, "nothing was promised");
        assert_eq!(stays(&[0.8], 2.0), STAY_MS, "that one was worth it");
        outcomes.left_home(7, 0.4);
        outcomes.looked_away(7, 0.1);
        assert_eq!(outcomes.away_rate(7), None, "one look says little");
        outcomes.looked_away(7, 0.1);
        outcomes.moved(7, 0.1, 0.0);
        assert_eq!(outcomes.away_rate(7), Some(0.1), "that is not forgotten at home");
        outcomes.left_home(7, 0.05);
        outcomes.looked_away(7, 0.1);
        assert_eq!(outcomes.away_rate(7), None, "home was worse this time");
        for minutes in [1, 4, 16] {
            outcomes.gave_up(7, 0.1);
            outcomes.forgive(minutes * 60_000 - 1);
            assert_eq!(outcomes.away_rate(7), Some(0.1), "{minutes} minutes are not over");
            outcomes.forgive(1);
            assert_eq!(outcomes.away_rate(7), None);
        }
        outcomes.keep(|pid| pid != 7);
        assert_eq!(outcomes.stay_ms(7), 0);
    }
}

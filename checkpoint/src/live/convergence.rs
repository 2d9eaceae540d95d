//! Decides when to stop pre-copy: rounds go on while they shrink.
//!
//! The decision is a function of measurements, and uses neither a clock nor a process. The pages that are dirty at
//! the end of a round predict the freeze. If the rest may come later (post-copy), a round has to be worth its cost:
//! each page that is sent again takes CPU time from the process.

use linux::mapping::PAGE;
use std::time::Duration;

/// Fewer pages than the smallest program brings into a freeze if it is copied whole.
const PAGES_OF_A_NEWCOMER: u64 = 64;

/// Limits of the policy.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rule {
    /// Longest freeze that is good enough: pre-copy ends when the predicted freeze is no longer.
    pub max_downtime: Duration,
    /// Largest number of rounds with the process running, the first included.
    pub max_rounds: u32,
    /// Largest share of its pages that a round may leave dirty and still count as shrinking.
    pub shrinks_to: f64,
    /// Number of rounds in a row that do not shrink before pre-copy is given up: one may be a burst.
    pub patience: u32,
}

impl Default for Rule {
    fn default() -> Rule {
        Rule { max_downtime: Duration::from_millis(10), max_rounds: 12, shrinks_to: 0.8, patience: 2 }
    }
}

impl Rule {
    /// The rule of a move with post-copy. The remaining pages may come when the process runs at the target, so pre-copy
    /// ends when another round would send more than half of the last one again.
    pub fn with_post_copy() -> Rule {
        Rule { shrinks_to: 0.5, patience: 1, ..Rule::default() }
    }
}

/// Measurements of one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Measured {
    /// Pages that were sent.
    pub pages: u64,
    /// Pages that were dirty again at the end of the round.
    pub left: u64,
    /// Time from the arming of the first page until the last page was sent.
    pub took: Duration,
}

/// Costs of a freeze apart from dirty pages.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Costs {
    /// Pages a second that the link and both ends can take.
    pub pages_per_sec: f64,
    /// Time to stop the process, look at it for the last time, send its state, restore it and commit.
    pub fixed: Duration,
    /// Pages that cannot be tracked: all of them move in the freeze.
    pub untracked_pages: u64,
    /// Processes that are not followed, as the short programs of a script: each is made and copied in the freeze.
    pub newcomers: u64,
}

impl Costs {
    /// The costs with a link of this rate.
    pub fn of_link(link_bytes_per_sec: f64, fixed: Duration, untracked_pages: u64) -> Costs {
        Costs { pages_per_sec: link_bytes_per_sec / PAGE as f64, fixed, untracked_pages, newcomers: 0 }
    }

    fn freeze(&self, dirty_pages: f64) -> Duration {
        let seconds = (dirty_pages + self.untracked_pages as f64) / self.pages_per_sec.max(1.0);
        // The limit keeps `from_secs_f64` from a panic. A prediction of 30 years is as good as a longer one.
        self.fixed + Duration::from_secs_f64(seconds.clamp(0.0, 1e9))
    }
}

/// The next step of pre-copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Run another round while the process runs.
    AnotherRound,
    /// Freeze the process: the freeze will be short enough, or dirty pages are the smaller part of it.
    StopNow {
        /// Predicted length of the freeze.
        predicted_freeze: Duration,
    },
    /// More rounds do not help. The caller uses post-copy, or accepts a freeze of this length.
    DoesNotConverge {
        /// Predicted length of the freeze.
        predicted_freeze: Duration,
    },
}

impl Rule {
    /// Decides after each round. `rounds` are all rounds so far, oldest first.
    pub fn judge(&self, rounds: &[Measured], costs: &Costs) -> Verdict {
        let Some(last) = rounds.last() else { return Verdict::AnotherRound };
        let predicted_freeze = costs.freeze(last.left as f64);
        if last.left < costs.newcomers * PAGES_OF_A_NEWCOMER {
            return Verdict::StopNow { predicted_freeze };
        }
        let is_capped = rounds.len() as u64 >= u64::from(self.max_rounds);
        if predicted_freeze <= self.max_downtime {
            // The first round takes long. The pages that it leaves dirty are sent quickly, and the next round leaves
            // almost none.
            return match rounds.len() {
                1 if last.left > 0 && !is_capped => Verdict::AnotherRound,
                _ => Verdict::StopNow { predicted_freeze },
            };
        }
        // Even without dirty pages the freeze would be too long, and the dirty pages hardly add to it.
        let hopeless = costs.freeze(0.0) > self.max_downtime && last.left <= costs.untracked_pages / 16;
        match is_capped || hopeless || self.has_lost_patience(rounds) {
            true => Verdict::DoesNotConverge { predicted_freeze },
            false => Verdict::AnotherRound,
        }
    }

    fn has_lost_patience(&self, rounds: &[Measured]) -> bool {
        let stays = |&at: &usize| {
            // A round also sends pages that become dirty while it goes on, so it may be larger than what the last one has left.
            let before = rounds[..at].last().map_or(u64::MAX, |before| before.left).min(rounds[at].pages);
            rounds[at].left as f64 > before as f64 * self.shrinks_to
        };
        (0..rounds.len()).rev().take_while(stays).count() as u64 >= u64::from(self.patience.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const GIB: u64 = 1 << 18;

    fn costs(link_mib: f64) -> Costs {
        Costs::of_link(link_mib * 1048576.0, Duration::from_millis(5), 0)
    }

    /// Simulates a process that dirties pages at a rate, up to `set` different ones. Returns the verdict and the
    /// rounds.
    fn simulate(
        rule: &Rule,
        costs: &Costs,
        memory: u64,
        dirty_per_sec: f64,
        set: u64,
    ) -> (Verdict, Vec<Measured>) {
        let mut rounds: Vec<Measured> = Vec::new();
        let mut pages = memory;
        loop {
            let took = Duration::from_secs_f64(pages as f64 / costs.pages_per_sec + 0.001);
            let left = ((dirty_per_sec * took.as_secs_f64()) as u64).min(set);
            rounds.push(Measured { pages, left, took });
            match rule.judge(&rounds, costs) {
                Verdict::AnotherRound => {}
                verdict => return (verdict, rounds),
            }
            pages = left;
        }
    }

    #[test]
    fn an_idle_process_stops_after_one_round() {
        let (verdict, rounds) = simulate(&Rule::default(), &costs(1000.0), GIB, 0.0, GIB);
        assert!(
            matches!(verdict, Verdict::StopNow { predicted_freeze } if predicted_freeze.as_millis() == 5)
        );
        assert_eq!(rounds.len(), 1);
    }

    #[test]
    fn a_slow_writer_converges_whatever_its_size() {
        for memory in [GIB / 16, GIB, 4 * GIB, 64 * GIB] {
            let (verdict, rounds) = simulate(&Rule::default(), &costs(1000.0), memory, 1280.0, memory);
            assert!(matches!(verdict, Verdict::StopNow { .. }), "{verdict:?} after {rounds:?}");
            assert!(rounds.len() <= 5, "{rounds:?}");
        }
    }

    #[test]
    fn a_small_hot_set_is_no_reason_to_go_on() {
        // The hot set is written again and again, but moves in 4 ms.
        let (verdict, rounds) = simulate(&Rule::default(), &costs(1000.0), GIB, 1e6, 1000);
        assert!(matches!(verdict, Verdict::StopNow { .. }), "{verdict:?} after {rounds:?}");
        assert!(rounds.len() <= 4);
    }

    #[test]
    fn rounds_that_leave_as_much_as_before_end_although_they_send_more() {
        let round = Measured { pages: 1000, left: 500, took: Duration::from_millis(40) };
        let verdict = |rounds| Rule::default().judge(&vec![round; rounds], &costs(100.0));
        assert_eq!(verdict(2), Verdict::AnotherRound);
        std::assert_matches!(verdict(3), Verdict::DoesNotConverge { .. });
    }

    #[test]
    fn faster_than_the_link_does_not_converge() {
        let (verdict, rounds) = simulate(&Rule::default(), &costs(100.0), GIB, 50_000.0, GIB);
        let Verdict::DoesNotConverge { predicted_freeze } = verdict else { panic!("{verdict:?}") };
        assert!(predicted_freeze > Duration::from_secs(1));
        assert_eq!(rounds.len(), 2, "given up at once when it is plain");
        let (verdict, rounds) = simulate(&Rule::with_post_copy(), &costs(100.0), GIB, 50_000.0, GIB);
        std::assert_matches!(verdict, Verdict::DoesNotConverge { .. });
        assert_eq!(rounds.len(), 1);
    }

    #[test]
    fn what_may_come_later_is_not_sent_again_and_again() {
        // If a third of the pages of a round are dirty at its end, another round is worth it. With two thirds it is
        // not.
        for (dirty_per_sec, converges) in [(0.33 * 256_000.0, true), (0.66 * 256_000.0, false)] {
            let (verdict, rounds) =
                simulate(&Rule::with_post_copy(), &costs(1000.0), GIB, dirty_per_sec, GIB);
            assert_eq!(matches!(verdict, Verdict::StopNow { .. }), converges, "{verdict:?} after {rounds:?}");
            let sent: u64 = rounds.iter().map(|round| round.pages).sum();
            assert!(sent < 2 * GIB, "{rounds:?}");
        }
    }

    #[test]
    fn untracked_memory_counts_each_time() {
        let costs = Costs { untracked_pages: GIB, ..costs(1000.0) };
        let (verdict, rounds) = simulate(&Rule::default(), &costs, GIB, 0.0, GIB);
        let Verdict::DoesNotConverge { predicted_freeze } = verdict else { panic!("{verdict:?}") };
        assert!(predicted_freeze > Duration::from_secs(1));
        assert_eq!(rounds.len(), 1);
    }

    #[test]
    fn a_script_has_one_round_unless_much_is_dirty() {
        let costs = Costs { newcomers: 10, ..costs(4.0) };
        let verdict =
            |left| Rule::default().judge(&[Measured { pages: GIB, left, took: Duration::ZERO }], &costs);
        std::assert_matches!(verdict(300), Verdict::StopNow { .. });
        assert_eq!(verdict(3000), Verdict::AnotherRound);
    }

    #[test]
    fn one_burst_is_forgiven() {
        let ms = Duration::from_millis;
        let round = |pages, left, took| Measured { pages, left, took: ms(took) };
        let mut rounds = vec![round(GIB, 60_000, 1000), round(60_000, 58_000, 240)];
        let rule = Rule::default();
        assert_eq!(rule.judge(&rounds, &costs(1000.0)), Verdict::AnotherRound);
        rounds.push(round(58_000, 9_000, 230));
        std::assert_matches!(
            rule.judge(&rounds, &costs(1000.0)),
            Verdict::StopNow { .. } | Verdict::AnotherRound
        );
        rounds.extend([round(9_000, 9_000, 40), round(9_000, 9_000, 40)]);
        std::assert_matches!(rule.judge(&rounds, &costs(1000.0)), Verdict::DoesNotConverge { .. });
    }

    #[test]
    fn a_cap_of_one_round_ends_it_whatever_is_left() {
        let rule = Rule { max_rounds: 1, ..Rule::default() };
        let (verdict, rounds) = simulate(&rule, &costs(1000.0), GIB, 1e5, GIB);
        std::assert_matches!(verdict, Verdict::DoesNotConverge { .. });
        assert_eq!(rounds.len(), 1);
    }

    proptest! {
        #[test]
        fn it_always_ends_and_keeps_its_word(
            memory in 1..(8 * GIB),
            dirty in 0.0..1e6f64,
            share in 0.0..1.0f64,
            link in 1.0..4000.0f64,
            max_rounds in 1..40u32,
        ) {
            let rule = Rule { max_rounds, ..Rule::default() };
            let set = (memory as f64 * share) as u64;
            let (verdict, rounds) = simulate(&rule, &costs(link), memory, dirty, set);
            prop_assert!(rounds.len() as u32 <= max_rounds);
            if let Verdict::StopNow { predicted_freeze } = verdict {
                prop_assert!(predicted_freeze <= rule.max_downtime);
            }
        }
    }
}

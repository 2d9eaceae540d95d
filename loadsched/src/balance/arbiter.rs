//! Lets one home at a time change a node's load.
//!
//! Homes decide alone, and two may choose the same idle node, or both take a process from the same crowded one. A
//! second later they would undo it.

/// After this time all homes have heard of the node's new load, ms.
const TOLD_MS: u64 = 2500;
/// How long a home may go on with its moves although another one waits, ms.
const TURN_MS: u64 = 1500;
/// How long the next turn is kept for a home that was refused, ms. It asks again within that time.
const CLAIM_MS: u64 = 4500;

/// The arbiter of one node for moves that a balancer wants. Moves by hand, homecomings and evictions need not ask.
#[derive(Debug, Clone, Default)]
pub struct Arbiter {
    turn: Option<Turn>,
    /// The home that comes next, and the time of its last question. Otherwise a home whose jobs take turns could keep all others out.
    next: Option<(u64, u64)>,
}

#[derive(Debug, Clone, Copy)]
struct Turn {
    home: u64,
    first_ms: u64,
    last_ms: u64,
}

impl Arbiter {
    /// Asks whether a guest of this home (any number that stands for it) may come or go at this moment. If it may, the
    /// other homes have to wait. `now_ms`: a clock that never goes back.
    pub fn ask(&mut self, home: u64, now_ms: u64) -> bool {
        let since = |at_ms: u64| now_ms.saturating_sub(at_ms);
        let is_next = self.next.is_none_or(|(next, at_ms)| next == home || since(at_ms) >= CLAIM_MS);
        let turn = self.turn.filter(|turn| since(turn.last_ms) < TOLD_MS);
        let may =
            turn.map_or(is_next, |turn| turn.home == home && (is_next || since(turn.first_ms) < TURN_MS));
        if may {
            self.turn =
                Some(Turn { home, first_ms: turn.map_or(now_ms, |turn| turn.first_ms), last_ms: now_ms });
        }
        if is_next {
            self.next = (!may).then_some((home, now_ms));
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_home_at_a_time() {
        let mut arbiter = Arbiter::default();
        assert!(arbiter.ask(1, 0) && arbiter.ask(1, 100));
        assert!(!arbiter.ask(2, 2000), "the others have not heard yet");
        assert!(arbiter.ask(2, 2700) && !arbiter.ask(1, 2800));
    }

    #[test]
    fn a_home_that_never_rests_lets_another_one_in() {
        let mut arbiter = Arbiter::default();
        let passes = |second: &u64| {
            arbiter.ask(1, second * 1000);
            second % 4 == 1 && arbiter.ask(2, second * 1000 + 100)
        };
        assert_eq!((0..60).find(passes), Some(5));
    }

    #[test]
    fn a_home_that_does_not_ask_again_loses_its_turn() {
        let mut arbiter = Arbiter::default();
        assert!(arbiter.ask(1, 0) && !arbiter.ask(2, 100) && arbiter.ask(1, 1000));
        assert!(!arbiter.ask(1, 4000) && arbiter.ask(1, 5000));
    }
}

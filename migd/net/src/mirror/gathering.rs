//! Holds a frame back for a moment while further answers are likely to come.
//!
//! A frame costs both nodes more than a small message does. A pump has a high priority, so it would take each answer of a server by
//! itself, before the server could write the next one. A connection that is alone is never held back.

use super::packets::Id;
use std::collections::HashSet;
use std::time::Duration;

/// The most pauses for one frame.
const PAUSES: u32 = 6;

/// The connections that have got bytes, and have sent none since.
#[derive(Default)]
pub struct Answers(HashSet<Id>);

impl Answers {
    /// Notes that a connection has got so many bytes. Many are a part of a stream, which nobody answers.
    pub fn expect(&mut self, id: Id, bytes: usize) {
        if bytes < 4096 {
            self.0.insert(id);
        }
    }

    pub fn note(&mut self, id: Id) {
        self.0.remove(&id);
    }
}

/// The wait for one frame.
#[derive(Default)]
pub struct Gathering {
    pauses: u32,
}

impl Gathering {
    /// The kernel's timer slack makes some 50 µs of this.
    pub const PAUSE: Duration = Duration::from_micros(1);

    /// Whether to pause again, with so many packets in the frame. Answers that have not come in time are not expected any more.
    pub fn goes_on(&mut self, packets: usize, answers: &mut Answers) -> bool {
        if packets == 0 || answers.0.is_empty() {
            return false;
        }
        self.pauses += 1;
        let goes_on = self.pauses <= PAUSES;
        if !goes_on {
            answers.0.clear();
        }
        goes_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses of a frame whose first packet is the answer of connection 0, and that gets `more` in each.
    fn pauses(asked: u64, more: u64) -> usize {
        let (mut answers, mut gathering) = (Answers::default(), Gathering::default());
        (0..asked).for_each(|id| answers.expect(id, 1));
        let turn = |turn: &u64| {
            let count = asked.min(1 + turn * more);
            (0..count).for_each(|id| answers.note(id));
            gathering.goes_on(count as usize, &mut answers)
        };
        (0..).take_while(turn).count()
    }

    #[test]
    fn a_frame_waits_for_missing_answers_but_not_for_long() {
        assert_eq!([pauses(1, 0), pauses(10, 0), pauses(10, 3), pauses(1000, 1)], [0, 6, 3, 6]);
    }
}

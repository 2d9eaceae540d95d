//! Numbers the messages between a step's command and its launcher, so that a new connection can go on where the last one broke.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// A frame of a [`Conversation`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Numbered<T> {
    /// How many messages its sender has received.
    received: u64,
    /// A message with its number. Without one, the frame is only a receipt.
    message: Option<(u64, T)>,
}

/// One side's state. It keeps each message that it has sent until the other side has confirmed it.
#[derive(Debug)]
pub struct Conversation<T> {
    unconfirmed: VecDeque<T>,
    /// The number of the first of those.
    confirmed: u64,
    received: u64,
}

impl<T> Default for Conversation<T> {
    fn default() -> Self {
        Conversation { unconfirmed: VecDeque::new(), confirmed: 0, received: 0 }
    }
}

impl<T: Clone> Conversation<T> {
    /// Adds a message, and returns its frame.
    pub fn send(&mut self, message: T) -> Numbered<T> {
        let number = self.confirmed + self.unconfirmed.len() as u64;
        self.unconfirmed.push_back(message.clone());
        Numbered { received: self.received, message: Some((number, message)) }
    }

    /// A frame that only confirms what has arrived.
    pub fn receipt(&self) -> Numbered<T> {
        Numbered { received: self.received, message: None }
    }

    /// The frames with which a new connection begins.
    pub fn repeat(&self) -> Vec<Numbered<T>> {
        let messages = (self.confirmed..).zip(self.unconfirmed.iter().cloned());
        let frames = messages.map(|message| Numbered { received: self.received, message: Some(message) });
        [self.receipt()].into_iter().chain(frames).collect()
    }

    /// Takes a frame of the other side. Returns its message, unless that has arrived before.
    pub fn receive<U>(&mut self, frame: Numbered<U>) -> Option<U> {
        let newly = frame.received.saturating_sub(self.confirmed).min(self.unconfirmed.len() as u64);
        self.unconfirmed.drain(..newly as usize);
        self.confirmed += newly;
        let (_, message) = frame.message.filter(|(number, _)| *number == self.received)?;
        self.received += 1;
        Some(message)
    }

    /// How many messages are kept.
    pub fn unconfirmed(&self) -> usize {
        self.unconfirmed.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[derive(Default)]
    struct Side {
        conversation: Conversation<u32>,
        sent: u32,
        arrived: Vec<u32>,
        /// The frames that are on their way from this side.
        wire: VecDeque<Numbered<u32>>,
    }

    fn deliver(from: &mut Side, to: &mut Side) {
        to.arrived.extend(from.wire.pop_front().and_then(|frame| to.conversation.receive(frame)));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

        #[test]
        fn each_message_arrives_once_and_in_order_through_any_breaks(events in prop::collection::vec((any::<bool>(), 0..8), 0..300)) {
            let (mut one, mut other) = (Side::default(), Side::default());
            for (is_first, event) in events {
                let (from, to) = if is_first { (&mut one, &mut other) } else { (&mut other, &mut one) };
                match event {
                    0 => [from, to].into_iter().for_each(|side| side.wire = side.conversation.repeat().into()),
                    1 => from.wire.push_back(from.conversation.receipt()),
                    2..5 => {
                        from.wire.push_back(from.conversation.send(from.sent));
                        from.sent += 1;
                    }
                    _ => deliver(from, to),
                }
            }
            for _ in 0..3 {
                one.wire.push_back(one.conversation.receipt());
                while !one.wire.is_empty() {
                    deliver(&mut one, &mut other);
                }
                prop_assert_eq!(&other.arrived, &Vec::from_iter(0..one.sent));
                std::mem::swap(&mut one, &mut other);
            }
            prop_assert_eq!((one.conversation.unconfirmed(), other.conversation.unconfirmed()), (0, 0));
        }
    }

    #[test]
    fn a_receipt_for_more_than_was_sent_confirms_no_later_message() {
        let mut conversation = Conversation::default();
        conversation.send('a');
        conversation.receive(Numbered::<()> { received: u64::MAX, message: None });
        assert_eq!(conversation.send('b').message, Some((1, 'b')));
    }
}

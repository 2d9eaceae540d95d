//! The messages of an encrypted lane: ChaCha20-Poly1305, with a random key for each direction of each pairing.
//!
//! A message is a probe, or a frame with up to 64 KiB of a stream. It is sealed as a whole, with a tag of 16 bytes, and cut into datagrams:
//!
//! ```text
//! 0..12   the label of the receiver's lane
//! 12..20  the number of the message, which is the nonce
//! 20      the number of datagrams that follow this one
//! 21..    a piece of the message
//! ```

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use linux::bpf::redirect::Label;

pub type Key = [u8; 32];

/// The length of each datagram but a message's last. It fills a packet of 1,500 bytes with IPv6.
pub const DATAGRAM: usize = 1452;
const HEADER: usize = size_of::<Label>() + 9;

/// One direction of a lane, on either side.
pub struct Cipher {
    key: LessSafeKey,
    /// The number of the last whole message.
    last: u64,
    /// The number of the message that is coming in, its pieces so far, and how many are missing.
    coming: (u64, Vec<u8>, u8),
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl Cipher {
    pub fn new(key: &Key) -> Cipher {
        let key = UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has the algorithm's length");
        Cipher { key: LessSafeKey::new(key), last: 0, coming: Default::default() }
    }

    /// The datagrams of the next message, one behind the other.
    pub fn seal(&mut self, label: &Label, mut message: Vec<u8>) -> Option<Vec<u8>> {
        self.last += 1;
        self.key.seal_in_place_append_tag(nonce(self.last), Aad::empty(), &mut message).ok()?;
        let pieces = message.chunks(DATAGRAM - HEADER);
        let (mut datagrams, count) =
            (Vec::with_capacity(message.len() + pieces.len() * HEADER), u8::try_from(pieces.len()).ok()?);
        for (piece, following) in pieces.zip((0..count).rev()) {
            [&label[..], &self.last.to_be_bytes(), &[following], piece]
                .into_iter()
                .for_each(|part| datagrams.extend_from_slice(part));
        }
        Some(datagrams)
    }

    /// Takes a datagram, and returns the message that it completes. A message is dropped if it is forged, lacks a piece, or is not newer
    /// than all before it. TCP takes that for a loss.
    pub fn open(&mut self, datagram: &[u8]) -> Option<&[u8]> {
        let (number, rest) = datagram.get(size_of::<Label>()..)?.split_first_chunk()?;
        let (number, (&following, piece)) = (u64::from_be_bytes(*number), rest.split_first()?);
        let (coming, message, missing) = &mut self.coming;
        if number != *coming || missing.checked_sub(1) != Some(following) {
            message.clear();
        }
        (*coming, *missing) = (number, following);
        message.extend_from_slice(piece);
        (following == 0 && number > self.last).then_some(())?;
        let message = self.key.open_in_place(nonce(number), Aad::empty(), message).ok()?;
        self.last = number;
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    fn open_all(receiver: &mut Cipher, datagrams: &[u8]) -> Vec<Vec<u8>> {
        datagrams.chunks(DATAGRAM).filter_map(|datagram| receiver.open(datagram).map(Vec::from)).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(89), ..ProptestConfig::default() })]
        #[test]
        fn a_message_opens_once_and_only_whole_and_unchanged(key: Key, message in vec(any::<u8>(), 0..5000), at: Index, bit in 0..8u8) {
            let (mut sender, mut receiver) = (Cipher::new(&key), Cipher::new(&key));
            let [first, second] = [0; 2].map(|_| sender.seal(&[7; 12], message.clone()).expect("sealed"));
            let (mut changed, at) = (second.clone(), at.index(second.len()));
            let piece = at - at % DATAGRAM;
            changed[at.max(piece + HEADER)] ^= 1u8 << bit;
            let without_piece = [&second[..piece], second.get(piece + DATAGRAM..).unwrap_or_default()].concat();
            for wrong in [&changed, &second[..at], &without_piece] {
                prop_assert!(open_all(&mut Cipher::new(&key), wrong).is_empty());
            }
            prop_assert!(open_all(&mut receiver, &changed).is_empty());
            prop_assert_eq!(open_all(&mut receiver, &second), [message]);
            prop_assert!(open_all(&mut receiver, &first).is_empty() && open_all(&mut receiver, &second).is_empty());
        }
    }
}

//! The datagrams of an encrypted lane: ChaCha20-Poly1305, with a random key for each direction of each pairing.
//!
//! ```text
//! 0..12   the label of the receiver's lane
//! 12..20  the number of the datagram, which is the nonce
//! 20..    the contents, and a tag of 16 bytes
//! ```

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use linux::bpf::redirect::Label;

pub type Key = [u8; 32];

/// One direction of a lane, on either side.
pub struct Cipher {
    key: LessSafeKey,
    /// The number of the last datagram.
    last: u64,
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl Cipher {
    pub fn new(key: &Key) -> Cipher {
        let key = UnboundKey::new(&CHACHA20_POLY1305, key).expect("the key has the algorithm's length");
        Cipher { key: LessSafeKey::new(key), last: 0 }
    }

    /// Makes the next datagram.
    pub fn seal(&mut self, label: &Label, contents: &mut [u8]) -> Option<Vec<u8>> {
        self.last += 1;
        let tag = self.key.seal_in_place_separate_tag(nonce(self.last), Aad::empty(), contents).ok()?;
        Some([&label[..], &self.last.to_be_bytes(), contents, tag.as_ref()].concat())
    }

    /// The contents of a datagram. `None`: it is forged, or not newer than all before it. TCP takes that for a loss.
    pub fn open<'a>(&mut self, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
        let (number, sealed) = datagram.get_mut(size_of::<Label>()..)?.split_first_chunk_mut()?;
        let number = Some(u64::from_be_bytes(*number)).filter(|&number| number > self.last)?;
        let contents = self.key.open_in_place(nonce(number), Aad::empty(), sealed).ok()?;
        self.last = number;
        Some(contents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(89), ..ProptestConfig::default() })]
        #[test]
        fn a_datagram_opens_once_and_only_unchanged(key: Key, contents in vec(any::<u8>(), 0..1500), at: Index, bit in 0..8u8) {
            let (mut sender, mut receiver) = (Cipher::new(&key), Cipher::new(&key));
            let [first, second] = [0; 2].map(|_| sender.seal(&[7; 12], &mut contents.clone()).expect("sealed"));
            let mut changed = second.clone();
            changed[12 + at.index(second.len() - 12)] ^= 1u8 << bit;
            prop_assert!(receiver.open(&mut changed).is_none());
            prop_assert!(receiver.open(&mut second.clone()[..at.index(second.len())]).is_none());
            prop_assert_eq!(receiver.open(&mut second.clone()).map(Vec::from), Some(contents));
            for mut old in [first, second] {
                prop_assert!(receiver.open(&mut old).is_none());
            }
        }
    }
}

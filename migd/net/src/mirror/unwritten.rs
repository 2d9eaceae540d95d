//! Bytes that have crossed the link, and for which their socket has no room yet.

use super::packets::Part;
use nix::errno::Errno;
use std::collections::VecDeque;

/// Parts of a stream, in their order.
#[derive(Default)]
pub struct Unwritten {
    parts: VecDeque<Part>,
    /// The bytes of the first part that are written.
    done: usize,
    length: usize,
}

impl Unwritten {
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    pub fn push(&mut self, part: Part) {
        self.length += part.bytes.len();
        match self.parts.back_mut() {
            _ if part.bytes.is_empty() => {}
            // A peer that does not read must not cost a part for each byte.
            Some(last)
                if last.bytes.len() < 4096
                    && !last.is_urgent
                    && !part.is_urgent
                    && last.writer == part.writer =>
            {
                last.bytes.extend(part.bytes)
            }
            _ => self.parts.push_back(part),
        }
    }

    /// Has `send` write the rest of each part until it lacks room. Returns the number of bytes. After an error, the rest is dropped.
    pub fn write(
        &mut self,
        mut send: impl FnMut(&Part, &[u8]) -> Result<usize, Errno>,
    ) -> Result<usize, Errno> {
        let before = self.length;
        while let Some(part) = self.parts.front() {
            let written = match send(part, &part.bytes[self.done..]) {
                Ok(written) => written,
                Err(Errno::EAGAIN) => break,
                Err(errno) => {
                    *self = Unwritten::default();
                    return Err(errno);
                }
            };
            (self.done, self.length) = (self.done + written, self.length - written);
            if self.done == part.bytes.len() {
                self.parts.pop_front();
                self.done = 0;
            }
        }
        Ok(before - self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(89), ..ProptestConfig::default() })]
        #[test]
        fn each_byte_is_written_once_with_its_marks(turns in vec((vec(any::<u8>(), 0..3000), any::<bool>(), 0..2u32, 0..5000usize), 0..20)) {
            let (mut unwritten, mut wanted, mut found) = (Unwritten::default(), Vec::new(), Vec::new());
            let last = (Vec::new(), false, 0, usize::MAX);
            for (bytes, is_urgent, user, mut room) in turns.into_iter().chain([last]) {
                let writer = Some((1, (user, 0)));
                wanted.extend(bytes.iter().map(|&byte| (byte, is_urgent, writer)));
                unwritten.push(Part { bytes, is_urgent, writer });
                let before = found.len();
                let written = unwritten.write(|part, rest| {
                    let taken = Some(rest.len().min(room)).filter(|&taken| taken > 0).ok_or(Errno::EAGAIN)?;
                    found.extend(rest[..taken].iter().map(|&byte| (byte, part.is_urgent, part.writer)));
                    room -= taken;
                    Ok(taken)
                });
                prop_assert_eq!((written, unwritten.len()), (Ok(found.len() - before), wanted.len() - found.len()));
            }
            prop_assert_eq!(found, wanted);
        }
    }
}

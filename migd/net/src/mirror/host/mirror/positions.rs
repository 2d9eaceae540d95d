//! Where a mirror is in its two streams. The pumps count only the bytes that pass through home, and the kernel counts all.

use super::super::network::SCALE;
use crate::mirror::direct::{Numbering, Origins};

#[derive(Default)]
pub struct Positions {
    /// The sequence number of the guest's first byte. That of its peer's is 0.
    first: u32,
    /// The guest has sent a SYN, which the kernel counts as a byte. Its windows are not scaled.
    has_sent_syn: bool,
    /// The bytes that home never sees.
    pub sent_past_home: u64,
    pub received_past_home: u64,
    /// The bytes that the mirror has got directly, and that home has yet to send.
    pub ahead: u64,
    /// The mirror has been paired, so segments of either direction may have been dropped.
    pub were_paired: bool,
}

impl Positions {
    pub fn after_syn(first: u32) -> Positions {
        Positions { first, has_sent_syn: true, ..Positions::default() }
    }

    pub fn scale(&self) -> u32 {
        if self.has_sent_syn { 0 } else { SCALE }
    }

    pub fn numbering(&self, real: Origins) -> Numbering {
        let sent = real.sent.wrapping_sub(self.sequence(self.sent_past_home));
        let received = real.received.wrapping_sub(self.received_past_home as u32);
        Numbering { to_real: Origins { sent, received }, scale: self.scale() }
    }

    /// The sequence number behind so many bytes of the guest's.
    pub fn sequence(&self, sent: u64) -> u32 {
        self.first.wrapping_add(sent as u32)
    }

    /// The bytes of the guest's among those that its kernel counts as acknowledged.
    pub fn acknowledged(&self, counted: u64) -> u64 {
        counted.saturating_sub(self.has_sent_syn.into())
    }

    /// The pumps' count for so many bytes that the kernel has received.
    pub fn relayed(&self, counted: u64) -> u64 {
        counted.saturating_sub(self.received_past_home)
    }

    /// Takes up to so many bytes from home that the mirror has already. `None`: it has not the next one.
    pub fn skip(&mut self, count: usize) -> Option<usize> {
        let skipped = self.ahead.min(count as u64);
        self.ahead -= skipped;
        (skipped > 0).then_some(skipped as usize)
    }
}

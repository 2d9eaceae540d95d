//! Reads little-endian numbers from bytes. Functions without an `Option` need bytes whose length the caller has checked.

pub fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("four bytes"))
}

pub fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().expect("eight bytes"))
}

pub fn u32_within(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_le_bytes)
}

/// The whole words of 64 bits.
pub fn words(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes)
}

/// A value of an auxiliary vector (getauxval(3)).
pub fn auxiliary(auxv: &[u8], wanted: u64) -> Option<u64> {
    auxv.as_chunks::<16>().0.iter().find(|&pair| u64_at(pair, 0) == wanted).map(|pair| u64_at(pair, 8))
}

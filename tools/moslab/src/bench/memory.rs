//! The contents of a victim's memory. Every page follows from a seed and its number, and its changes follow from a
//! count, so that the victim can check each page at its end.
//!
//! A write changes the first word of a page. Writes go round all pages in steps that spread them, so that a rate of
//! writes is a rate of dirty pages until every page has had its turn.

use clap::ValueEnum;
use serde::Serialize;
use std::sync::LazyLock;

/// Size of a page, bytes.
pub const PAGE: usize = 4096;
/// Number of distinct words in the text.
const WORDS: usize = 2048;
/// Length of a run in half-zero memory, pages. Filled and zero runs alternate.
const RUN_PAGES: u64 = 8;

/// What the memory holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Kind {
    /// Incompressible.
    Random,
    /// Lines of a log, which zstd makes a third of.
    Text,
    /// Every other run of pages is zero, the rest is incompressible.
    HalfZero,
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Kind::Random => "random",
            Kind::Text => "text",
            Kind::HalfZero => "half_zero",
        })
    }
}

/// A generator of numbers that look random: xorshift64, seeded by splitmix64.
struct Numbers(u64);

impl Numbers {
    fn new(seed: u64, page: u64) -> Numbers {
        let mut mixed = seed ^ page.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        Numbers((mixed ^ (mixed >> 31)) | 1)
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }
}

/// Fills a page with the contents that follow from the seed and its number.
pub fn fill_page(page: &mut [u8], kind: Kind, seed: u64, number: u64) {
    let mut numbers = Numbers::new(seed, number);
    match kind {
        Kind::HalfZero if (number / RUN_PAGES) % 2 == 1 => page.fill(0),
        Kind::Random | Kind::HalfZero => {
            for word in page.chunks_mut(8) {
                word.copy_from_slice(&numbers.next().to_le_bytes()[..word.len()]);
            }
        }
        Kind::Text => fill_with_text(page, &mut numbers),
    }
}

/// Fills a page with lines as a program logs them: a number, then words of which some are frequent.
fn fill_with_text(page: &mut [u8], numbers: &mut Numbers) {
    static LIST: LazyLock<Vec<String>> = LazyLock::new(|| (0..WORDS as u64).map(word).collect());
    let words = LIST.as_slice();
    let mut at = 0;
    let mut left_in_line = 0;
    while at < page.len() {
        let number = numbers.next();
        if left_in_line == 0 {
            left_in_line = 5 + number % 6;
            at += put(page, at, begin_of_line(number).as_bytes());
            continue;
        }
        left_in_line -= 1;
        // The smaller of two places: the first words of the list come more often, like the frequent words of a
        // language.
        let place = (number as usize % WORDS).min((number >> 20) as usize % WORDS);
        at += put(page, at, words[place].as_bytes());
    }
}

fn begin_of_line(number: u64) -> String {
    let level = ["INFO", "INFO", "INFO", "WARN"][(number >> 8) as usize % 4];
    let (second, worker, request) = (number >> 12 & 31, number >> 20 & 15, number >> 44);
    format!("\n2026-12-01T10:22:{second:02}Z {level} worker-{worker:02} request {request:07}: ")
}

fn put(page: &mut [u8], at: usize, bytes: &[u8]) -> usize {
    let room = bytes.len().min(page.len() - at);
    page[at..at + room].copy_from_slice(&bytes[..room]);
    room
}

fn word(number: u64) -> String {
    const SYLLABLES: [&str; 16] =
        ["mi", "gra", "ted", "no", "de", "ker", "nel", "pa", "ge", "ro", "und", "ta", "sk", "lo", "ad", "st"];
    let mut numbers = Numbers::new(7, number);
    let mut word: String =
        (0..1 + numbers.next() % 4).map(|_| SYLLABLES[(numbers.next() % 16) as usize]).collect();
    word.push(' ');
    word
}

/// Memory of this size and kind, with every page touched.
pub fn filled(bytes: usize, kind: Kind, seed: u64) -> Vec<u8> {
    let mut memory = vec![0; bytes];
    for (number, page) in memory.chunks_mut(PAGE).enumerate() {
        fill_page(page, kind, seed, number as u64);
    }
    memory
}

/// The part of a victim's memory that one of its threads writes to.
#[derive(Debug)]
pub struct Share<'a> {
    pages: &'a mut [u8],
    kind: Kind,
    seed: u64,
    step: usize,
    next: usize,
    written: u64,
}

impl<'a> Share<'a> {
    /// Takes whole pages and fills them.
    pub fn new(pages: &'a mut [u8], kind: Kind, seed: u64) -> Share<'a> {
        for (number, page) in pages.as_chunks_mut::<PAGE>().0.iter_mut().enumerate() {
            fill_page(page, kind, seed, number as u64);
        }
        let step = spread(pages.len() / PAGE);
        Share { pages, kind, seed, step, next: 0, written: 0 }
    }

    /// Number of pages.
    pub fn count(&self) -> usize {
        self.pages.len() / PAGE
    }

    /// Number of writes so far.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Writes to the next page.
    pub fn write(&mut self) {
        self.written += 1;
        let mark = mark(self.seed, self.written);
        self.pages[self.next * PAGE..][..8].copy_from_slice(&mark);
        self.next = (self.next + self.step) % self.count();
    }

    /// The number of the first page with wrong contents.
    pub fn wrong_page(&self) -> Option<u64> {
        let mut expected = [0; PAGE];
        let last = self.last_writes();
        self.pages.as_chunks::<PAGE>().0.iter().zip(last).enumerate().find_map(|(number, (page, written))| {
            fill_page(&mut expected, self.kind, self.seed, number as u64);
            if written > 0 {
                expected[..8].copy_from_slice(&mark(self.seed, written));
            }
            (*page != expected).then_some(number as u64)
        })
    }

    /// The count at which each page was last written to; 0: never.
    fn last_writes(&self) -> Vec<u64> {
        let count = self.count();
        let mut last = vec![0; count];
        let round = (count as u64).min(self.written);
        for write in self.written - round..self.written {
            let page = (u128::from(write) * self.step as u128 % count as u128) as usize;
            last[page] = write + 1;
        }
        last
    }
}

fn mark(seed: u64, written: u64) -> [u8; 8] {
    (seed ^ written).to_le_bytes()
}

/// A step that reaches every one of `count` pages before it comes back to the first, and leads far from one page to the
/// next.
fn spread(count: usize) -> usize {
    let golden = (count as f64 * 0.618) as usize;
    (golden.max(1)..count).find(|step| gcd(*step, count) == 1).unwrap_or(1)
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KINDS: [Kind; 3] = [Kind::Random, Kind::Text, Kind::HalfZero];

    #[test]
    fn memory_follows_from_its_seed() {
        for kind in KINDS {
            let memory = filled(20 * PAGE + 1, kind, 3);
            assert_eq!(memory.len(), 20 * PAGE + 1);
            assert_eq!(memory, filled(20 * PAGE + 1, kind, 3));
            assert_ne!(memory, filled(20 * PAGE + 1, kind, 4));
        }
    }

    #[test]
    fn half_of_half_zero_memory_is_zero() {
        let memory = filled(160 * PAGE, Kind::HalfZero, 3);
        let zero = memory.chunks(PAGE).filter(|page| page.iter().all(|byte| *byte == 0)).count();
        assert_eq!(zero, 80);
    }

    #[test]
    fn writes_reach_every_page_before_one_comes_again() {
        for pages in [1, 2, 7, 64, 1000] {
            let mut memory = vec![0; pages * PAGE];
            let mut share = Share::new(&mut memory, Kind::Random, 5);
            (0..pages).for_each(|_| share.write());
            assert!(share.last_writes().iter().all(|write| *write > 0), "{pages} pages");
            assert_eq!(share.next, 0);
        }
    }

    #[test]
    fn a_page_that_is_old_or_damaged_is_found() {
        for kind in KINDS {
            let mut memory = vec![0; 64 * PAGE];
            let mut share = Share::new(&mut memory, kind, 5);
            (0..150).for_each(|_| share.write());
            assert_eq!(share.wrong_page(), None);
            share.pages[9 * PAGE + 100] ^= 1;
            assert_eq!(share.wrong_page(), Some(9));
            share.pages[9 * PAGE + 100] ^= 1;
            // The page looks as if the last round of a move had been lost.
            let page = (149 * share.step) % 64;
            share.pages[page * PAGE..][..8].copy_from_slice(&mark(5, 150 - 64));
            assert_eq!(share.wrong_page(), Some(page as u64));
        }
    }
}

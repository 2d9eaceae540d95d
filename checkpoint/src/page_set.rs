//! Sets of pages of one process, one bit a page.
//!
//! The pages that post-copy leaves behind are scattered. As ranges they would be hundreds of thousands, which are
//! sent, sorted and searched in the freeze. As bits, a GiB takes 32 KiB whatever its pattern. [`super::ranges`] suits
//! few ranges of any length.

use linux::mapping::PAGE;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const WORDS: usize = 64;
const WORD_PAGES: u64 = u64::BITS as u64;
/// Pages of one entry: 16 MiB of memory.
const CHUNK_PAGES: u64 = WORDS as u64 * WORD_PAGES;
/// Entries from this number on are of no address.
const CHUNKS: u64 = u64::MAX / PAGE / CHUNK_PAGES;

/// A set of pages, by their addresses. It may hold only pages of memory that exists, as it takes room for each 16 MiB
/// that it touches.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<(u64, Vec<u64>)>", into = "Vec<(u64, Vec<u64>)>")]
pub struct PageSet(BTreeMap<u64, Box<[u64; WORDS]>>);

impl PageSet {
    /// Adds the pages of a range.
    pub fn add(&mut self, start: u64, end: u64) {
        for (chunk, from, to) in chunks(start, end) {
            let words = self.0.entry(chunk).or_insert_with(|| Box::new([0; WORDS]));
            masks(from, to).for_each(|(word, mask)| words[word] |= mask);
        }
    }

    /// Takes the pages of a range out of the set.
    pub fn clear(&mut self, start: u64, end: u64) {
        let (Some((first, ..)), Some(last)) = (chunks(start, end).next(), end.checked_sub(1)) else { return };
        let mut emptied = Vec::new();
        for (&chunk, words) in self.0.range_mut(first..=last / PAGE / CHUNK_PAGES) {
            let begin = chunk * CHUNK_PAGES;
            let from = (start / PAGE).saturating_sub(begin);
            let to = (end.div_ceil(PAGE) - begin).min(CHUNK_PAGES);
            masks(from, to).for_each(|(word, mask)| words[word] &= !mask);
            if words.iter().all(|&word| word == 0) {
                emptied.push(chunk);
            }
        }
        emptied.iter().for_each(|chunk| drop(self.0.remove(chunk)));
    }

    /// Takes the pages of a range out of the set. Gives those that were in it, as ranges in rising order.
    pub fn remove(&mut self, start: u64, end: u64) -> Vec<(u64, u64)> {
        let parts = self.parts(start, end).collect();
        self.clear(start, end);
        parts
    }

    /// Whether the page at an address is in the set.
    pub fn contains(&self, addr: u64) -> bool {
        let page = addr / PAGE;
        let words = self.0.get(&(page / CHUNK_PAGES));
        words.is_some_and(|words| words[word_of(page)] & bit_of(page) != 0)
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Number of pages in the set.
    pub fn pages(&self) -> u64 {
        self.0.values().flat_map(|words| words.iter()).map(|word| u64::from(word.count_ones())).sum()
    }

    /// All pages, as ranges in rising order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> {
        self.parts(0, u64::MAX)
    }

    /// Pages of the set in a range of whole pages, as ranges in rising order. The search ends where the range does.
    pub fn parts(&self, start: u64, end: u64) -> impl Iterator<Item = (u64, u64)> {
        let (mut at, end) = (start / PAGE, end / PAGE);
        std::iter::from_fn(move || {
            let first = self.next_in(at, end)?;
            at = self.next_out(first, end);
            Some((first * PAGE, at * PAGE))
        })
    }

    /// Pages of a range of whole pages that are not in the set, as ranges in rising order.
    pub fn others(&self, start: u64, end: u64) -> impl Iterator<Item = (u64, u64)> {
        let (mut at, end) = (start / PAGE, end / PAGE);
        std::iter::from_fn(move || {
            let first = self.next_out(at, end);
            at = self.next_in(first, end).unwrap_or(end);
            (first < end).then_some((first * PAGE, at * PAGE))
        })
    }

    /// The first page of the set from `page` on, and before `end`.
    fn next_in(&self, page: u64, end: u64) -> Option<u64> {
        if page >= end {
            return None;
        }
        let mut each = self.0.range(page / CHUNK_PAGES..=(end - 1) / CHUNK_PAGES);
        each.find_map(|(&chunk, words)| {
            let begin = chunk * CHUNK_PAGES;
            let found = next_bit(page.saturating_sub(begin), end - begin, |word| words[word])?;
            Some(begin + found)
        })
    }

    /// The first page from `page` on that is not in the set, or `end`.
    fn next_out(&self, page: u64, end: u64) -> u64 {
        let mut at = page;
        while at < end
            && let Some(words) = self.0.get(&(at / CHUNK_PAGES))
        {
            let begin = at / CHUNK_PAGES * CHUNK_PAGES;
            if let Some(found) = next_bit(at - begin, end - begin, |word| !words[word]) {
                return begin + found;
            }
            at = begin + CHUNK_PAGES;
        }
        at.min(end)
    }
}

impl FromIterator<(u64, u64)> for PageSet {
    fn from_iter<T: IntoIterator<Item = (u64, u64)>>(ranges: T) -> PageSet {
        let mut set = PageSet::default();
        ranges.into_iter().for_each(|(start, end)| set.add(start, end));
        set
    }
}

impl From<PageSet> for Vec<(u64, Vec<u64>)> {
    fn from(set: PageSet) -> Self {
        set.0.into_iter().map(|(chunk, words)| (chunk, words.to_vec())).collect()
    }
}

impl TryFrom<Vec<(u64, Vec<u64>)>> for PageSet {
    type Error = &'static str;

    fn try_from(chunks: Vec<(u64, Vec<u64>)>) -> Result<PageSet, &'static str> {
        let rises = chunks.array_windows().all(|[one, next]| one.0 < next.0);
        if !rises || chunks.last().is_some_and(|(chunk, _)| *chunk >= CHUNKS) {
            return Err("pages that are out of order or of no address");
        }
        let chunk = |(chunk, words): (u64, Vec<u64>)| {
            let words: Box<[u64; WORDS]> = words.try_into().map_err(|_| "pages that are cut off")?;
            if words.iter().any(|&word| word != 0) { Ok((chunk, words)) } else { Err("a part without pages") }
        };
        Ok(PageSet(chunks.into_iter().map(chunk).collect::<Result<_, _>>()?))
    }
}

/// The chunks of a range. Each has its first page and one past its last, counted from where the chunk begins.
fn chunks(start: u64, end: u64) -> impl Iterator<Item = (u64, u64, u64)> {
    let (from, to) = (start / PAGE, end.div_ceil(PAGE));
    let each = from / CHUNK_PAGES..to.div_ceil(CHUNK_PAGES);
    each.filter(move |_| from < to).map(move |chunk| {
        let begin = chunk * CHUNK_PAGES;
        (chunk, from.saturating_sub(begin), (to - begin).min(CHUNK_PAGES))
    })
}

/// The words of a chunk that hold these pages, each with the pages' bits.
fn masks(from: u64, to: u64) -> impl Iterator<Item = (usize, u64)> {
    let words = from / WORD_PAGES..to.div_ceil(WORD_PAGES);
    words.filter(move |_| from < to).map(move |word| {
        let begin = word * WORD_PAGES;
        let (first, last) = (from.saturating_sub(begin), (to - begin).min(WORD_PAGES));
        (word as usize, u64::MAX << first & u64::MAX >> (WORD_PAGES - last))
    })
}

fn word_of(page: u64) -> usize {
    (page % CHUNK_PAGES / WORD_PAGES) as usize
}

fn bit_of(page: u64) -> u64 {
    1 << (page % WORD_PAGES)
}

/// The first bit of a chunk that is set, from this one on, and before `to`.
fn next_bit(from: u64, to: u64, word: impl Fn(usize) -> u64) -> Option<u64> {
    let (first, last) = ((from / WORD_PAGES) as usize, to.min(CHUNK_PAGES).div_ceil(WORD_PAGES) as usize);
    let found = (first..last).find_map(|n| {
        let skipped = if n == first { from % WORD_PAGES } else { 0 };
        let left = word(n) & u64::MAX << skipped;
        (left != 0).then(|| n as u64 * WORD_PAGES + u64::from(left.trailing_zeros()))
    });
    found.filter(|&found| found < to)
}

#[cfg(test)]
mod tests {
    use super::super::ranges::{Ranges, without};
    use super::*;
    use crate::image::codec;
    use proptest::prelude::*;

    proptest! {
        /// The ranges are near the ends of words and chunks, and far away.
        #[test]
        fn like_ranges(steps in proptest::collection::vec((0..3u8, 4000u64..4250, 0u64..300, any::<bool>()), 0..40)) {
            let (mut pages, mut ranges) = (PageSet::default(), Ranges::default());
            for (what, page, count, far) in steps {
                let start = (page + if far { 1 << 30 } else { 0 }) * PAGE;
                let end = start + count * PAGE;
                match what {
                    0 => prop_assert_eq!(pages.remove(start, end), ranges.remove(start, end)),
                    _ => {
                        pages.add(start, end);
                        ranges.add(start, end);
                    }
                }
                prop_assert_eq!(pages.iter().collect::<Vec<_>>(), ranges.iter().collect::<Vec<_>>());
                prop_assert_eq!(pages.contains(start), ranges.parts(start, start + PAGE).next().is_some());
                let inside: Vec<(u64, u64)> = ranges.parts(start, end).collect();
                prop_assert_eq!(pages.others(start, end).collect::<Vec<_>>(), without((start, end), &inside));
                prop_assert_eq!(pages.is_empty(), ranges.is_empty());
                prop_assert_eq!(pages.pages(), ranges.iter().map(|(from, to)| (to - from) / PAGE).sum::<u64>());
            }
            let sent = codec::encode(&pages).expect("encodes");
            prop_assert_eq!(codec::decode::<PageSet>(&sent).expect("decodes"), pages);
        }
    }

    #[test]
    fn all_that_there_is_can_be_taken_out() {
        let mut pages = PageSet::from_iter([(PAGE, 3 * PAGE), (1 << 46, (1 << 46) + PAGE)]);
        pages.clear(0, u64::MAX);
        assert!(pages.is_empty());
        pages.clear(0, 0);
    }

    #[test]
    fn lies_are_no_set() {
        let words = |first: u64| {
            let mut words = vec![0; WORDS];
            words[0] = first;
            words
        };
        let whole = vec![(1, words(1)), (2, words(1))];
        assert!(PageSet::try_from(whole).is_ok());
        for lie in [
            vec![(2, words(1)), (1, words(1))],
            vec![(1, words(1)), (1, words(1))],
            vec![(u64::MAX, words(1))],
            vec![(1, words(0))],
            vec![(1, vec![1])],
        ] {
            assert!(PageSet::try_from(lie).is_err());
        }
    }
}

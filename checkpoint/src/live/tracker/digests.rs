//! Digests of the private pages that were given of writable mappings of files, such as a program's data.
//!
//! The page table does not tell every change there: a thread may be frozen between the two page faults of one write. The
//! first fault makes a dropped page anew, with the contents of the file and armed like the page before (`set_pte_range` in
//! mm/memory.c). Only the second fault marks it as written. So the last look reads all such pages, and gives those that
//! differ. It spares those that still lie in the frame that they had in common with a relative: a page that is made anew has a
//! frame of its own.

use super::PAGE;
use crate::ranges::Ranges;
use std::collections::BTreeMap;
use twox_hash::XxHash3_64;

/// The digests of one process.
#[derive(Debug, Default)]
pub struct Digests {
    /// The ranges in which pages are noted.
    ranges: Ranges,
    /// By the addresses of the pages.
    given: BTreeMap<u64, u64>,
    /// The frames that pages had in common with other processes before they were first given.
    frames: BTreeMap<u64, u64>,
}

impl Digests {
    /// Has pages of a range noted from here on. Returns whether some of the range is new.
    pub fn cover(&mut self, start: u64, end: u64) -> bool {
        let is_new = self.ranges.parts(start, end).next() != Some((start, end));
        self.ranges.add(start, end);
        is_new
    }

    /// Whether pages of a range are noted.
    pub fn covers(&self, start: u64, end: u64) -> bool {
        self.ranges.parts(start, end).next().is_some()
    }

    /// Notes pages that are given.
    pub fn note(&mut self, addr: u64, bytes: &[u8]) {
        for (start, end) in self.ranges.parts(addr, addr + bytes.len() as u64) {
            let part = &bytes[(start - addr) as usize..(end - addr) as usize];
            self.given.extend(pages(start, part).map(|(at, page)| (at, XxHash3_64::oneshot(page))));
        }
    }

    /// Notes the addresses and frames of pages that other processes have too.
    pub fn note_common(&mut self, common: Vec<(u64, u64)>) {
        self.frames.extend(common);
    }

    /// Those of the pages that are `common` now which were given from the same frames: starts and ends, in rising order.
    pub fn unmoved(&self, common: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let same = common
            .iter()
            .filter(|(at, frame)| self.frames.get(at) == Some(frame) && self.given.contains_key(at));
        same.map(|&(at, _)| (at, at + PAGE)).collect()
    }

    /// The pages that were not given with these contents, with their addresses.
    pub fn differing<'a>(&'a self, addr: u64, bytes: &'a [u8]) -> impl Iterator<Item = (u64, &'a [u8])> {
        pages(addr, bytes).filter(|(at, page)| self.given.get(at) != Some(&XxHash3_64::oneshot(page)))
    }

    /// Forgets pages that the target drops.
    pub fn forget(&mut self, start: u64, end: u64) {
        while let Some((&at, _)) = self.given.range(start..end).next() {
            self.given.remove(&at);
        }
    }
}

fn pages(addr: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    (addr..).step_by(PAGE as usize).zip(bytes.as_chunks::<{ PAGE as usize }>().0.iter().map(|page| &page[..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_spared_only_while_it_keeps_its_common_frame() {
        let mut digests = Digests::default();
        digests.cover(0, 5 * PAGE);
        digests.note_common(vec![(0, 70), (PAGE, 71), (2 * PAGE, 72), (3 * PAGE, 73)]);
        digests.note(0, &[7; 5 * PAGE as usize]);
        digests.forget(3 * PAGE, 4 * PAGE);
        assert_eq!(digests.unmoved(&[(0, 70), (PAGE, 99), (3 * PAGE, 73), (4 * PAGE, 74)]), [(0, PAGE)]);
    }

    #[test]
    fn changed_dropped_and_unknown_pages_differ() {
        let (mut digests, mut bytes) = (Digests::default(), vec![7; 4 * PAGE as usize]);
        assert!(digests.cover(PAGE, 4 * PAGE) && !digests.cover(PAGE, 2 * PAGE));
        digests.note(0, &bytes);
        bytes[2 * PAGE as usize + 5] = 8;
        digests.forget(3 * PAGE, 9 * PAGE);
        assert_eq!(digests.differing(0, &bytes).map(|(at, _)| at / PAGE).collect::<Vec<_>>(), [0, 2, 3]);
    }
}

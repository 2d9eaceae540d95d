//! Finds written pages in memory that is registered with a userfaultfd for tracking
//! ([`Tracking`](crate::userfaultfd::Tracking)).
//!
//! [`Scanner::rearm`], [`Scanner::arm_all`], [`Scanner::written`] and [`Scanner::present`] make one call each. They
//! return the regions that it found, and the address up to which it looked. `EPERM`: not all of the memory is
//! registered.

use super::{
    ARM, IS_FILE, IS_GUARD, IS_PFNZERO, IS_PRESENT, IS_SWAPPED, IS_TRACKED, IS_WRITTEN, PAGE, Part, Question,
    REGISTERED, Region, SOME, Scanner, all, all_by_one, ask, between,
};
use crate::memory::own_mapping::{OwnMapping, READ_WRITE};
use crate::userfaultfd::Tracking;
use crate::{kernel, memory::parallel};
use nix::errno::Errno;
use std::fs::File;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Changed ranges with a smaller gap than this are joined. Looking at the gap takes no longer than another call (2 µs,
/// and 6 ns a page).
const NEAR: u64 = 256 * PAGE;
/// If there is more than one changed range for each piece of this length, the whole range is looked at instead
/// ([`Scanner::changes`]).
const CROWDED: u64 = 1024 * PAGE;
/// Number of changed ranges up to which each range is looked at alone.
const FEW: usize = 64;
/// The memory that one page table maps, bytes.
const TABLE: u64 = 512 * PAGE;
/// The one question that the kernel answers from the entries of a page table alone.
const ONLY_WRITTEN: Question =
    Question { flags: REGISTERED, inverted: 0, all_of: IS_WRITTEN, any_of: 0, tell: IS_WRITTEN, pages: 0 };

impl Scanner {
    /// Finds existing pages that were written since they were armed, and arms them again.
    pub fn rearm(&mut self, part: Part) -> Result<(&[Region], u64), Errno> {
        let question = self.there(part).and(IS_WRITTEN, ARM | REGISTERED);
        self.tracked(part, &question)
    }

    /// Finds existing pages, armed before or not, and arms them.
    pub fn arm_all(&mut self, part: Part) -> Result<(&[Region], u64), Errno> {
        let question = self.there(part).and(0, ARM | REGISTERED);
        self.tracked(part, &question)
    }

    /// Finds existing pages that were written since they were armed. Arms nothing.
    pub fn written(&mut self, part: Part) -> Result<(&[Region], u64), Errno> {
        let question = self.there(part).and(IS_WRITTEN, REGISTERED);
        self.tracked(part, &question)
    }

    /// Finds existing pages, registered or not. Arms nothing.
    pub fn present(&mut self, part: Part) -> Result<(&[Region], u64), Errno> {
        let question = self.there(part);
        self.tracked(part, &question)
    }

    /// Whether all mappings in a range are registered. The kernel looks at no page table for this question.
    pub fn is_tracked(&mut self, start: u64, end: u64) -> bool {
        let question =
            Question { flags: REGISTERED, inverted: IS_TRACKED, all_of: IS_TRACKED, ..Question::default() };
        self.step(start, end, &question).is_ok()
    }

    /// The first existing page, registered or not. Arms nothing.
    pub fn first(&mut self, start: u64, end: u64) -> Result<Option<u64>, Errno> {
        let question = Question { pages: 1, ..self.there(Part { start, end, own: false }) };
        let (found, _) = self.step(start, end, &question)?;
        Ok(found.first().map(|region| region.start))
    }

    /// Ranges with pages that are not armed, or without pages: [`Scanner::written_or_absent`] tells them apart. Ranges
    /// that are near each other are joined, including the gap. `None` if there are so many that it is quicker to look
    /// at all of the memory.
    ///
    /// The kernel answers this question from the entries of the page table alone (`pagemap_scan_pmd_entry` in
    /// fs/proc/task_mmu.c), twice as fast as others. Several threads share the work, as a whole process is looked at
    /// while it stands still.
    pub(super) fn changes(&self, start: u64, end: u64) -> Result<Option<Vec<(u64, u64)>>, Errno> {
        if !tells_swapped() {
            return Ok(None);
        }
        // With more changed ranges, looking at all of the memory takes less time than looking at each range.
        let most = FEW.max((end.saturating_sub(start) / CROWDED) as usize);
        let count = AtomicUsize::new(0);
        let look = |start: u64, end: u64| {
            if count.load(Ordering::Relaxed) > most {
                return Ok(None);
            }
            let changes = changes_in(&self.pagemap, start, end)?;
            let all = count.fetch_add(changes.len(), Ordering::Relaxed) + changes.len();
            Ok((all <= most).then_some(changes))
        };
        let each: Option<Vec<Vec<(u64, u64)>>> = parallel::map_range(start, end, look)?.into_iter().collect();
        Ok(each.map(|changes| changes.concat()))
    }

    /// All pages of a range that were written since they were armed, and ranges without pages. Pages have `IS_PRESENT`
    /// or `IS_SWAPPED`, and missing pages neither. Arms nothing.
    ///
    /// This is only for ordinary private anonymous memory. Elsewhere the kernel does not report all ranges without
    /// pages.
    pub fn written_or_absent(&mut self, start: u64, end: u64) -> Result<Vec<Region>, Errno> {
        let question = Question {
            flags: REGISTERED,
            all_of: IS_WRITTEN,
            tell: IS_WRITTEN | IS_PRESENT | IS_SWAPPED | IS_PFNZERO | self.guard(),
            ..Question::default()
        };
        let Some(changes) = self.changes(start, end)? else {
            return all(&self.pagemap, start, end, &question);
        };
        let mut all = Vec::new();
        for (start, end) in changes {
            all.extend(all_by_one(&self.pagemap, &mut self.batch, start, end, &question)?);
        }
        Ok(all)
    }

    /// Ranges of shared memory whose pages were written since they were armed, or are not in the page table. They may overlap.
    ///
    /// The question of [`Scanner::changes`] takes a fifth of the time of any other, but not every kernel answers it for a
    /// page table that is missing as a whole. There, one page of each table is asked for besides.
    pub fn written_or_missing(&mut self, start: u64, end: u64) -> Result<Vec<(u64, u64)>, Errno> {
        if !tells_swapped() {
            return self.not_armed(start, end);
        }
        let written = all_by_one(&self.pagemap, &mut self.batch, start, end, &ONLY_WRITTEN)?;
        let mut found: Vec<(u64, u64)> = written.iter().map(|region| (region.start, region.end)).collect();
        if tells_missing_tables() {
            return Ok(found);
        }
        let there = self.there(Part { start, end, own: false });
        for table in (start / TABLE * TABLE..end).step_by(TABLE as usize) {
            let first = table.max(start);
            if ask(&self.pagemap, &mut self.batch[..1], first, first + PAGE, &there)?.0.is_empty() {
                found.extend(self.not_armed(first, end.min(table + TABLE))?);
            }
        }
        Ok(found)
    }

    /// The ranges between the armed pages.
    fn not_armed(&self, start: u64, end: u64) -> Result<Vec<(u64, u64)>, Errno> {
        let question = self.there(Part { start, end, own: false }).and(IS_WRITTEN, REGISTERED);
        let question = Question { inverted: question.inverted | IS_WRITTEN, ..question };
        Ok(between(&all(&self.pagemap, start, end, &question)?, start, end))
    }

    /// Ranges of pages that are not in memory. [`Scanner::written_or_absent`] has written ones besides.
    pub fn absent(&mut self, start: u64, end: u64) -> Result<Vec<Region>, Errno> {
        let question = Question {
            flags: REGISTERED,
            inverted: IS_PRESENT,
            all_of: IS_WRITTEN | IS_PRESENT,
            tell: IS_WRITTEN | IS_PRESENT | IS_SWAPPED | self.guard(),
            ..Question::default()
        };
        all_by_one(&self.pagemap, &mut self.batch, start, end, &question)
    }

    fn guard(&self) -> u64 {
        if self.guards { IS_GUARD } else { 0 }
    }

    fn there(&self, part: Part) -> Question {
        let file = if part.own { IS_FILE } else { 0 };
        Question {
            flags: 0,
            inverted: self.guard() | file,
            all_of: self.guard() | file,
            any_of: IS_PRESENT | IS_SWAPPED,
            tell: IS_PRESENT | IS_SWAPPED | IS_PFNZERO,
            pages: 0,
        }
    }

    fn tracked(&mut self, part: Part, question: &Question) -> Result<(&[Region], u64), Errno> {
        let (found, walk_end) = self.step(part.start, part.end, question)?;
        match walk_end > part.start {
            true => Ok((found, walk_end.min(part.end))),
            // The page is larger than the kernel can arm (pagemap_scan_hugetlb_entry in fs/proc/task_mmu.c).
            false => Err(Errno::EOPNOTSUPP),
        }
    }
}

/// The changed ranges in one piece of memory, for [`Scanner::changes`].
fn changes_in(pagemap: &File, start: u64, end: u64) -> Result<Vec<(u64, u64)>, Errno> {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for region in all_by_one(pagemap, &mut [Region::default(); SOME], start, end, &ONLY_WRITTEN)? {
        match ranges.last_mut() {
            Some(last) if region.start <= last.1 + NEAR => last.1 = region.end,
            _ => ranges.push((region.start, region.end)),
        }
    }
    Ok(ranges)
}

/// Whether the kernel's quick answer is right for pages that are in swap, or that the kernel is moving. Before 6.18,
/// the kernel mistook bits of their location for the mark of an armed page ("fs/proc: fix uffd-wp confusion in
/// pagemap_scan_pmd_entry()").
fn tells_swapped() -> bool {
    kernel::version() >= (6, 18)
}

/// Whether the kernel's quick answer has the ranges of shared memory that lack a page table. It is tried once, on new memory.
fn tells_missing_tables() -> bool {
    static TELLS: OnceLock<bool> = OnceLock::new();
    let is_told = || {
        let memory = OwnMapping::new(None, 2 * TABLE as usize, READ_WRITE, libc::MAP_SHARED).ok()?;
        let start = (memory.start() as u64).next_multiple_of(TABLE);
        let tracking = Tracking::of_this_process().ok()?;
        tracking.register(start, start + TABLE).ok()?;
        let pagemap = File::open("/proc/self/pagemap").ok()?;
        let found = all(&pagemap, start, start + TABLE, &ONLY_WRITTEN).ok()?;
        Some(between(&found, start, start + TABLE).is_empty())
    };
    *TELLS.get_or_init(|| is_told() == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn written_pages_of_shared_memory_are_found_although_they_or_their_table_have_gone() {
        let Ok(tracking) = Tracking::of_this_process() else {
            return skips::skip_this("this kernel cannot arm pages (6.7), or userfaultfd is not allowed");
        };
        let memory = OwnMapping::new(None, 5 * TABLE as usize, READ_WRITE, libc::MAP_SHARED).expect("memory");
        let start = (memory.start() as u64).next_multiple_of(TABLE);
        let (end, page) = (start + 4 * TABLE, |number: u64| start + number * PAGE);
        // SAFETY: inside that memory, to which no reference exists.
        let write = |number: u64| unsafe { (page(number) as *mut u8).write_volatile(1) };
        // The last table is never made.
        (0..3 * 512).for_each(write);
        tracking.register(start, end).expect("registered");
        let mut scanner = Scanner::open(std::process::id() as i32).expect("a page table");
        assert!(scanner.is_tracked(start, end) && !scanner.is_tracked(start, end + PAGE));
        scanner.rearm(Part { start, end: page(3 * 512), own: false }).expect("armed");
        [5, 9].into_iter().chain(512..1024).for_each(write);
        for (number, count) in [(9, 1), (512, 512)] {
            // SAFETY: as above.
            unsafe { libc::madvise(page(number) as *mut _, count * PAGE as usize, libc::MADV_DONTNEED) };
        }
        let wanted: BTreeSet<u64> = [5, 9].into_iter().chain(512..1024).chain(1536..2048).map(page).collect();
        for found in [scanner.written_or_missing(page(1), end), scanner.not_armed(page(1), end)] {
            let pages =
                found.expect("scans").into_iter().flat_map(|(from, to)| (from..to).step_by(PAGE as usize));
            assert_eq!(pages.collect::<BTreeSet<u64>>(), wanted);
        }
        let missing = [(page(9), page(10)), (page(512), page(1024)), (page(1536), end)];
        assert_eq!(scanner.not_present(start, end).expect("scans"), missing);
    }
}

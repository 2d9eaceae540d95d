//! `PAGEMAP_SCAN` (Documentation/admin-guide/mm/pagemap.rst, since Linux 6.7): finds the pages of a process. On kernels
//! without it, the entry of each page is read ([`entries`]).

pub(crate) mod entries;
mod tracked;

use crate::mapping::PAGE;
use crate::{kernel, memory::parallel};
use entries::categories_of;
use nix::errno::Errno;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// The page belongs to a mapped file, and is not a private copy.
pub const IS_FILE: u64 = 1 << 2;
/// The page is in memory.
pub const IS_PRESENT: u64 = 1 << 3;
/// The page is in swap.
pub const IS_SWAPPED: u64 = 1 << 4;
/// The page is the kernel's page of zeros.
pub const IS_PFNZERO: u64 = 1 << 5;
/// The page was written since it was armed, or was never armed. A missing page counts as written too.
pub const IS_WRITTEN: u64 = 1 << 1;
/// The page's mapping is registered for tracking (`PAGE_IS_WPALLOWED`).
const IS_TRACKED: u64 = 1 << 0;
/// The page is a guard page (`MADV_GUARD_INSTALL`). Linux 6.16 and later report it.
const IS_GUARD: u64 = 1 << 8;
/// First version of the kernel with guard pages.
const WITH_GUARDS: (u32, u32) = (6, 13);
/// Arms the pages that are found, in the same walk of the page table (`PM_SCAN_WP_MATCHING`).
const ARM: u64 = 1;
/// Makes the scan fail with `EPERM` at memory that is not registered (`PM_SCAN_CHECK_WPASYNC`).
const REGISTERED: u64 = 2;

#[repr(C)]
#[derive(Default)]
struct ScanArg {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    vec: u64,
    vec_len: u64,
    max_pages: u64,
    category_inverted: u64,
    category_mask: u64,
    category_anyof_mask: u64,
    return_mask: u64,
}

/// A run of pages with the same categories.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Region {
    /// First address.
    pub start: u64,
    /// One past the last address.
    pub end: u64,
    /// `IS_*`.
    pub categories: u64,
}

const _: () = assert!(size_of::<ScanArg>() == 96 && size_of::<Region>() == 24);
/// `_IOWR('f', 16, struct pm_scan_arg)`.
const PAGEMAP_SCAN: libc::c_ulong = 0xc060_6610;
const BATCH: usize = 4096;
/// Ranges shorter than this are scanned together with the memory behind them, bytes.
const WINDOW: u64 = 32 << 20;
/// End of the address space of a process (arch/x86/include/asm/page_64_types.h, `TASK_SIZE_MAX`).
const TOP: u64 = 0x7fff_ffff_f000;

/// Size of the buffer for scans that have few results, in regions.
const SOME: usize = 512;

/// The pages that a scan asks for.
#[derive(Clone, Copy, Default)]
struct Question {
    flags: u64,
    inverted: u64,
    all_of: u64,
    any_of: u64,
    tell: u64,
    /// Largest number of pages. 0 means all.
    pages: u64,
}

/// A range of memory to scan. `own` leaves out the pages of mapped files, which takes the kernel twenty times as long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// First address.
    pub start: u64,
    /// One past the last address.
    pub end: u64,
    /// Scan only the process' own pages.
    pub own: bool,
}

/// The visible part of the page table of one process.
pub struct Scanner {
    pagemap: File,
    /// The buffer of all scans. Clearing a fresh buffer takes longer than most scans.
    batch: Vec<Region>,
    guards: bool,
    /// The memory of the process, if the kernel has guard pages and does not report them (6.13 to 6.15). They look as
    /// if they were in swap, but cannot be read from here.
    hidden: Option<File>,
    /// The last range that was scanned as a whole for the sake of small ranges in it: start, end, and its regions.
    seen: (u64, u64, Vec<Region>),
    pid: i32,
    /// The mappings that have any page, in rising order. Only used without `PAGEMAP_SCAN`.
    populated: Option<Vec<(u64, u64)>>,
}

impl Scanner {
    /// Opens the page table of a process.
    pub fn open(pid: i32) -> io::Result<Scanner> {
        let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
        let mut scanner = Scanner {
            pagemap,
            batch: vec![Region::default(); BATCH],
            guards: false,
            hidden: None,
            seen: (0, 0, Vec::new()),
            pid,
            populated: None,
        };
        let probe = Question { all_of: IS_GUARD, tell: IS_GUARD, ..Question::default() };
        // The kernel refuses an unknown category with EINVAL.
        scanner.guards = scanner.scan(0, PAGE, &probe).is_ok();
        if !scanner.guards && kernel::version() >= WITH_GUARDS {
            scanner.hidden = Some(File::open(format!("/proc/{pid}/mem"))?);
        }
        Ok(scanner)
    }

    /// Runs of pages in `start..end` that are in memory or in swap, with their categories.
    ///
    /// `IS_FILE` is reported only if `files` is set. It makes the kernel look at every page itself, which takes ten
    /// times as long.
    ///
    /// A small range is scanned together with the memory behind it, and later ranges are answered from this scan. So
    /// the process must stand still, or the scanner be used for one look only.
    pub fn occupied(&mut self, start: u64, end: u64, files: bool) -> Result<Vec<Region>, Errno> {
        if end.saturating_sub(start) >= WINDOW {
            return self.look(start, end, files);
        }
        if start < self.seen.0 || end > self.seen.1 {
            let until = start.saturating_add(WINDOW).min(TOP).max(end);
            self.seen = (start, until, self.look(start, until, true)?);
        }
        let found = &self.seen.2;
        let first = found.partition_point(|region| region.end <= start);
        let inside = found[first..].iter().take_while(|region| region.start < end);
        let told = if files { u64::MAX } else { !IS_FILE };
        let clip = |region: &Region| Region {
            start: region.start.max(start),
            end: region.end.min(end),
            categories: region.categories & told,
        };
        Ok(inside.map(clip).collect())
    }

    /// Ranges whose pages are not in memory. The kernel passes over the other pages in half the time that it needs to list them.
    pub fn not_present(&mut self, start: u64, end: u64) -> Result<Vec<(u64, u64)>, Errno> {
        let question =
            Question { inverted: IS_PRESENT, all_of: IS_PRESENT, tell: IS_PRESENT, ..Question::default() };
        match self.scan(start, end, &question) {
            Err(Errno::ENOTTY) => Ok(between(&self.read_entries(start, end)?, start, end)),
            found => Ok(found?.iter().map(|region| (region.start, region.end)).collect()),
        }
    }

    fn look(&mut self, start: u64, end: u64, files: bool) -> Result<Vec<Region>, Errno> {
        let guard = if self.guards { IS_GUARD } else { 0 };
        let question = Question {
            inverted: guard,
            all_of: guard,
            any_of: IS_PRESENT | IS_SWAPPED,
            tell: IS_PRESENT | IS_SWAPPED | IS_PFNZERO | if files { IS_FILE } else { 0 },
            ..Question::default()
        };
        let found = match self.scan(start, end, &question) {
            Err(Errno::ENOTTY) => self.read_entries(start, end)?,
            other => other?,
        };
        Ok(self.without_hidden(found).0)
    }

    /// Finds the pages on kernels without `PAGEMAP_SCAN`, by one entry for each page. A mapping may have reserved
    /// terabytes without using them.
    fn read_entries(&mut self, start: u64, end: u64) -> Result<Vec<Region>, Errno> {
        /// Reading the entries of a shorter range takes no longer than finding the mappings that have pages, bytes.
        const WORTH_ASKING: u64 = 1 << 30;
        let told = |_, entry| categories_of(entry);
        if end - start < WORTH_ASKING {
            return entries::regions(&self.pagemap, start, end, told);
        }
        let pid = self.pid;
        let read = || crate::proc::text(pid, "smaps").map(|text| entries::populated(&text));
        let known = match self.populated.take() {
            Some(known) => known,
            None => read().map_err(|error| error.raw_os_error().map_or(Errno::EIO, Errno::from_raw))?,
        };
        let inside =
            known.iter().map(|&(from, to)| (from.max(start), to.min(end))).filter(|(from, to)| from < to);
        let found: Result<Vec<Vec<Region>>, Errno> =
            inside.map(|(from, to)| entries::regions(&self.pagemap, from, to, told)).collect();
        self.populated = Some(known);
        Ok(found?.concat())
    }

    /// Splits regions into real pages and guard pages, if the kernel does not tell guard pages from pages in swap.
    fn without_hidden(&self, found: Vec<Region>) -> (Vec<Region>, Vec<(u64, u64)>) {
        let Some(memory) = &self.hidden else { return (found, Vec::new()) };
        let (mut rest, mut guards): (Vec<Region>, Vec<(u64, u64)>) =
            (Vec::with_capacity(found.len()), Vec::new());
        for region in found {
            if region.categories & (IS_PRESENT | IS_SWAPPED) != IS_SWAPPED {
                rest.push(region);
                continue;
            }
            for start in (region.start..region.end).step_by(PAGE as usize) {
                let end = start + PAGE;
                if memory.read_exact_at(&mut [0], start).is_ok() {
                    match rest.last_mut() {
                        Some(last) if last.end == start && last.categories == region.categories => {
                            last.end = end
                        }
                        _ => rest.push(Region { start, end, ..region }),
                    }
                } else {
                    match guards.last_mut() {
                        Some(last) if last.1 == start => last.1 = end,
                        _ => guards.push((start, end)),
                    }
                }
            }
        }
        (rest, guards)
    }

    /// Guard pages of the whole process: starts and ends. `large` are its large mappings in rising order. Guard pages
    /// of the mappings in `known` are left out.
    ///
    /// Large mappings that are tracked are searched quickly: a guard page is never armed, and the kernel passes over
    /// all armed pages.
    pub fn guards(
        &mut self,
        large: impl Iterator<Item = (u64, u64)>,
        known: &[(u64, u64)],
    ) -> Result<Vec<(u64, u64)>, Errno> {
        if !self.guards {
            return self.hidden_guards();
        }
        let question = Question { all_of: IS_GUARD, tell: IS_GUARD, ..Question::default() };
        let (mut found, mut at) = (Vec::new(), 0);
        for (start, end) in large {
            found.extend(self.scan(at, start, &question)?);
            at = start;
            if known.contains(&(start, end)) {
                at = end;
                continue;
            }
            match self.changes(start, end) {
                Ok(Some(changes)) => {
                    for (start, end) in changes {
                        found.extend(self.scan(start, end, &question)?);
                    }
                }
                Ok(None) => found.extend(all(&self.pagemap, start, end, &question)?),
                // The mapping is not tracked.
                Err(_) => continue,
            }
            at = end;
        }
        found.extend(self.scan(at, TOP, &question)?);
        Ok(found.into_iter().map(|region| (region.start, region.end)).collect())
    }

    fn hidden_guards(&mut self) -> Result<Vec<(u64, u64)>, Errno> {
        if self.hidden.is_none() {
            return Ok(Vec::new());
        }
        let question = Question {
            inverted: IS_PRESENT,
            all_of: IS_PRESENT | IS_SWAPPED,
            tell: IS_PRESENT | IS_SWAPPED,
            ..Question::default()
        };
        let found = self.scan(0, TOP, &question)?;
        Ok(self.without_hidden(found).1)
    }

    fn scan(&mut self, start: u64, end: u64, question: &Question) -> Result<Vec<Region>, Errno> {
        sweep(&self.pagemap, &mut self.batch, start, end, question).map(|(found, _)| found)
    }

    /// Makes one call. Returns the regions that it found, and the address up to which it looked.
    fn step(&mut self, start: u64, end: u64, question: &Question) -> Result<(&[Region], u64), Errno> {
        ask(&self.pagemap, &mut self.batch, start, end, question)
    }
}

fn ask<'a>(
    pagemap: &File,
    batch: &'a mut [Region],
    start: u64,
    end: u64,
    question: &Question,
) -> Result<(&'a [Region], u64), Errno> {
    let mut arg = ScanArg {
        size: size_of::<ScanArg>() as u64,
        flags: question.flags,
        start,
        end,
        vec: batch.as_mut_ptr() as u64,
        vec_len: batch.len() as u64,
        max_pages: question.pages,
        category_inverted: question.inverted,
        category_mask: question.all_of,
        category_anyof_mask: question.any_of,
        return_mask: question.tell,
        ..ScanArg::default()
    };
    // SAFETY: `arg` and the vector it names outlive the call, with the sizes given.
    let got = unsafe { libc::ioctl(pagemap.as_raw_fd(), PAGEMAP_SCAN, &raw mut arg) };
    let n = Errno::result(got)? as usize;
    let found = batch.get(..n).ok_or(Errno::EPROTO)?;
    // The kernel collects 512 regions at a time, and may tell where it has last paused instead of where it has ended.
    Ok((found, arg.walk_end.max(found.last().map_or(0, |last| last.end))))
}

/// The parts of a range that are in none of these regions, which are in rising order.
fn between(regions: &[Region], start: u64, end: u64) -> Vec<(u64, u64)> {
    let starts = std::iter::once(start).chain(regions.iter().map(|region| region.end));
    let ends = regions.iter().map(|region| region.start).chain([end]);
    starts.zip(ends).filter(|(from, to)| from < to).collect()
}

/// All regions in a range.
fn all(pagemap: &File, start: u64, end: u64, question: &Question) -> Result<Vec<Region>, Errno> {
    let look = |start, end| all_by_one(pagemap, &mut [Region::default(); SOME], start, end, question);
    Ok(parallel::map_range(start, end, look)?.concat())
}

/// All regions in a range, found by this thread alone. Fails at a page that is larger than the kernel can arm
/// (pagemap_scan_hugetlb_entry in fs/proc/task_mmu.c).
fn all_by_one(
    pagemap: &File,
    batch: &mut [Region],
    start: u64,
    end: u64,
    question: &Question,
) -> Result<Vec<Region>, Errno> {
    match sweep(pagemap, batch, start, end, question)? {
        (found, until) if until >= end => Ok(found),
        _ => Err(Errno::EOPNOTSUPP),
    }
}

/// The regions in a range, and the address up to which the kernel looked.
fn sweep(
    pagemap: &File,
    batch: &mut [Region],
    start: u64,
    end: u64,
    question: &Question,
) -> Result<(Vec<Region>, u64), Errno> {
    let (mut all, mut at) = (Vec::new(), start);
    while at < end {
        let (found, until) = ask(pagemap, batch, at, end, question)?;
        all.extend_from_slice(found);
        if until <= at {
            break;
        }
        at = until;
    }
    Ok((all, at))
}

impl Question {
    fn and(mut self, all_of: u64, flags: u64) -> Question {
        self.all_of |= all_of;
        self.flags |= flags;
        self
    }
}

impl Region {
    /// Whether the region consists of guard pages. Only [`Scanner::written_or_absent`] reports them.
    pub fn is_guard(&self) -> bool {
        self.categories & IS_GUARD != 0
    }

    /// Whether the region has pages, in memory or in swap. Guard pages do not count.
    pub fn is_there(&self) -> bool {
        self.categories & (IS_PRESENT | IS_SWAPPED) != 0 && self.categories & IS_GUARD == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_touched_pages() {
        let mut memory = vec![0u8; 64 * 4096];
        let first = (memory.as_ptr() as u64).next_multiple_of(PAGE);
        let offset = (first - memory.as_ptr() as u64) as usize;
        memory[offset + 5 * 4096] = 1;
        let mut scanner = Scanner::open(std::process::id() as i32).expect("pagemap");
        let by_scan = scanner.occupied(first, first + 32 * PAGE, true).expect("scans");
        let by_reading =
            entries::regions(&scanner.pagemap, first, first + 32 * PAGE, |_, entry| categories_of(entry))
                .expect("reads");
        for regions in [by_scan, by_reading] {
            let page = first + 5 * PAGE;
            assert!(
                regions.iter().any(|r| r.start <= page && page < r.end && r.categories & IS_PRESENT != 0)
            );
        }
        assert_eq!(memory[offset + 5 * 4096], 1);
    }

    #[test]
    fn tells_the_files_pages_from_the_process_own() {
        let scanner_pid = std::process::id() as i32;
        let mut scanner = Scanner::open(scanner_pid).expect("pagemap");
        let code = tells_the_files_pages_from_the_process_own as *const () as u64 / PAGE * PAGE;
        let regions = scanner.occupied(code, code + PAGE, true).expect("scans");
        assert!(regions.iter().all(|region| region.categories & IS_FILE != 0), "{regions:?}");
        assert!(!regions.is_empty());
    }

    #[test]
    fn more_regions_than_the_kernel_collects_at_a_time_come_once_each() {
        const REGIONS: u64 = 700;
        let memory = vec![1u8; ((2 * REGIONS + 1) * PAGE) as usize];
        let first = (memory.as_ptr() as u64).next_multiple_of(PAGE);
        let starts: Vec<u64> = (0..REGIONS).map(|n| first + 2 * n * PAGE).collect();
        for start in &starts {
            // SAFETY: a page inside a vector of ours, which nobody reads.
            unsafe { libc::madvise((start + PAGE) as *mut libc::c_void, PAGE as usize, libc::MADV_DONTNEED) };
        }
        let mut scanner = Scanner::open(std::process::id() as i32).expect("pagemap");
        let found = scanner.look(first, first + 2 * REGIONS * PAGE, false).expect("scans");
        assert!(found.array_windows().all(|[one, next]| one.end <= next.start), "{} regions", found.len());
        assert!(starts.iter().all(|at| found.iter().any(|region| (region.start..region.end).contains(at))));
    }

    /// Simulates a kernel that has guard pages, and does not report them.
    #[test]
    fn guard_pages_that_are_not_told() {
        const MADV_GUARD_INSTALL: i32 = 102;
        let memory = vec![1u8; 64 * 4096];
        let first = (memory.as_ptr() as u64).next_multiple_of(PAGE);
        let guard = first + 20 * PAGE;
        // SAFETY: a page in the middle of a vector of ours, which nobody reads until the guard is gone.
        let advise = |advice| unsafe { libc::madvise(guard as *mut libc::c_void, PAGE as usize, advice) };
        if advise(MADV_GUARD_INSTALL) != 0 {
            return skips::skip_this("this kernel has no guard pages (6.13)");
        }
        let pid = std::process::id() as i32;
        let mut scanner = Scanner::open(pid).expect("pagemap");
        (scanner.guards, scanner.hidden) = (false, Some(File::open("/proc/self/mem").expect("memory")));
        let found = scanner.occupied(first, first + 32 * PAGE, false).expect("scans");
        let guards = scanner.guards(std::iter::empty(), &[]).expect("scans");
        assert_eq!(advise(MADV_GUARD_INSTALL + 1), 0);
        assert!(found.iter().all(|region| region.end <= guard || region.start > guard), "{found:x?}");
        assert!(found.iter().any(|region| region.start <= first && region.end == guard), "{found:x?}");
        assert!(guards.contains(&(guard, guard + PAGE)), "{guards:x?}");
    }
}

//! Soft-dirty marks (Documentation/admin-guide/mm/soft-dirty.rst). They show which pages were written on kernels before
//! 6.7, which cannot arm pages one by one ([`crate::pagemap_scan`]).
//!
//! An entry of `/proc/PID/pagemap` has a mark if its page was written after the marks of the whole process were
//! cleared. Reading and clearing the marks are two steps, and a write between them would be lost. So the process must
//! stand still for both.
//!
//! If a page was dropped, and only read again, the kernel's page of zeros takes its place, without a mark. So pages of
//! zeros are reported too.

use super::own_mapping::{OwnMapping, READ_WRITE};
use super::parallel;
use crate::mapping::PAGE;
use crate::pagemap_scan::entries::{self, categories_of, populated};
use crate::pagemap_scan::{IS_FILE, IS_PFNZERO, IS_PRESENT, IS_WRITTEN, Region};
use nix::errno::Errno;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

/// Number of pages in a transparent huge page (x86-64).
const HUGE: u64 = 512;
/// Length of a mapping from which on `smaps` is asked first whether it has any page, bytes. Shorter mappings are read
/// entry by entry.
const LARGE: u64 = 16 << 30;
/// Length up to which a mapping with pages is looked at, bytes. Reading the entries of a longer one takes longer than
/// copying its pages.
const MOST: u64 = 1 << 40;

/// Bits of an entry (Documentation/admin-guide/mm/pagemap.rst).
const MARK: u64 = 1 << 55;
const EXCLUSIVE: u64 = 1 << 56;
const FRAME: u64 = (1 << 55) - 1;
/// Flags of a frame in `/proc/kpageflags`: `KPF_THP` and `KPF_ZERO_PAGE`.
const HUGE_ZEROS: u64 = 1 << 22 | 1 << 24;

/// Whether this kernel has soft-dirty marks (`CONFIG_MEM_SOFT_DIRTY`). A kernel without them accepts the order to clear
/// them, and does nothing. So this looks for the mark of a new page.
pub fn is_there() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    *KNOWN.get_or_init(|| entry_of_a_page(true).is_ok_and(|entry| entry & MARK != 0))
}

/// The entry of a new page of this process. `written` says whether the page is written, or only read.
fn entry_of_a_page(written: bool) -> io::Result<u64> {
    let page = OwnMapping::new(None, PAGE as usize, READ_WRITE, libc::MAP_PRIVATE)?;
    let (first, mut entry) = (page.start(), [0; 8]);
    // SAFETY: new memory, which nobody else has.
    unsafe {
        // The page may have become one mapping with its neighbours, where a read would bring a huge page of zeros.
        libc::madvise(first.cast(), PAGE as usize, libc::MADV_NOHUGEPAGE);
        if written {
            first.write_volatile(1);
        } else {
            std::hint::black_box(first.read_volatile());
        }
    }
    File::open("/proc/self/pagemap")?.read_exact_at(&mut entry, first as u64 / PAGE * 8)?;
    Ok(u64::from_le_bytes(entry))
}

/// The marks of one process.
pub struct SoftDirty {
    pid: i32,
    /// The page table of the program that ran at the last look.
    pagemap: Option<File>,
    zeros: Zeros,
}

/// The result of a look at mappings.
#[derive(Debug, Default)]
pub struct Look {
    /// All pages in rising order, with all `IS_*`. A page has `IS_WRITTEN` if it was written after the marks were
    /// cleared, or may have been.
    pub pages: Vec<Region>,
    /// Mappings that were left out because of their length.
    pub left: Vec<(u64, u64)>,
}

/// The kernel's pages of zeros.
struct Zeros {
    /// Number of the frame of the ordinary page of zeros. 0 if frames are hidden from this process (CAP_SYS_ADMIN).
    frame: u64,
    flags: Option<File>,
}

impl SoftDirty {
    /// The marks of process `pid`.
    pub fn of(pid: i32) -> SoftDirty {
        let frame = entry_of_a_page(false).map_or(0, |entry| entry & FRAME);
        SoftDirty { pid, pagemap: None, zeros: Zeros { frame, flags: File::open("/proc/kpageflags").ok() } }
    }

    /// Looks at all pages of these mappings. The mappings are in rising order.
    pub fn look(&mut self, mappings: &[(u64, u64)]) -> io::Result<Look> {
        let pagemap = self.pagemap.insert(File::open(format!("/proc/{}/pagemap", self.pid))?);
        let mut used = None;
        let mut look = Look::default();
        for &(start, end) in mappings {
            if end - start >= LARGE {
                let used = match &mut used {
                    Some(used) => used,
                    none => none.insert(populated(&crate::proc::text(self.pid, "smaps")?)),
                };
                match used.iter().any(|one| one.0 < end && start < one.1) {
                    true if end - start > MOST => look.left.push((start, end)),
                    true => look.pages.extend(self.zeros.read(pagemap, start, end)?),
                    false => {}
                }
                continue;
            }
            look.pages.extend(self.zeros.read(pagemap, start, end)?);
        }
        Ok(look)
    }

    /// Looks again at a range, in the program that ran at the last look.
    pub fn look_again(&self, start: u64, end: u64) -> Result<Vec<Region>, Errno> {
        let pagemap = self.pagemap.as_ref().ok_or(Errno::ESRCH)?;
        self.zeros.read(pagemap, start, end)
    }

    /// Clears all marks. Pages that are written from here on have one again.
    pub fn clear(&self) -> io::Result<()> {
        fs::write(format!("/proc/{}/clear_refs", self.pid), "4")
    }
}

impl Zeros {
    fn read(&self, pagemap: &File, start: u64, end: u64) -> Result<Vec<Region>, Errno> {
        let look = |start, end| {
            let mut block = (u64::MAX, None);
            entries::regions(pagemap, start, end, |addr, entry| self.categories(addr, entry, &mut block))
        };
        Ok(parallel::map_range(start, end, look)?.concat())
    }

    /// Categories of the page at an address, by its entry. `block` holds the last group of frames that was looked at,
    /// and the result.
    fn categories(&self, addr: u64, entry: u64, block: &mut (u64, Option<bool>)) -> u64 {
        let categories = categories_of(entry);
        let written = if categories != 0 && entry & MARK != 0 { IS_WRITTEN } else { 0 };
        if categories & (IS_PRESENT | IS_FILE) != IS_PRESENT || entry & EXCLUSIVE != 0 {
            return categories | written;
        }
        match self.has(addr, entry & FRAME, block) {
            Some(true) => categories | written | IS_PFNZERO,
            Some(false) => categories | written,
            None => categories | IS_WRITTEN,
        }
    }

    /// Whether a page that may be mapped elsewhere too is a page of zeros. `None` if that is unknown.
    fn has(&self, addr: u64, frame: u64, block: &mut (u64, Option<bool>)) -> Option<bool> {
        if frame == 0 || self.frame == 0 {
            return None;
        }
        if frame == self.frame {
            return Some(true);
        }
        // A huge page is mapped as a whole, so that its frames lie in the same order as its addresses.
        if frame % HUGE != addr / PAGE % HUGE {
            return Some(false);
        }
        if block.0 != frame / HUGE {
            *block = (frame / HUGE, self.is_huge(frame / HUGE * HUGE));
        }
        block.1
    }

    fn is_huge(&self, frame: u64) -> Option<bool> {
        let mut flags = [0; 8];
        self.flags.as_ref()?.read_exact_at(&mut flags, frame * 8).ok()?;
        Some(u64::from_le_bytes(flags) & HUGE_ZEROS == HUGE_ZEROS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pagemap_scan::IS_SWAPPED;

    #[test]
    fn what_an_entry_says() {
        const PRESENT: u64 = 1 << 63;
        let zeros = Zeros { frame: 77, flags: None };
        let told = |entry| zeros.categories(3 * PAGE, entry, &mut (u64::MAX, None));
        assert_eq!(told(0), 0);
        // New memory has the mark, whether a page is there or not.
        assert_eq!(told(MARK), 0);
        assert_eq!(told(PRESENT | EXCLUSIVE | 99), IS_PRESENT);
        assert_eq!(told(PRESENT | EXCLUSIVE | MARK | 99), IS_PRESENT | IS_WRITTEN);
        assert_eq!(told(1 << 62 | MARK), IS_SWAPPED | IS_WRITTEN);
        assert_eq!(told(PRESENT | 1 << 61 | 99), IS_PRESENT | IS_FILE);
        // A page that a child has too, the page of zeros, and a page that may belong to a huge page of zeros.
        assert_eq!(told(PRESENT | 99), IS_PRESENT);
        assert_eq!(told(PRESENT | 77), IS_PRESENT | IS_PFNZERO);
        assert_eq!(told(PRESENT | (5 * HUGE + 3)), IS_PRESENT | IS_WRITTEN);
        // Frames are hidden from ordinary users.
        assert_eq!(told(PRESENT), IS_PRESENT | IS_WRITTEN);
    }

    #[test]
    fn marks_tell_what_was_written() {
        if !is_there() {
            return skips::skip_this("this kernel has no soft-dirty marks (CONFIG_MEM_SOFT_DIRTY)");
        }
        let mut memory = vec![1u8; 16 * PAGE as usize];
        let first = (memory.as_ptr() as u64).next_multiple_of(PAGE);
        let offset = (first - memory.as_ptr() as u64) as usize;
        let mut marks = SoftDirty::of(std::process::id() as i32);
        let written = |marks: &mut SoftDirty| -> Vec<u64> {
            let found = marks.look(&[(first, first + 8 * PAGE)]).expect("looked at");
            let written = found.pages.iter().filter(|region| region.categories & IS_WRITTEN != 0);
            written
                .flat_map(|region| (region.start..region.end).step_by(PAGE as usize))
                .map(|at| (at - first) / PAGE)
                .collect()
        };
        assert_eq!(written(&mut marks), (0..8).collect::<Vec<u64>>());
        // If another test maps memory beside it, the whole mapping counts as new.
        let told = (0..100).any(|round| {
            marks.clear().expect("cleared");
            let before = written(&mut marks);
            memory[offset + 3 * PAGE as usize] = round;
            (before, written(&mut marks)) == (vec![], vec![3])
        });
        assert!(told);
    }
}

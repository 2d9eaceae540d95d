//! Finds written pages by the kernel's soft-dirty marks ([`linux::soft_dirty`]), on kernels that cannot arm pages one
//! by one.
//!
//! A round begins with a look at the whole page table. The process is stopped for it, for some milliseconds a GiB. The
//! rest of the round goes by what this look has found. Memory that is mapped or written later has a mark, and comes in
//! the next round.

use super::TOP;
use super::table::Found;
use crate::image::{Backing, Vma};
use crate::inspect::tree;
use crate::live::mapping_kind::huge_starts;
use crate::live::{LiveError, identity};
use crate::page_set::PageSet;
use crate::tracee::{Tracee, TraceeError, cannot_be_woken};
use linux::kcmp;
use linux::kernel;
use linux::pagemap_scan::{IS_FILE, IS_PFNZERO, IS_WRITTEN, Part, Region};
use linux::proc;
use linux::proc::status::Stat;
use linux::soft_dirty::{self, SoftDirty};
use nix::errno::Errno;
use std::time::Duration;

/// First version of the kernel with guard pages, which have to be told apart from other pages
/// ([`Scanner::guards`](linux::pagemap_scan::Scanner::guards)). Such kernels can arm pages.
const WITH_GUARDS: (u32, u32) = (6, 13);
/// Time that one thread may take to stop while the others are stopped already.
const PATIENCE: Duration = Duration::from_millis(20);
/// Number of threads that are checked for whether they can stop, number of checks, and time between two checks.
const ASKED: usize = 64;
const TIMES: u32 = 50;
const HAS_OWN_TABLE: Duration = Duration::from_millis(2);
/// A range of this length without any page is reserved address space, which the process is not about to use, bytes.
const RESERVED: u64 = 16 << 30;

/// The page table of a process, as it was when the process was last stopped.
pub struct PageTableSnapshot {
    pid: i32,
    marks: SoftDirty,
    /// All pages, in rising order.
    seen: Vec<Region>,
    /// Pages of zeros without a mark that the target knows.
    zeros: PageSet,
    /// Mappings whose written pages are unknown: huge pages (hugetlb), which get no marks, and mappings that are too
    /// long.
    unknown: Vec<(u64, u64)>,
    /// Whether a round of this tracker has cleared the marks. Before that, they may be another program's.
    has_cleared: bool,
    /// Whether the marks were cleared in this round.
    is_cleared: bool,
}

impl PageTableSnapshot {
    /// Whether this kernel has the marks, and needs them.
    pub fn is_possible() -> bool {
        kernel::version() < WITH_GUARDS && soft_dirty::is_there()
    }

    /// Begins with a process, without looking at it.
    pub fn of(pid: i32) -> PageTableSnapshot {
        let marks = SoftDirty::of(proc::live_tid(pid));
        let (seen, unknown, zeros) = (Vec::new(), Vec::new(), PageSet::default());
        PageTableSnapshot { pid, marks, seen, zeros, unknown, has_cleared: false, is_cleared: false }
    }

    /// Looks at a running process, and clears its marks. Returns the text of `maps` of that moment.
    ///
    /// If the process cannot be stopped, its marks stay, and the next round gives the pages of this round again.
    pub fn begin_round(&mut self) -> Result<Vec<u8>, LiveError> {
        self.is_cleared = false;
        let standing = stop(self.pid)?;
        let known = standing.as_ref().and_then(|tracee| tracee.maps_at_freeze().map(<[u8]>::to_vec));
        let maps = known.map_or_else(|| identity::read(self.pid, "maps"), Ok)?;
        self.look(&maps)?;
        if let Some(tracee) = standing {
            // A child that was born before the process stopped may share its memory, and write to it before the marks
            // are cleared.
            self.is_cleared = !shares_memory(self.pid) && self.marks.clear().is_ok();
            self.has_cleared |= self.is_cleared;
            tracee.thaw()?;
        }
        Ok(maps)
    }

    /// Looks at a frozen process with these mappings.
    pub fn look(&mut self, maps: &[u8]) -> Result<(), LiveError> {
        let vmas = proc::maps::parse(maps);
        let huge = huge_starts(maps);
        let ranges = |such: &dyn Fn(&Vma) -> bool| -> Vec<(u64, u64)> {
            vmas.iter().filter(|vma| vma.start < TOP && such(vma)).map(|vma| (vma.start, vma.end)).collect()
        };
        let is_huge = |vma: &Vma| huge.binary_search(&vma.start).is_ok();
        let is_own = |vma: &Vma| !vma.shared && matches!(vma.backing, Backing::Anon | Backing::File(_));
        let look = self.marks.look(&ranges(&|vma| is_own(vma) && !is_huge(vma)));
        let look = look.map_err(LiveError::proc("pagemap", self.pid))?;
        (self.seen, self.unknown) = (look.pages, ranges(&is_huge));
        self.unknown.extend(look.left);
        if !self.has_cleared {
            // Another program may have cleared the marks.
            self.seen.iter_mut().for_each(|region| region.categories |= IS_WRITTEN);
        }
        self.tell_zeros();
        Ok(())
    }

    /// Marks pages of zeros as written when they are seen for the first time. Such a page has no mark, even if it had
    /// other contents before.
    fn tell_zeros(&mut self) {
        let before = std::mem::take(&mut self.zeros);
        let mut new = Vec::new();
        for region in &mut self.seen {
            if region.categories & IS_PFNZERO == 0 {
                continue;
            }
            self.zeros.add(region.start, region.end);
            if region.categories & IS_WRITTEN == 0 {
                let categories = region.categories | IS_WRITTEN;
                let unseen = before.others(region.start, region.end);
                new.extend(unseen.map(|(start, end)| Region { start, end, categories }));
            }
        }
        if !new.is_empty() {
            let parts = |region: &Region| -> Vec<Region> {
                let first = new.partition_point(|one| one.end <= region.start);
                let inside = new[first..].iter().take_while(|one| one.start < region.end);
                let (mut parts, mut at) = (Vec::new(), region.start);
                for one in inside {
                    if at < one.start {
                        parts.push(Region { start: at, end: one.start, ..*region });
                    }
                    parts.push(*one);
                    at = one.end;
                }
                if at < region.end {
                    parts.push(Region { start: at, ..*region });
                }
                parts
            };
            self.seen = self.seen.iter().flat_map(parts).collect();
        }
    }

    /// The regions that were seen in a range.
    fn within(&self, start: u64, end: u64) -> impl Iterator<Item = Region> {
        let first = self.seen.partition_point(|region| region.end <= start);
        let inside = self.seen[first..].iter().take_while(move |region| region.start < end);
        inside.map(move |region| Region {
            start: region.start.max(start),
            end: region.end.min(end),
            ..*region
        })
    }

    fn is_unknown(&self, start: u64, end: u64) -> bool {
        self.unknown.iter().any(|one| one.0 < end && start < one.1)
    }

    fn found(&self, part: Part, all_of: u64) -> Found {
        if self.is_unknown(part.start, part.end) {
            return Err(Errno::EOPNOTSUPP);
        }
        let none_of = if part.own { IS_FILE } else { 0 };
        let is_asked_for = |region: &Region| region.categories & (all_of | none_of) == all_of;
        Ok((self.within(part.start, part.end).filter(is_asked_for).collect(), part.end))
    }

    /// Pages that existed at the last look.
    pub fn present(&self, part: Part) -> Found {
        self.found(part, 0)
    }

    /// Pages that were written before the last look.
    pub fn written(&self, part: Part) -> Found {
        self.found(part, IS_WRITTEN)
    }

    /// Pages that another round would give. This reads the marks again.
    pub fn dirty(&self, part: Part) -> Found {
        let is_empty =
            part.end - part.start >= RESERVED && self.within(part.start, part.end).next().is_none();
        if is_empty || self.is_unknown(part.start, part.end) {
            return Ok((Vec::new(), part.end));
        }
        let mut found = self.marks.look_again(part.start, part.end)?;
        found.retain(|region| !self.has_cleared || region.categories & IS_WRITTEN != 0);
        Ok((found, part.end))
    }

    /// Pages of this round that were written again since. If this round did not clear the marks, none is reported.
    pub fn written_again(&self, part: Part) -> Found {
        if self.is_cleared { self.dirty(part) } else { Ok((Vec::new(), part.end)) }
    }

    /// Address of the first page in a range.
    pub fn first(&self, start: u64, end: u64) -> Option<u64> {
        let unknown = self.is_unknown(start, end).then_some(start);
        unknown.or_else(|| self.within(start, end).next().map(|region| region.start))
    }

    /// Ranges without pages.
    pub fn absent(&self, start: u64, end: u64) -> Vec<Region> {
        let (mut out, mut at) = (Vec::new(), start);
        for region in self.within(start, end) {
            if at < region.start {
                out.push(Region { start: at, end: region.start, categories: 0 });
            }
            at = region.end;
        }
        if at < end {
            out.push(Region { start: at, end, categories: 0 });
        }
        out
    }
}

/// Stops a process for a moment. Returns `None` if one of its threads waits for something that takes long.
fn stop(pid: i32) -> Result<Option<Tracee>, LiveError> {
    let tids = proc::tids(proc::live_tid(pid)).map_err(LiveError::proc("threads", pid))?;
    let can_stop = || !tids.iter().take(ASKED).any(|&tid| cannot_be_woken(tid));
    let mut times = 0;
    while !can_stop() {
        times += 1;
        if times == TIMES {
            return Ok(None);
        }
        std::thread::sleep(HAS_OWN_TABLE);
    }
    match Tracee::freeze_within(pid, PATIENCE, &mut |_| {}) {
        Ok(tracee) => Ok(Some(tracee)),
        Err(TraceeError::Died { .. }) => Err(LiveError::Ended { pid }),
        Err(error) => {
            tracing::debug!(pid, %error, "what this round tells, the next one tells again");
            Ok(None)
        }
    }
}

/// Whether the parent or a child uses the same memory (vfork(2), clone(2) with CLONE_VM). Such a process is not stopped
/// with this one.
fn shares_memory(pid: i32) -> bool {
    let parent = Stat::read(proc::live_tid(pid)).ok().and_then(|stat| stat.number(4)).unwrap_or(0) as i32;
    let others = tree::children(pid).into_iter().chain((parent > 0).then_some(parent));
    others.into_iter().any(|other| kcmp::shared(proc::live_tid(pid), other, kcmp::Shared::Memory) == Ok(true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::pagemap_scan::{IS_PRESENT, IS_SWAPPED};

    fn noted(seen: &[(u64, u64, u64)]) -> PageTableSnapshot {
        let region = |&(start, end, categories): &(u64, u64, u64)| Region {
            start: start << 12,
            end: end << 12,
            categories,
        };
        PageTableSnapshot { seen: seen.iter().map(region).collect(), ..PageTableSnapshot::of(1) }
    }

    fn ranges(found: &[Region]) -> Vec<(u64, u64)> {
        found.iter().map(|region| (region.start >> 12, region.end >> 12)).collect()
    }

    fn part(start: u64, end: u64, own: bool) -> Part {
        Part { start: start << 12, end: end << 12, own }
    }

    #[test]
    fn what_was_seen_is_told_by_ranges() {
        let noted = noted(&[
            (1, 4, IS_PRESENT),
            (4, 6, IS_PRESENT | IS_WRITTEN),
            (8, 9, IS_PRESENT | IS_FILE | IS_WRITTEN),
            (9, 12, IS_SWAPPED | IS_WRITTEN),
        ]);
        let told = |found: Found| ranges(&found.expect("ordinary pages").0);
        assert_eq!(told(noted.written(part(5, 10, false))), [(5, 6), (8, 9), (9, 10)]);
        assert_eq!(told(noted.written(part(5, 10, true))), [(5, 6), (9, 10)]);
        assert_eq!(told(noted.present(part(0, 5, true))), [(1, 4), (4, 5)]);
        assert_eq!(ranges(&noted.absent(0, 14 << 12)), [(0, 1), (6, 8), (12, 14)]);
        assert_eq!((noted.first(6 << 12, 9 << 12), noted.first(6 << 12, 8 << 12)), (Some(8 << 12), None));
        assert!(told(noted.written_again(part(0, 14, false))).is_empty(), "nothing was cleared");
    }

    #[test]
    fn pages_of_zeros_are_told_once() {
        let written =
            |noted: &PageTableSnapshot| ranges(&noted.written(part(0, 20, false)).expect("ordinary pages").0);
        let mut first = noted(&[(1, 5, IS_PRESENT | IS_PFNZERO), (5, 6, IS_PRESENT)]);
        first.tell_zeros();
        assert_eq!(written(&first), [(1, 5)]);
        // One of the pages was written, dropped and read again. Other pages are new.
        let mut next = noted(&[(1, 9, IS_PRESENT | IS_PFNZERO), (9, 10, IS_PRESENT | IS_WRITTEN)]);
        next.zeros = first.zeros;
        next.zeros.clear(2 << 12, 3 << 12);
        next.tell_zeros();
        assert_eq!(written(&next), [(2, 3), (5, 9), (9, 10)]);
        assert_eq!(
            ranges(&next.present(part(0, 20, false)).expect("ordinary pages").0),
            [(1, 2), (2, 3), (3, 5), (5, 9), (9, 10)]
        );
    }
}

//! One pass over all mappings of a process: finds dirty pages, and pages that are gone.

use super::digests::Digests;
use super::{Look, MAX_UNSETTLED, PAGE, Round, TOP, WINDOW, Watch};
use crate::image::{Backing, Vma};
use crate::live::Contents;
use crate::live::common_pages::Parent;
use crate::live::deferred_pages::{DeferredPages, is_readable};
use crate::live::mapping_kind::{Kind, Untracked, can_come_late};
use crate::live::reader::Page;
use crate::live::{Change, LiveError, in_flight};
use crate::page_set::PageSet;
use crate::ranges::{Ranges, without};
use linux::pagemap_scan::{IS_PFNZERO, IS_SWAPPED, Part, Region};
use nix::errno::Errno;

/// Number of times that one window is registered again because another mapping has taken its place.
const MAX_REPLACED: u32 = 8;
/// From this number of pages on, the last page is read long after it was armed.
const MANY_PAGES: u64 = 1024;
/// Length of the range that is checked at once for new writes before it is read, bytes.
const TURN: u64 = 4 << 20;

/// One look at all mappings.
pub struct Pass<'a, F> {
    pub pid: i32,
    pub look: Look,
    pub watch: &'a mut Watch,
    pub unsettled: &'a mut Vec<(u64, u64)>,
    /// All pages count as dirty.
    pub distrust: bool,
    /// Ranges in which all pages count as dirty, as they hold other memory than the target was told
    /// ([`crate::live::previous_mappings::replaced`]), in rising order.
    pub replaced: Vec<(u64, u64)>,
    /// The dirty ranges of the mapping of [`Kind::Reported`], in rising order.
    pub reported_changes: Vec<(u64, u64)>,
    /// Mappings at which registering has to stop ([`super::fences`]), in rising order.
    pub fences: Vec<(u64, u64)>,
    /// Ranges in mappings of files ([`Kind::Own`]) where the target may have private pages of the process.
    pub copies: &'a mut Ranges,
    pub digests: &'a mut Digests,
    /// Takes the dirty pages that are armed, if a device may still fill them.
    pub aio_pages: Option<&'a mut Ranges>,
    /// Pages that post-copy sends later.
    pub later: Option<&'a mut DeferredPages>,
    /// The parent whose pages are not given again.
    pub parent: Option<Parent>,
    /// Pages that are armed, and not read yet.
    pub armed: Armed,
    pub round: Round,
    pub each: F,
}

/// Pages that were armed while the process runs, and are not read yet. Before they are read, the tracker has to find
/// the memory that reads under way may still fill ([`in_flight`]). This takes a tenth of a millisecond where threads
/// are on a CPU, and a program may have thousands of mappings. So it is done once for many mappings.
#[derive(Default)]
pub struct Armed {
    parts: Vec<Part>,
    dirty: Vec<Region>,
    pages: u64,
}

/// Result of an attempt to register memory.
enum Registered {
    Yes,
    /// Nothing is mapped at the address any more.
    Unmapped,
    No(&'static str),
}

impl<E: From<LiveError>, F: FnMut(Change<'_>) -> Result<(), E>> Pass<'_, F> {
    pub fn mapping(&mut self, vma: &Vma, kind: Kind) -> Result<(), E> {
        if let Some(later) = &mut self.later {
            later.applies = kind == Kind::Anonymous && can_come_late(vma) && is_readable(vma);
        }
        match kind {
            // `[vsyscall]` lies above the address space of a process.
            _ if vma.start >= TOP => Ok(()),
            Kind::Anonymous => self.parts(vma, false),
            Kind::Own => self.parts(vma, true),
            Kind::Reported => self.reported(vma),
            Kind::Left => self.gone(vma.start, vma.end),
            Kind::Untracked(why) => self.untracked(vma.start, vma.end, why),
        }
    }

    fn reported(&mut self, vma: &Vma) -> Result<(), E> {
        let region = |&(start, end): &(u64, u64)| Region { start, end, categories: 0 };
        let dirty = Vec::from_iter(self.reported_changes.iter().map(region));
        self.give(&dirty).map_err(|failure| self.error_of(failure, vma.start))?;
        self.carried(vma.start, vma.end);
        Ok(())
    }

    fn carried(&mut self, start: u64, end: u64) {
        match self.round.carried.last_mut() {
            Some(last) if last.1 == start => last.1 = end,
            _ if start < end => self.round.carried.push((start, end)),
            _ => {}
        }
    }

    fn untracked(&mut self, start: u64, end: u64, why: &'static str) -> Result<(), E> {
        self.round.untracked.push(Untracked { start, end, why });
        self.gone(start, end)
    }

    fn gone(&mut self, addr: u64, end: u64) -> Result<(), E> {
        self.digests.forget(addr, end);
        (self.each)(Change::Gone { addr, len: end - addr })
    }

    /// Looks at a mapping. Ranges with replaced memory are looked at separately.
    fn parts(&mut self, vma: &Vma, own: bool) -> Result<(), E> {
        let from = self.replaced.partition_point(|range| range.1 <= vma.start);
        let replaced = self.replaced[from..].iter().take_while(|range| range.0 < vma.end);
        let replaced: Vec<(u64, u64)> =
            replaced.map(|&(start, end)| (start.max(vma.start), end.min(vma.end))).collect();
        if own && vma.backing == Backing::Anon {
            // Huge pages are looked at as a whole.
            return self.windows(vma.start, vma.end, own, !replaced.is_empty());
        }
        let has_digests = own && vma.prot & libc::PROT_WRITE as u32 != 0;
        if has_digests && self.digests.cover(vma.start, vma.end) {
            if self.look == Look::Arm && vma.end - vma.start <= WINDOW {
                self.digests.note_common(self.watch.reader.common_frames(vma.start, vma.end));
            }
            return self.windows(vma.start, vma.end, own, true);
        }
        let mut at = vma.start;
        for (start, end) in replaced {
            if at < start {
                self.windows(at, start, own, false)?;
            }
            self.windows(start, end, own, true)?;
            at = end;
        }
        if at < vma.end {
            self.windows(at, vma.end, own, false)?;
        }
        if has_digests && self.look == Look::Last { self.give_differing(vma) } else { Ok(()) }
    }

    /// Gives the private pages of a frozen process that have changed although they are armed ([`Digests`]).
    fn give_differing(&mut self, vma: &Vma) -> Result<(), E> {
        let mut at = vma.start;
        while at < vma.end {
            let found = self.watch.table.present(Part { start: at, end: vma.end, own: true });
            let (found, until) = found.map_err(|errno| self.failed("PAGEMAP_SCAN", at, errno))?;
            let Pass { pid, watch, digests, round, each, .. } = self;
            let mut doubtful = Vec::new();
            for &Region { start, end, .. } in &found {
                let unmoved = digests.unmoved(&watch.reader.common_frames(start, end));
                doubtful.extend(without((start, end), &unmoved));
            }
            let mut page = |page: Page<'_>| match page {
                Page::Data(addr, bytes) => digests.differing(addr, &bytes).try_for_each(|(addr, page)| {
                    round.data_pages += 1;
                    each(Change::Data { addr, bytes: Contents::Part(page) })
                }),
                Page::Unread(addr, errno) => Err(LiveError::Unreadable { addr, pid: *pid, errno }.into()),
            };
            doubtful.into_iter().try_for_each(|(start, end)| watch.reader.add(start, end, &mut page))?;
            watch.reader.flush(&mut page)?;
            at = until;
        }
        Ok(())
    }

    /// Looks at a range, one window at a time, and registers it first if it is new. If `replaced`, all its pages count
    /// as dirty.
    fn windows(&mut self, start: u64, end: u64, own: bool, replaced: bool) -> Result<(), E> {
        let mut at = start;
        // Once a part of the range was new, the rest counts as new too: before Linux 6.13, pages that mremap(2) has
        // moved look armed.
        let mut fresh = self.distrust || replaced;
        let mut replaced = 0;
        while at < end {
            if let (Look::Arm, false) = (self.look, own)
                && let Some(until) = self.hole(at, end)?
            {
                self.gone(at, until)?;
                (at, replaced) = (until, 0);
                continue;
            }
            let until = match self.look {
                Look::Arm => end.min((at + WINDOW) / WINDOW * WINDOW),
                Look::Last => end,
            };
            let part = Part { start: at, end: until, own };
            let looked = match (self.look, own) {
                (Look::Arm, _) => self.arm(part, fresh),
                (Look::Last, false) if !fresh => self.last_of_anonymous(part),
                (Look::Last, _) => self.all_of(part, fresh),
            };
            match looked {
                Ok(until) => (at, replaced) = (until, 0),
                Err(Failure::Scan(Errno::EPERM)) if self.look == Look::Last => fresh = true,
                Err(Failure::Scan(Errno::EPERM)) if replaced < MAX_REPLACED => {
                    fresh = true;
                    replaced += 1;
                    match self.register(at, end)? {
                        Registered::Yes => {}
                        Registered::Unmapped => at = part.end,
                        Registered::No(why) => {
                            self.carried(start, at);
                            return self.untracked(at, end, why);
                        }
                    }
                }
                // The mapping is replaced again and again. It stays unregistered, and so is new as a whole in the next
                // round. Pages beside it may have been armed, and not given.
                Err(Failure::Scan(Errno::EPERM)) => {
                    self.unsettled.push((at, part.end));
                    (at, replaced) = (part.end, 0);
                }
                Err(Failure::Scan(Errno::EOPNOTSUPP)) => {
                    self.carried(start, at);
                    return self.untracked(at, end, "pages larger than the kernel can track");
                }
                // The memory is gone, as the next round finds.
                Err(Failure::Scan(Errno::ESRCH)) => return Ok(()),
                Err(failure) => return Err(self.error_of(failure, at)),
            }
        }
        self.carried(start, end);
        Ok(())
    }

    /// Finds the end of the windows without any page that begin at `at`. Programs that keep notes of all their memory,
    /// as address sanitizers do, map terabytes and use little. A page that is made meanwhile is not armed, and so is
    /// dirty in the next round.
    fn hole(&mut self, at: u64, end: u64) -> Result<Option<u64>, E> {
        if end - at <= WINDOW {
            return Ok(None);
        }
        let first = match self.watch.table.first(at, end) {
            Ok(first) => first.unwrap_or(end),
            // The memory is gone, as the following scan finds.
            Err(Errno::ESRCH) => return Ok(None),
            Err(errno) => return Err(self.failed("PAGEMAP_SCAN", at, errno)),
        };
        let until = if first == end { end } else { first / WINDOW * WINDOW };
        Ok((until > at).then_some(until))
    }

    fn failed(&self, operation: &'static str, addr: u64, errno: Errno) -> E {
        match errno {
            Errno::ESRCH => LiveError::Ended { pid: self.pid },
            errno => LiveError::Kernel { operation, addr, pid: self.pid, errno },
        }
        .into()
    }

    /// Registers a mapping, with all memory between the fences around it.
    fn register(&mut self, start: u64, end: u64) -> Result<Registered, E> {
        let after = self.fences.partition_point(|fence| fence.0 <= start);
        let from = if after == 0 { PAGE } else { self.fences[after - 1].1 };
        let to = self.fences.get(after).map_or(TOP, |fence| fence.0.min(TOP));
        if self.watch.table.register(from, to).is_ok() {
            return Ok(Registered::Yes);
        }
        match self.watch.table.register(start, end) {
            Ok(()) => Ok(Registered::Yes),
            // The memory is gone. The process has ended, or runs another program, which the next round finds.
            Err(Errno::EINVAL | Errno::ENOMEM | Errno::ESRCH) => Ok(Registered::Unmapped),
            Err(Errno::EBUSY) => Ok(Registered::No("registered with the program's own userfaultfd")),
            Err(Errno::EPERM) => Ok(Registered::No("shared memory that it may not write to")),
            Err(errno) => Err(self.failed("UFFDIO_REGISTER", start, errno)),
        }
    }

    /// Arms a part again. Gives its dirty pages, and reports pages that are gone.
    fn arm(&mut self, part: Part, fresh: bool) -> Result<u64, Failure<E>> {
        let table = &mut self.watch.table;
        let (dirty, until) = if fresh { table.arm_all(part)? } else { table.rearm(part)? };
        self.note_for_aio(&dirty);
        let looked = Part { end: until, ..part };
        if part.own {
            self.note_copies(&dirty);
            self.all_of_looked(looked, false)?;
        } else {
            self.gone_of_anonymous(looked)?;
        }
        let pages: u64 = dirty.iter().map(pages_of).sum();
        if pages >= MANY_PAGES && !part.own && self.later.is_none() {
            self.armed.parts.push(looked);
            self.read_armed()?;
            self.give_settled(&dirty, part.end)?;
        } else if pages > 0 {
            self.give_soon(looked, dirty)?;
        }
        Ok(until)
    }

    /// Gives pages that were armed just now, together with those of other mappings.
    fn give_soon(&mut self, looked: Part, dirty: Vec<Region>) -> Result<(), Failure<E>> {
        let rest = self.leave(&dirty).map_err(Failure::Each)?.unwrap_or(dirty);
        self.armed.parts.push(looked);
        self.armed.pages += rest.iter().map(pages_of).sum::<u64>();
        self.armed.dirty.extend(rest);
        if self.armed.pages >= MANY_PAGES { self.read_armed() } else { Ok(()) }
    }

    /// Gives the pages that are armed and were not given yet.
    fn read_armed(&mut self) -> Result<(), Failure<E>> {
        let Armed { parts, dirty, .. } = std::mem::take(&mut self.armed);
        if !parts.is_empty() {
            self.note_in_flight(&parts);
        }
        self.read(&dirty)
    }

    /// Gives the remaining armed pages, after a group of ranges or mappings.
    pub fn finish(&mut self) -> Result<(), E> {
        self.read_armed().map_err(|failure| self.error_of(failure, 0))
    }

    fn error_of(&self, failure: Failure<E>, addr: u64) -> E {
        match failure {
            Failure::Each(error) => error,
            Failure::Scan(errno) => self.failed("PAGEMAP_SCAN", addr, errno),
        }
    }

    /// Gives pages that were armed just now, except for pages that were written again before their turn: these are
    /// dirty in the next look in any case. All pages lie below `end`, where the tracked memory may end.
    fn give_settled(&mut self, armed: &[Region], end: u64) -> Result<(), Failure<E>> {
        let (mut settled, mut written, mut known_until) = (Vec::new(), PageSet::default(), 0);
        for region in armed {
            let mut at = region.start;
            while at < region.end {
                if at >= known_until {
                    self.give(&settled)?;
                    settled.clear();
                    known_until = end.min(at + TURN);
                    let part = Part { start: at, end: known_until, own: false };
                    // If memory was replaced meanwhile, it is new in the next look. Until then, giving its pages does
                    // no harm.
                    let found = self.watch.table.written_again(part);
                    let found = found.map_or_else(|_| Vec::new(), |(found, _)| found);
                    written = PageSet::from_iter(found.iter().map(|region| (region.start, region.end)));
                }
                let until = region.end.min(known_until);
                let rest = written.others(at, until);
                settled.extend(rest.map(|(start, end)| Region { start, end, ..*region }));
                at = until;
            }
        }
        self.give(&settled)
    }

    /// Keeps the buffers of reads under way as unsettled ranges. This has to happen after pages were armed, and before
    /// they are read.
    fn note_in_flight(&mut self, parts: &[Part]) {
        let ranges = in_flight::ranges(self.pid);
        let within = |&(start, end): &(u64, u64)| {
            parts.iter().map(move |part| (start.max(part.start), end.min(part.end)))
        };
        let inside = ranges.iter().flat_map(within);
        let room = (MAX_UNSETTLED + 1).saturating_sub(self.unsettled.len());
        self.unsettled.extend(inside.filter(|(start, end)| start < end).take(room));
    }

    fn note_for_aio(&mut self, armed: &[Region]) {
        if let Some(pages) = &mut self.aio_pages {
            armed.iter().for_each(|region| pages.add(region.start, region.end));
        }
    }

    /// Reports the missing pages of armed anonymous memory.
    fn gone_of_anonymous(&mut self, part: Part) -> Result<(), Failure<E>> {
        let found = match self.watch.table.absent(part.start, part.end) {
            Ok(found) => found,
            // The memory was replaced meanwhile, and is new in the next round.
            Err(Errno::EPERM) => return Ok(()),
            Err(errno) => return Err(Failure::Scan(errno)),
        };
        let mut gone = found.iter().filter(|region| !region.is_there());
        gone.try_for_each(|region| self.gone(region.start, region.end)).map_err(Failure::Each)
    }

    /// Looks at frozen anonymous memory: gives dirty pages, and reports missing ones.
    fn last_of_anonymous(&mut self, part: Part) -> Result<u64, Failure<E>> {
        let found = self.watch.table.written_or_absent(part.start, part.end)?;
        let [mappings, guards] = &mut self.round.guarded;
        mappings.push((part.start, part.end));
        let guard = found.iter().filter(|region| region.is_guard());
        guards.extend(guard.map(|region| (region.start, region.end)));
        let (dirty, gone): (Vec<Region>, Vec<Region>) = found.iter().partition(|region| region.is_there());
        for region in gone {
            self.gone(region.start, region.end).map_err(Failure::Each)?;
        }
        self.give(&dirty)?;
        Ok(part.end)
    }

    /// Looks at frozen memory in which only a list of all pages shows which ones are gone. Gives its dirty pages.
    fn all_of(&mut self, part: Part, fresh: bool) -> Result<u64, Failure<E>> {
        if !fresh {
            // This call also fails if the memory is not registered.
            let (dirty, until) = self.watch.table.written(part)?;
            let looked = Part { end: until, ..part };
            // Where the target has no private pages, none can be gone.
            if self.copies.parts(looked.start, looked.end).next().is_some() {
                self.all_of_looked(looked, false)?;
            }
            self.give(&dirty)?;
            return Ok(until);
        }
        self.all_of_looked(part, true)?;
        Ok(part.end)
    }

    /// Lists all pages of a part. The ranges between them are gone. If `fresh`, all pages are dirty. Otherwise only
    /// swapped pages are: a page of a file that was dropped and a page that was swapped out look the same
    /// (`pte_marker`).
    fn all_of_looked(&mut self, part: Part, fresh: bool) -> Result<(), Failure<E>> {
        let (mut at, mut told) = (part.start, part.start);
        while at < part.end {
            let (found, until) = self.watch.table.present(Part { start: at, ..part })?;
            for region in &found {
                if region.start > told {
                    self.gone(told, region.start).map_err(Failure::Each)?;
                }
                told = region.end;
            }
            let is_dirty = |region: &&Region| fresh || region.categories & IS_SWAPPED != 0;
            let dirty: Vec<Region> = found.iter().filter(is_dirty).copied().collect();
            if part.own {
                self.note_copies(&dirty);
            }
            self.give(&dirty)?;
            at = until;
        }
        if told < part.end {
            self.gone(told, part.end).map_err(Failure::Each)?;
        }
        Ok(())
    }

    /// Notes that the target gets these pages in mappings of files.
    fn note_copies(&mut self, pages: &[Region]) {
        pages.iter().for_each(|region| self.copies.add(region.start, region.end));
    }

    /// Gives the pages of a range that the last round has armed and not settled.
    pub fn unsettled_before(&mut self, start: u64, end: u64) -> Result<(), E> {
        let mut at = start;
        let mut most = WINDOW;
        while at < end {
            let part = Part { start: at, end: end.min(at + most), own: false };
            let found = match self.look {
                Look::Arm => self.watch.table.arm_all(part),
                Look::Last => self.watch.table.present(part),
            };
            let (found, until) = match found {
                Ok(found) => found,
                // The memory is gone, as the look at the mappings finds.
                Err(Errno::ESRCH) => return Ok(()),
                // A part of the range is not registered any more. Pages beside it still count, and may have been armed
                // just now: if this look does not give them, no look does.
                Err(_) if part.end - part.start > PAGE => {
                    most = ((part.end - part.start) / 2).next_multiple_of(PAGE);
                    continue;
                }
                // The page is in a new mapping, or is unmapped.
                Err(_) => {
                    at = part.end;
                    continue;
                }
            };
            let given = match self.look {
                Look::Arm => {
                    self.note_for_aio(&found);
                    self.give_soon(Part { end: until, ..part }, found)
                }
                Look::Last => self.give(&found),
            };
            given.map_err(|failure| self.error_of(failure, at))?;
            at = until;
            most = (most * 2).min(WINDOW);
        }
        Ok(())
    }

    /// Leaves dirty pages behind where that is allowed, and returns the others. `None` means that all pages are to be
    /// given.
    fn leave(&mut self, dirty: &[Region]) -> Result<Option<Vec<Region>>, E> {
        let Some(later) = &mut self.later else { return Ok(None) };
        if !later.applies {
            dirty.iter().for_each(|region| later.tell(region.start, region.end));
            return Ok(None);
        }
        let (mut gone, mut rest, mut hot) = (Vec::new(), Vec::new(), Vec::new());
        for region in dirty {
            if region.categories & IS_PFNZERO != 0 {
                // The target has this page from here on. If the page is written and left behind again, the target must
                // be told.
                later.tell(region.start, region.end);
                rest.push(*region);
                continue;
            }
            later.leave((region.start, region.end), &mut gone, &mut hot);
            rest.extend(hot.drain(..).map(|(start, end)| Region { start, end, ..*region }));
        }
        gone.into_iter().try_for_each(|(start, end)| self.gone(start, end))?;
        Ok(Some(rest))
    }

    /// Gives the contents of pages, except for pages that come later.
    fn give(&mut self, dirty: &[Region]) -> Result<(), Failure<E>> {
        let rest = self.leave(dirty).map_err(Failure::Each)?;
        self.read(rest.as_deref().unwrap_or(dirty))
    }

    /// Gives pages that the process has in common with its parent, and returns the others. `None` means that all of them
    /// are to be read.
    fn give_common(&mut self, dirty: &[Region]) -> Result<Option<Vec<Region>>, E> {
        let Some(parent) = &self.parent else { return Ok(None) };
        let mut rest = Vec::new();
        for region in dirty {
            if region.categories & IS_PFNZERO != 0 || self.digests.covers(region.start, region.end) {
                rest.push(*region);
                continue;
            }
            for (start, end, is_common) in parent.split(region.start, region.end) {
                if is_common {
                    self.round.common_pages += (end - start) / PAGE;
                    (self.each)(Change::Common { addr: start, len: end - start })?;
                } else {
                    rest.push(Region { start, end, ..*region });
                }
            }
        }
        Ok(Some(rest))
    }

    fn read(&mut self, dirty: &[Region]) -> Result<(), Failure<E>> {
        let rest = self.give_common(dirty).map_err(Failure::Each)?;
        let dirty = rest.as_deref().unwrap_or(dirty);
        let Pass { pid, look, watch, unsettled, digests, round, each, .. } = self;
        let mut page = |page: Page<'_>| match page {
            Page::Data(addr, bytes) => {
                round.data_pages += bytes.len() as u64 / PAGE;
                digests.note(addr, &bytes);
                each(Change::Data { addr, bytes })
            }
            Page::Unread(addr, errno) if *look == Look::Last => {
                Err(LiveError::Unreadable { addr, pid: *pid, errno }.into())
            }
            Page::Unread(addr, _) => {
                if unsettled.len() <= MAX_UNSETTLED {
                    unsettled.push((addr, addr + PAGE));
                }
                Ok(())
            }
        };
        let mut zeros = Vec::new();
        for region in dirty {
            match region.categories & IS_PFNZERO {
                0 => watch.reader.add(region.start, region.end, &mut page).map_err(Failure::Each)?,
                _ => zeros.push(*region),
            }
        }
        watch.reader.flush(&mut page).map_err(Failure::Each)?;
        for Region { start, end, .. } in zeros {
            self.round.zero_pages += (end - start) / PAGE;
            (self.each)(Change::Zero { addr: start, len: end - start }).map_err(Failure::Each)?;
        }
        Ok(())
    }
}

fn pages_of(region: &Region) -> u64 {
    (region.end - region.start) / PAGE
}

/// The reason why a part could not be looked at.
enum Failure<E> {
    Scan(Errno),
    Each(E),
}

impl<E> From<Errno> for Failure<E> {
    fn from(errno: Errno) -> Failure<E> {
        Failure::Scan(errno)
    }
}

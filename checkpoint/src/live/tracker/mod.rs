//! Tracks the dirty pages of a running process, round by round.
//!
//! - Without `PAGEMAP_SCAN` and without soft-dirty marks, the whole copy happens in the freeze.
//! - The 16 random bytes that the kernel gives each program reveal an `execve`.
//! - The buffers of asynchronous reads are unknown, so a process with such a context has all pages of the rounds given
//!   again in the freeze.
//! - The last look comes after the state is read, because reading it may change memory.
//!
//! A huge page that is written while armed is mapped as small pages until khugepaged joins them. Two neighbouring mappings
//! that the kernel would have merged stay apart while they are tracked, and an `mremap` of both as one fails then.

mod digests;
mod noted;
mod pass;
mod rewritten;
mod shared;
mod table;
#[cfg(test)]
mod tests;

use super::attach::InheritedFd;
use super::common_pages::Parent;
use super::deferred_pages::DeferredPages;
use super::identity::{self, Identity};
use super::mapping_kind::{Kind, Untracked, huge_starts, kind};
use super::previous_mappings::{self, Place};
use super::reader::Reader;
use super::{Change, LiveError};
use crate::image::inherited::piece;
use crate::image::{Backing, Vma, VmaFlags};
use crate::inspect::{mappings, tree};
use crate::ranges::{Ranges, without};
use linux::mapping::PAGE;
use linux::pagemap_scan::Part;
use linux::proc;
use linux::userfaultfd::{self, Tracking};
use noted::PageTableSnapshot;
use pass::{Armed, Pass};
pub use shared::SharedMapping;
use std::io;
use std::time::{Duration, Instant};
use table::{Table, open_scanner};

/// Largest range of one scan, bytes. The process cannot change its mappings during a scan. The size is a multiple of
/// that of huge pages, as the kernel would split them otherwise.
const WINDOW: u64 = 256 << 20;
/// End of the address space of a process (arch/x86/include/asm/page_64_types.h, `TASK_SIZE_MAX`).
const TOP: u64 = 0x7fff_ffff_f000;
/// Number of times that a round follows a process that executes another program.
const MAX_RESTARTS: u32 = 16;
/// Largest number of unsettled ranges. If there are more, all pages are dirty in the next round.
const MAX_UNSETTLED: usize = 4096;

/// Result of a round.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Round {
    /// Number of the round, from 1.
    pub number: u32,
    /// Number of pages that were given with contents.
    pub data_pages: u64,
    /// Number of pages that are zero.
    pub zero_pages: u64,
    /// Number of pages that were given as those of the parent.
    pub common_pages: u64,
    /// Mappings that cannot be tracked.
    pub untracked: Vec<Untracked>,
    /// Ranges whose contents the rounds have given, in rising order: starts and ends.
    pub carried: Vec<(u64, u64)>,
    /// Mappings in which the last look has found all guard pages, and these guard pages: starts and ends.
    pub guarded: [Vec<(u64, u64)>; 2],
    /// The process has executed another program since the last round.
    pub anew: bool,
    /// Duration of the round, including the time that the receiver took for the changes.
    pub took: Duration,
}

impl Round {
    /// Number of pages that were given.
    pub fn pages(&self) -> u64 {
        self.data_pages + self.zero_pages
    }
}

/// Kind of a look at the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Look {
    /// The process runs: dirty pages are armed again.
    Arm,
    /// The process is frozen: nothing is armed.
    Last,
}

/// The state that belongs to the memory of one program.
struct Watch {
    table: Table,
    reader: Reader,
    identity: Identity,
}

/// Tracks the dirty pages of one process from outside.
///
/// Nothing is left in the process when its tracker ends, by [`Tracker::stop`], by a drop, or by the death of the
/// tracking process.
pub struct Tracker {
    pid: i32,
    watch: Watch,
    stray: Option<InheritedFd>,
    rounds: u32,
    /// The process has executed another program, and no target has heard of it yet.
    anew: bool,
    /// Ranges that were armed, but could not be read or may be written unseen ([`super::in_flight`]). They are dirty,
    /// whatever the page table says.
    unsettled: Vec<(u64, u64)>,
    /// The dirty pages that were armed since the last freeze, while the process had an asynchronous I/O context. Nothing tells the buffers of its
    /// requests, so all of these pages come again in the freeze, in which no request is in flight.
    aio_pages: Ranges,
    /// The process had such a context in the last look.
    has_aio: bool,
    /// All pages count as dirty in the next look, for example because there were too many unsettled ranges.
    distrust: bool,
    /// The mappings that the target knows, in rising order.
    told: Vec<Place>,
    /// Ranges in mappings of files where the target may have private pages of the process.
    copies: Ranges,
    digests: digests::Digests,
    rewritten: rewritten::Rewritten,
    /// The text of `maps` when the process was frozen.
    at_freeze: Option<Vec<u8>>,
    /// The parent whose pages the next round need not give again.
    parent: Option<Parent>,
    /// Mappings of shared anonymous memory in the last look.
    shared: Vec<SharedMapping>,
    /// Shared mappings that were found to have all their pages since the last look: starts and ends.
    complete: Vec<(u64, u64)>,
    /// The mapping whose changes the caller reports, and those changes since the last look: starts and ends.
    reported: Option<(u64, u64)>,
    reported_changes: Vec<(u64, u64)>,
}

impl Tracker {
    /// Begins to track a process, which must not be frozen by the caller. Nothing is armed yet.
    pub fn start(pid: i32) -> Result<Tracker, LiveError> {
        let (watch, stray) = watch(pid)?;
        // Pages that are armed already were armed for another tracker, or by the program itself: no target of this
        // tracker has them.
        Ok(Tracker { distrust: true, ..Tracker::of(pid, watch, stray) })
    }

    /// Begins with memory whose pages were armed when they were made ([`crate::restore::prefill::Prefill::tracking`]).
    /// The first round gives the pages that have changed since then.
    pub fn resume(pid: i32, tracking: Tracking) -> Result<Tracker, LiveError> {
        let identity = Identity::of(pid)?;
        let table = Table::Armed { tracking, scanner: open_scanner(pid)? };
        Ok(Tracker::of(pid, Watch { table, reader: Reader::of(proc::live_tid(pid))?, identity }, None))
    }

    fn of(pid: i32, watch: Watch, stray: Option<InheritedFd>) -> Tracker {
        Tracker {
            pid,
            watch,
            stray,
            rounds: 0,
            anew: false,
            unsettled: Vec::new(),
            aio_pages: Ranges::default(),
            has_aio: false,
            distrust: false,
            digests: Default::default(),
            rewritten: Default::default(),
            told: Vec::new(),
            copies: Ranges::default(),
            at_freeze: None,
            parent: None,
            shared: Vec::new(),
            complete: Vec::new(),
            reported: None,
            reported_changes: Vec::new(),
        }
    }

    /// PID of the process.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Whether the process has ended, or runs another program than in the last round.
    pub fn is_outdated(&self) -> bool {
        Identity::of(self.pid).map_or(true, |now| now != self.watch.identity)
    }

    /// Runs one round: calls `each` with the changes since the last round. The first round gives all pages.
    ///
    /// An error of `each` ends the round, and makes the tracker useless: changes that were not given are not given
    /// again.
    pub fn round<E: From<LiveError>>(
        &mut self,
        each: impl FnMut(Change<'_>) -> Result<(), E>,
    ) -> Result<Round, E> {
        self.round_but(None, each)
    }

    /// Runs one round, but does not give the contents of the pages in `later`. Their old contents at the target are
    /// void, and are reported as [`Change::Gone`].
    pub fn round_but<E: From<LiveError>>(
        &mut self,
        later: Option<&mut DeferredPages>,
        each: impl FnMut(Change<'_>) -> Result<(), E>,
    ) -> Result<Round, E> {
        let began = Instant::now();
        self.follow()?;
        self.watch.reader.heed_common(self.watch.identity.may_share(self.pid));
        self.sweep();
        self.pass(Look::Arm, began, later, each)
    }

    /// Takes the last look, at a process that the caller has frozen: gives the changes since the last round.
    pub fn last<E: From<LiveError>>(
        &mut self,
        each: impl FnMut(Change<'_>) -> Result<(), E>,
    ) -> Result<Round, E> {
        self.last_but(None, each)
    }

    /// Takes the last look, but does not give the contents of the pages in `later` ([`Tracker::round_but`]).
    pub fn last_but<E: From<LiveError>>(
        &mut self,
        later: Option<&mut DeferredPages>,
        each: impl FnMut(Change<'_>) -> Result<(), E>,
    ) -> Result<Round, E> {
        let began = Instant::now();
        if Identity::of(self.pid)? != self.watch.identity {
            // No userfaultfd can be made in a frozen process, and none is needed: all its pages are new.
            let watch = &mut self.watch;
            watch.table.follow_frozen(self.pid)?;
            watch.reader = Reader::of(proc::live_tid(self.pid)).map_err(LiveError::from)?;
            (self.anew, self.distrust) = (true, true);
        }
        if let Some(later) = &later {
            // The last look gives all hot pages, whether they were left behind or not.
            self.unsettled.extend(later.kept());
        }
        self.pass(Look::Last, began, later, each)
    }

    /// Sets the mappings with which the process was frozen (the text of `maps`). The last look goes by them.
    pub fn stands_with(&mut self, maps: Vec<u8>) {
        self.at_freeze = Some(maps);
    }

    /// Makes the next round give pages that the process has in common with its parent as [`Change::Common`].
    pub fn compare_with(&mut self, parent: Parent) {
        self.parent = Some(parent);
    }

    /// Leaves it to the caller to find the changes of an anonymous mapping, which a device writes without the page table. The next look
    /// gives the pages in `changes`, and later ones give none. The target must have all other pages of the mapping that matter.
    pub fn report_changes(&mut self, mapping: (u64, u64), changes: Vec<(u64, u64)>) {
        self.reported = Some(mapping);
        self.reported_changes.extend(changes);
    }

    /// Makes all pages count as dirty in the next look.
    pub fn distrust(&mut self) {
        self.distrust = true;
    }

    /// Makes the pages that were left behind count as dirty in the next look, which must be the last.
    pub fn recall(&mut self, later: &DeferredPages) {
        self.unsettled.extend(later.left());
    }

    /// Approximate number of pages that were written since the last round. Only private anonymous memory that existed
    /// in that round counts. Arms nothing.
    pub fn dirty_pages(&mut self) -> u64 {
        self.dirty().iter().map(|(start, end)| (end - start) / PAGE).sum()
    }

    /// Notes which memory the process has rewritten since its last checkpoint. To be called before the next one.
    pub fn note_rewritten(&mut self) {
        if matches!(self.watch.table, Table::Armed { .. }) {
            let dirty = self.dirty();
            self.rewritten.note(&dirty);
        }
    }

    /// Spares the process the page faults in memory that it rewrites all the time. The next round gives all of that memory.
    pub fn disarm_rewritten(&self) {
        let Table::Armed { tracking, .. } = &self.watch.table else { return };
        for (start, end) in self.rewritten.to_disarm() {
            // The memory may be gone.
            let _ = tracking.disarm(start, end);
        }
    }

    fn dirty(&mut self) -> Vec<(u64, u64)> {
        let Watch { table, .. } = &mut self.watch;
        let mut dirty = Vec::new();
        for place in &self.told {
            let Some((mut at, end)) = place.anonymous() else { continue };
            while at < end {
                // Memory that is not registered is new, as the next round finds.
                let Ok((found, until)) = table.dirty(Part { start: at, end, own: false }) else { break };
                dirty.extend(found.iter().map(|region| (region.start, region.end)));
                at = until;
            }
        }
        dirty
    }

    /// Begins anew if the process has executed another program.
    fn follow(&mut self) -> Result<(), LiveError> {
        for _ in 0..MAX_RESTARTS {
            if Identity::of(self.pid)? == self.watch.identity {
                return Ok(());
            }
            match watch(self.pid) {
                Ok((watch, stray)) => (self.watch, self.stray) = (watch, stray),
                // The process is in the middle of the next execve(2), which ends threads.
                Err(error) if error.is_end() && tree::lives(self.pid) => {}
                Err(error) => return Err(error),
            }
            self.unsettled.clear();
            self.told.clear();
            (self.copies, self.digests, self.rewritten, self.aio_pages) = Default::default();
            (self.anew, self.distrust) = (true, true);
        }
        Err(LiveError::Restless { pid: self.pid })
    }

    fn pass<E: From<LiveError>>(
        &mut self,
        look: Look,
        began: Instant,
        mut later: Option<&mut DeferredPages>,
        mut each: impl FnMut(Change<'_>) -> Result<(), E>,
    ) -> Result<Round, E> {
        let known = self.at_freeze.take();
        let text = match look {
            Look::Arm => self.watch.table.begin_round(self.pid)?,
            Look::Last => known.map_or_else(|| identity::read(self.pid, "maps"), Ok)?,
        };
        if look == Look::Last {
            self.watch.table.begin_last(&text)?;
        }
        let vmas = self.mappings(look, &text).map_err(LiveError::proc("maps", self.pid))?;
        self.rounds += 1;
        let round = Round { number: self.rounds, anew: self.anew, ..Round::default() };
        if std::mem::take(&mut self.anew) {
            each(Change::Anew)?;
            if let Some(later) = &mut later {
                later.forget();
            }
        }
        each(Change::Mappings(&vmas))?;
        let huge = huge_starts(&text);
        let is_huge = |vma: &Vma| huge.binary_search(&vma.start).is_ok();
        let reported = self.reported.filter(|_| !round.anew);
        self.reported = reported;
        let reported_changes = merged(std::mem::take(&mut self.reported_changes));
        let kind_of = |vma: &Vma| match kind(vma, is_huge(vma)) {
            Kind::Anonymous if reported == Some((vma.start, vma.end)) => Kind::Reported,
            kind => kind,
        };
        self.shared = vmas.iter().filter_map(|vma| SharedMapping::of(vma, is_huge(vma))).collect();
        self.complete.clear();
        let places = vmas.iter().map(|vma| Place::of(vma, kind_of(vma))).collect();
        let replaced = previous_mappings::replaced(&std::mem::replace(&mut self.told, places), &self.told);
        for &(start, end) in &replaced {
            each(Change::Replaced { addr: start, len: end - start })?;
        }
        if let Some(later) = &mut later {
            // The unsettled ranges come before the first mapping. Whether their pages may come late is unknown, so they
            // do not.
            later.applies = false;
        }
        self.heed_aio(look, &vmas);
        let fences = fences(&vmas, kind_of);
        // Hot pages are guesses. Those behind a thread's own data may be of `[vvar]`, which cannot be read.
        let dirty = merged(std::mem::take(&mut self.unsettled));
        let dirty: Vec<_> = dirty.into_iter().flat_map(|range| without(range, &fences)).collect();
        // A page that is left behind has not been sent.
        let parent = self.parent.take().filter(|_| look == Look::Arm && later.is_none());
        let mut pass = Pass {
            pid: self.pid,
            look,
            watch: &mut self.watch,
            unsettled: &mut self.unsettled,
            distrust: std::mem::take(&mut self.distrust),
            replaced,
            reported_changes,
            fences,
            copies: &mut self.copies,
            digests: &mut self.digests,
            aio_pages: self.has_aio.then_some(&mut self.aio_pages),
            later,
            parent,
            armed: Armed::default(),
            round,
            each,
        };
        for (start, end) in dirty {
            pass.unsettled_before(start, end)?;
        }
        // These ranges are finished first: changes that the mappings show come after them.
        pass.finish()?;
        for vma in &vmas {
            pass.mapping(vma, kind_of(vma))?;
        }
        pass.finish()?;
        let mut round = pass.round;
        if self.unsettled.len() > MAX_UNSETTLED {
            self.unsettled.clear();
            self.distrust = true;
        }
        round.took = began.elapsed();
        Ok(round)
    }

    /// Makes the pages dirty that asynchronous reads may have filled unseen.
    fn heed_aio(&mut self, look: Look, vmas: &[Vma]) {
        let has_aio = vmas.iter().any(|vma| matches!(vma.backing, Backing::Aio { .. }));
        // A new context may have been made while the last round armed its pages.
        self.distrust |= has_aio && !self.has_aio;
        self.has_aio = has_aio;
        if look == Look::Last {
            self.unsettled.extend(std::mem::take(&mut self.aio_pages));
        }
    }

    /// Reads the mappings with their flags. If the process runs, the flags may be those of a moment later.
    fn mappings(&self, look: Look, maps: &[u8]) -> io::Result<Vec<Vma>> {
        let mut vmas = match look {
            Look::Arm => mappings::read_passing(self.pid, maps).map(without_overlaps),
            Look::Last => mappings::read_knowing(proc::live_tid(self.pid), maps),
        }?;
        // The flag comes from this tracker. Memory with the program's own userfaultfd cannot be registered with another
        // one.
        vmas.iter_mut().for_each(|vma| vma.flags.remove(VmaFlags::USERFAULT));
        Ok(vmas)
    }

    /// Ends the tracking while the process runs on. Pages are disarmed bit by bit: if the kernel did it in one go, the
    /// process would have to wait (30 ms a GiB).
    pub fn stop(mut self) {
        self.sweep();
        if let Table::Armed { tracking, .. } = self.watch.table {
            disarm(self.pid, tracking);
        }
    }

    /// Closes the userfaultfd in children that have inherited it by chance.
    fn sweep(&mut self) {
        if let Table::Armed { tracking, .. } = &self.watch.table {
            self.stray = self.stray.take().and_then(|stray| stray.sweep(self.pid, tracking));
        }
    }
}

/// Whether this kernel can track written pages.
pub fn can_track() -> bool {
    userfaultfd::can_track() || PageTableSnapshot::is_possible()
}

/// Ends the tracking of a process that runs on ([`Tracker::stop`]).
pub fn disarm(pid: i32, tracking: Tracking) {
    let maps = proc::read(proc::live_tid(pid), "maps").unwrap_or_default();
    for vma in proc::maps::parse(&maps) {
        for start in (vma.start..vma.end).step_by(WINDOW as usize) {
            // Memory that is not registered needs nothing. Closing the descriptor disarms what is left.
            let _ = tracking.disarm(start, vma.end.min(start.saturating_add(WINDOW)));
        }
    }
}

fn watch(pid: i32) -> Result<(Watch, Option<InheritedFd>), LiveError> {
    // The identity is read first: if another program is executed meanwhile, the next round notices.
    let identity = Identity::of(pid)?;
    let (table, stray) = Table::follow(pid)?;
    Ok((Watch { table, reader: Reader::of(proc::live_tid(pid))?, identity }, stray))
}

/// Mappings that are not registered ([`Kind::Left`], [`Kind::Reported`]).
///
/// All memory between two of them is registered in one go, with the free address space, as the process changes its
/// mappings meanwhile. Registering a part of a mapping would split it in two, which mremap(2) refuses to move together.
fn fences(vmas: &[Vma], kind_of: impl Fn(&Vma) -> Kind) -> Vec<(u64, u64)> {
    let left = vmas.iter().filter(|vma| matches!(kind_of(vma), Kind::Left | Kind::Reported));
    left.map(|vma| (vma.start, vma.end)).collect()
}

/// Sorts ranges, and joins those that touch.
fn merged(mut ranges: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    ranges.sort_unstable();
    ranges.dedup_by(|next, before| {
        let touches = next.0 <= before.1;
        if touches {
            before.1 = before.1.max(next.1);
        }
        touches
    });
    ranges
}

/// Removes overlaps from a list of mappings. If a process changes its mappings while the list is read, the list may
/// show two states. One of them is reported, and the next round finds the rest.
fn without_overlaps(vmas: Vec<Vma>) -> Vec<Vma> {
    let mut end = 0;
    let rest = |vma: Vma| {
        let start = vma.start.max(end);
        end = end.max(vma.end);
        (start < vma.end).then(|| if start == vma.start { vma.clone() } else { piece(&vma, start, vma.end) })
    };
    vmas.into_iter().filter_map(rest).collect()
}

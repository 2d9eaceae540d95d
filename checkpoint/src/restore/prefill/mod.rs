//! The target's side of pre-copy: places memory in a task before the state of its process comes.
//!
//! The source runs, and reports its memory round by round ([`crate::live`]). A task that is to become the process
//! holds a copy of it, beside the task's own memory: it is a program that waits for its descriptors, or a parked
//! deputy. Injected calls make the mappings while the task stands in its stub ([`Prefill::fit`]). Several threads
//! write pages from outside, whether the task runs or not ([`place`]). When the state has come,
//! [`super::Rebuild::begin_prefilled`] makes the rest.
//!
//! Pages without a place are kept aside: those where the task has memory of its own, and those of files that could
//! not be opened. So are read-only pages that the kernel lets only the tracer write.
//!
//! `UFFDIO_COPY` makes fresh pages with their contents, as a write to a missing page would clear it first. Memory with
//! advice for transparent huge pages is written instead, so that the target has huge pages too.
//!
//! Tasks with one thread are filled on the CPU of their tracer (`checkpoint/src/tracee/tasks/same_cpu.rs`).

mod inherited_memory;
mod told_mappings;
mod writer;

pub use inherited_memory::{InheritedMemory, WORTH_A_FORK, keep_common};

use super::memory::mappings::{self, Contents};
use super::memory::pkeys::{self, Keys};
use super::memory::{cow, layout, vdso};
use super::{FileSource, RebuildOptions, RestoreError};
use crate::image::inherited::{Kept, outside};
use crate::image::{Backing, MmImage, ProcessImage, Vma};
use crate::live::mapping_kind::{Kind, kind};
use crate::ranges::{Ranges, without};
use crate::tracee::{Call, Tracee};
use linux::mapping::PAGE;
use linux::pagemap_scan::{IS_FILE, Part, Scanner};
use linux::userfaultfd::Tracking;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use told_mappings::{
    Mapped, end_of, has, is_plain, is_same_memory, kept_of, map, of_file, protecting, told, unmap,
    wants_huge_pages,
};
use writer::{Before, Piece, Refused, Writer, write_parts};

/// A transparent huge page (x86-64).
const HUGE_PAGE: u64 = 2 << 20;
/// Most pages that may be kept aside. A waiting program covers far less, and so do the relocated tables of large programs.
const MAX_ASIDE: usize = (256 << 20) / PAGE as usize;

/// Memory of a process that has been placed in a task ahead.
#[derive(Debug, Default)]
pub struct Prefill {
    /// The process' mappings that the task has, in rising order.
    vmas: Vec<Vma>,
    /// The mappings that the process has, of the kinds that are made ahead.
    wanted: Vec<Vma>,
    /// The task has all wanted mappings.
    fits: bool,
    /// Pages that are there, and are to be dropped when the task stands in its stub again.
    stale: Ranges,
    /// Pages that were dropped, and not placed since. Each round tells again which pages of files are not the process' own.
    dropped: Ranges,
    /// Memory that the task has from its parent's, and of which nothing was told yet.
    inherited: Ranges,
    aside: BTreeMap<u64, Box<[u8]>>,
    /// The last round, taken at the frozen process, has been placed.
    whole: bool,
    /// Memory in which pages are made with their contents.
    registered: Ranges,
    /// The part of the registered memory that has no pages yet.
    fresh: Ranges,
    /// Memory that wants huge pages, and in which nothing was placed yet.
    untouched: Ranges,
    /// Huge pages in which something was placed twice.
    hot: Ranges,
    writer: Option<Arc<Writer>>,
    /// Pages are armed as they are made ([`Prefill::tracking`]).
    arms: bool,
    /// Calls that undo the marks of mappings that were there before.
    marks: Vec<Call>,
    /// The process' vDSO and its data, as of the last change of its other mappings.
    special: Vec<Vma>,
    /// The task was found to have no protection keys.
    is_keyless: bool,
}

/// Memory of a process that several threads place.
pub type Shared = Arc<Mutex<Prefill>>;

/// Places contents. Several threads may do so at a time, each with other pages, while no thread calls [`Prefill::fit`].
pub fn place(shared: &Shared, addr: u64, bytes: &[u8]) -> Result<(), RestoreError> {
    let (writer, parts) = shared.lock().prepare(addr, bytes)?;
    let refused = write_parts(&writer, addr, bytes, &parts)?;
    if refused.is_empty() { Ok(()) } else { shared.lock().keep_refused(addr, bytes, refused) }
}

/// Reads whole pages that were placed.
pub fn read(shared: &Shared, addr: u64, buffer: &mut [u8]) -> Result<(), RestoreError> {
    let (writer, aside) = shared.lock().look_up(addr, buffer)?;
    if aside == 0 {
        return writer.read(addr, buffer);
    }
    for (at, page) in (addr..).step_by(PAGE as usize).zip(buffer.as_chunks_mut::<{ PAGE as usize }>().0) {
        let kept = shared.lock().aside.get(&at).map(|kept| page.copy_from_slice(kept));
        if kept.is_none() {
            writer.read(at, page)?;
        }
    }
    Ok(())
}

impl Prefill {
    /// A prefill without any memory. Pages are armed as they are placed, if the kernel can do that.
    pub fn arming() -> Prefill {
        Prefill { arms: true, ..Prefill::default() }
    }

    /// Memory that is in a task already: the mappings of `mm` that [`worth_keeping`] selects. `arms`: as in
    /// [`Prefill::arming`].
    pub fn of_kept(mm: &MmImage, arms: bool) -> Prefill {
        let vmas = worth_keeping(&mm.vmas).cloned().collect();
        let marks =
            mappings::forget_marks(mm, |vma| worth_keeping(std::slice::from_ref(vma)).next().is_some());
        Prefill { vmas, marks, arms, ..Prefill::default() }
    }

    /// Makes the private mappings of files of a frozen process, and places no page: these all come with its state. The task
    /// stands in its stub.
    pub fn of_files(
        tracee: &mut Tracee,
        mut vmas: Vec<Vma>,
        files: &mut dyn FileSource,
    ) -> Result<Prefill, RestoreError> {
        vmas.retain(|vma| layout::is_special(vma) || matches!(vma.backing, Backing::File(_)) && !vma.shared);
        let mut prefill = Prefill { whole: true, ..Prefill::default() };
        prefill.fit_mappings(tracee, &vmas, files).map(|()| prefill)
    }

    /// Makes memory that was there before ready to be used again.
    fn begin_kept(&mut self, tracee: &mut Tracee) -> Result<(), RestoreError> {
        let marks = std::mem::take(&mut self.marks);
        if !marks.is_empty() {
            tracee.must_all(0, &marks)?;
        }
        self.arm(is_plain);
        Ok(())
    }

    /// Arms the mappings that `such` selects, with all their pages. Where that is not possible, all pages count as
    /// written.
    fn arm(&mut self, such: fn(&Vma) -> bool) {
        let filling = self.writer.as_ref().and_then(|writer| Some((writer.pid, writer.filling.as_ref()?)));
        let Some((pid, filling)) = filling.filter(|_| self.arms) else { return };
        let Ok(mut scanner) = Scanner::open(pid) else { return };
        for vma in self.vmas.iter().filter(|vma| such(vma)) {
            if filling.register(vma.start, vma.end).is_err() {
                continue;
            }
            self.registered.add(vma.start, vma.end);
            let hot: Vec<(u64, u64)> = self.hot.parts(vma.start, vma.end).collect();
            for (mut at, end) in without((vma.start, vma.end), &hot) {
                while let Ok((_, until)) = scanner.arm_all(Part { start: at, end, own: false })
                    && until < end
                {
                    at = until;
                }
            }
        }
    }

    /// Tracks what the process writes from here on ([`crate::live::Tracker::resume`]). `None`: pages were not armed.
    /// The call comes before the rest of the process is made.
    pub fn tracking(&self) -> Option<Tracking> {
        self.writer.as_ref()?.filling.as_ref()?.tracking()
    }

    /// Notes that a round has been placed. `last`: the round was taken at the frozen process. Without that round, none
    /// of the memory is used.
    pub fn end_of_round(&mut self, last: bool) {
        self.whole = last;
        if last {
            // A write to an armed huge page splits it. So huge pages are armed neither earlier, nor where the process
            // writes all the time.
            self.arm(wants_huge_pages);
        }
    }

    /// Whether the last round has been placed, so that this memory comes in no other way.
    pub fn is_whole(&self) -> bool {
        self.whole
    }

    /// Unmaps all that was placed: the process runs another program, and nothing of it counts any more. The task stands
    /// in its stub.
    pub fn forget(&mut self, tracee: &mut Tracee) -> Result<(), RestoreError> {
        if !self.vmas.is_empty() {
            unmap(tracee, &self.vmas)?;
        }
        *self = Prefill { writer: self.writer.take(), arms: self.arms, ..Prefill::default() };
        Ok(())
    }

    /// Makes a range the task's own memory, which [`Prefill::forget`] leaves.
    pub fn leave_to_task(&mut self, range: (u64, u64)) {
        self.vmas = outside(&self.vmas, &[range]);
    }

    /// The process' mappings that the task has, in rising order.
    pub fn vmas(&self) -> &[Vma] {
        &self.vmas
    }

    /// The mappings that the process has, of the kinds that are made ahead, in rising order.
    pub fn wanted(&self) -> &[Vma] {
        &self.wanted
    }

    /// Unmaps all of the task's own memory but the stub: the task never goes back to its program. It stands in its
    /// stub. That makes room for the vDSO.
    pub fn unmap_own(&self, tracee: &mut Tracee) -> Result<(), RestoreError> {
        super::tasks::threads::unregister_rseq(tracee)?;
        let here =
            layout::empty_but(tracee, &self.vmas.iter().map(|vma| (vma.start, vma.end)).collect::<Vec<_>>())?;
        vdso::place_ahead(tracee, &here, &self.special)
    }

    /// Whether the task has ended meanwhile.
    pub fn has_ended(&self) -> bool {
        self.writer.as_ref().is_some_and(|writer| writer.has_ended())
    }

    /// Whether [`Prefill::fit`] has nothing to do for these mappings, so that the task need not stand in its stub.
    pub fn fits(&self, vmas: &[Vma]) -> bool {
        self.fits && self.stale.is_empty() && told(vmas).eq(self.wanted.iter().map(Cow::Borrowed))
    }

    /// Gives the task the mappings that the process has in this round. The task stands in its stub.
    pub fn fit(
        &mut self,
        tracee: &mut Tracee,
        vmas: &[Vma],
        files: &mut dyn FileSource,
    ) -> Result<(), RestoreError> {
        if self.writer.is_none() {
            self.writer = Some(Arc::new(Writer::of(tracee, self.arms)?));
            self.begin_kept(tracee)?;
            self.is_keyless = pkeys::has_none(tracee)?;
        }
        self.fit_mappings(tracee, vmas, files)
    }

    fn fit_mappings(
        &mut self,
        tracee: &mut Tracee,
        vmas: &[Vma],
        files: &mut dyn FileSource,
    ) -> Result<(), RestoreError> {
        let wanted: Vec<Vma> = told(vmas).map(Cow::into_owned).collect();
        self.drop_stale(tracee)?;
        if self.fits && wanted == self.wanted {
            return Ok(());
        }
        self.wanted = wanted;
        self.special = vmas.iter().filter(|vma| layout::is_special(vma)).cloned().collect();
        let taken = self.taken(tracee)?;
        let free = outside(&self.wanted, &taken);
        let kept = kept_of(&self.vmas, &free);
        let covered: Vec<(u64, u64)> = kept.iter().map(|part| (part.start, part.end)).collect();
        self.save_unlike(&kept)?;
        let others = outside(&self.vmas, &covered);
        unmap(tracee, &others)?;
        others.iter().for_each(|vma| self.forget_registered(vma.start, vma.end));
        let protect = |part: &Kept| part.prot.map(|(prot, _)| protecting(part.start, part.end, prot));
        tracee.must_all(0, &kept.iter().filter_map(protect).collect::<Vec<Call>>())?;
        let Mapped { made, lost } = map(tracee, outside(&free, &covered), files)?;
        self.vmas = outside(&free, &lost);
        self.fits = lost.is_empty();
        made.iter().for_each(|vma| self.register(vma));
        self.place_saved(&made)
    }

    /// Registers a new mapping, so that its pages are made with their contents.
    fn register(&mut self, vma: &Vma) {
        if wants_huge_pages(vma) {
            self.untouched.add(vma.start, vma.end);
        }
        let filling = self.writer.as_ref().and_then(|writer| writer.filling.as_ref());
        if is_plain(vma) && filling.is_some_and(|filling| filling.register(vma.start, vma.end).is_ok()) {
            self.registered.add(vma.start, vma.end);
            self.fresh.add(vma.start, vma.end);
        }
    }

    /// Forgets what is registered in a range that is unmapped.
    fn forget_registered(&mut self, start: u64, end: u64) {
        self.registered.remove(start, end);
        self.fresh.remove(start, end);
        self.untouched.remove(start, end);
    }

    /// Memory of the task's own, and the kernel's mappings in it: starts and ends, in rising order.
    fn taken(&self, tracee: &Tracee) -> Result<Vec<(u64, u64)>, RestoreError> {
        let all = tracee.all_ranges()?;
        let ours: Vec<(u64, u64)> = self.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
        let of = |range: (u64, u64)| without(range, &ours);
        Ok(all.into_iter().flat_map(of).collect())
    }

    /// Keeps aside the contents of mappings that have to be made anew with other flags.
    fn save_unlike(&mut self, kept: &[Kept]) -> Result<(), RestoreError> {
        let covered: Vec<(u64, u64)> = kept.iter().map(|part| (part.start, part.end)).collect();
        let mut lost: Vec<(u64, u64)> = Vec::new();
        for vma in outside(&self.vmas, &covered) {
            let alike = self.wanted.iter().filter(|other| is_same_memory(&vma, other));
            let common = alike.map(|other| (vma.start.max(other.start), vma.end.min(other.end)));
            lost.extend(common.filter(|(start, end)| start < end));
        }
        let Some(writer) = &self.writer else { return Ok(()) };
        if lost.is_empty() {
            return Ok(());
        }
        let mut scanner = Scanner::open(writer.pid).map_err(RestoreError::pagemap)?;
        for (start, end) in lost {
            let found = scanner.occupied(start, end, true).map_err(RestoreError::pagemap)?;
            for region in found.iter().filter(|region| region.categories & IS_FILE == 0) {
                for at in (region.start..region.end).step_by(PAGE as usize) {
                    let mut page = vec![0; PAGE as usize].into_boxed_slice();
                    let read = writer.mem.read_exact_at(&mut page, at);
                    read.map_err(|source| RestoreError::file("reading memory", source))?;
                    self.aside.entry(at).or_insert(page);
                }
            }
        }
        Ok(())
    }

    /// Places the pages kept aside that have a mapping by now. Forgets pages that belong to no mapping of the process.
    fn place_saved(&mut self, made: &[Vma]) -> Result<(), RestoreError> {
        let aside = std::mem::take(&mut self.aside);
        for (at, page) in aside {
            if has(made, at) {
                self.data(at, &page)?;
            } else if has(&self.wanted, at) {
                self.aside.insert(at, page);
            }
        }
        Ok(())
    }

    /// Places contents.
    pub fn data(&mut self, addr: u64, bytes: &[u8]) -> Result<(), RestoreError> {
        let (writer, parts) = self.prepare(addr, bytes)?;
        let refused = write_parts(&writer, addr, bytes, &parts)?;
        self.keep_refused(addr, bytes, refused)
    }

    fn keep_refused(&mut self, addr: u64, bytes: &[u8], refused: Refused) -> Result<(), RestoreError> {
        let mut each = refused.into_iter();
        each.try_for_each(|(from, to)| {
            self.put_aside(from, &bytes[(from - addr) as usize..(to - addr) as usize])
        })
    }

    /// The writer that reads pages that were placed, and how many of them are kept aside.
    fn look_up(&self, addr: u64, buffer: &[u8]) -> Result<(Arc<Writer>, usize), RestoreError> {
        let end = end_of(addr, buffer.len() as u64)?;
        let missing = || RestoreError::Unfit(format!("no page was placed at {addr:#x}"));
        let aside = self.aside.range(addr..end).count();
        let there: u64 = self.mapped(addr, end).iter().map(|(from, to)| to - from).sum();
        // A read of a page that does not exist would wait for it.
        let lacks = |ranges: &Ranges| ranges.parts(addr, end).next().is_some();
        if there + aside as u64 * PAGE < end - addr || lacks(&self.fresh) || lacks(&self.stale) {
            return Err(missing());
        }
        Ok((Arc::clone(self.writer.as_ref().ok_or_else(missing)?), aside))
    }

    /// Keeps aside pages that have no place. Gives the parts that have one, for the caller to write.
    fn prepare(&mut self, addr: u64, bytes: &[u8]) -> Result<(Arc<Writer>, Vec<Piece>), RestoreError> {
        let end = end_of(addr, bytes.len() as u64)?;
        let too_early = || RestoreError::Unfit("pages before any mapping".into());
        let writer = Arc::clone(self.writer.as_ref().ok_or_else(too_early)?);
        let part = |from: u64, to: u64| &bytes[(from - addr) as usize..(to - addr) as usize];
        let (mut at, mut parts) = (addr, Vec::new());
        for (from, to) in self.mapped(addr, end) {
            self.put_aside(at, part(at, from))?;
            self.forget_aside(from, to);
            let fresh = self.fresh.remove(from, to);
            for (start, end) in without((from, to), &fresh) {
                let is_own = self.inherited.remove(start, end).is_empty();
                parts.push(Piece {
                    start,
                    end,
                    before: if is_own { Before::Own } else { Before::Inherited },
                });
            }
            parts.extend(fresh.into_iter().map(|(start, end)| Piece { start, end, before: Before::Nothing }));
            if self.wants_huge_pages(from) && self.untouched.remove(from, to) != [(from, to)] {
                self.hot.add(from / HUGE_PAGE * HUGE_PAGE, to.next_multiple_of(HUGE_PAGE));
            }
            at = to;
        }
        self.put_aside(at, part(at, end))?;
        self.stale.remove(addr, end);
        self.dropped.remove(addr, end);
        Ok((writer, parts))
    }

    /// Makes a range zero.
    pub fn zero(&mut self, addr: u64, len: u64) -> Result<(), RestoreError> {
        let end = end_of(addr, len)?;
        let files: Vec<(u64, u64)> = self.vmas.iter().filter_map(|vma| of_file(vma, addr, end)).collect();
        self.gone(addr, len)?;
        let zeros = [0; 64 << 10];
        for (from, to) in files {
            // Zeros are written to a private copy of a file's page.
            for at in (from..to).step_by(zeros.len()) {
                self.data(at, &zeros[..(to - at).min(zeros.len() as u64) as usize])?;
            }
        }
        Ok(())
    }

    /// Notes pages that the process does not have any more, or that are those of the file behind them.
    pub fn gone(&mut self, addr: u64, len: u64) -> Result<(), RestoreError> {
        let end = end_of(addr, len)?;
        for (from, to) in self.mapped(addr, end) {
            // Each drop is a call in the task, which may have to be frozen for it.
            let empty: Ranges = self.fresh.parts(from, to).chain(self.dropped.parts(from, to)).collect();
            let there = without((from, to), &empty.iter().collect::<Vec<_>>());
            there.into_iter().for_each(|(start, end)| self.stale.add(start, end));
        }
        self.forget_aside(addr, end);
        Ok(())
    }

    fn forget_aside(&mut self, start: u64, end: u64) {
        let aside: Vec<u64> = self.aside.range(start..end).map(|(&at, _)| at).collect();
        aside.iter().for_each(|at| drop(self.aside.remove(at)));
    }

    fn wants_huge_pages(&self, at: u64) -> bool {
        let first = self.vmas.partition_point(|vma| vma.end <= at);
        self.vmas.get(first).is_some_and(wants_huge_pages)
    }

    /// The parts of a range that are mapped, in rising order.
    fn mapped(&self, addr: u64, end: u64) -> Vec<(u64, u64)> {
        let first = self.vmas.partition_point(|vma| vma.end <= addr);
        let inside = self.vmas[first..].iter().take_while(|vma| vma.start < end);
        inside.map(|vma| (vma.start.max(addr), vma.end.min(end))).collect()
    }

    fn put_aside(&mut self, addr: u64, bytes: &[u8]) -> Result<(), RestoreError> {
        for (at, page) in (addr..).step_by(PAGE as usize).zip(bytes.as_chunks::<{ PAGE as usize }>().0) {
            self.aside.insert(at, page[..].into());
        }
        match self.aside.len() <= MAX_ASIDE {
            true => Ok(()),
            false => Err(RestoreError::Unfit("too much memory that cannot be placed ahead".into())),
        }
    }

    /// Drops pages that the process does not have any more. The task stands in its stub.
    pub fn drop_stale(&mut self, tracee: &mut Tracee) -> Result<(), RestoreError> {
        let stale: Vec<(u64, u64)> = std::mem::take(&mut self.stale).into_iter().collect();
        if stale.is_empty() {
            return Ok(());
        }
        for &(start, end) in &stale {
            self.dropped.add(start, end);
            self.registered.parts(start, end).for_each(|(from, to)| self.fresh.add(from, to));
        }
        mappings::drop_pages(tracee, stale)
    }

    /// Lets children of the task inherit the placed memory, or keeps it from them.
    pub fn set_inherited(&self, tracee: &mut Tracee, inherited: bool) -> Result<(), RestoreError> {
        let advice = if inherited { libc::MADV_DOFORK } else { libc::MADV_DONTFORK };
        let advise = |vma: &Vma| mappings::advise(vma, advice);
        tracee.must_all(0, &self.vmas.iter().map(advise).collect::<Vec<Call>>())?;
        Ok(())
    }

    /// Ends the tracking of later writes, which need not be known after all. The kernel takes long to forget the marks
    /// of all pages.
    pub fn disarm(&mut self) {
        if std::mem::take(&mut self.arms) {
            self.end_filling();
        }
    }

    /// Lets pages come about as in any memory from here on.
    fn end_filling(&mut self) {
        self.fresh = Ranges::default();
        let registered = std::mem::take(&mut self.registered);
        let Some(writer) = self.writer.take() else { return };
        let writer = match Arc::try_unwrap(writer) {
            Ok(Writer { pid, mem, .. }) => Writer { pid, mem, filling: None },
            // Another thread still places pages, and may do so for a while. Meanwhile the kernel must be able to make
            // pages for the process.
            Err(shared) => {
                let filling = shared.filling.iter();
                filling.for_each(|filling| {
                    registered.iter().for_each(|(start, end)| filling.release(start, end))
                });
                let Ok(mem) = shared.mem.try_clone() else { return };
                Writer { pid: shared.pid, mem, filling: None }
            }
        };
        self.writer = Some(Arc::new(writer));
    }

    /// Makes the process' mappings around the memory that is placed already. The task's own memory is unmapped.
    pub(super) fn complete(
        mut self,
        tracee: &mut Tracee,
        image: &ProcessImage,
        files: &mut dyn FileSource,
        options: RebuildOptions,
    ) -> Result<Contents, RestoreError> {
        let mm = &image.mm;
        if !self.whole {
            self.forget(tracee)?;
        }
        self.end_inheritance();
        self.drop_stale(tracee)?;
        self.end_filling();
        self.wanted.clone_from(&mm.vmas);
        let mut kept = kept_of(&self.vmas, &mm.vmas);
        self.save_unlike(&kept)?;
        let special = cow::unmap_others(tracee, &kept)?;
        vdso::place(tracee, &special, image, options)?;
        let keys = Keys::arrange(tracee, mm, self.is_keyless)?;
        // Mappings that were made ahead have no protection keys yet.
        for part in &mut kept {
            let vma = &mm.vmas[mm.vmas.partition_point(|vma| vma.end <= part.start)];
            if vma.pkey != 0 || keys.come_later(vma) {
                part.prot = Some((vma.prot, vma.pkey));
            }
        }
        let contents = cow::map_around(tracee, mm, &kept, files, keys)?;
        // The last round has seen the source's stub, which is not the process' memory. Neither is memory that stood in
        // for the kernel's own mappings at the source.
        let own: Vec<Vma> = mm.vmas.iter().filter(|vma| !layout::is_special(vma)).cloned().collect();
        for (&at, page) in self.aside.iter().filter(|&(&at, _)| has(&own, at)) {
            contents.data(tracee, at, page)?;
        }
        Ok(contents)
    }
}

/// Mappings in which pages that were written elsewhere can be told from the others. Of other mappings, all pages are
/// sent again.
pub fn worth_keeping(vmas: &[Vma]) -> impl Iterator<Item = &Vma> {
    vmas.iter().filter(|vma| kind(vma, vma.is_huge()) == Kind::Anonymous)
}

/// Unmaps everything but the retained memory that [`worth_keeping`] selects. `mm`: the mappings that the task has had.
/// Files are mapped ahead anew, as for a new process. The task stands in its stub.
pub fn unmap_others(tracee: &mut Tracee, mm: &MmImage) -> Result<(), RestoreError> {
    let kept: Vec<Vma> = worth_keeping(&mm.vmas).cloned().collect();
    cow::unmap_others(tracee, &kept_of(&kept, &kept)).map(drop)
}

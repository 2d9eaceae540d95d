//! Memory that a child gets by fork from the task of its parent, in which it was placed ahead.
//!
//! A child that runs its parent's program has most of its pages in common with it. Their page tables are copied in a small part
//! of the time that the pages would take, and they stay in common. The fork is made in the freeze ([`InheritedMemory`]), or before the
//! child's first round ([`Prefill::for_fork`]).

use super::told_mappings::{is_plain, is_private, kept_of, memory_of, told, unmap, wants_huge_pages};
use super::{PAGE, Prefill, Shared};
use crate::dump::parents::{Frames, PageOwner};
use crate::image::inherited::{outside, piece};
use crate::image::{MmImage, ProcessImage, Vma};
use crate::ranges::{Ranges, without};
use crate::restore::RestoreError;
use crate::tracee::Tracee;
use linux::proc::status::Status;
use std::borrow::Cow;

/// Least memory in common for which the task of a child is replaced by a fork ([`crate::deputy::refork`]), bytes.
pub const WORTH_A_FORK: u64 = 16 << 20;

/// Mappings of a parent's task. Each page that exists in them is that of the frozen parent.
#[derive(Debug, Clone)]
pub struct InheritedMemory(pub(crate) MmImage);

impl InheritedMemory {
    /// Whether a process is a child of another one, and still runs the program that it was forked from.
    pub fn is_for(child: &ProcessImage, parent: &ProcessImage) -> bool {
        child.ppid == parent.pid && child.mm.auxv == parent.mm.auxv && child.mm.exe == parent.mm.exe
    }
}

impl Prefill {
    /// Makes the task ready for a child that keeps its memory. `None`: the last round has not come. The task stands in its stub.
    pub fn inherited_memory(&mut self, tracee: &mut Tracee) -> Result<Option<InheritedMemory>, RestoreError> {
        if !self.whole {
            return Ok(None);
        }
        self.drop_stale(tracee)?;
        // The task may have an older version of a page that is kept aside.
        let aside: Vec<(u64, u64)> = self.aside.keys().map(|&at| (at, at + PAGE)).collect();
        Ok(Some(InheritedMemory(memory_of(&outside(&self.private(), &aside)))))
    }

    /// The task's mappings of the kind that any child can keep.
    fn private(&self) -> Vec<Vma> {
        self.vmas.iter().filter(|vma| is_private(vma) && vma.pkey == 0).cloned().collect()
    }

    /// The parts of the task's mappings that a child with these mappings can keep.
    fn inheritable(&self, vmas: &[Vma]) -> Vec<Vma> {
        let own = self.private();
        let wanted: Vec<Vma> = told(vmas).map(Cow::into_owned).collect();
        let around = |at: u64| &own[own.partition_point(|vma| vma.end <= at)];
        kept_of(&own, &wanted).iter().map(|part| piece(around(part.start), part.start, part.end)).collect()
    }

    /// Whether a child with these mappings may have much of this memory too.
    pub fn is_worth_a_fork(&self, vmas: &[Vma]) -> bool {
        let status = self.writer.as_ref().and_then(|writer| Status::read(writer.pid).ok());
        let placed = status.and_then(|status| status.decimal("RssAnon")).unwrap_or(0) << 10;
        placed >= WORTH_A_FORK
            && self.inheritable(vmas).iter().map(|vma| vma.end - vma.start).sum::<u64>() >= WORTH_A_FORK
    }

    /// The memory of a new fork of the task, for a child with these mappings. The fork stands in its stub. Nothing is assumed of its
    /// pages: the child's first round confirms or replaces them, and the rest is dropped ([`Prefill::end_inheritance`]).
    pub fn for_fork(&self, fork: &mut Tracee, vmas: &[Vma]) -> Result<Prefill, RestoreError> {
        let vmas = self.inheritable(vmas);
        let range = |vma: &Vma| (vma.start, vma.end);
        let kept: Vec<(u64, u64)> = vmas.iter().map(range).collect();
        unmap(fork, &outside(&self.vmas, &kept))?;
        let untouched = vmas.iter().filter(|vma| wants_huge_pages(vma)).map(range).collect();
        Ok(Prefill {
            vmas,
            inherited: kept.into_iter().collect(),
            untouched,
            arms: self.arms,
            ..Prefill::default()
        })
    }

    /// Gives up the inherited pages that the first round has not named. All pages of that round have been placed.
    pub fn end_inheritance(&mut self) {
        if !self.inherited.is_empty() {
            std::mem::take(&mut self.inherited)
                .into_iter()
                .for_each(|(start, end)| self.stale.add(start, end));
            // The writes over inherited pages were not the process' own.
            self.arm(is_plain);
        }
    }

    fn task(&self) -> Option<i32> {
        self.writer.as_ref().map(|writer| writer.pid)
    }
}

/// Keeps the inherited pages of a range in which a child is like its parent. Returns the parts that are still to be placed.
pub fn keep_common(child: &Shared, parent: &Shared, start: u64, end: u64) -> Vec<(u64, u64)> {
    let common: Vec<(u64, u64)> = same_frames(child, parent, start, end).into_iter().flatten().collect();
    let mut child = child.lock();
    let kept: Vec<(u64, u64)> =
        common.into_iter().flat_map(|(from, to)| child.inherited.remove(from, to)).collect();
    kept.iter().for_each(|&(from, to)| drop(child.stale.remove(from, to)));
    without((start, end), &kept)
}

/// The pages of a range that are one for both tasks, and have the contents that were told for the parent.
fn same_frames(child: &Shared, parent: &Shared, start: u64, end: u64) -> Option<Ranges> {
    let pid =
        Some(child.lock()).filter(|child| child.inherited.parts(start, end).next().is_some())?.task()?;
    let above = parent.lock().task()?;
    let parts = Frames::of_fork(pid, above).ok()?.split(start, end).ok()?;
    let mut same: Ranges =
        parts.iter().filter(|part| part.2 == PageOwner::Parents).map(|part| (part.0, part.1)).collect();
    let parent = parent.lock();
    let aside = parent.aside.range(start..end).map(|(&at, _)| (at, at + PAGE));
    parent.stale.parts(start, end).chain(aside).for_each(|(from, to)| drop(same.remove(from, to)));
    Some(same)
}

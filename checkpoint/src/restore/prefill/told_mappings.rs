//! Tells which mappings of a process are made ahead, and makes them in a task.

use super::super::{FileSource, RestoreError};
use super::PAGE;
use crate::image::inherited::{Kept, kept};
use crate::image::{Backing, MmImage, Vma, VmaFlags};
use crate::live::mapping_kind::{Kind, kind};
use crate::restore::memory::mappings;
use crate::restore::memory::pkeys::Keys;
use crate::tracee::{Call, Tracee, TraceeError};
use linux::process_vm;
use std::borrow::Cow;

/// Mappings of the kinds that are made ahead, as they are made. Placed pages are read again, by threads that are not the
/// tracer. Where those need `PROT_READ` for that, a mapping gets its own protection only in the end.
pub(super) fn told(vmas: &[Vma]) -> impl Iterator<Item = Cow<'_, Vma>> {
    const READ: u32 = libc::PROT_READ as u32;
    vmas.iter().filter_map(|vma| match kind(vma, vma.is_huge()) {
        Kind::Anonymous | Kind::Own if vma.prot & READ == 0 && process_vm::only_tracers_force() => {
            Some(Cow::Owned(Vma { prot: vma.prot | READ, ..vma.clone() }))
        }
        Kind::Anonymous | Kind::Own => Some(Cow::Borrowed(vma)),
        _ => is_read_only_file(vma).then_some(Cow::Borrowed(vma)),
    })
}

/// Memory whose pages can be made with their contents.
pub(super) fn is_plain(vma: &Vma) -> bool {
    is_private(vma) && !vma.flags.contains(VmaFlags::HUGEPAGE)
}

/// Whether a mapping is to get huge pages, as the process has asked for them (madvise(2)). The kernel makes a huge page
/// when something is written where no page is. Pages that are made with their contents are always small
/// (`mfill_atomic`, mm/userfaultfd.c).
pub(super) fn wants_huge_pages(vma: &Vma) -> bool {
    is_private(vma) && vma.flags.contains(VmaFlags::HUGEPAGE)
}

pub(super) fn is_private(vma: &Vma) -> bool {
    let special = VmaFlags::DROPPABLE | VmaFlags::GROWSDOWN;
    vma.backing == Backing::Anon && !vma.shared && !vma.is_huge() && !vma.flags.intersects(special)
}

pub(super) fn end_of(addr: u64, len: u64) -> Result<u64, RestoreError> {
    let whole = addr.is_multiple_of(PAGE) && len.is_multiple_of(PAGE);
    let end = addr.checked_add(len).filter(|_| whole);
    end.ok_or_else(|| RestoreError::Unfit("memory that is not of whole pages".into()))
}

/// Whether an address is in one of the mappings, which are in rising order.
pub(super) fn has(vmas: &[Vma], at: u64) -> bool {
    let next = vmas.partition_point(|vma| vma.end <= at);
    vmas.get(next).is_some_and(|vma| vma.start <= at)
}

/// The part of a range that is in a file mapping.
pub(super) fn of_file(vma: &Vma, addr: u64, end: u64) -> Option<(u64, u64)> {
    let (from, to) = (vma.start.max(addr), vma.end.min(end));
    (from < to && matches!(vma.backing, Backing::File(_))).then_some((from, to))
}

/// Whether a mapping is a shared one of a file, through which the process does not write. It can be made ahead, as none
/// of its pages are sent.
pub(super) fn is_read_only_file(vma: &Vma) -> bool {
    kind(vma, false) == Kind::Left
        && matches!(&vma.backing, Backing::File(file) if vma.shared && !file.may_write && !file.deleted)
}

/// The parts of the present mappings that can be kept, in rising order.
pub(super) fn kept_of(there: &[Vma], wanted: &[Vma]) -> Vec<Kept> {
    let mut all = kept(&memory_of(there), &memory_of(wanted));
    let same = |mine: &&Vma| is_read_only_file(mine) && there.contains(mine);
    let whole = |mine: &Vma| Kept { start: mine.start, end: mine.end, prot: None };
    all.extend(wanted.iter().filter(same).map(whole));
    all.sort_unstable_by_key(|part| part.start);
    all
}

/// Whether both are private memory of the same kind, whatever their flags.
pub(super) fn is_same_memory(one: &Vma, other: &Vma) -> bool {
    let both = matches!(
        (&one.backing, &other.backing),
        (Backing::Anon, Backing::Anon) | (Backing::File(_), Backing::File(_))
    );
    both && !one.shared && !other.shared
}

pub(super) fn memory_of(vmas: &[Vma]) -> MmImage {
    MmImage { vmas: vmas.to_vec(), ..MmImage::default() }
}

pub(super) fn protecting(start: u64, end: u64, prot: u32) -> Call {
    Call::must("protecting", libc::SYS_mprotect, [start, end - start, prot.into(), 0, 0, 0])
}

/// Result of [`map`].
pub(super) struct Mapped {
    pub made: Vec<Vma>,
    /// Ranges of files that could not be opened. Such files may have gone meanwhile.
    pub lost: Vec<(u64, u64)>,
}

/// Makes the missing mappings: all at once, or one by one if that fails.
pub(super) fn map(
    tracee: &mut Tracee,
    missing: Vec<Vma>,
    files: &mut dyn FileSource,
) -> Result<Mapped, RestoreError> {
    let made = |vmas: &[Vma], tracee: &mut Tracee, files: &mut dyn FileSource| {
        mappings::map_all(tracee, vmas, &memory_of(vmas), files, Keys::default()).map(drop)
    };
    match made(&missing, tracee, files) {
        Ok(()) => return Ok(Mapped { made: missing, lost: Vec::new() }),
        Err(RestoreError::Tracee(error @ TraceeError::Died { .. })) => return Err(error.into()),
        Err(error) => tracing::debug!(%error, "mappings are made one by one"),
    }
    let mut mapped = Mapped { made: Vec::new(), lost: Vec::new() };
    for vma in missing {
        match made(std::slice::from_ref(&vma), tracee, files) {
            Ok(()) => mapped.made.push(vma),
            Err(RestoreError::Tracee(error @ TraceeError::Died { .. })) => return Err(error.into()),
            // The mapping's pages are kept aside. If the mapping cannot be made at the end either, the error is
            // reported then.
            Err(_) => mapped.lost.push((vma.start, vma.end)),
        }
    }
    Ok(mapped)
}

/// Unmaps each of the mappings.
pub(super) fn unmap(tracee: &mut Tracee, vmas: &[Vma]) -> Result<(), TraceeError> {
    let calls: Vec<Call> = vmas.iter().map(|vma| Call::unmapping((vma.start, vma.end))).collect();
    tracee.must_all(0, &calls).map(drop)
}

//! Explicit huge pages (hugetlb): checks what an image demands, and explains a shortage.
//!
//! A private mapping of them is made writable, and gets its protection when it is filled: not every kernel writes to
//! huge pages without the right to (`FOLL_FORCE`, check_vma_flags in mm/gup.c: 6.18 does, 6.2 does not).

use crate::image::inherited::{kept, without};
use crate::image::objects::{ObjectImage, ObjectKey, ObjectKind, SYSV};
use crate::image::{Backing, HUGE_PAGE_SHIFTS, PAGE_SHIFT, ProcessImage, Vma, VmaFlags};
use crate::ranges::Ranges;
use crate::restore::RestoreError;
use linux::huge_pages::{available, size_flag};
use nix::errno::Errno;
use std::collections::BTreeMap;

/// The error for an image that contradicts itself about the sizes of its pages.
pub fn inconsistent() -> RestoreError {
    RestoreError::inconsistent("the size of its pages")
}

/// Fails if a mapping, of huge pages or not, contradicts itself about the size of its pages.
pub fn check(vma: &Vma) -> Result<(), RestoreError> {
    if !vma.is_huge() {
        return if vma.page_shift == PAGE_SHIFT { Ok(()) } else { Err(inconsistent()) };
    }
    if !HUGE_PAGE_SHIFTS.contains(&vma.page_shift) {
        return Err(inconsistent());
    }
    let offset = match vma.backing {
        Backing::Anon if !vma.shared => 0,
        Backing::Object { offset, .. } => offset,
        _ => return Err(inconsistent()),
    };
    let is_whole = |number: u64| number.is_multiple_of(1 << vma.page_shift);
    match is_whole(vma.start) && is_whole(vma.end) && is_whole(offset) {
        true => Ok(()),
        false => Err(inconsistent()),
    }
}

/// Fails if an object contradicts itself about the size of its pages.
pub fn check_object(image: &ObjectImage) -> Result<(), RestoreError> {
    let can_be = match image.kind {
        ObjectKind::Deleted { .. } => false,
        _ => HUGE_PAGE_SHIFTS.contains(&image.page_shift),
    };
    if image.is_huge() && !can_be { Err(inconsistent()) } else { Ok(()) }
}

/// Whether a mapping gets its protection when it is filled.
pub fn is_protected_late(vma: &Vma) -> bool {
    vma.is_huge() && !vma.shared
}

/// Flags of mmap(2) for anonymous memory with this mapping's page size.
pub fn flags_of(vma: &Vma) -> libc::c_int {
    if vma.is_huge() { libc::MAP_HUGETLB | size_flag(vma.page_shift) } else { 0 }
}

/// Turns an error into [`RestoreError::HugePages`] if its cause is a lack of huge pages. `wanted`: how many pages were
/// asked for; 0: one more than there was.
pub fn why(error: RestoreError, page_shift: u8, wanted: u64) -> RestoreError {
    let errno = match &error {
        RestoreError::File { source, .. } => source.raw_os_error().map(Errno::from_raw),
        _ => None,
    };
    let free = available(page_shift);
    // EFAULT stands for a page that could not be made (madvise(2)), EINVAL or ENODEV for a size that the kernel does
    // not have.
    let for_want = matches!(errno, Some(Errno::ENOMEM | Errno::ENOSPC | Errno::EFAULT | Errno::EIO));
    match for_want || free.is_none() {
        true => RestoreError::HugePages { page_shift, wanted, free },
        false => error,
    }
}

/// Fails if the huge pages that the mappings of an image reserve cannot be had. The processes may use more pages than
/// these, as some mappings reserve nothing.
pub fn check_room(images: &[ProcessImage]) -> Result<(), RestoreError> {
    for page_shift in HUGE_PAGE_SHIFTS {
        let wanted = reserved(images, page_shift);
        let free = available(page_shift);
        if wanted > free.unwrap_or(0) {
            return Err(RestoreError::HugePages { page_shift, wanted, free });
        }
    }
    Ok(())
}

/// Number of pages of this size that the mappings have reserved.
fn reserved(images: &[ProcessImage], page_shift: u8) -> u64 {
    let mut objects: BTreeMap<ObjectKey, Ranges> = BTreeMap::new();
    let mut bytes = 0u64;
    for image in images.iter().filter(|image| image.shares.memory == 0) {
        let parent = images.iter().find(|parent| parent.pid == image.ppid);
        // A child reserves nothing for memory that it has in common with its parent.
        let common = parent.map(|parent| kept(&parent.mm, &image.mm)).unwrap_or_default();
        let is_one = |vma: &&Vma| vma.is_huge() && vma.page_shift == page_shift;
        let reserves = |vma: &&Vma| is_one(vma) && !vma.flags.contains(VmaFlags::NORESERVE);
        for vma in image.mm.vmas.iter().filter(reserves) {
            match vma.backing {
                Backing::Object { key, offset, .. } if vma.shared => {
                    // A System V segment may still exist, with its pages.
                    if key.0 != SYSV {
                        let end = offset.saturating_add(vma.end - vma.start);
                        objects.entry(key).or_default().add(offset, end);
                    }
                }
                _ => {
                    let own = without(vma, &common);
                    bytes = own.iter().fold(bytes, |sum, part| sum.saturating_add(part.end - part.start));
                }
            }
        }
    }
    let shared = objects.into_values().flatten();
    shared.fold(bytes, |sum, (start, end)| sum.saturating_add(end - start)) >> page_shift
}

#[cfg(test)]
mod tests {
    use super::*;

    fn huge(start: u64, pages: u64, backing: Backing, shared: bool) -> Vma {
        let (end, flags) = (start + (pages << 21), VmaFlags::HUGETLB);
        Vma { start, end, prot: 3, backing, shared, flags, name: None, pkey: 0, page_shift: 21 }
    }

    #[test]
    fn sizes_that_lie() {
        let truth = huge(0x4000_0000, 2, Backing::Anon, false);
        assert!(check(&truth).is_ok());
        for page_shift in [0, 12, 13, 30, 63, 64, 255] {
            assert!(check(&Vma { page_shift, ..truth.clone() }).is_err(), "{page_shift}");
            assert!(check(&Vma { flags: VmaFlags::empty(), ..truth.clone() }).is_err());
        }
        assert!(check(&Vma { start: 0x4000_1000, ..truth.clone() }).is_err());
        assert!(check(&Vma { shared: true, ..truth.clone() }).is_err());
        let object = |offset| Backing::Object { key: (1, 2), offset, may_write: true };
        assert!(check(&huge(0x4000_0000, 1, object(0x20_0000), true)).is_ok());
        assert!(check(&huge(0x4000_0000, 1, object(0x1000), true)).is_err());
        assert!(check(&huge(0x4000_0000, 1, Backing::SharedAnon { id: 1, offset: 0 }, true)).is_err());
    }
}

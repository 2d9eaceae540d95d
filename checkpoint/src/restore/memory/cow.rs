//! Fills a child that starts with its parent's memory, copy-on-write.
//!
//! A page of the parent that neither writes to stays one page for both. Pages of the image are compared first, so
//! that equal ones are not copied. Pages that the image does not have are dropped.

use super::mappings::{self, Contents};
use super::pkeys::Keys;
use crate::image::inherited::{Kept, without};
use crate::image::{Backing, MmImage, ProcessImage, Vma};
use crate::ranges::Ranges;
use crate::restore::{FileSource, RestoreError};
use crate::tracee::{Call, Tracee};
use linux::mapping::PAGE;
use linux::pagemap_scan::{IS_FILE, IS_PFNZERO, Scanner};

/// Memory that a child has inherited from its parent, until all contents of the child have been placed.
#[derive(Debug, Default)]
pub struct Inherited {
    kept: Vec<Kept>,
    /// Inherited pages for which no contents have come. Those that are left at the end are not the child's.
    stale: Ranges,
    /// The image tells which pages are the parent's: no need to compare.
    told: bool,
    /// The parent had only a part of its memory at the fork.
    pub is_partial: bool,
}

/// Makes the mappings that the child has besides the kept parts.
pub fn fit(
    tracee: &mut Tracee,
    image: &ProcessImage,
    kept: Vec<Kept>,
    files: &mut dyn FileSource,
    keys: Keys,
) -> Result<(Contents, Inherited), RestoreError> {
    let contents = map_around(tracee, &image.mm, &kept, files, keys)?;
    let stale = present(tracee, image, &kept)?;
    Ok((contents, Inherited { kept, stale, told: false, is_partial: false }))
}

/// Protects the kept parts as the image says, and makes the other mappings.
pub fn map_around(
    tracee: &mut Tracee,
    mm: &MmImage,
    kept: &[Kept],
    files: &mut dyn FileSource,
    keys: Keys,
) -> Result<Contents, RestoreError> {
    let protect = |part: &Kept| {
        let (prot, key) = part.prot?;
        Some(keys.protect_range(part.start, part.end, prot, key))
    };
    tracee.must_all(0, &kept.iter().filter_map(protect).collect::<Vec<Call>>())?;
    let missing: Vec<Vma> = mm.vmas.iter().flat_map(|vma| without(vma, kept)).collect();
    mappings::map_all(tracee, &missing, mm, files, keys)
}

/// Unmaps all of the task's own memory but the kept parts. Gives the kernel's own mappings.
pub fn unmap_others(tracee: &mut Tracee, kept: &[Kept]) -> Result<Vec<Vma>, RestoreError> {
    super::layout::empty_but(tracee, &kept.iter().map(|part| (part.start, part.end)).collect::<Vec<_>>())
}

/// The parent's own pages in the kept parts, without those of a file behind them.
fn present(tracee: &Tracee, image: &ProcessImage, kept: &[Kept]) -> Result<Ranges, RestoreError> {
    let mut scanner = Scanner::open(tracee.pid()).map_err(RestoreError::pagemap)?;
    let mut stale = Ranges::default();
    for part in kept {
        let at = image.mm.vmas.partition_point(|vma| vma.end <= part.start);
        if image.mm.vmas.get(at).is_some_and(|vma| matches!(vma.backing, Backing::Aio { .. })) {
            continue;
        }
        let of_file = image.mm.vmas.get(at).is_some_and(|vma| matches!(vma.backing, Backing::File(_)));
        let found = scanner.occupied(part.start, part.end, of_file).map_err(RestoreError::pagemap)?;
        for region in found {
            let skipped = if of_file { IS_FILE } else { IS_PFNZERO };
            if region.categories & skipped == 0 {
                stale.add(region.start.max(part.start), region.end.min(part.end));
            }
        }
    }
    Ok(stale)
}

impl Inherited {
    /// Keeps inherited pages, as the child's are the same.
    pub fn same(&mut self, addr: u64, len: u64) -> Result<(), RestoreError> {
        self.told = true;
        let mut at = addr;
        let end = addr.checked_add(len);
        for part in &self.kept {
            if part.start <= at && at < part.end {
                at = part.end;
            }
        }
        if end.is_none_or(|end| at < end) {
            return Err(RestoreError::inconsistent("pages are said to be the parent's that cannot be"));
        }
        self.stale.remove(addr, addr + len);
        Ok(())
    }

    /// Keeps the inherited pages of a range, and gives the parts that have none.
    pub fn keep_some(&mut self, start: u64, end: u64) -> Vec<(u64, u64)> {
        self.told = true;
        crate::ranges::without((start, end), &self.stale.remove(start, end))
    }

    /// The parts of `bytes`, which belong at `addr`, that differ from the inherited pages.
    pub fn different<'a>(&mut self, tracee: &Tracee, addr: u64, bytes: &'a [u8]) -> Vec<(u64, &'a [u8])> {
        let end = addr + bytes.len() as u64;
        let there = self.stale.remove(addr, end);
        if self.told || there.is_empty() {
            return vec![(addr, bytes)];
        }
        let mut out: Vec<(u64, &[u8])> = Vec::new();
        let mut write = |from: u64, to: u64| {
            let part = &bytes[(from - addr) as usize..(to - addr) as usize];
            match out.last_mut() {
                Some((start, last)) if *start + last.len() as u64 == from => {
                    *last = &bytes[(*start - addr) as usize..(to - addr) as usize];
                }
                _ => out.push((from, part)),
            }
        };
        let mut at = addr;
        let mut page = vec![0; PAGE as usize];
        for (from, to) in there {
            if from > at {
                write(at, from);
            }
            at = from;
            while at < to {
                let wanted = &bytes[(at - addr) as usize..(at + PAGE - addr) as usize];
                // This reads `/proc/PID/mem`. For process_vm_readv(2), the kernel would make a copy of the page.
                let same = tracee.read_mem(at, &mut page).is_ok() && page == wanted;
                if !same {
                    write(at, at + PAGE);
                }
                at += PAGE;
            }
        }
        if at < end {
            write(at, end);
        }
        out
    }

    /// Notes that the caller writes a range itself.
    pub fn written(&mut self, addr: u64, len: u64) {
        self.stale.remove(addr, addr.saturating_add(len));
    }

    /// Drops the inherited pages that are not the child's.
    pub fn drop_stale(&mut self, tracee: &mut Tracee) -> Result<(), RestoreError> {
        mappings::drop_pages(tracee, std::mem::take(&mut self.stale))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_is_stale() {
        let mut inherited = Inherited {
            kept: vec![Kept { start: 0x1000, end: 0x9000, prot: None }],
            stale: Ranges::from_iter([(0x1000, 0x4000), (0x6000, 0x8000)]),
            told: false,
            is_partial: false,
        };
        inherited.written(0x2000, 0x5000);
        assert_eq!(inherited.stale, Ranges::from_iter([(0x1000, 0x2000), (0x7000, 0x8000)]));
        assert!(inherited.same(0x1000, 0x1000).is_ok());
        assert_eq!(inherited.stale, Ranges::from_iter([(0x7000, 0x8000)]));
        assert!(inherited.same(0x8000, 0x2000).is_err());
        assert!(inherited.same(0x8000, u64::MAX).is_err());
    }
}

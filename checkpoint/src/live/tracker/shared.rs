//! Dirty pages of shared memory, as far as the page table of one process tells ([`crate::live::SharedMemory`]).

use super::table::Table;
use super::{PAGE, Tracker};
use crate::image::objects::ObjectKey;
use crate::image::{Backing, Vma};
use crate::inspect::objects::writes_to_deleted;
use crate::ranges::{Ranges, without};
use linux::pagemap_scan::{Part, Region};
use linux::{proc, process_vm};
use nix::errno::Errno;

/// Most written ranges for which a look at each is quicker than a search for guard pages in all of a mapping.
const FEW: usize = 16;

/// A shared mapping of anonymous memory, of a memfd, or of a deleted file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SharedMapping {
    /// Device and inode number; the device is 0 for anonymous memory.
    pub id: ObjectKey,
    /// First address.
    pub start: u64,
    /// One past the last address.
    pub end: u64,
    /// Offset of the first page in the memory.
    pub offset: u64,
}

impl SharedMapping {
    /// A mapping of ordinary pages. `huge`: the mapping has huge pages.
    pub fn of(vma: &Vma, huge: bool) -> Option<SharedMapping> {
        let &Vma { start, end, .. } = vma;
        match vma.backing {
            Backing::SharedAnon { id, offset } if vma.shared && !huge => {
                Some(SharedMapping { id: (0, id), start, end, offset })
            }
            // The kernel names a file of `O_TMPFILE` so, which mostly stays at home.
            Backing::File(ref file)
                if file.deleted && file.path.ends_with(format!("/#{}", file.ino).as_bytes()) =>
            {
                None
            }
            Backing::File(ref file)
                if writes_to_deleted(vma) || vma.shared && file.path.starts_with(b"/memfd:") =>
            {
                Some(SharedMapping { id: (file.dev, file.ino), start, end, offset: file.offset })
            }
            _ => None,
        }
    }

    /// Addresses of the parts of the memory that the mapping shows.
    fn addresses<'a>(&'a self, data: &'a Ranges) -> impl Iterator<Item = (u64, u64)> + 'a {
        let parts = data.parts(self.offset, self.offset + (self.end - self.start));
        parts.map(|(from, to)| (self.start + (from - self.offset), self.start + (to - self.offset)))
    }
}

impl Tracker {
    /// The mappings of shared memory that the last look has seen, in rising order.
    pub fn shared_mappings(&self) -> &[SharedMapping] {
        &self.shared
    }

    /// Shared mappings of a frozen process that have no guard pages, as [`Tracker::written_to`] has found all their pages
    /// after the last look.
    pub fn complete_mappings(&self) -> &[(u64, u64)] {
        &self.complete
    }

    /// Adds to `dirty` the offsets of pages that the process may have written since they were armed. `data`: offsets of
    /// the pages that exist. The pages are armed again, unless `only_looks`. Returns whether the page table tells of all
    /// writes through this mapping.
    pub fn written_to(
        &mut self,
        mapping: &SharedMapping,
        data: &Ranges,
        only_looks: bool,
        dirty: &mut Ranges,
    ) -> bool {
        let mut found: Vec<(u64, u64)> = Vec::new();
        let looked = mapping.addresses(data).try_for_each(|(start, end)| {
            if only_looks && let Table::Armed { scanner, .. } = &mut self.watch.table {
                found.extend(scanner.written_or_missing(start, end)?);
                return Ok(());
            }
            if !only_looks {
                // A process gets a page into its page table when it reads it.
                for (from, to) in self.missing(start, end)? {
                    process_vm::fault_in(proc::live_tid(self.pid), from, to - from);
                }
            }
            self.written(start, end, only_looks, &mut found)?;
            found.extend(self.missing(start, end)?);
            Ok::<(), Errno>(())
        });
        let whole = (mapping.start, mapping.end);
        if only_looks
            && looked.is_ok()
            && found.len() <= FEW
            && mapping.addresses(data).eq([whole])
            && found.iter().all(|&(start, end)| self.missing(start, end) == Ok(Vec::new()))
        {
            self.complete.push(whole);
        }
        for (start, end) in found {
            dirty.add(start - mapping.start + mapping.offset, end - mapping.start + mapping.offset);
        }
        if looked == Err(Errno::EPERM) && !only_looks {
            // The next look arms the pages.
            let _ = self.watch.table.register(mapping.start, mapping.end);
        }
        looked.is_ok()
    }

    /// Finds written pages that are in the page table.
    fn written(
        &mut self,
        start: u64,
        end: u64,
        only_looks: bool,
        found: &mut Vec<(u64, u64)>,
    ) -> Result<(), Errno> {
        let (table, mut at) = (&mut self.watch.table, start);
        while at < end {
            let part = Part { start: at, end, own: false };
            let (written, until) = if only_looks { table.written(part)? } else { table.rearm(part)? };
            found.extend(written.iter().map(|region| (region.start, region.end)));
            at = until;
        }
        Ok(())
    }

    /// Ranges that are not in the page table.
    fn missing(&mut self, start: u64, end: u64) -> Result<Vec<(u64, u64)>, Errno> {
        let (mut there, mut at): (Vec<(u64, u64)>, u64) = (Vec::new(), start);
        while at < end {
            let (found, until) = self.watch.table.present(Part { start: at, end, own: false })?;
            there.extend(found.iter().map(|&Region { start, end, .. }| (start, end)));
            at = until;
        }
        debug_assert!(there.iter().all(|(from, to)| from % PAGE == 0 && to % PAGE == 0));
        Ok(without((start, end), &there))
    }
}

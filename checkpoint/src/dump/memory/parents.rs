//! Finds the pages that a process has in common with its parent. A fork copies no page until one of both writes to
//! it, and until then both page tables name the same frame.
//!
//! `/proc/PID/pagemap` shows frames to processes with CAP_SYS_ADMIN (Documentation/admin-guide/mm/pagemap.rst).
//! Without it, no page counts as common, and a restore compares the contents.
//!
//! process_vm_readv(2) must not read such pages: it pins them, for which the kernel gives the process a copy of its
//! own (`gup_must_unshare`, mm/gup.c). A dump would leave a tree that needs several times its memory.

use crate::bytes::words;
use crate::dump::DumpError;
use crate::image::MmImage;
use crate::image::inherited::{Kept, kept};
use linux::mapping::PAGE;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Largest number of entries that are read at a time.
const BATCH: u64 = 4096;
/// Smallest number of entries that are read at a time. Small mappings mostly stand side by side, and the kernel gives
/// a page of entries at a time.
const AHEAD: u64 = 512;
/// The bits of an entry that name its frame.
const FRAME: u64 = (1 << 55) - 1;

/// The owner of a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PageOwner {
    /// Only the process has the page.
    Own,
    /// Other processes have the page too.
    Common,
    /// The parent has the page too, at the same address.
    Parents,
}

/// The page tables of a process and its parent.
pub struct Frames {
    pid: i32,
    own: Table,
    parent: Option<(Vec<Kept>, Table)>,
}

/// A page table, with the entries that were read last. The table of a frozen process does not change.
struct Table {
    file: File,
    /// Number of the first page.
    first: u64,
    entries: Vec<u8>,
    /// Smallest number of entries to be read.
    ahead: u64,
}

impl Table {
    fn open(pid: i32) -> std::io::Result<Table> {
        Ok(Table {
            file: File::open(format!("/proc/{pid}/pagemap"))?,
            first: 0,
            entries: Vec::new(),
            ahead: AHEAD,
        })
    }

    /// The entries of `count` pages from `page` on.
    fn read(&mut self, page: u64, count: u64) -> std::io::Result<&[u8]> {
        let is_there = page >= self.first && page + count <= self.first + self.entries.len() as u64 / 8;
        if !is_there {
            self.entries.resize(count.max(self.ahead) as usize * 8, 0);
            self.first = page;
            let got = self.file.read_at(&mut self.entries, page * 8)?;
            // There are no entries behind the last page.
            self.entries.truncate(got / 8 * 8);
        }
        let from = (page - self.first) as usize * 8;
        let wanted = self.entries.get(from..from + count as usize * 8);
        wanted.ok_or_else(|| std::io::ErrorKind::UnexpectedEof.into())
    }
}

impl Frames {
    pub fn open(pid: i32, mm: &MmImage, parent: Option<(i32, &MmImage)>) -> Result<Frames, DumpError> {
        let open = |pid: i32| Table::open(pid).map_err(DumpError::reading("pagemap", pid));
        let parent = match parent {
            Some((parent, theirs)) => Some((kept(theirs, mm), open(parent)?)),
            None => None,
        };
        Ok(Frames { pid, own: open(pid)?, parent })
    }

    /// Opens the table of a running process, which changes.
    pub fn of_running(pid: i32) -> std::io::Result<Frames> {
        Ok(Frames { pid, own: Table { ahead: 0, ..Table::open(pid)? }, parent: None })
    }

    /// Opens the tables of a task and its parent, for ranges that both have mapped alike.
    pub fn of_fork(pid: i32, parent: i32) -> std::io::Result<Frames> {
        let all = vec![Kept { start: 0, end: u64::MAX, prot: None }];
        Ok(Frames { parent: Some((all, Frames::of_running(parent)?.own)), ..Frames::of_running(pid)? })
    }

    /// Drops the entries that were read, because they are out of date.
    pub fn forget(&mut self) {
        self.own.entries.clear();
    }

    /// Splits a range of private memory into parts: start, end, and owner.
    pub fn split(&mut self, start: u64, end: u64) -> Result<Vec<(u64, u64, PageOwner)>, DumpError> {
        let mut out: Vec<(u64, u64, PageOwner)> = Vec::new();
        let mut at = start;
        while at < end {
            let (stop, kept) = self.next_part(at, end);
            let pages = ((stop - at) / PAGE).clamp(1, BATCH);
            let failed = DumpError::reading("pagemap", self.pid);
            let mine = self.own.read(at / PAGE, pages).map_err(failed)?;
            let theirs = match self.parent.as_mut().filter(|_| kept) {
                Some((_, table)) => table.read(at / PAGE, pages).map_err(failed)?,
                None => &[],
            };
            let theirs = words(theirs).chain(std::iter::repeat(0));
            for (mine, theirs) in words(mine).zip(theirs) {
                let whose = whose(mine, theirs);
                match out.last_mut() {
                    Some(last) if last.1 == at && last.2 == whose => last.1 = at + PAGE,
                    _ => out.push((at, at + PAGE, whose)),
                }
                at += PAGE;
            }
        }
        Ok(out)
    }

    /// The pages of a range that other processes have too: addresses and frames. Without the right to see frames there are none.
    pub fn common(&mut self, start: u64, end: u64) -> std::io::Result<Vec<(u64, u64)>> {
        let mut found = Vec::new();
        for at in (start..end).step_by((BATCH * PAGE) as usize) {
            let entries = words(self.own.read(at / PAGE, BATCH.min((end - at) / PAGE))?);
            let is_common =
                |&(_, entry): &(u64, u64)| whose(entry, 0) == PageOwner::Common && entry & FRAME != 0;
            let pages = (at..).step_by(PAGE as usize).zip(entries).filter(is_common);
            found.extend(pages.map(|(page, entry)| (page, entry & FRAME)));
        }
        Ok(found)
    }

    /// The end of the part that begins at `at`, at most `end`, and whether its pages may be the parent's.
    fn next_part(&self, at: u64, end: u64) -> (u64, bool) {
        let Some((kept, _)) = &self.parent else { return (end, false) };
        match kept.get(kept.partition_point(|part| part.end <= at)) {
            Some(part) if part.start <= at => (part.end.min(end), true),
            Some(part) => (part.start.min(end), false),
            None => (end, false),
        }
    }
}

/// The owner of a page, by its entries in both tables.
fn whose(mine: u64, theirs: u64) -> PageOwner {
    const PRESENT_OR_SWAPPED: u64 = 3 << 62;
    const EXCLUSIVE: u64 = 1 << 56;
    // Both entries name one frame, or one place in the swap.
    let what = PRESENT_OR_SWAPPED | FRAME;
    if mine & PRESENT_OR_SWAPPED != 0 && mine & FRAME != 0 && mine & what == theirs & what {
        PageOwner::Parents
    } else if mine >> 63 == 1 && mine & EXCLUSIVE == 0 {
        PageOwner::Common
    } else {
        PageOwner::Own
    }
}

#[cfg(test)]
mod tests {
    use super::{PageOwner, whose};

    #[test]
    fn one_frame() {
        let (present, exclusive) = (1 << 63, 1 << 56);
        assert_eq!(whose(present | 0x1234, present | 0x1234 | 1 << 55), PageOwner::Parents);
        assert_eq!(whose(present | 0x1234, present | 0x1235), PageOwner::Common);
        assert_eq!(whose(present | 0x1234, 1 << 62 | 0x1234), PageOwner::Common);
        assert_eq!(whose(present | exclusive | 0x1234, 0), PageOwner::Own);
        // The frame is hidden, or there is no page.
        assert_eq!(whose(present, present), PageOwner::Common);
        assert_eq!(whose(0, 0), PageOwner::Own);
    }
}

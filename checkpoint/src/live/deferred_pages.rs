//! Pages that the freeze leaves behind, for post-copy.

use super::mapping_kind::{Kind, can_come_late, kind};
use crate::image::Vma;
use crate::page_set::PageSet;
use linux::mapping::PAGE;

/// Pages that are left behind for post-copy: the target gets them when it needs them.
#[derive(Debug, Default)]
pub struct DeferredPages {
    /// Pages that are not to be left behind: starts, in rising order.
    hot: Vec<u64>,
    pages: PageSet,
    /// Whether the pages of the mapping that is looked at may be left behind ([`can_come_late`]).
    pub(super) applies: bool,
}

/// Whether any thread can read the memory of a mapping from outside.
pub(super) fn is_readable(vma: &Vma) -> bool {
    vma.prot & libc::PROT_READ as u32 != 0
}

impl DeferredPages {
    /// Forgets all pages: the process runs another program.
    pub(super) fn forget(&mut self) {
        self.pages = PageSet::default();
    }

    /// Ranges of the hot pages, which are not left behind: starts and ends.
    pub(super) fn kept(&self) -> impl Iterator<Item = (u64, u64)> {
        self.hot.iter().map(|&page| (page, page + PAGE))
    }

    /// Sets the hot pages, by their starts in rising order. They are not left behind from here on, and those that were
    /// left behind already are sent after all.
    pub fn keep(&mut self, hot: Vec<u64>) {
        self.hot = hot;
    }

    /// Adds to the hot pages those that were left behind, and cannot come late by the mappings of the frozen process.
    ///
    /// - Some kernels let only the tracing thread read memory without `PROT_READ` (`CONFIG_PROC_MEM_FORCE_PTRACE`), and late
    ///   pages are sent by others.
    /// - A round may have taken a stack for plain memory, as the flags of a running process are only a hint.
    pub fn keep_unfit(&mut self, vmas: &[Vma]) {
        let is_unfit = |vma: &&Vma| {
            !is_readable(vma) || kind(vma, vma.is_huge()) == Kind::Anonymous && !can_come_late(vma)
        };
        let closed = vmas.iter().filter(is_unfit).flat_map(|vma| self.pages.parts(vma.start, vma.end));
        self.hot.extend(closed.flat_map(|(start, end)| (start..end).step_by(PAGE as usize)));
        self.hot.sort_unstable();
        self.hot.dedup();
    }

    /// Ranges that were left behind: starts and ends.
    pub(super) fn left(&self) -> impl Iterator<Item = (u64, u64)> {
        self.pages.iter()
    }

    /// Whether nothing was left behind.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// The pages that were left behind, within the mappings that a process has at the end. All of them are private
    /// anonymous memory.
    pub fn of(mut self, vmas: &[Vma]) -> PageSet {
        self.hot.iter().for_each(|&page| self.pages.clear(page, page + PAGE));
        let mut end = 0;
        for vma in vmas.iter().filter(|vma| can_come_late(vma)) {
            self.pages.clear(end, vma.start);
            end = vma.end;
        }
        self.pages.clear(end, u64::MAX);
        self.pages
    }

    /// Removes a range from the pages that were left behind: its contents are sent after all.
    pub(super) fn tell(&mut self, start: u64, end: u64) {
        self.pages.clear(start, end);
    }

    /// Leaves a range behind, except for its hot pages. Adds the pages that had not been left behind before to `fresh`,
    /// and the hot pages to `hot`.
    pub(super) fn leave(
        &mut self,
        (start, end): (u64, u64),
        fresh: &mut Vec<(u64, u64)>,
        hot: &mut Vec<(u64, u64)>,
    ) {
        let first = self.hot.partition_point(|&page| page < start);
        let mut at = start;
        for &page in self.hot[first..].iter().take_while(|&&page| page < end) {
            hot.push((page, page + PAGE));
            fresh.extend(self.pages.others(at, page));
            self.pages.add(at, page);
            at = page + PAGE;
        }
        fresh.extend(self.pages.others(at, end));
        self.pages.add(at, end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::proc;

    #[test]
    fn pages_of_a_stack_that_were_left_behind_are_sent_after_all() {
        let mut later = DeferredPages::default();
        later.leave((0x1000, 0x4000), &mut Vec::new(), &mut Vec::new());
        let mut vmas = proc::maps::parse(b"1000-2000 rw-p 0 00:00 0 \n2000-4000 rw-p 0 00:00 0 \n");
        vmas[1].flags |= crate::image::VmaFlags::GROWSDOWN;
        later.keep_unfit(&vmas);
        assert_eq!(later.kept().collect::<Vec<_>>(), [(0x2000, 0x3000), (0x3000, 0x4000)]);
        assert_eq!(later.of(&vmas), PageSet::from_iter([(0x1000, 0x2000)]));
    }

    #[test]
    fn what_is_left_behind_is_not_hot() {
        let mut later = DeferredPages { hot: vec![0x2000, 0x3000, 0x9000], ..DeferredPages::default() };
        let (mut fresh, mut hot) = (Vec::new(), Vec::new());
        later.leave((0x1000, 0x6000), &mut fresh, &mut hot);
        later.leave((0x5000, 0x7000), &mut fresh, &mut hot);
        assert_eq!(fresh, [(0x1000, 0x2000), (0x4000, 0x6000), (0x6000, 0x7000)]);
        assert_eq!(hot, [(0x2000, 0x3000), (0x3000, 0x4000)]);
        assert_eq!(later.pages, PageSet::from_iter([(0x1000, 0x2000), (0x4000, 0x7000)]));
        later.keep(vec![0x5000]);
        let vmas = proc::maps::parse(b"1000-6000 rw-p 00000000 00:00 0 \n");
        assert_eq!(later.of(&vmas), PageSet::from_iter([(0x1000, 0x2000), (0x4000, 0x5000)]));
    }
}

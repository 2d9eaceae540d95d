//! Classifies mappings for the tracker: which can be tracked, and how their page tables have to be read.

use crate::image::{Backing, Vma, VmaFlags};

/// How the tracker treats a mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Ordinary private anonymous memory: the kernel reports cheaply which pages are gone.
    Anonymous,
    /// Private pages of a file mapping, or huge pages (hugetlb): the tracker lists all pages to find those that are
    /// gone.
    Own,
    /// Private anonymous memory whose changes the caller reports ([`super::Tracker::report_changes`]).
    Reported,
    /// Memory that is not carried: the vDSO, shared mappings of files, devices.
    Left,
    /// Memory that cannot be tracked, with the reason.
    Untracked(&'static str),
}

/// A mapping that counts as dirty as a whole in each round: the final dump carries it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Untracked {
    /// First address.
    pub start: u64,
    /// One past the last address.
    pub end: u64,
    /// The reason why it cannot be tracked.
    pub why: &'static str,
}

/// A write to shared memory marks the page as dirty in the page table of the writer only, and write(2) to a memfd marks
/// it in none. So the tracker of one process cannot see all writes.
const SHARED: &str = "shared memory: others may write to it unseen";

/// The target cannot open a deleted file before it knows which files home has open.
const NAMELESS: &str = "a file that has lost its name";

/// The kind of a mapping. `huge`: the mapping is anonymous memory of huge pages (hugetlb).
pub fn kind(vma: &Vma, huge: bool) -> Kind {
    match &vma.backing {
        Backing::Anon if huge => Kind::Own,
        Backing::Anon => Kind::Anonymous,
        Backing::SharedAnon { .. } | Backing::Object { .. } => Kind::Untracked(SHARED),
        Backing::File(file) if file.path.starts_with(b"/dev/") && !file.path.starts_with(b"/dev/shm/") => {
            Kind::Left
        }
        // A deleted file has no name by which the target could open it. A shared file with a name is not carried.
        Backing::File(file) if vma.shared && file.deleted => Kind::Untracked(SHARED),
        Backing::File(_) if vma.shared => Kind::Left,
        Backing::File(file) if file.deleted => Kind::Untracked(NAMELESS),
        Backing::File(_) => Kind::Own,
        Backing::Vdso | Backing::Vvar | Backing::Vsyscall | Backing::Aio { .. } | Backing::Uring { .. } => {
            Kind::Left
        }
    }
}

/// Start addresses of the mappings of anonymous huge pages, found by their name in the text of `maps`. The file `smaps`
/// marks huge pages, but takes ten times as long to read.
pub fn huge_starts(maps: &[u8]) -> Vec<u64> {
    const NAME: &[u8] = b"/anon_hugepage (deleted)";
    let line_of = |at: usize| {
        let begin = maps[..at].iter().rposition(|&byte| byte == b'\n').map_or(0, |newline| newline + 1);
        &maps[begin..at]
    };
    let start = |line: &[u8]| {
        let text = std::str::from_utf8(line).ok()?;
        u64::from_str_radix(text.split_once('-')?.0, 16).ok()
    };
    memchr::memmem::find_iter(maps, NAME).filter_map(|at| start(line_of(at))).collect()
}

/// Whether post-copy may fill the pages of a mapping when the process runs at the target already. This needs private
/// anonymous memory, which the kernel lets others fill (`vma_can_userfault`). Stacks that grow are excluded, as they
/// are needed at once. So is memory that a child must not get.
pub fn can_come_late(vma: &Vma) -> bool {
    let special = VmaFlags::GROWSDOWN | VmaFlags::DROPPABLE | VmaFlags::WIPEONFORK;
    kind(vma, vma.is_huge()) == Kind::Anonymous && !vma.is_huge() && !vma.flags.intersects(special)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_pages_are_found_by_their_name() {
        let maps =
            b"1000-2000 rw-p 0 00:00 0 \n200000-400000 rw-p 00000000 00:11 7   /anon_hugepage (deleted)\n\
                     600000-800000 rw-s 00000000 00:11 8   /anon_hugepage (deleted)\n";
        assert_eq!(huge_starts(maps), [0x20_0000, 0x60_0000]);
        assert!(huge_starts(b"/anon_hugepage (deleted)").is_empty());
    }

    #[test]
    fn each_mapping_has_its_kind() {
        let text = b"1000-2000 rw-p 00000000 00:00 0   [heap]\n2000-3000 r-xp 00000000 fe:01 7   /no/such\n\
                     3000-4000 rw-s 00000000 00:01 9   /dev/zero (deleted)\n4000-5000 rw-s 0 fe:01 8   /no/file\n\
                     5000-6000 rw-s 0 00:05 8   /dev/mem\n6000-7000 r-xp 0 00:00 0   [vdso]\n\
                     7000-8000 rw-s 0 00:01 3   /memfd:x (deleted)\n";
        let vmas = crate::inspect::mappings::of_text(std::process::id() as i32, text).expect("parses");
        let kinds: Vec<Kind> = vmas.iter().map(|vma| kind(vma, false)).collect();
        let (shared, nameless) = (Kind::Untracked(SHARED), Kind::Untracked(NAMELESS));
        // `/no/such` and `/no/file` do not exist, and count as deleted.
        assert_eq!(kinds, [Kind::Anonymous, nameless, shared, shared, Kind::Left, Kind::Left, shared]);
        let mut named = vmas[1].clone();
        if let Backing::File(file) = &mut named.backing {
            file.deleted = false;
        }
        assert_eq!(kind(&named, false), Kind::Own);
        assert_eq!(kind(&vmas[0], true), Kind::Own);
    }
}

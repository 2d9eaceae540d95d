//! A mapping of a process, as `/proc/PID/smaps` describes it and images record it.

use serde::{Deserialize, Serialize};

/// A mapping of a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vma {
    /// First address.
    pub start: u64,
    /// One past the last address.
    pub end: u64,
    /// `PROT_*`.
    pub prot: u32,
    /// The memory or file that the mapping shows.
    pub backing: Backing,
    /// `MAP_SHARED` rather than `MAP_PRIVATE`.
    pub shared: bool,
    /// Two-letter flags of `VmFlags:` in `smaps`, packed: see [`VmaFlags`].
    pub flags: VmaFlags,
    /// Name given with `PR_SET_VMA_ANON_NAME`, if any.
    pub name: Option<Vec<u8>>,
    /// Protection key (`ProtectionKey:`, pkeys(7)).
    pub pkey: u8,
    /// Logarithm of the page size to base 2: [`PAGE_SHIFT`], or that of its huge pages (hugetlb).
    pub page_shift: u8,
}

/// Identifies the file of a mapping by its `st_dev` and `st_ino` on the machine where it was read. A System V segment
/// has `u64::MAX` and its id.
pub type ObjectKey = (u64, u64);

/// Logarithm to base 2 of the size of ordinary pages.
pub const PAGE_SHIFT: u8 = 12;
/// Size of an ordinary page, bytes.
pub const PAGE: u64 = 1 << PAGE_SHIFT;

/// Logarithms to base 2 of the sizes of huge pages on x86-64: 2 MiB and 1 GiB.
pub const HUGE_PAGE_SHIFTS: [u8; 2] = [21, 30];

bitflags::bitflags! {
    /// Flags of a mapping that an image carries (Documentation/filesystems/proc.rst, `VmFlags`).
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(transparent)]
    pub struct VmaFlags: u32 {
        /// `gd`: grows down.
        const GROWSDOWN = 1;
        /// `lo`: locked.
        const LOCKED = 2;
        /// `lf`: lock on fault.
        const LOCKONFAULT = 4;
        /// `hg`: huge pages advised.
        const HUGEPAGE = 8;
        /// `nh`: huge pages advised against.
        const NOHUGEPAGE = 16;
        /// `dc`: not copied on fork.
        const DONTFORK = 32;
        /// `wf`: wiped on fork.
        const WIPEONFORK = 64;
        /// `dd`: not dumped.
        const DONTDUMP = 128;
        /// `mg`: mergeable.
        const MERGEABLE = 256;
        /// `sr`: sequential reads advised.
        const SEQ_READ = 512;
        /// `rr`: random reads advised.
        const RAND_READ = 1024;
        /// `nr`: no swap reserved.
        const NORESERVE = 2048;
        /// `ht`: hugetlb.
        const HUGETLB = 4096;
        /// `sl`: sealed (`mseal`).
        const SEALED = 8192;
        /// `um`/`uw`/`ui`: registered with a userfaultfd.
        const USERFAULT = 16384;
        /// `io`: device memory.
        const IO = 32768;
        /// `pf`: pure PFN range.
        const PFNMAP = 65536;
        /// `dp`: the kernel may drop its contents (`MAP_DROPPABLE`).
        const DROPPABLE = 131072;
    }
}

impl Vma {
    /// Whether the mapping has explicit huge pages (hugetlb).
    pub fn is_huge(&self) -> bool {
        self.flags.contains(VmaFlags::HUGETLB)
    }

    /// The number of the shared anonymous memory that the mapping shows, if any.
    pub fn anonymous_id(&self) -> Option<u64> {
        match self.backing {
            Backing::SharedAnon { id, .. } => Some(id),
            _ => None,
        }
    }
}

/// The memory or file that a mapping shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backing {
    /// Private anonymous memory (heap and stack too).
    Anon,
    /// Shared anonymous memory (`MAP_SHARED|MAP_ANONYMOUS`): mappings of one process with the
    /// same `id` are the same memory.
    SharedAnon {
        /// Inode number of the kernel's internal tmpfs file.
        id: u64,
        /// Offset into this memory, bytes.
        offset: u64,
    },
    /// A file.
    File(MappedFile),
    /// An object of the image.
    Object {
        /// Key of the object.
        key: ObjectKey,
        /// Offset into this memory, bytes.
        offset: u64,
        /// The mapping is writable, or may be made writable.
        may_write: bool,
    },
    /// The vDSO's code.
    Vdso,
    /// The vDSO's data (one or more mappings named `[vvar…]`).
    Vvar,
    /// `[vsyscall]`: the same on every x86-64 kernel; never touched.
    Vsyscall,
    /// The whole ring of an asynchronous I/O context (io_setup(2)). The ring is the process' own if the image's
    /// contexts contain it. Otherwise it is its parent's, and fork has left only the mapping to the process.
    Aio {
        /// Inode number of the kernel's internal file.
        id: u64,
    },
    /// A part of an io_uring(7), whose contents are recorded with its open file.
    Uring {
        /// Inode number of the ring.
        id: u64,
        /// The offset that selects the part.
        offset: u64,
    },
}

/// The file behind a mapping.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedFile {
    /// Path in the process' mount namespace, as bytes, without ` (deleted)`.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// The name is gone, or stands for another file.
    pub deleted: bool,
    /// `st_dev`.
    pub dev: u64,
    /// `st_ino`.
    pub ino: u64,
    /// Offset into the file, bytes.
    pub offset: u64,
    /// The mapping is writable, or may be made writable. A shared one needs a writable descriptor.
    pub may_write: bool,
}

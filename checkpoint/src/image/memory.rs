//! The record of memory: its layout and mappings. Their contents follow in the stream.

pub use linux::mapping::{Backing, HUGE_PAGE_SHIFTS, MappedFile, PAGE_SHIFT, Vma, VmaFlags};
use serde::{Deserialize, Serialize};

/// The address space.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct MmImage {
    /// Mappings in rising order.
    pub vmas: Vec<Vma>,
    /// Guard pages (`MADV_GUARD_INSTALL`): starts and ends, in rising order.
    pub guards: Vec<(u64, u64)>,
    /// `start_code end_code start_data end_data start_brk brk start_stack arg_start arg_end
    /// env_start env_end`: the order of `struct prctl_mm_map`.
    pub layout: [u64; 11],
    /// `/proc/PID/auxv` as it is.
    #[serde(with = "serde_bytes")]
    pub auxv: Vec<u8>,
    /// Target of `/proc/PID/exe`.
    pub exe: Vec<u8>,
    /// `/proc/PID/coredump_filter`.
    pub coredump_filter: u32,
    /// `PR_GET_THP_DISABLE`.
    pub thp_disable: bool,
    /// Contents of the vDSO. Empty: unknown, or equal to the first process' vDSO.
    #[serde(with = "serde_bytes")]
    pub vdso: Vec<u8>,
    /// Protection keys that the process has allocated, one bit each; 0: the kernel has no protection keys.
    pub pkeys: u16,
    /// Asynchronous I/O contexts, in rising order of their rings.
    pub contexts: Vec<ContextImage>,
}

impl MmImage {
    /// The mapped file of a program that has lost its name. A move names it by a handle of home's.
    pub fn nameless_program(&self) -> Option<&MappedFile> {
        let files = || {
            self.vmas.iter().filter_map(|vma| match &vma.backing {
                Backing::File(file) if !file.deleted => Some((vma, file)),
                _ => None,
            })
        };
        let [start_code, ..] = self.layout;
        let (_, code) = files().find(|(vma, _)| (vma.start..vma.end).contains(&start_code))?;
        files().all(|(_, file)| file.path != self.exe).then_some(code)
    }

    /// The path by which the program can be opened.
    pub fn program(&self) -> &[u8] {
        self.nameless_program().map_or(&self.exe, |file| &file.path)
    }
}

/// An asynchronous I/O context (io_setup(2)). The size of its mapping tells how many events its ring can hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContextImage {
    /// The context's id, which is the address of its ring.
    pub start: u64,
    /// Index of the oldest event in the ring.
    pub head: u32,
    /// Events that the program has not taken, oldest first: `struct io_event`, 32 bytes each.
    #[serde(with = "serde_bytes")]
    pub events: Vec<u8>,
    /// Upper bound on the requests in flight. An image with such requests cannot be restored.
    pub in_flight: u32,
}

/// Bound on the length of a vDSO, bytes. Real ones have two or three pages.
pub const MAX_VDSO: usize = 64 << 10;

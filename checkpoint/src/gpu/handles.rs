//! The descriptors and mappings of NVIDIA's device files that a process has.

use crate::image::{Backing, Vma};
use crate::inspect::is_gpu_file;
use crate::tracee::{Call, Tracee, TraceeError};
use linux::proc::{self, fdinfo::FdInfo, maps};
use std::collections::BTreeSet;
use std::ops::Range;

/// The device of the driver for unified memory.
const UNIFIED_MEMORY: &[u8] = b"/dev/nvidia-uvm";
/// The driver keeps its own mappings of that device at these addresses. Any other one is managed memory of the program.
const DRIVER_ADDRESSES: Range<u64> = 0x2_0000_0000..0x20_0000_0000;

/// The beginnings of the names of files that CUDA's calls for IPC, and NCCL, map in a process that shares GPU memory.
const SHARING: [&[u8]; 2] = [b"/dev/shm/cuda.shm.", b"/dev/shm/nccl-"];

/// What one process has of the device files.
#[derive(Debug, Default)]
pub struct Handles {
    pub pid: i32,
    /// Descriptors, with the paths of their files.
    fds: Vec<(i32, Vec<u8>)>,
    mappings: Vec<Vma>,
    /// It shows signs of sharing GPU memory with another process.
    pub shares_memory: bool,
}

fn path_of(vma: &Vma) -> &[u8] {
    match &vma.backing {
        Backing::File(file) => &file.path,
        _ => &[],
    }
}

impl Handles {
    /// `None`: the process has loaded none of NVIDIA's libraries, or has ended.
    pub fn of(pid: i32) -> Option<Handles> {
        let text = proc::read(pid, "maps").ok()?;
        [&b"/libcuda.so"[..], b"/libnvidia-"]
            .iter()
            .find_map(|library| memchr::memmem::find(&text, library))?;
        let mappings = maps::parse(&text).into_iter().filter(|vma| is_gpu_file(path_of(vma))).collect();
        let links = proc::fds(pid)
            .into_iter()
            .filter_map(|fd| Some((fd, proc::link(pid, &format!("fd/{fd}")).ok()?)));
        let shares_memory = SHARING.iter().any(|name| memchr::memmem::find(&text, name).is_some());
        Some(Handles {
            pid,
            fds: links.filter(|(_, path)| is_gpu_file(path)).collect(),
            mappings,
            shares_memory,
        })
    }

    pub fn is_empty(&self) -> bool {
        self.fds.is_empty() && self.mappings.is_empty()
    }

    /// The numbers N of the files `/dev/nvidiaN` that are open.
    pub fn minors(&self) -> BTreeSet<u32> {
        self.fds
            .iter()
            .filter_map(|(_, path)| str::from_utf8(path).ok()?.strip_prefix("/dev/nvidia")?.parse().ok())
            .collect()
    }

    /// Whether the process has a context, and so memory, on a GPU.
    pub fn has_context(&self) -> bool {
        self.mappings.iter().any(|vma| path_of(vma) == UNIFIED_MEMORY)
    }

    pub fn has_managed_memory(&self) -> bool {
        self.mappings
            .iter()
            .any(|vma| path_of(vma) == UNIFIED_MEMORY && !DRIVER_ADDRESSES.contains(&vma.start))
    }

    /// Whether these are copies of another process' handles. A child that is forked after CUDA's initialization has such, as the workers
    /// of PyTorch's `DataLoader` do. CUDA refuses all calls in that child, so they are of no use to it.
    pub fn are_inherited_from(&self, other: &Handles) -> bool {
        let is_shared =
            |(fd, _): &(i32, Vec<u8>)| linux::kcmp::same_file(self.pid, *fd, other.pid, *fd) == Ok(true);
        self.fds.iter().any(is_shared)
    }

    /// Replaces the descriptors of a frozen process with `/dev/null`, and the mappings with inaccessible memory. Their numbers and
    /// addresses stay taken.
    pub fn discard(&self, tracee: &mut Tracee) -> Result<(), TraceeError> {
        tracee.install_stub(&[])?;
        let open = Call::must(
            "opening /dev/null",
            libc::SYS_open,
            [0, (libc::O_RDWR | libc::O_CLOEXEC) as u64, 0, 0, 0, 0],
        );
        let null = tracee.must_all(0, &[open.string(0, b"/dev/null")])?[0].value as u64;
        let replace_fd = |(fd, _): &(i32, Vec<u8>)| {
            let info = proc::read(self.pid, &format!("fdinfo/{fd}"))
                .ok()
                .and_then(|text| Some(FdInfo::parse(&text)?.flags));
            let cloexec = u64::from(info.unwrap_or(0)) & libc::O_CLOEXEC as u64;
            Call::must("closing an inherited GPU", libc::SYS_dup3, [null, *fd as u64, cloexec, 0, 0, 0])
        };
        let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE) as u64;
        let replace_mapping = |vma: &Vma| {
            Call::must(
                "unmapping an inherited GPU",
                libc::SYS_mmap,
                [vma.start, vma.end - vma.start, 0, flags, u64::MAX, 0],
            )
        };
        let close = Call::must("closing /dev/null", libc::SYS_close, [null, 0, 0, 0, 0, 0]);
        let calls =
            self.mappings.iter().map(replace_mapping).chain(self.fds.iter().map(replace_fd)).chain([close]);
        tracee.must_all(0, &Vec::from_iter(calls)).map(drop)
    }
}

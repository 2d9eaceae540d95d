//! Memory of a frozen process, in runs.

use super::loader::{Loader, RUN};
use super::parents::{Frames, PageOwner};
use super::shared::{DumpedRanges, data_ranges};
use crate::dump::DumpError;
use crate::image::{Backing, MmImage, Vma, VmaFlags};
use crate::tracee::Tracee;
use linux::pagemap_scan::{IS_FILE, IS_PFNZERO, Region, Scanner};
use nix::errno::Errno;

/// A part of memory.
#[derive(Debug)]
pub enum Run<'a> {
    /// Contents of memory.
    Data {
        /// Address.
        addr: u64,
        /// The contents: whole pages, at most 1 MiB.
        bytes: &'a [u8],
    },
    /// Zeros that must be written, because a private copy of a file's page may be zero.
    Zero {
        /// Address.
        addr: u64,
        /// Length, bytes.
        len: u64,
    },
    /// Pages that equal the parent's at the same address.
    Same {
        /// Address.
        addr: u64,
        /// Length, bytes.
        len: u64,
    },
}

/// Calls `each` for all memory that the target cannot get elsewhere: present pages of anonymous memory, and the
/// process' own copies of pages in private file mappings.
///
/// Shared anonymous memory is given once, by its first mapping.
pub fn for_each_run<E: From<DumpError>>(
    tracee: &Tracee,
    mm: &MmImage,
    each: impl FnMut(Run<'_>) -> Result<(), E>,
) -> Result<(), E> {
    for_each_run_with(tracee, mm, None, each)
}

/// Like [`for_each_run`]. `parent` is the PID and memory of a parent that is frozen too. Pages that both share come as
/// [`Run::Same`].
pub fn for_each_run_with<E: From<DumpError>>(
    tracee: &Tracee,
    mm: &MmImage,
    parent: Option<(i32, &MmImage)>,
    mut each: impl FnMut(Run<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let pid = tracee.pid();
    let mut frames = Frames::open(pid, mm, parent)?;
    let mut scanner = Scanner::open(pid).map_err(DumpError::reading("pagemap", pid))?;
    let memory = tracee.memory().map_err(DumpError::from)?;
    std::thread::scope(|scope| {
        let mut loader = Loader::new(scope, &memory);
        let mut given = DumpedRanges::default();
        for vma in mm.vmas.iter().filter(|vma| !vma.flags.intersects(VmaFlags::IO | VmaFlags::PFNMAP)) {
            for region in regions(pid, &mut scanner, &mut given, vma)? {
                if region.categories & IS_PFNZERO != 0 {
                    // Fresh anonymous memory is zero anyway.
                    if matches!(vma.backing, Backing::File(_) | Backing::Object { .. }) {
                        each(Run::Zero { addr: region.start, len: region.end - region.start })?;
                    }
                    continue;
                }
                let parts = match vma.shared {
                    true => vec![(region.start, region.end, PageOwner::Own)],
                    false => frames.split(region.start, region.end)?,
                };
                for (start, end, whose) in parts {
                    match whose {
                        // Huge pages are not read by the loader. Not all kernels tell whether such a page is shared,
                        // and its way of reading would copy a shared one ([`super::parents`]), although huge pages
                        // are scarce.
                        PageOwner::Own if !vma.is_huge() => {
                            let mut data = |addr: u64, bytes: &[u8]| each(Run::Data { addr, bytes });
                            loader.add(start, end, &mut data)?;
                        }
                        PageOwner::Own | PageOwner::Common => read_common(tracee, start, end, &mut each)?,
                        PageOwner::Parents => each(Run::Same { addr: start, len: end - start })?,
                    }
                }
            }
        }
        loader.finish(&mut |addr: u64, bytes: &[u8]| each(Run::Data { addr, bytes }))
    })
}

/// The parts of a mapping whose contents belong into the image.
fn regions(
    pid: i32,
    scanner: &mut Scanner,
    given: &mut DumpedRanges,
    vma: &Vma,
) -> Result<Vec<Region>, DumpError> {
    let failed = |errno: Errno| DumpError::Memory { pid, addr: vma.start, errno };
    match &vma.backing {
        Backing::Anon => scanner.occupied(vma.start, vma.end, false).map_err(failed),
        Backing::File(_) | Backing::Object { .. } if !vma.shared => {
            let mut found = scanner.occupied(vma.start, vma.end, true).map_err(failed)?;
            found.retain(|region| region.categories & IS_FILE == 0);
            Ok(found)
        }
        Backing::SharedAnon { id, offset } => {
            let fresh = given.take(*id, *offset, vma.end - vma.start);
            data_ranges(pid, vma, *offset, &fresh).map_err(DumpError::reading("map_files", pid))
        }
        Backing::File(_)
        | Backing::Object { .. }
        | Backing::Vdso
        | Backing::Vvar
        | Backing::Vsyscall
        | Backing::Uring { .. }
        | Backing::Aio { .. } => Ok(Vec::new()),
    }
}

/// Reads pages that other processes have too, in a way that does not copy them for this process.
fn read_common<E: From<DumpError>>(
    tracee: &Tracee,
    start: u64,
    end: u64,
    each: &mut impl FnMut(Run<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let mut buffer = vec![0; (end - start).min(RUN as u64) as usize];
    let mut at = start;
    while at < end {
        let bytes = &mut buffer[..(end - at).min(RUN as u64) as usize];
        tracee.read_mem(at, bytes).map_err(DumpError::from)?;
        each(Run::Data { addr: at, bytes })?;
        at += bytes.len() as u64;
    }
    Ok(())
}

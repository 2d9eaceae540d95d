//! Puts the vDSO where the process expects it.
//!
//! A process keeps the addresses of the vDSO's functions. If this kernel's vDSO is the one that the process knows, or
//! has the functions at the same offsets, it is moved to the old place. If it is another one (an image of another
//! kernel), this kernel's vDSO stays where there is room. The old place gets a copy of the old vDSO, in memory of the
//! process' own, with a jump at the beginning of each function:
//!
//! ```text
//! old place   ELF headers, symbols   clock_gettime: jmp [new place + its offset there] …
//! new place   [vvar] [vdso]          this kernel's
//! ```
//!
//! A function that this kernel's vDSO lacks becomes a system call. A thread that stands in the old vDSO cannot go on:
//! its code reads data that is gone. The place of that data stays reserved, as a process that runs here as a guest
//! finds its own vDSO at home again ([`HomeVdso`]).

use crate::image::inherited::outside;
use crate::image::{Backing, ProcessImage, Vma};
use crate::patches::forget_additions;
use crate::patches::vdso_copy::{mark_copy, patched};
use crate::restore::{RebuildOptions, RestoreError};
use crate::tracee::{Call, Tracee};
use linux::mapping::PAGE;
use linux::proc::elf::functions;

/// `arch_prctl(2)`: map the vDSO at an address (arch/x86/include/uapi/asm/prctl.h).
const ARCH_MAP_VDSO_64: u64 = 0x2003;
/// Index of the instruction pointer in `struct user_regs_struct`.
const RIP: usize = 16;

/// A vDSO with its data: mappings that follow each other.
struct Place {
    ranges: Vec<(u64, u64)>,
    code: (u64, u64),
}

impl Place {
    fn of(vmas: &[Vma]) -> Option<Place> {
        let code = vmas.iter().find(|vma| vma.backing == Backing::Vdso)?;
        let ranges = vmas.iter().filter(|vma| is_vdso_or_data(vma)).map(|vma| (vma.start, vma.end)).collect();
        Some(Place { code: (code.start, code.end), ranges })
    }

    fn start(&self) -> u64 {
        self.ranges[0].0
    }

    fn shape(&self) -> Vec<(u64, u64)> {
        self.ranges.iter().map(|&(start, end)| (start - self.start(), end - self.start())).collect()
    }

    fn overlaps(&self, image: &ProcessImage) -> bool {
        let with =
            |&(start, end): &(u64, u64)| image.mm.vmas.iter().any(|vma| vma.start < end && start < vma.end);
        self.ranges.iter().any(with)
    }
}

/// The vDSO that a guest has at home, where the guest will find it again.
#[derive(Debug, Clone)]
pub struct HomeVdso {
    vmas: Vec<Vma>,
    code: Vec<u8>,
}

impl HomeVdso {
    /// The vDSO of a process in an image from home.
    pub fn of(image: &ProcessImage) -> HomeVdso {
        let vmas = image.mm.vmas.iter().filter(|vma| is_vdso_or_data(vma)).cloned().collect();
        HomeVdso { vmas, code: image.mm.vdso.clone() }
    }

    /// A thread that stands in this kernel's vDSO, and could not go on with home's.
    pub fn strands(image: &ProcessImage) -> Option<i32> {
        let here = image.mm.vmas.iter().find(|vma| vma.backing == Backing::Vdso)?;
        standing_in(image, (here.start, here.end))
    }

    /// Puts home's vDSO into an image of the process as it is here. It replaces the copy of it, and this kernel's vDSO.
    pub fn tell(&self, image: &mut ProcessImage) {
        let here = image.mm.vmas.iter().filter(|vma| is_vdso_or_data(vma));
        if self.vmas.is_empty() || here.eq(&self.vmas) {
            return;
        }
        let places: Vec<(u64, u64)> = self.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
        image.mm.vmas.retain(|vma| !is_vdso_or_data(vma));
        image.mm.vmas = outside(&image.mm.vmas, &places);
        image.mm.vmas.extend_from_slice(&self.vmas);
        image.mm.vmas.sort_unstable_by_key(|vma| vma.start);
        image.mm.vdso.clone_from(&self.code);
    }
}

fn is_vdso_or_data(vma: &Vma) -> bool {
    matches!(vma.backing, Backing::Vdso | Backing::Vvar)
}

fn unfit(what: impl Into<String>) -> RestoreError {
    RestoreError::Unfit(what.into())
}

/// Moves the vDSO from `here` to where a process that still runs has one of the same shape. [`place`] decides whether it stays.
pub fn place_ahead(tracee: &mut Tracee, here: &[Vma], wanted: &[Vma]) -> Result<(), RestoreError> {
    let (Some(here), Some(wanted)) = (Place::of(here), Place::of(wanted)) else { return Ok(()) };
    if here.shape() == wanted.shape() { move_to(tracee, &here, wanted.start()) } else { Ok(()) }
}

/// Puts the vDSO in its place, if the options say so. `here`: the kernel's own mappings in the task.
pub fn place(
    tracee: &mut Tracee,
    here: &[Vma],
    image: &ProcessImage,
    options: RebuildOptions,
) -> Result<(), RestoreError> {
    if !options.place_vdso {
        return Ok(());
    }
    let (Some(was), Some(here)) = (Place::of(&image.mm.vmas), Place::of(here)) else { return Ok(()) };
    let code = read(tracee, here.code)?;
    if fits(&was, &here, image, &code) {
        move_to(tracee, &here, was.start())?;
        tracee.vdso_is_at(&code, was.start() + (here.code.0 - here.start()));
        return Ok(());
    }
    let other = "the vDSO of this kernel is another one than that of the kernel the process was on";
    if !options.copies_vdso || image.mm.vdso.is_empty() {
        return Err(unfit(other));
    }
    if image.mm.vdso.len() as u64 != was.code.1 - was.code.0 || was.code.0 % PAGE != 0 {
        return Err(RestoreError::inconsistent("its vDSO has not the size of its mapping"));
    }
    if let Some(thread) = standing_in(image, was.code) {
        return Err(unfit(format!("{other}, and thread {thread} stands in it: save it once more")));
    }
    let mut base = here.code.0;
    if here.overlaps(image) {
        let to = free_place(tracee, image, &here)?;
        move_to(tracee, &here, to)?;
        base = to + (here.code.0 - here.start());
    }
    let mut old = patched(&image.mm.vdso, &functions(&code), base)
        .ok_or_else(|| unfit("the vDSO in the image has functions that cannot be led to this kernel's"))?;
    mark_copy(&mut old, base);
    put(tracee, was.code.0, &old)?;
    let data = was.ranges.iter().filter(|&&range| range != was.code);
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_FIXED_NOREPLACE;
    let reserve = |&(start, end): &(u64, u64)| {
        Call::must("mapping", libc::SYS_mmap, [start, end - start, 0, flags as u64, u64::MAX, 0])
    };
    tracee.must_all(0, &data.map(reserve).collect::<Vec<Call>>())?;
    Ok(())
}

/// Whether this kernel's vDSO can be where the image's was.
fn fits(was: &Place, here: &Place, image: &ProcessImage, code: &[u8]) -> bool {
    let (old, same_shape) = (&image.mm.vdso, was.shape() == here.shape());
    if old.is_empty() || old == code {
        return same_shape;
    }
    // The vDSO has the same functions at the same offsets: it is of the same build, fitted to another CPU.
    let (ours, theirs) = (functions(code), functions(old));
    same_shape
        && old.len() == code.len()
        && ours == theirs
        && !ours.is_empty()
        && standing_in(image, was.code).is_none()
}

/// A thread that is in the middle of the vDSO's code, or in a signal handler that has interrupted that.
fn standing_in(image: &ProcessImage, (start, end): (u64, u64)) -> Option<i32> {
    let inside = |regs: &[u64]| regs.get(RIP).is_some_and(|rip| (start..end).contains(rip));
    let thread = image.threads.iter().find(|thread| inside(&thread.regs));
    thread.map(|thread| thread.tid).or(image.supplement.above_vdso)
}

fn read(tracee: &Tracee, (start, end): (u64, u64)) -> Result<Vec<u8>, RestoreError> {
    let mut bytes = vec![0; (end - start) as usize];
    tracee.read_mem(start, &mut bytes)?;
    forget_additions(&mut bytes);
    Ok(bytes)
}

fn move_to(tracee: &mut Tracee, here: &Place, to: u64) -> Result<(), RestoreError> {
    if to == here.start() {
        return Ok(());
    }
    tracee.vdso_moves();
    let unmap = |&(start, end): &(u64, u64)| {
        Call::must("unmapping the vDSO", libc::SYS_munmap, [start, end - start, 0, 0, 0, 0])
    };
    let mut calls: Vec<Call> = here.ranges.iter().map(unmap).collect();
    let args = [ARCH_MAP_VDSO_64, to, 0, 0, 0, 0];
    calls.push(Call::must("mapping the vDSO", libc::SYS_arch_prctl, args));
    tracee.must_all(0, &calls)?;
    Ok(())
}

/// Finds room for the vDSO that neither the image nor the task uses, and above which nothing grows.
fn free_place(tracee: &Tracee, image: &ProcessImage, here: &Place) -> Result<u64, RestoreError> {
    /// Highest end of the room, below the stack's end (`TASK_SIZE`): as high as the kernel would put the vDSO.
    const HIGHEST: u64 = 0x7fff_ffff_0000;
    const LOWEST: u64 = 0x1_0000;
    let len = here.ranges.last().map_or(0, |last| last.1 - here.start());
    let room = len + 2 * PAGE;
    let mut taken: Vec<(u64, u64)> = image.mm.vmas.iter().map(|vma| (vma.start, vma.end)).collect();
    taken.extend(tracee.ranges()?.into_iter().map(|(start, end, _)| (start, end)));
    taken.sort_unstable();
    let mut end = HIGHEST;
    for &(start, above) in taken.iter().rev() {
        if end >= room && above <= end - room {
            break;
        }
        end = end.min(start);
    }
    match end >= room + LOWEST {
        true => Ok(end - room + PAGE),
        false => Err(unfit("there is no room for this kernel's vDSO")),
    }
}

fn put(tracee: &mut Tracee, at: u64, bytes: &[u8]) -> Result<(), RestoreError> {
    let len = bytes.len() as u64;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
    let writable = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    let map = Call::must("mapping", libc::SYS_mmap, [at, len, writable, flags as u64, u64::MAX, 0]);
    tracee.must_all(0, &[map])?;
    tracee.write_mem(at, bytes)?;
    let executable = (libc::PROT_READ | libc::PROT_EXEC) as u64;
    tracee.must(0, "protecting memory", libc::SYS_mprotect, [at, len, executable, 0, 0, 0])?;
    Ok(())
}

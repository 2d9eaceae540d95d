//! Makes the io_urings of a process, and maps them where they were.
//!
//! The kernel maps a ring at no address that a program names, and mremap(2) cannot move it there
//! (`io_uring_get_unmapped_area`, io_uring/memmap.c). So the ring's place is made the only one that is free.

use crate::image::{Backing, FileKind, ProcessImage, Vma};
use crate::restore::RestoreError;
use crate::tracee::{Call, Tracee};
use linux::fd::copy_of;
use linux::mapping::PAGE;
use linux::rlimit::Lifted;
use linux::uring::{ENTRIES, Layout, PARAMETERS, Uring, polled};
use nix::errno::Errno;
use std::os::fd::{AsFd, OwnedFd};

/// The usual value of `vm.mmap_min_addr`. Pages below it may or may not be mapped.
const LOW: u64 = 0x1_0000;
/// Old kernels choose even pages below [`LOW`], which a user cannot fill. They keep 1 MiB away from a stack, so one that
/// begins here leaves no room for a ring (`unmapped_area_topdown`, mm/mmap.c).
const BEHIND_GUARD: u64 = (1 << 20) + PAGE;
/// The end of the addresses among which the kernel chooses (`DEFAULT_MAP_WINDOW`).
const END: u64 = (1 << 47) - PAGE;

/// Makes a ring in this process. One with a thread is only a stand-in until [`start_threads`].
pub fn make(ring: &Uring) -> Result<OwnedFd, RestoreError> {
    check(ring)?;
    if ring.is_polled() { polled::stand_in().map(|(made, _)| made) } else { ring.make() }.map_err(failed)
}

/// Replaces the stand-ins of a task by rings with threads. The task has its own credentials by now, and its epolls watch nothing yet.
pub fn start_threads(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), RestoreError> {
    for (index, file) in image.files.files.iter().enumerate() {
        if let FileKind::Uring(ring) = &file.kind
            && ring.is_polled()
        {
            let made = make_inside(tracee, ring, false)?;
            super::inside::place_inside(tracee, &image.files, index, made)?;
            map_all(tracee, image)?;
        }
    }
    Ok(())
}

/// Makes a ring inside the task, as no socket passes one. Returns its descriptor there.
///
/// A ring's thread has the rights of its maker. So a guest, whose task is still root's, must get none.
pub fn make_inside(tracee: &mut Tracee, ring: &Uring, is_guest: bool) -> Result<i64, RestoreError> {
    check(ring)?;
    let entries = if ring.is_polled() { polled::ENTRIES } else { ENTRIES };
    let has_thread = ring.is_polled() && !is_guest;
    let parameters = if has_thread { polled::wanted() } else { vec![0; PARAMETERS] };
    let set_up = Call::must(MAKING, libc::SYS_io_uring_setup, [entries.into(), 0, 0, 0, 0, 0]);
    let made = tracee.must_all(0, &[set_up.input(1, &parameters)])?[0].value;
    let copy = copy_of(tracee.pid(), made as i32).map_err(failed)?;
    if ring.is_polled() {
        return ring.fill_polled(copy.as_fd(), has_thread).map(|()| made).map_err(failed);
    }
    let submit = |count: u32| match tracee.syscall(
        0,
        libc::SYS_io_uring_enter,
        [made as u64, count.into(), 0, 0, 0, 0],
    ) {
        Ok(taken) if taken == i64::from(count) => Ok(()),
        Ok(_) => Err(Errno::EAGAIN),
        Err(_) => Err(Errno::ESRCH),
    };
    ring.fill(copy.as_fd(), submit).map(|()| made).map_err(failed)
}

fn check(ring: &Uring) -> Result<(), RestoreError> {
    match Layout::here().map_err(failed)? == ring.layout {
        true => Ok(()),
        false => {
            Err(RestoreError::Unfit("it has an io_uring, which this kernel lays out in another way".into()))
        }
    }
}

const MAKING: &str = "making an io_uring (kernel.io_uring_disabled?)";

fn failed(errno: Errno) -> RestoreError {
    RestoreError::file(MAKING, errno)
}

/// Maps the rings that the task has open. Plain memory holds their places until then, and stays where a child has closed
/// the ring of its parent.
pub fn map_all(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), RestoreError> {
    let parts: Vec<(&Vma, Call)> =
        image.mm.vmas.iter().filter_map(|vma| Some((vma, mapping(vma, image)?))).collect();
    if parts.is_empty() {
        return Ok(());
    }
    let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_AS]);
    let taken = tracee.all_ranges()?;
    let all: Vec<(u64, u64)> = match linux::kernel::version() < (6, 5) {
        true => vec![(BEHIND_GUARD, END)],
        false => (1..LOW / PAGE).map(|page| (page * PAGE, (page + 1) * PAGE)).chain([(LOW, END)]).collect(),
    };
    let gaps: Vec<(u64, u64)> =
        all.into_iter().flat_map(|range| crate::ranges::without(range, &taken)).collect();
    let mut calls: Vec<Call> = gaps.iter().copied().map(filling).collect();
    calls.extend(parts.iter().flat_map(|(vma, map)| [unmapping((vma.start, vma.end)), map.clone()]));
    calls.extend(gaps.iter().copied().map(unmapping));
    let replies = tracee.batch(0, &calls)?;
    for ((vma, _), reply) in parts.iter().zip(replies.iter().skip(gaps.len() + 1).step_by(2)) {
        if reply.value as u64 != vma.start {
            let what = format!("mapping an io_uring at {:#x} (limit of address space?)", vma.start);
            return Err(RestoreError::file(what, reply.errno().unwrap_or(Errno::ENOMEM)));
        }
    }
    Ok(())
}

/// The call that maps a part of a ring. `None`: the mapping is of no open ring.
fn mapping(vma: &Vma, image: &ProcessImage) -> Option<Call> {
    let Backing::Uring { id, offset } = vma.backing else { return None };
    let file = image
        .files
        .files
        .iter()
        .position(|file| matches!(file.kind, FileKind::Uring(_)) && file.stat.1 == id)?;
    let fd = image.files.fds.iter().find(|fd| fd.file as usize == file)?.fd;
    let args = [0, vma.end - vma.start, vma.prot.into(), libc::MAP_SHARED as u64, fd as u64, offset];
    Some(Call::may("mapping an io_uring", libc::SYS_mmap, args))
}

fn filling((start, end): (u64, u64)) -> Call {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_FIXED_NOREPLACE;
    let flags = flags | if start == BEHIND_GUARD { libc::MAP_GROWSDOWN } else { 0 };
    Call::may("filling a gap", libc::SYS_mmap, [start, end - start, 0, flags as u64, u64::MAX, 0])
}

fn unmapping((start, end): (u64, u64)) -> Call {
    Call::may("unmapping", libc::SYS_munmap, [start, end - start, 0, 0, 0, 0])
}

//! Checks an image before anything is touched: it must agree with itself, and this machine must be able to run it.

use super::memory::{aio, huge, pkeys};
use super::tasks::{seccomp, xstate};
use super::{RebuildOptions, RestoreError};
use crate::image::cpu::CpuImage;
use crate::image::shares::UnsharedImage;
use crate::image::{Backing, ProcessImage, Vma};
use crate::inspect::cpu;
use crate::tracee::Tracee;

/// Fails if the image contradicts itself, or does not fit this machine or these options.
pub(super) fn check_all(
    image: &ProcessImage,
    tracee: &Tracee,
    options: RebuildOptions,
) -> Result<(), RestoreError> {
    check_image(image)?;
    check_cpu(image, tracee, options)?;
    check_node_affairs(image, options)
}

/// The reason why a process cannot run on this CPU, if there is one.
pub fn cpu_refusal(image: &ProcessImage) -> Option<String> {
    let told = cpu::Told { auxv: &image.mm.auxv, threads: image.threads.len() };
    let blockers = cpu::blockers(&image.misc.cpu, CpuImage::here(), told, &cpu::kernel_tells());
    blockers.into_iter().next().map(|blocker| blocker.what)
}

/// Fails if the process cannot run on this CPU, or not with the extended registers that it has.
fn check_cpu(image: &ProcessImage, tracee: &Tracee, options: RebuildOptions) -> Result<(), RestoreError> {
    let (was, here) = (&image.misc.cpu, CpuImage::here());
    if let Some(why) = options.cpu.then(|| cpu_refusal(image)).flatten() {
        return Err(RestoreError::Unfit(why));
    }
    let ours = &tracee.original(0).xstate;
    let fits =
        image.threads.iter().try_for_each(|thread| xstate::fit(&thread.xstate, was, ours, here).map(drop));
    fits.map_err(RestoreError::Unfit)
}

/// Fails if the process has something that the options exclude, as it belongs to its node: explicit huge pages, or an
/// asynchronous I/O context.
fn check_node_affairs(image: &ProcessImage, options: RebuildOptions) -> Result<(), RestoreError> {
    if !options.huge_pages && image.mm.vmas.iter().any(Vma::is_huge) {
        return Err(RestoreError::Unfit("it has explicit huge pages (hugetlb)".into()));
    }
    let is_ring = |vma: &Vma| matches!(vma.backing, Backing::Aio { .. });
    if !options.contexts && image.mm.vmas.iter().any(is_ring) {
        return Err(RestoreError::Unfit("it has an asynchronous I/O context".into()));
    }
    Ok(())
}

/// Fails if threads contradict each other. Only a leader may have ended. A thread that shares a directory of its own
/// names a thread before it that has the directory.
fn check_apart(image: &ProcessImage) -> Result<(), RestoreError> {
    let mut own = Vec::new();
    for (at, thread) in image.threads.iter().enumerate() {
        let UnsharedImage { fs, fs_with, ended } = &thread.apart;
        if ended.is_some_and(|status| at > 0 || image.threads.len() < 2 || !libc::WIFEXITED(status)) {
            return Err(RestoreError::inconsistent("a thread that has ended"));
        }
        let is_right = match (fs, fs_with) {
            (None, 0) => true,
            (Some(fs), 0) => at > 0 && fs.root == image.fs.root,
            (None, first) => at > 0 && own.contains(first),
            _ => false,
        };
        if !is_right {
            return Err(RestoreError::inconsistent("a thread's directory"));
        }
        own.extend(fs.as_ref().map(|_| thread.tid));
    }
    Ok(())
}

/// Fails if the image contradicts itself.
pub(super) fn check_image(image: &ProcessImage) -> Result<(), RestoreError> {
    let unfit = |what: &str| Err(RestoreError::inconsistent(what));
    if image.threads.is_empty() || image.threads.iter().any(|thread| thread.regs.len() != 27) {
        return unfit("a thread without registers");
    }
    seccomp::check(image)?;
    check_apart(image)?;
    if image.shares.handlers != 0 && image.shares.memory == 0 {
        return unfit("signal actions of another memory");
    }
    pkeys::check(&image.mm, CpuImage::here())?;
    let groups =
        |thread: &crate::image::ThreadImage| thread.creds.as_ref().map_or(0, |creds| creds.groups.len());
    if image.threads.iter().any(|thread| groups(thread) > 65_536) {
        return unfit("a thread in too many groups");
    }
    if image.signals.actions.len() != 64 {
        return unfit("not one action a signal");
    }
    image.mm.vmas.iter().try_for_each(huge::check)?;
    aio::check(&image.mm)?;
    let ordered = image.mm.vmas.array_windows().all(|[one, next]| one.end <= next.start);
    if !ordered || image.mm.vmas.iter().any(|vma| vma.start >= vma.end || vma.start % 4096 != 0) {
        return unfit("mappings that overlap");
    }
    if image.mm.guards.iter().any(|&(start, end)| start >= end || start % 4096 != 0 || end % 4096 != 0) {
        return unfit("guard pages that are not pages");
    }
    Ok(())
}

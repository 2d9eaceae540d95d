//! Parks a frozen process as a deputy.

use super::killed::Traced;
use super::taken::forget_taken;
use super::{Deputy, DeputyEvent, SigInfo};
use crate::image::{Backing, ProcessImage, Vma};
use crate::patches::stub::{self, PAGE, Phase};
use crate::ranges::{Ranges, to_unmap};
use crate::restore::{prefill, signal_driven};
use crate::tracee::{ALL_SIGNALS, Call, Tracee, TraceeError, is_continued};
use linux::ptrace::{self, SIGINFO_LEN};
use std::collections::VecDeque;
use std::fs::OpenOptions;
use std::marker::PhantomData;

/// Flag of `rseq(2)` that ends a registration.
const RSEQ_FLAG_UNREGISTER: u64 = 1;

impl Deputy {
    /// Gives the memory of a frozen process back, and parks the process. `image` is what was read of it.
    ///
    /// The guest must run elsewhere by now: the only way back is [`Deputy::freeze`] and a rebuild.
    pub fn park(mut tracee: Tracee, image: &ProcessImage) -> Result<Deputy, TraceeError> {
        leave(&mut tracee, image)?;
        empty(&mut tracee, image)?;
        Deputy::enter(tracee)
    }

    /// Parks a process whose guest still misses some of its memory ([`crate::restore::missing`]). All memory stays as
    /// it is until [`Deputy::give_back`].
    pub fn park_whole(mut tracee: Tracee, image: &ProcessImage) -> Result<Deputy, TraceeError> {
        leave(&mut tracee, image)?;
        Deputy::enter(tracee)
    }

    /// Parks a process, and keeps its private anonymous memory until [`Deputy::give_back`]. A guest that comes home
    /// then brings only what it has changed.
    pub fn park_keeping(mut tracee: Tracee, image: &ProcessImage) -> Result<Deputy, TraceeError> {
        leave(&mut tracee, image)?;
        let kept = prefill::worth_keeping(&image.mm.vmas).map(|vma| (vma.start, vma.end));
        empty_but(&mut tracee, image, kept.collect())?;
        Deputy::enter(tracee)
    }

    /// Gives the remaining memory back, once the guest has it.
    pub fn give_back(self, image: &ProcessImage) -> Result<Deputy, TraceeError> {
        let (mut tracee, caught) = self.freeze()?;
        empty(&mut tracee, image)?;
        Deputy::park_prefilled(tracee, caught)
    }

    /// Parks a deputy again that was frozen for a home-coming which came to nothing.
    pub fn park_again(mut tracee: Tracee, image: &ProcessImage) -> Result<Deputy, TraceeError> {
        disarm_timers(&mut tracee, image)?;
        signal_driven::disarm(&mut tracee, image)?;
        // The rebuild may have registered some threads for rseq already.
        for i in 0..tracee.thread_count() {
            let rseq = ptrace::rseq(tracee.tid(i)).unwrap_or_default();
            if rseq.addr != 0 {
                let args = [rseq.addr, rseq.len.into(), RSEQ_FLAG_UNREGISTER, rseq.signature.into(), 0, 0];
                tracee.syscall(i, libc::SYS_rseq, args)?;
            }
        }
        tracee.write_journal(Phase::Parked)?;
        empty(&mut tracee, image)?;
        Deputy::enter(tracee)
    }

    /// Parks a deputy again that was frozen to place memory in it ahead. This memory stays. `caught` is what
    /// [`Deputy::freeze`] has returned.
    pub fn park_prefilled(mut tracee: Tracee, caught: Vec<SigInfo>) -> Result<Deputy, TraceeError> {
        tracee.write_journal(Phase::Parked)?;
        Ok(Deputy { caught: caught.into(), ..Deputy::enter(tracee)? })
    }

    fn enter(mut tracee: Tracee) -> Result<Deputy, TraceeError> {
        let pid = tracee.pid();
        let (stub, _) = tracee.stub_range().ok_or(TraceeError::Unfit { pid, what: "it has no stub" })?;
        tracee.write_mem(stub + stub::SLOT, &[0; SIGINFO_LEN])?;
        let mem = OpenOptions::new()
            .read(true)
            .write(true)
            .open(format!("/proc/{pid}/mem"))
            .map_err(|_| TraceeError::Died { tid: pid })?;
        for i in 0..tracee.thread_count() {
            let mut regs = tracee.original(i).regs;
            regs.set_rip(stub + if i == 0 { stub::CODE_PARK } else { stub::CODE_HOLD });
            regs.set_orig_rax(u64::MAX);
            regs.set_rax(0);
            regs.set_r12(stub + stub::SLOT);
            regs.set_r13(stub + stub::SIGSET);
            tracee.set_regs(i, regs);
            tracee.set_sigmask(i, ALL_SIGNALS);
        }
        let stop = tracee.group_stop().filter(|_| !is_continued(pid));
        tracee.apply_settings()?;
        tracee.stop_before_end()?;
        tracee.deliver_unsaved_stop();
        let (inner_pid, tids) = (tracee.inner_pid(), tracee.into_tids());
        let deputy = Deputy {
            pid,
            inner_pid,
            tids,
            stub,
            mem,
            holding: false,
            caught: VecDeque::new(),
            // The freeze may have taken the place of this report.
            noted: stop.map(DeputyEvent::Stopped).into_iter().collect(),
            stopped: stop.is_some(),
            traced: Traced(Some(pid), PhantomData),
            last_locked: None,
            held_end: None,
        };
        for &tid in &deputy.tids[1..] {
            ptrace::detach(tid, 0).map_err(|e| TraceeError::kernel("PTRACE_DETACH", tid, e))?;
        }
        deputy.go(0)?;
        Ok(deputy)
    }
}

/// Takes from the process that stays behind what its guest has, except for the memory.
fn leave(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), TraceeError> {
    tracee.install_stub(&[])?;
    disarm_timers(tracee, image)?;
    signal_driven::disarm(tracee, image)?;
    forget_taken(tracee, image)?;
    unregister_rseq(tracee)?;
    tracee.write_journal(Phase::Parked)
}

/// Disarms the timers of the process, which would fire beside the guest's own. The timers themselves stay, as their
/// ids may never be had again (before Linux 6.15).
fn disarm_timers(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), TraceeError> {
    let none = [0; 32];
    let interval =
        |which: u64| Call::may("setitimer", libc::SYS_setitimer, [which, 0, 0, 0, 0, 0]).input(1, &none);
    let mut calls: Vec<Call> = (0..3).map(interval).collect();
    calls.extend(image.timers.posix.iter().map(|timer| {
        let args = [timer.id as u64, 0, 0, 0, 0, 0];
        Call::may("timer_settime", libc::SYS_timer_settime, args).input(2, &none)
    }));
    tracee.batch(0, &calls).map(drop)
}

/// Ends the rseq registrations. The kernel writes to a registered `struct rseq` on every return to user mode. Without
/// the memory, that is an endless SIGSEGV.
fn unregister_rseq(tracee: &mut Tracee) -> Result<(), TraceeError> {
    for i in 0..tracee.thread_count() {
        let rseq = tracee.original(i).rseq;
        if rseq.addr == 0 {
            continue;
        }
        let args = [rseq.addr, rseq.len.into(), RSEQ_FLAG_UNREGISTER, rseq.signature.into(), 0, 0];
        tracee.must(i, "unregistering rseq", libc::SYS_rseq, args)?;
    }
    Ok(())
}

/// Unmaps everything but the stub, the vDSO and its data, and the pages with the command line and the environment. So
/// `ps` at home shows what it always showed.
fn empty(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), TraceeError> {
    // A deputy that has executed a program has these elsewhere than its image says.
    let kernels = tracee.ranges_of_vdso()?;
    empty_but(tracee, image, kernels)
}

/// The pages with the command line and the environment of a process.
pub fn pages_of_command(image: &ProcessImage) -> Option<(u64, u64)> {
    let [.., arg_start, _, _, env_end] = image.mm.layout;
    (arg_start < env_end).then(|| (arg_start & !(PAGE - 1), env_end.next_multiple_of(PAGE)))
}

/// Unmaps what [`empty`] does, except for the ranges `keep`.
fn empty_but(
    tracee: &mut Tracee,
    image: &ProcessImage,
    mut keep: Vec<(u64, u64)>,
) -> Result<(), TraceeError> {
    if image.traits.lock_future != 0 {
        // The mappings of a guest that comes home would be locked too early, and stale pages could not be dropped from them.
        tracee.must(0, "munlockall", libc::SYS_munlockall, [0; 6])?;
    }
    let is_kernels = |vma: &&Vma| matches!(vma.backing, Backing::Vdso | Backing::Vvar | Backing::Vsyscall);
    keep.extend(image.mm.vmas.iter().filter(is_kernels).map(|vma| (vma.start, vma.end)));
    keep.extend(pages_of_command(image));
    unmap_but(tracee, keep)
}

/// Unmaps everything but the stub.
pub(super) fn unmap_all(tracee: &mut Tracee) -> Result<(), TraceeError> {
    unregister_rseq(tracee)?;
    unmap_but(tracee, Vec::new())
}

fn unmap_but(tracee: &mut Tracee, mut keep: Vec<(u64, u64)>) -> Result<(), TraceeError> {
    keep.extend(tracee.stub_range().map(|(at, len)| (at, at + len)));
    let keep: Vec<(u64, u64)> = Ranges::from_iter(keep).into_iter().collect();
    let calls: Vec<Call> =
        to_unmap(tracee.all_ranges()?.into_iter(), &keep).into_iter().map(Call::unmapping).collect();
    tracee.must_all(0, &calls).map(drop)
}

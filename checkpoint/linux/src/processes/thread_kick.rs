//! Interrupts a blocking system call of one thread of this process, and sends signals to one thread.

use std::io;
use std::sync::OnceLock;
use std::time::Duration;

use nix::sys::signal::{
    SaFlags, SigAction, SigEvent, SigHandler, SigSet, SigevNotify, SigmaskHow, Signal, sigaction,
};
use nix::sys::timer::{Expiration, Timer, TimerSetTimeFlags};
use nix::time::ClockId;

/// The signal that interrupts. It is ignored by default, and nothing in this process waits for it.
const KICK: Signal = Signal::SIGURG;

/// Makes a `PTRACE_SEIZE` fail with `EAGAIN`. The kernel would repeat that call whatever the signal's action says (`ERESTARTNOINTR`).
extern "C" fn end_seize(_: libc::c_int, _: *mut libc::siginfo_t, context: *mut libc::c_void) {
    const SYSCALL: [u8; 2] = [0x0f, 0x05];
    // SAFETY: with `SA_SIGINFO`, the kernel passes the context of the interrupted thread, which only this handler uses.
    let regs = unsafe { &mut (*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs };
    let [rax, rdi, rip] = [libc::REG_RAX, libc::REG_RDI, libc::REG_RIP].map(|index| index as usize);
    // SAFETY: the thread is about to run the code at this address, and this program's code can be read.
    let is_at_call = || unsafe { (regs[rip] as *const [u8; 2]).read() } == SYSCALL;
    if regs[rax] == libc::SYS_ptrace && regs[rdi] == libc::PTRACE_SEIZE.into() && is_at_call() {
        regs[rax] = (-libc::EAGAIN).into();
        regs[rip] += SYSCALL.len() as i64;
    }
}

/// Makes [`kick`] work in this process. It installs a handler without `SA_RESTART`, so that a blocking call of
/// the kicked thread returns `EINTR`.
pub fn prepare() -> io::Result<()> {
    static DONE: OnceLock<Result<(), nix::Error>> = OnceLock::new();
    let done = *DONE.get_or_init(|| {
        let action = SigAction::new(SigHandler::SigAction(end_seize), SaFlags::empty(), SigSet::empty());
        // SAFETY: the handler changes only its own context, so it is async-signal-safe.
        unsafe { sigaction(KICK, &action) }.map(drop)
    });
    Ok(done?)
}

/// Allows the calling thread to be kicked.
pub fn accept() -> io::Result<()> {
    let mut set = SigSet::empty();
    set.add(KICK);
    Ok(set.thread_unblock()?)
}

/// Interrupts the blocking call of thread `tid` of this process, if it is in one. A call that the thread is just about
/// to enter is not interrupted. So the caller kicks again until the thread reports that it has noticed.
pub fn kick(tid: i32) -> io::Result<()> {
    // SAFETY: tgkill takes three integers; with our own process id it reaches only our threads.
    let done = unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), tid, KICK as libc::c_int) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Has the calling thread kicked at an interval while it runs `call`. Without a timer, as at the limit of pending signals, there are no kicks.
pub(crate) fn kicked_every<T>(interval: Duration, call: impl FnOnce() -> T) -> T {
    let start = || {
        prepare().ok()?;
        let target = SigevNotify::SigevThreadId {
            signal: KICK,
            thread_id: nix::unistd::gettid().as_raw(),
            si_value: 0,
        };
        let mut timer = Timer::new(ClockId::CLOCK_MONOTONIC, SigEvent::new(target)).ok()?;
        timer.set(Expiration::Interval(interval.into()), TimerSetTimeFlags::empty()).ok()?;
        Some(timer)
    };
    let (timer, mask) = (start(), SigSet::from(KICK).thread_swap_mask(SigmaskHow::SIG_UNBLOCK));
    let result = call();
    drop(timer);
    if mask.is_ok_and(|mask| mask.contains(KICK)) {
        // The call fails only for a wrong argument.
        let _ = SigSet::from(KICK).thread_block();
    }
    result
}

/// Sends `signal` to the thread `tid` of any process. This is only for a thread that cannot end meanwhile, as its
/// number could belong to another one by then.
pub fn signal_thread(tid: i32, signal: Signal) -> io::Result<()> {
    if tid <= 0 {
        return Err(io::Error::from_raw_os_error(libc::ESRCH));
    }
    // SAFETY: tkill takes two integers.
    let done = unsafe { libc::syscall(libc::SYS_tkill, tid, signal as libc::c_int) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

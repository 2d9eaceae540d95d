//! Lets a thread sleep here while home waits for a semaphore in its place.
//!
//! The thread repeats its futex(2) on a word of its own code, which nobody wakes. So the kernel sees to its time-out, and chooses
//! it for signals as it would at home. The thread stays traced meanwhile, as it must get its registers back.

use std::thread;
use std::time::{Duration, Instant};

use checkpoint::tracee::{Seizing, Yielding, restart};
use linux::process_vm;
use linux::ptrace::{self, Regs, Stop};
use nix::errno::Errno;

/// The pauses between two looks at the thread, which grow with the sleep. A signal or a time-out is late by one of them.
const FIRST_PAUSE: Duration = Duration::from_micros(100);
const LONGEST_PAUSE: Duration = Duration::from_millis(30);

/// Lets a thread sleep that stands at the end of its futex(2), and gives `regs` the call's result. Whoever makes `is_woken` true
/// unparks the caller. Returns the stop in which the thread stands then.
pub fn sleep(tid: i32, regs: &mut Regs, is_woken: &dyn Fn() -> bool) -> Result<Stop, Errno> {
    let (_yielding, begun) = (Yielding::begin(tid), Instant::now());
    begin(tid, *regs)?;
    let (mut has_entered, mut is_interrupted, mut own_result) = (false, false, None);
    let stop = loop {
        let stop = if is_interrupted || !has_entered {
            ptrace::await_sole(tid)
        } else {
            ptrace::wait_own(tid, false)
        };
        match stop? {
            Some(Stop::Syscall) => {
                if has_entered && !is_interrupted {
                    (own_result, is_interrupted) = (Some(ptrace::regs(tid)?), true);
                }
                has_entered = true;
                // Each stop takes the place of the one that was asked for.
                if is_interrupted {
                    ptrace::interrupt(tid)?;
                }
                ptrace::cont_to_syscall(tid, 0)?;
            }
            Some(stop) => break stop,
            None if is_woken() || Seizing::awaits(tid) => {
                is_interrupted = true;
                ptrace::interrupt(tid)?;
            }
            None => thread::park_timeout((begun.elapsed() / 4).clamp(FIRST_PAUSE, LONGEST_PAUSE)),
        }
    };
    match own_result {
        Some(ended) if !restart::is_interrupted(&ended) => regs.set_rax(ended.rax()),
        None if stop == Stop::Event && is_woken() => regs.set_rax(0),
        // A handler ends a wait with a time-out even under `SA_RESTART` (`futex_wait`, kernel/futex/waitwake.c).
        _ if regs.r10() != 0 => restart::restart_by_number(regs),
        _ => restart::restart_as_actions_say(regs),
    }
    Ok(stop)
}

fn begin(tid: i32, mut regs: Regs) -> Result<(), Errno> {
    let (address, mut value) = ((regs.rip() - 1) & !3, [0; 4]);
    process_vm::read(tid, address, &mut value)?;
    regs.set_rdi(address);
    regs.set_rsi(regs.rsi() | libc::FUTEX_PRIVATE_FLAG as u64);
    regs.set_rdx(u32::from_le_bytes(value).into());
    restart::restart_always(&mut regs);
    ptrace::set_options(tid, ptrace::O_TRACESYSGOOD)?;
    ptrace::set_regs(tid, &regs)?;
    ptrace::cont_to_syscall(tid, 0)
}

//! Lets threads go on waiting in the call that the freeze has interrupted, for the rest of their time.
//!
//! The kernel repeats most of these calls by itself, from the registers. For some it keeps the rest of the time in a
//! restart block. Such a call is made again here with that time, and interrupted at once. The block is then there
//! again, and the thread goes on with its registers and memory unchanged.

use crate::image::ThreadImage;
use crate::restore::RestoreError;
use crate::tracee::Tracee;
use crate::tracee::restart::{self, Timeout};
use linux::ptrace::Regs;

const EFAULT: i64 = -(libc::EFAULT as i64);

/// The registers with which thread `i` goes on. Nothing but registers and mask may be set after this.
pub fn go_on(tracee: &mut Tracee, i: usize, thread: &ThreadImage) -> Result<Regs, RestoreError> {
    let mut regs = Regs(super::threads::registers(thread)?);
    if !restart::is_in_restart_block(&regs) {
        return Ok(regs);
    }
    let mut again = regs;
    if let (Some(timeout), Some(left)) = (restart::timeout(&regs), thread.wait_left_ns) {
        let at = tracee.scratch();
        tracee.write_mem(at, &restart::timespec(left))?;
        match timeout {
            Timeout::Millis(register) => again.0[register] = restart::millis(left),
            Timeout::Time(register) => again.0[register] = at,
        }
    }
    let args = [again.rdi(), again.rsi(), again.rdx(), again.r10(), again.r8(), again.r9()];
    let result = tracee.interrupted_call(i, regs.orig_rax() as i64, args)?;
    if result == EFAULT {
        // The kernel could not write the rest of a sleep's time. Without an interruption, it would not have tried.
        // Or the thread waits for a semaphore that has stayed at home.
        restart::restart_by_number(&mut regs);
    } else if result != regs.rax() as i64 {
        // The call has ended meanwhile: its time was over, or what it waited for is there.
        regs.set_rax(result as u64);
        regs.set_orig_rax(u64::MAX);
    }
    Ok(regs)
}

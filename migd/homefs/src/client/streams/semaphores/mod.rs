//! Has home make each access to a POSIX semaphore that has stayed there (`docs/internals/semaphores.md`).
//!
//! The kernel never gets the semaphore's page. Its READ is refused while the thread has a tracer's interrupt pending, so the thread
//! stops before its instruction, and gets no `SIGBUS` (`fault_signal_pending`, arch/x86/mm/fault.c).

mod instruction;
mod sleep;

use self::instruction::Instruction;
use crate::client::call::Call;
use crate::client::hold::{LOOK_AGAIN, is_own_thread, seize, tracer_of};
use crate::proto::fuse::{Answer, InHeader, Reader, Request};
use crate::proto::semaphore::{Access, Action, node_of, semaphore_at};
use crate::proto::{Hints, Purpose, ToHome};
use checkpoint::tracee::{Seizing, restart, thread_goes_on};
use linux::ptrace::{self, Regs, Stop};
use linux::{proc, process_vm};
use nix::errno::Errno;
use std::sync::Once;
use std::thread;
use std::time::Duration;

const PAGE: u64 = 4096;
/// Pause of a thread that cannot make its access here.
const PAUSE: Duration = Duration::from_millis(20);

/// Refuses the READ of a semaphore's page, and has home make the access that caused the READ.
pub fn access(call: &Call<'_>) -> Answer<()> {
    let (tid, is_held) = (call.tid(), hold(call));
    call.answer_now(Err(Errno::EIO));
    if is_held {
        let detached = match act(call) {
            Ok(Stop::Gone(_)) => Ok(()),
            Ok(Stop::Signal(signal)) => ptrace::detach(tid, signal),
            _ => ptrace::detach(tid, 0),
        };
        if detached == Err(Errno::ESRCH) {
            ptrace::await_killed(tid);
        }
    }
    Ok(())
}

/// Makes sure that the thread will stop. `false`: the caller is not its tracer.
fn hold(call: &Call<'_>) -> bool {
    static WARNED: Once = Once::new();
    let tid = call.tid();
    while !call.view.home.is_given_up() {
        if !Seizing::awaits(tid) && seize(tid) {
            return true;
        }
        match tracer_of(tid).unwrap_or(0) {
            tracer if is_own_thread(tracer) && !Seizing::is_under_way(tracer, tid) => break,
            _ if is_own_thread(tid) || !thread_goes_on(tid) => break,
            tracer if tracer == 0 || is_own_thread(tracer) => thread::sleep(LOOK_AGAIN),
            tracer => {
                WARNED.call_once(|| {
                    tracing::warn!(tid, tracer, "a guest waits at a semaphore until its tracer has ended")
                });
                thread::sleep(PAUSE);
            }
        }
    }
    false
}

/// Makes the access of a thread that is held. Returns the stop in which the thread stands then.
fn act(call: &Call<'_>) -> Answer<Stop> {
    let tid = call.tid();
    let stop = ptrace::await_sole(tid)?.ok_or(Errno::ECHILD)?;
    let mut regs = ptrace::regs(tid)?;
    let is_in_call = regs.orig_rax() as i64 >= 0;
    // The kernel may have read ahead, and the thread have gone on to any call.
    let is_repeated = restart::hide_interrupt(&mut regs) || restart::repeat_stat(&mut regs);
    let is_refused = is_repeated && regs.orig_rax() as i64 == libc::SYS_futex;
    let done = match stop {
        Stop::Event if is_refused => make_futex_call(call, &mut regs),
        Stop::Event if !is_in_call => execute(call, &mut regs).map(|()| stop),
        _ => Ok(stop),
    };
    ptrace::set_regs(tid, &regs)?;
    if done.is_err() {
        call.view.retreat_now_and_then("an unusual access to a semaphore that others use too");
        thread::sleep(PAUSE);
    }
    done
}

fn execute(call: &Call<'_>, regs: &mut Regs) -> Answer<()> {
    let mut code = [0; instruction::LONGEST];
    process_vm::read(call.tid(), regs.rip(), &mut code)?;
    let next = Instruction::decode(&code, regs).ok_or(Errno::ENOSYS)?;
    send(call, next.address, next.width, next.action(regs))?;
    next.complete(regs, receive(call)?);
    Ok(())
}

fn make_futex_call(call: &Call<'_>, regs: &mut Regs) -> Answer<Stop> {
    let (address, value) = (regs.rdi(), regs.rdx() as u32);
    match regs.rsi() as i32 & !libc::FUTEX_CLOCK_REALTIME {
        libc::FUTEX_WAKE => {
            send(call, address, 4, Action::Wake(value))?;
            regs.set_rax(receive(call)?);
            Ok(Stop::Event)
        }
        libc::FUTEX_WAIT_BITSET if regs.r9() as u32 == u32::MAX => {
            send(call, address, 4, Action::Wait(value))?;
            let stop = sleep::sleep(call.tid(), regs, &|| call.waiter.has_received());
            if !call.waiter.has_received() {
                // Home's waits end with a lost link too.
                let _ = call.view.home.tell(&ToHome::Interrupt(call.header.unique));
            }
            // Signals may come faster than replies. A thread that only repeated its call would never get on.
            if restart::is_interrupted(regs)
                && stop.is_ok()
                && !Seizing::awaits(call.tid())
                && matches!(receive(call), Ok(_) | Err(Errno::EAGAIN))
            {
                regs.set_rax(0);
            }
            call.view.settle_names();
            stop
        }
        _ => Err(Errno::ENOSYS),
    }
}

/// Sends an access home, under the number of the READ that it has caused.
fn send(call: &Call<'_>, address: u64, width: u64, action: Action) -> Answer<()> {
    let start = address - address % PAGE;
    let path = proc::link(call.tid(), &format!("map_files/{start:x}-{:x}", start.saturating_add(PAGE)));
    let nodeid = path.ok().and_then(|path| semaphore_at(&path)).map(node_of).ok_or(Errno::EFAULT)?;
    let purpose = Purpose::Semaphore(Access { offset: address % PAGE, width, action });
    call.send(
        Request { header: InHeader { nodeid, ..call.header }, ..call.request },
        Hints { purpose, ..Hints::default() },
    );
    Ok(())
}

fn receive(call: &Call<'_>) -> Answer<u64> {
    let received = call.waiter.wait();
    call.view.settle_names();
    Reader(received.bytes()?).parse()
}

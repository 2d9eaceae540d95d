//! Has home make each access to a POSIX semaphore that has stayed there (`docs/internals/semaphores.md`).
//!
//! The kernel never gets the semaphore's page. Its READ is refused while the thread has a tracer's interrupt pending, so the thread
//! stops before its instruction, and gets no `SIGBUS` (`fault_signal_pending`, arch/x86/mm/fault.c).

mod instruction;
mod sleep;

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once, OnceLock};
use std::thread::{self, Thread};
use std::time::Duration;

use checkpoint::tracee::{Seizing, restart, thread_goes_on};
use linux::ptrace::{self, Regs, Stop};
use linux::{proc, process_vm};
use nix::errno::Errno;

use self::instruction::Instruction;
use super::stat::{hold, is_own_thread, tracer_of};
use super::{HostView, Request};
use crate::abi::{self, Answer, InHeader, Reader, op};
use crate::semaphore::{Access, Action, node_of, semaphore_at};

const PAGE: u64 = 4096;
/// Interval at which a thread is looked at that another thread of this process is seizing.
const LOOK_AGAIN: Duration = Duration::from_micros(50);
/// Pause of a thread that cannot make its access here.
const PAUSE: Duration = Duration::from_millis(20);

/// An access whose answer a thread of this process waits for.
pub struct Awaited {
    answer: OnceLock<Answer<u64>>,
    asker: Thread,
}

impl Awaited {
    /// Gives the asker home's answer.
    pub fn answer(&self, error: i32, body: &[u8]) {
        self.answer.get_or_init(|| {
            if error == 0 { Reader(body).u64() } else { Err(Errno::from_raw(error.wrapping_neg())) }
        });
        self.asker.unpark();
    }
}

/// The node of the semaphore that a thread has mapped at this address.
fn node_at(tid: i32, address: u64) -> Option<u64> {
    let start = address - address % PAGE;
    let path = proc::link(tid, &format!("map_files/{start:x}-{:x}", start.checked_add(PAGE)?)).ok()?;
    semaphore_at(&path).map(node_of)
}

impl HostView {
    /// Refuses the READ of a semaphore's page, and has home make the access that caused the READ.
    pub(super) fn use_semaphore(&self, read: &InHeader) -> io::Result<()> {
        // The thread may ask for the page once more before it stops.
        self.attention.call_back();
        self.beside_readers(|_| {
            self.table().stats.insert(read.unique, Arc::default());
            let tid = read.pid as i32;
            let is_held = self.hold_at_semaphore(tid);
            let refused = self.write(&abi::bare_reply(read.unique, -libc::EIO));
            self.table().stats.remove(&read.unique);
            if is_held {
                let detached = match self.act_for(read) {
                    Ok(Stop::Gone(_)) => Ok(()),
                    Ok(Stop::Signal(signal)) => ptrace::detach(tid, signal),
                    _ => ptrace::detach(tid, 0),
                };
                if detached == Err(Errno::ESRCH) {
                    ptrace::await_killed(tid);
                }
            }
            refused
        })
    }

    /// Makes sure that a thread will stop. `false`: the caller is not its tracer.
    fn hold_at_semaphore(&self, tid: i32) -> bool {
        static WARNED: Once = Once::new();
        while !self.stopping.load(Ordering::SeqCst) {
            if !Seizing::awaits(tid) && hold(tid) {
                return true;
            }
            match tracer_of(tid).map_or(0, |tracer| tracer as i32) {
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
    fn act_for(&self, read: &InHeader) -> Answer<Stop> {
        let tid = read.pid as i32;
        let stop = ptrace::await_sole(tid)?.ok_or(Errno::ECHILD)?;
        let mut regs = ptrace::regs(tid)?;
        let is_in_call = regs.orig_rax() as i64 >= 0;
        // The kernel may have read ahead, and the thread have gone on to any call.
        let is_repeated = restart::hide_interrupt(&mut regs) || restart::repeat_stat(&mut regs);
        let is_refused = is_repeated && regs.orig_rax() as i64 == libc::SYS_futex;
        let done = match stop {
            Stop::Event if is_refused => self.make_futex_call(read, &mut regs),
            Stop::Event if !is_in_call => self.execute(read, &mut regs).map(|()| stop),
            _ => Ok(stop),
        };
        ptrace::set_regs(tid, &regs)?;
        if done.is_err() {
            self.retreat_now_and_then("an unusual access to a semaphore that others use too");
            thread::sleep(PAUSE);
        }
        done
    }

    fn execute(&self, read: &InHeader, regs: &mut Regs) -> Answer<()> {
        let (tid, mut code) = (read.pid as i32, [0; instruction::LONGEST]);
        process_vm::read(tid, regs.rip(), &mut code)?;
        let next = Instruction::decode(&code, regs).ok_or(Errno::ENOSYS)?;
        let old = (*self.ask_semaphore(read, next.address, next.width, next.action(regs))?.answer.wait())?;
        next.complete(regs, old);
        Ok(())
    }

    fn make_futex_call(&self, read: &InHeader, regs: &mut Regs) -> Answer<Stop> {
        let (address, value) = (regs.rdi(), regs.rdx() as u32);
        let ask = |action| self.ask_semaphore(read, address, 4, action);
        match regs.rsi() as i32 & !libc::FUTEX_CLOCK_REALTIME {
            libc::FUTEX_WAKE => {
                regs.set_rax((*ask(Action::Wake(value))?.answer.wait())?);
                Ok(Stop::Event)
            }
            libc::FUTEX_WAIT_BITSET if regs.r9() as u32 == u32::MAX => {
                let woken = ask(Action::Wait(value))?;
                let stop = sleep::sleep(read.pid as i32, regs, &|| woken.answer.get().is_some());
                if woken.answer.get().is_none() {
                    // Home's waits end with a lost link too.
                    let _ = self
                        .wire
                        .send(&frame(InHeader::word(op::INTERRUPT, 0, 0), &read.unique.to_le_bytes()));
                }
                // Signals may come faster than answers. A thread that only repeated its call would never get on.
                if restart::is_interrupted(regs)
                    && stop.is_ok()
                    && !Seizing::awaits(read.pid as i32)
                    && matches!(woken.answer.wait(), Ok(_) | Err(Errno::EAGAIN))
                {
                    regs.set_rax(0);
                }
                stop
            }
            _ => Err(Errno::ENOSYS),
        }
    }

    /// Sends an access home, under the number of the READ that it has caused.
    fn ask_semaphore(
        &self,
        read: &InHeader,
        address: u64,
        width: u64,
        action: Action,
    ) -> Answer<Arc<Awaited>> {
        let (opcode, node) = (op::SEMAPHORE, node_at(read.pid as i32, address).ok_or(Errno::EFAULT)?);
        let awaited = Arc::new(Awaited { answer: OnceLock::new(), asker: thread::current() });
        let request = Request { opcode, node, awaited: Some(Arc::clone(&awaited)), ..Request::default() };
        self.table().requests.insert(read.unique, request);
        let access = Access { offset: address % PAGE, width, action };
        let frame = frame(InHeader { opcode, nodeid: node, ..*read }, &access.to_bytes());
        match self.refusing.load(Ordering::SeqCst) || self.wire.send(&frame).is_err() {
            true => Err(Errno::ENOTCONN),
            false => Ok(awaited),
        }
    }
}

fn frame(header: InHeader, body: &[u8]) -> Vec<u8> {
    [&InHeader { len: (abi::IN_HEADER + body.len()) as u32, ..header }.to_bytes(), body].concat()
}

//! Repeats reported calls that a signal has ended before the supervisor had received them.
//!
//! Until its receipt, a reported call waits interruptibly (`seccomp_do_user_notification`, kernel/seccomp.c), so a handler without
//! `SA_RESTART` makes it fail with `EINTR`. That result lies in the handler's frame until rt_sigreturn(2), which the filter
//! reports too. The supervisor then rewrites the frame as if the signal had come just before the call. A second signal may end
//! rt_sigreturn itself, whose frame is rewritten in the same way.
//!
//! A call that can sleep may have a true `EINTR`. The kernel numbers all notifications, so the result is true if no number is
//! missing since the call was received. Otherwise the call is repeated, and fails with `EINTR` only if it would sleep.

use super::policy::{self, Rule};
use super::{Outcome, Supervision, askers, confined, filter};
use checkpoint::tracee::{ThreadState, Tracee};
use linux::bpf::interrupted;
use linux::process_vm as memory;
use linux::seccomp::{self, ARCH_X86_64, Call};
use std::collections::{HashMap, HashSet};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

/// Most calls that are remembered. To forget them costs at most one needless repetition of each.
const MOST_CALLS: usize = 4096;

/// Offset of the registers in a `ucontext_t`, at which the stack pointer of rt_sigreturn(2) points.
const REGISTERS_AT: u64 = 40;

/// How much of its stack a handler may use for a freeze to find its frame.
const HANDLER_STACK: u64 = 16 << 10;

const PAGE: u64 = 4096;

/// How long a caller may wait for a CPU before it comes to rest in its call.
const REST_LIMIT: Duration = Duration::from_mins(1);

/// The registers in a handler's frame, up to the segments.
type Registers = [[u8; 8]; libc::REG_CSGSFS as usize + 1];

/// What the supervisor knows of the calls that can sleep. Calls are compared without their numbers of notification.
#[derive(Default)]
pub struct Receipts {
    /// The number of the next notification, unless one is lost.
    next: Option<u64>,
    has_lost: bool,
    /// The calls that were received since the last loss.
    since_loss: HashSet<Call>,
    /// By thread: a call that is repeated and must not sleep. Its number is 0 until it is received.
    repeated: HashMap<i32, Call>,
}

impl Receipts {
    pub fn note(&mut self, call: &Call) {
        self.has_lost |= self.next.is_some_and(|next| next != call.id);
        if self.next.replace(call.id.wrapping_add(1)) != Some(call.id) || self.since_loss.len() >= MOST_CALLS
        {
            self.since_loss.clear();
        }
        let unnumbered = Call { id: 0, ..*call };
        if can_sleep(call) {
            self.since_loss.insert(unnumbered);
        }
        match self.repeated.get_mut(&call.tid) {
            Some(repeated) if *repeated == unnumbered => *repeated = *call,
            Some(repeated) if repeated.id != 0 => _ = self.repeated.remove(&call.tid),
            _ => {}
        }
    }

    /// Whether a signal has met this call already.
    pub fn must_not_sleep(&self, call: &Call) -> bool {
        self.repeated.get(&call.tid) == Some(call)
    }

    /// Decides whether a call that has failed with `EINTR` is made again.
    fn repeats(&mut self, call: &Call) -> bool {
        let is_true = self.since_loss.contains(call);
        if can_sleep(call) && !is_true {
            self.repeated.insert(call.tid, *call);
        }
        !is_true
    }
}

fn can_sleep(call: &Call) -> bool {
    policy::rule(call.nr).is_some_and(Rule::can_sleep)
}

impl Supervision {
    /// Lets a thread return from a signal handler.
    pub fn end_handler(self: &Arc<Self>, call: Call) {
        if let Some(stack) = linux::proc::stack_of(call.tid, Duration::ZERO) {
            return self.return_through(call, Some(stack));
        }
        // The caller has yet to fall asleep, and may need this thread's CPU for that.
        let shared = Arc::clone(self);
        let work = move || shared.return_through(call, linux::proc::stack_of(call.tid, REST_LIMIT));
        if askers::in_any_thread(work).is_err() {
            self.settle(call, Outcome::Again);
        }
    }

    fn return_through(&self, call: Call, stack: Option<u64>) {
        let Some(pinned) = self.pin(&call) else { return };
        let mut registers = Registers::default();
        if let Some(at) = stack.map(|stack| stack.wrapping_add(REGISTERS_AT))
            && memory::read(call.tid, at, registers.as_flattened_mut()).is_ok()
            && let Some(failed) = self.failed_call(call.tid, &registers)
            && seccomp::is_waiting(self.listener.as_fd(), call.id)
            && self.waiting.lock().receipts.repeats(&failed)
        {
            rewind(at, registers, &failed);
        }
        pinned.answer(seccomp::Answer::Continue);
    }

    /// Rewrites the frames of the handlers that a freeze has met, as these may return on another node.
    pub fn repeat_below_handlers(&self, tracee: &Tracee) {
        // A handler blocks its own signal. Pools of waiting threads are passed over until a call has been lost, to keep the freeze short.
        let has_lost = self.waiting.lock().receipts.has_lost;
        let may_handle = |thread: &&ThreadState| {
            thread.sigmask != 0 && (has_lost || thread.regs.orig_rax() != libc::SYS_futex as u64)
        };
        for thread in (0..tracee.thread_count()).map(|i| tracee.original(i)).filter(may_handle) {
            let (tid, start) = (thread.tid, thread.regs.rsp() & !(PAGE - 1));
            let mut stack: Vec<[u8; 8]> = Vec::new();
            let mut page = [[0; 8]; PAGE as usize / 8];
            for at in (0..=HANDLER_STACK).step_by(PAGE as usize) {
                match memory::read(tid, start.wrapping_add(at), page.as_flattened_mut()) {
                    Ok(()) => stack.extend_from_slice(&page),
                    Err(_) => break,
                }
            }
            let eintr = (-i64::from(libc::EINTR)).to_le_bytes();
            for result in (0..stack.len()).filter(|&at| stack[at] == eintr) {
                let Some(first) = result.checked_sub(libc::REG_RAX as usize) else { continue };
                let at = start + 8 * first as u64;
                if let Some(registers) = stack[first..].first_chunk().filter(|_| at >= thread.regs.rsp())
                    && let Some(failed) = self.failed_call(tid, registers).filter(|call| !can_sleep(call))
                {
                    rewind(at, *registers, &failed);
                }
            }
        }
    }

    /// The reported call that returns `EINTR` with these registers of a frame.
    fn failed_call(&self, tid: i32, registers: &Registers) -> Option<Call> {
        use libc::{
            REG_CSGSFS, REG_R8, REG_R9, REG_R10, REG_RAX, REG_RDI, REG_RDX, REG_RIP, REG_RSI, REG_RSP,
        };
        /// `__USER_CS`: the thread runs 64-bit code.
        const CODE_SEGMENT: u16 = 0x33;
        let register = |index: i32| u64::from_le_bytes(registers[index as usize]);
        if register(REG_RAX) as i64 != -i64::from(libc::EINTR) || register(REG_CSGSFS) as u16 != CODE_SEGMENT
        {
            return None;
        }
        let (behind, mut code) = (register(REG_RIP), [0; 8]);
        memory::read(tid, behind.checked_sub(8)?, &mut code)
            .ok()
            .filter(|()| code.ends_with(&[0x0f, 0x05]))?;
        let recorded = interrupted::number_of(&[REG_RIP, REG_RSP, REG_RDI, REG_RSI, REG_RDX].map(register));
        let nr = recorded.or(match code {
            // `mov eax, NUMBER` or `mov rax, NUMBER` before `syscall`.
            [_, 0xb8, low, high, 0, 0, ..] | [0xc7, 0xc0, low, high, 0, 0, ..] => {
                Some(u16::from_le_bytes([low, high]).into())
            }
            _ => None,
        })?;
        let args = [REG_RDI, REG_RSI, REG_RDX, REG_R10, REG_R8, REG_R9].map(register);
        let call = Call { id: 0, tid, nr, arch: ARCH_X86_64, args, behind };
        let is_reported = match policy::rule(nr) {
            _ if self.hooks.is_confined() && confined::needs_home(nr).is_some() => true,
            Some(rule) if rule.can_sleep() => filter::reports(&call, self.hooks.lacks_sockets()),
            rule => rule.is_some(),
        };
        is_reported.then_some(call)
    }
}

/// Lets the frame whose registers lie at `at` return to the beginning of its call.
fn rewind(at: u64, mut registers: Registers, call: &Call) {
    const SYSCALL_LEN: u64 = 2;
    registers[libc::REG_RAX as usize] = call.nr.to_le_bytes();
    registers[libc::REG_RIP as usize] = (call.behind - SYSCALL_LEN).to_le_bytes();
    // An error means that the thread was killed.
    let _ = memory::write(call.tid, at, registers.as_flattened());
}

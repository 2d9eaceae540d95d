//! Lets threads leave the vDSO before they are moved.
//!
//! The vDSO computes from the kernel's own data, which differ elsewhere. Its page also depends on whether the process
//! is in a time namespace (`vvar_fault` in lib/vdso/datastore.c). A clock that is read half here and half there is
//! wrong, or ends in SIGBUS. A call of the vDSO takes less than a microsecond, so the thread runs on for a moment.

use super::{TraceeError, Turn, failed, tasks};
use crate::bytes::auxiliary;
use crate::image::Vma;
use crate::patches::cpu_clocks;
use crate::patches::vdso_copy::own_of;
use linux::ptrace::{self, Regs};
use linux::{proc, process_vm};
use std::time::{Duration, Instant};

/// Most bytes of a vDSO's code, which are two pages (arch/x86/entry/vdso).
const LEN: u64 = 2 << 12;
/// Time after which a thread is left in the vDSO, where another kernel refuses it. A program that reads the clock all the
/// time is in it more often than not. A thread in a signal handler gets twice the time.
const LIMIT: Duration = Duration::from_secs(1);
/// Runs in a row after which a thread is left in a signal handler. The frame of one that has returned may look the same.
const HANDLER_RUNS: u32 = 16;
/// How long a thread runs on. The time grows while the thread does not get on, as it may lack a CPU. Then it begins anew,
/// as the thread may have spent it in the stop for the next signal of a fast timer.
const SHORTEST: Duration = Duration::from_micros(20);
const LONGEST: Duration = Duration::from_millis(2);
/// Bytes of a stack in which the frame of a signal handler is looked for: to let it run on, and to refuse another kernel.
const STACK: u64 = 2048;
const HANDLER_STACK: u64 = 16 << 10;
/// The code segment of a 64-bit program (`__USER_CS`).
const CODE_SEGMENT: u16 = 0x33;

/// Address of a process' vDSO. If that is the copy of another kernel's, also the address of this kernel's own.
#[derive(Debug, Clone, Copy)]
pub struct Vdso(u64, Option<u64>);

impl Vdso {
    /// Finds the vDSO of a process; `None` if it has none.
    pub fn of(pid: i32) -> Option<Vdso> {
        let auxv = proc::read(pid, "auxv").ok()?;
        let at = auxiliary(&auxv, libc::AT_SYSINFO_EHDR).filter(|&at| at != 0)?;
        let mut head = [0; 16];
        let own = process_vm::read(pid, at, &mut head).ok().and_then(|()| own_of(&head));
        Some(Vdso(at, own))
    }

    fn contains(self, address: u64) -> bool {
        [Some(self.0), self.1].into_iter().flatten().any(|at| (at..at + LEN).contains(&address))
    }

    /// The signal masks of the `struct sigcontext`s of the vDSO on a thread's stack, within so many bytes.
    fn frames(self, tid: i32, regs: &Regs, bytes: u64) -> Vec<u64> {
        let mut stack = vec![0; bytes as usize];
        // A stack that ends sooner is read up to its end.
        let _ = process_vm::read(tid, regs.rsp() & !7, &mut stack);
        // The instruction pointer, flags, the code segment, two words about a trap, the mask.
        let is_frame = |words: &&[[u8; 8]]| {
            words[2].starts_with(&CODE_SEGMENT.to_le_bytes()) && self.contains(u64::from_le_bytes(words[0]))
        };
        stack.as_chunks().0.windows(6).filter(is_frame).map(|words| u64::from_le_bytes(words[5])).collect()
    }

    /// Whether a thread computes in a signal handler that has interrupted the vDSO.
    fn is_returned_to(self, tid: i32, regs: &Regs) -> bool {
        (regs.orig_rax() as i64) < 0 && !self.frames(tid, regs, STACK).is_empty()
    }

    /// Lets a thread that has just been stopped run on until it stands outside the vDSO. Returns its last stop, as
    /// [`tasks::wait_for_stop`] does.
    pub fn let_out(
        self,
        tid: i32,
        deadline: Instant,
        tell: &mut dyn FnMut(Turn),
    ) -> Result<Option<Option<u8>>, TraceeError> {
        let (mut run_for, mut before, mut in_handler) = (SHORTEST, None, 0);
        let begun = Instant::now();
        loop {
            let mut regs = ptrace::regs(tid).map_err(failed("reading registers", tid))?;
            let (rip, has_run) = (regs.rip(), before.replace(regs) != Some(regs));
            let goes_on = if self.contains(rip) {
                in_handler = 0;
                begun.elapsed() < LIMIT
            } else {
                in_handler += u32::from(has_run);
                in_handler <= HANDLER_RUNS && begun.elapsed() < 2 * LIMIT && self.is_returned_to(tid, &regs)
            };
            if !goes_on {
                break;
            }
            // The code for clocks of CPU time makes system calls, at whose ends the thread is stopped again and again.
            if (self.0..self.0 + LEN).contains(&rip) && cpu_clocks::call_again(tid, self.0, &mut regs) {
                ptrace::set_regs(tid, &regs).map_err(failed("setting registers", tid))?;
                break;
            }
            let seizing = super::Seizing::begin();
            tell(Turn::Runs(tid));
            ptrace::cont(tid, 0).map_err(failed("PTRACE_CONT", tid))?;
            if !has_run {
                run_for = if run_for < LONGEST { run_for * 2 } else { SHORTEST };
            }
            // The thread may need this very CPU.
            std::thread::sleep(run_for);
            ptrace::interrupt(tid).map_err(failed("PTRACE_INTERRUPT", tid))?;
            drop(seizing);
            tell(Turn::Stops(tid));
            match tasks::wait_for_stop_telling(tid, deadline, tell)? {
                Some(None) => {}
                other => return Ok(other),
            }
        }
        Ok(Some(None))
    }
}

impl super::Tracee {
    /// A thread whose signal handler returns into the vDSO, although the freeze is over: it waits, works for long, or is stopped.
    pub fn handling_above_vdso(&self, mapped: &[Vma]) -> Option<i32> {
        let mut threads =
            self.threads.iter().map(|thread| &thread.found).filter(|it| it.sigmask != 0).peekable();
        let vdso = threads.peek().and_then(|_| Vdso::of(self.pid()))?;
        // A handler blocks more signals than the code below it, which tells its frame from that of one that has returned.
        let handles = |it: &&super::ThreadState| {
            let is_below = |mask: u64| mask != it.sigmask && mask & !it.sigmask == 0;
            // A mapping behind the stack may be one whose pages must not be asked for.
            let rest =
                mapped.iter().find(|vma| it.regs.rsp() < vma.end).map_or(0, |vma| vma.end - it.regs.rsp());
            vdso.frames(it.tid, &it.regs, rest.min(HANDLER_STACK)).into_iter().any(is_below)
        };
        threads.find(handles).map(|it| it.tid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tracee::Tracee;
    use nix::sched::{CpuSet, sched_setaffinity};
    use nix::unistd::Pid;
    use std::io::Read;
    use std::process::{Command, Stdio};

    /// Has a signal pending at most stops.
    const CLOCK_READER: &str = "import itertools, signal, time
signal.signal(signal.SIGALRM, lambda *_: 0); signal.setitimer(0, 0.001, 0.001); print(flush=True)
max(itertools.islice(iter(time.monotonic, 0), 10**8))";

    #[test]
    fn a_thread_leaves_that_shares_its_cpu_with_its_tracer() {
        let in_own_thread = std::thread::spawn(|| {
            let mut one = CpuSet::new();
            one.set(linux::sched::current_cpu()).expect("a CPU");
            sched_setaffinity(Pid::from_raw(0), &one).expect("one CPU");
            let mut child = Command::new("python3")
                .args(["-c", CLOCK_READER])
                .stdout(Stdio::piped())
                .spawn()
                .expect("python3");
            child.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("it runs");
            // Like a shepherd, this thread runs before the process. Only root may have that.
            let tid = nix::unistd::gettid().to_string();
            drop(Command::new("chrt").args(["-f", "-p", "1", &tid]).output());
            let pid = child.id() as i32;
            let vdso = Vdso::of(pid).expect("a vDSO");
            let is_caught = |_: &u32| {
                std::thread::sleep(Duration::from_millis(2));
                let _frozen = Tracee::freeze(pid).expect("frozen");
                let regs = ptrace::regs(pid).expect("registers");
                vdso.contains(regs.rip()) || vdso.is_returned_to(pid, &regs)
            };
            let caught = (0..100).filter(is_caught).count();
            child.kill().and_then(|()| child.wait()).expect("it ends");
            caught
        });
        assert_eq!(in_own_thread.join().expect("no panic"), 0);
    }
}

//! Calls of a child that has its parent's memory, and holds its parent up until it runs a program (vfork(2)). Such a
//! family cannot be frozen, so nobody can bring it home for the call.

use super::caller::array_at;
use super::policy::{MEMORY, makes_plain_child};
use linux::kcmp::{self, Shared};
use linux::path_call::string_at;
use linux::proc::status::Status;
use linux::ptrace::{self, Stop};
use linux::seccomp::{self, Answer, Call};
use linux::{proc, process_vm};
use nix::errno::Errno;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

/// `PTRACE_O_TRACEEXEC`. The stop is told as a SIGTRAP, which a thread in execve(2) gets for nothing else.
const O_TRACEEXEC: u64 = 1 << 4;

/// How long execve(2) may take.
const EXEC_LIMIT: Duration = Duration::from_secs(5);

/// Type of the entry with the program's name in auxv(5).
const AT_EXECFN: u64 = 31;

/// Most arguments, variables and entries that are looked at on the stack of a new program, words.
const MAX_WORDS: usize = 1 << 18;

/// Whether a process holds its parent up.
pub fn holds_its_parent(pid: i32) -> bool {
    let parent = Status::read(pid).ok().and_then(|status| status.decimal("PPid")).unwrap_or(0) as i32;
    let waits = |parent: i32| proc::tids(parent).is_ok_and(|tids| tids.into_iter().any(proc::is_in_vfork));
    parent > 0 && kcmp::shared(parent, pid, Shared::Memory) == Ok(true) && waits(parent)
}

/// Whether Go's runtime makes this call to start a program. Its child may change its ids or its root, for which it has to go home.
pub fn is_of_go(call: &Call) -> bool {
    /// `pop r12; syscall; push r12` of `rawVforkSyscall`, which keeps its return address from the child.
    const CODE: [u8; 6] = [0x41, 0x5c, 0x0f, 0x05, 0x41, 0x54];
    let [flags, stack, ..] = call.args;
    call.nr == libc::SYS_clone
        && (flags & MEMORY, stack) == (MEMORY, 0)
        && makes_plain_child(flags)
        && array_at(call, call.behind.wrapping_sub(4)) == Ok(CODE)
}

/// Has a thread of Go make its call again as a fork, as its runtime does for a child with a user namespace. The child tells its parent of
/// errors through a pipe.
pub fn make_fork(call: &Call, listener: BorrowedFd<'_>) -> Result<(), Errno> {
    let tid = call.tid;
    ptrace::seize(tid, 0)?;
    let change = || {
        ptrace::interrupt(tid)?;
        // ENOENT: the interrupt has ended the wait, and the call is made again too.
        let _ = seccomp::answer(listener, call.id, Answer::Repeat);
        let signal = match ptrace::wait(tid, true)? {
            Some(Stop::Gone(_)) => return Ok(()),
            Some(Stop::Signal(signal)) => signal,
            _ => 0,
        };
        let mut regs = ptrace::regs(tid)?;
        if (regs.orig_rax(), regs.rip(), regs.rdi()) == (call.nr as u64, call.behind, call.args[0]) {
            regs.set_rdi(call.args[0] & !MEMORY);
            ptrace::set_regs(tid, &regs)?;
        }
        ptrace::detach(tid, signal)
    };
    change().or_else(|_: Errno| {
        ptrace::await_killed(tid);
        Ok(())
    })
}

/// Lets the program of the call begin, without the rights that it has at home, and has it call execve(2) for itself
/// before its first instruction. By then, the parent runs on, and all can go home for that call.
///
/// Home does not send a program that `is_secret`. The shell begins in its place, and never runs either.
pub fn begin_program(call: &Call, listener: BorrowedFd<'_>, is_secret: bool) -> Result<(), Errno> {
    let tid = call.tid;
    let secret = string_at(tid, call.args[0]).filter(|_| is_secret && call.nr == libc::SYS_execve);
    ptrace::seize(tid, O_TRACEEXEC)?;
    let led = lead(call, listener, secret);
    if led == Err(Errno::ESRCH) {
        ptrace::await_killed(tid);
    }
    led
}

/// Takes a seized thread through its execve(2), and lets it go.
fn lead(call: &Call, listener: BorrowedFd<'_>, secret: Option<Vec<u8>>) -> Result<(), Errno> {
    let tid = call.tid;
    // ENOENT: the thread was killed, or a freeze has taken it.
    let let_go = match secret {
        Some(_) => begin_shell(call, listener),
        None => seccomp::answer(listener, call.id, Answer::Continue),
    };
    let deadline = Instant::now() + EXEC_LIMIT;
    let mut interrupted = false;
    loop {
        // The program could not be run, and the process goes on.
        if !interrupted && (let_go.is_err() || Instant::now() >= deadline) {
            ptrace::interrupt(tid)?;
            interrupted = true;
        }
        match ptrace::wait(tid, interrupted)? {
            Some(Stop::Signal(signal)) if i32::from(signal) == libc::SIGTRAP => {
                let again = call_again(tid, secret);
                ptrace::detach(tid, 0)?;
                return again;
            }
            Some(Stop::Signal(signal)) => ptrace::cont(tid, signal)?,
            Some(Stop::Gone(_)) => return Ok(()),
            Some(Stop::Event) if interrupted => return ptrace::detach(tid, 0),
            Some(_) => ptrace::cont(tid, 0)?,
            None => std::thread::sleep(Duration::from_micros(100)),
        }
    }
}

/// Has a seized thread make its execve(2) again, for the shell.
fn begin_shell(call: &Call, listener: BorrowedFd<'_>) -> Result<(), Errno> {
    ptrace::interrupt(call.tid)?;
    seccomp::answer(listener, call.id, Answer::Repeat)?;
    ptrace::wait(call.tid, true)?;
    let changed = ptrace::regs(call.tid).and_then(|mut regs| {
        regs.set_rdi(below_stack(call.tid, regs.rsp(), b"/bin/sh")?);
        ptrace::set_regs(call.tid, &regs)
    });
    ptrace::cont(call.tid, 0).and(changed)
}

/// Writes a string where the stack of a thread has nothing, and returns its address.
fn below_stack(tid: i32, stack: u64, text: &[u8]) -> Result<u64, Errno> {
    const RED_ZONE: u64 = 128;
    let at = stack.wrapping_sub(RED_ZONE + text.len() as u64 + 1);
    process_vm::write(tid, at, &[text, b"\0"].concat()).map(|()| at)
}

/// Puts a call of execve(2) before a program's first instruction, with its arguments and environment, and with its own name or an `other`.
fn call_again(tid: i32, other: Option<Vec<u8>>) -> Result<(), Errno> {
    let mut regs = ptrace::regs(tid)?;
    let word = |index: usize| {
        let mut bytes = [0; 8];
        process_vm::read(tid, regs.rsp() + 8 * index as u64, &mut bytes).map(|()| u64::from_ne_bytes(bytes))
    };
    // The stack of a new program: number of arguments, arguments, 0, environment, 0, auxiliary vector.
    let environment = word(0)? as usize + 2;
    let mut at = environment;
    while word(at)? != 0 && at < MAX_WORDS {
        at += 1;
    }
    at += 1;
    while word(at)? != AT_EXECFN && word(at)? != 0 && at < MAX_WORDS {
        at += 2;
    }
    let name = other.map_or_else(|| word(at + 1), |name| below_stack(tid, regs.rsp(), &name))?;
    let memory =
        std::fs::File::options().write(true).open(format!("/proc/{tid}/mem")).map_err(|_| Errno::ESRCH)?;
    process_vm::write_through(&memory, regs.rip(), &checkpoint::patches::exec_again::CODE)
        .map_err(|_| Errno::EFAULT)?;
    let stack = regs.rsp();
    regs.set_rdi(name);
    regs.set_rsi(stack + 8);
    regs.set_rdx(stack + 8 * environment as u64);
    ptrace::set_regs(tid, &regs)
}

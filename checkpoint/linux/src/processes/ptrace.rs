//! ptrace(2) for x86-64, as far as the engine needs it.
//!
//! nix lacks `NT_X86_XSTATE`, the requests for signal masks and rseq, and `PTRACE_LISTEN`. So the raw call is used
//! throughout: one style is easier to read than two. Every function acts on a *task* (a TID), and must be called from
//! the OS thread that seized it.

use crate::thread_kick::kicked_every;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};

/// An rseq registration (`PTRACE_GET_RSEQ_CONFIGURATION`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RseqImage {
    /// Address of `struct rseq`; 0: not registered.
    pub addr: u64,
    /// Length of `struct rseq`, bytes.
    pub len: u32,
    /// The abort signature.
    pub signature: u32,
    /// Registration flags.
    pub flags: u32,
}

/// `PTRACE_O_TRACESYSGOOD`: system-call stops carry bit 7.
pub const O_TRACESYSGOOD: u64 = 1;
/// `PTRACE_O_TRACEFORK`: the kernel seizes a new child, and stops it at once.
pub const O_TRACEFORK: u64 = 2;
/// `PTRACE_O_TRACEVFORK`: the kernel seizes a new child that was made with `CLONE_VFORK`, and stops it at once.
pub const O_TRACEVFORK: u64 = 4;
/// `PTRACE_O_TRACECLONE`: the kernel seizes a new thread, and stops it at once. This includes a new child that reports
/// its end by another signal than SIGCHLD.
pub const O_TRACECLONE: u64 = 8;
/// `PTRACE_O_TRACEEXIT`: the tracee stops before it gives up its memory and files, also if it was killed.
pub const O_TRACEEXIT: u64 = 64;
/// `PTRACE_O_SUSPEND_SECCOMP`: filters do not act on the tracee's calls. Needs CAP_SYS_ADMIN, and a
/// tracer without filters of its own.
pub const O_SUSPEND_SECCOMP: u64 = 1 << 21;
/// `PTRACE_O_EXITKILL`: the kernel kills the tracee when its tracer ends.
pub const O_EXITKILL: u64 = 1 << 20;
/// Status of a system-call stop (with `TRACESYSGOOD`).
pub const SYSCALL_STOP: i32 = libc::SIGTRAP | 0x80;

const PTRACE_SEIZE: libc::c_uint = 0x4206;
const PTRACE_INTERRUPT: libc::c_uint = 0x4207;
const PTRACE_LISTEN: libc::c_uint = 0x4208;
const PTRACE_PEEKSIGINFO: libc::c_uint = 0x4209;
const PTRACE_GETSIGMASK: libc::c_uint = 0x420a;
const PTRACE_SETSIGMASK: libc::c_uint = 0x420b;
const PTRACE_GET_RSEQ_CONFIGURATION: libc::c_uint = 0x420f;
const PTRACE_EVENT_FORK: i32 = 1;
const PTRACE_EVENT_VFORK: i32 = 2;
const PTRACE_EVENT_CLONE: i32 = 3;
const PTRACE_EVENT_STOP: i32 = 128;
const NT_PRSTATUS: usize = 1;
const NT_X86_XSTATE: usize = 0x202;
/// The state of x87 and SSE (`struct fxregs_state` in the kernel).
const NT_PRFPREG: usize = 2;
/// Length of the data that the instruction FXSAVE writes, bytes.
pub const FXSAVE: usize = 512;
/// Size of the buffer for XSTATE, bytes. No XSTATE so far is larger (AMX needs 11 KiB).
const XSTATE_MAX: usize = 16 << 10;

/// General registers, in the order of `struct user_regs_struct` (`<sys/user.h>`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Regs(pub [u64; 27]);

macro_rules! registers {
    ($($(#[$doc:meta])* $name:ident $set:ident $index:expr;)*) => {
        impl Regs {
            $($(#[$doc])* pub fn $name(&self) -> u64 { self.0[$index] }
              $(#[$doc])* pub fn $set(&mut self, value: u64) { self.0[$index] = value; })*
        }
    };
}
registers! {
    /// r13.
    r13 set_r13 2;
    /// r12.
    r12 set_r12 3;
    /// rbx.
    rbx set_rbx 5;
    /// r10: the fourth argument of a system call.
    r10 set_r10 7;
    /// r9: the sixth argument of a system call.
    r9 set_r9 8;
    /// r8: the fifth argument of a system call.
    r8 set_r8 9;
    /// rax: the result of a system call.
    rax set_rax 10;
    /// rdx: the third argument of a system call.
    rdx set_rdx 12;
    /// rsi: the second argument of a system call.
    rsi set_rsi 13;
    /// rdi: the first argument of a system call.
    rdi set_rdi 14;
    /// Number of the current system call, −1 outside of calls.
    orig_rax set_orig_rax 15;
    /// Instruction pointer.
    rip set_rip 16;
    /// Code segment: 0x33 for 64-bit code.
    cs set_cs 17;
    /// Flags.
    eflags set_eflags 18;
    /// Stack pointer.
    rsp set_rsp 19;
}

/// A change of a task's state, reported by waitpid(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// System-call entry or exit stop.
    Syscall,
    /// `PTRACE_EVENT_STOP` by `PTRACE_INTERRUPT`, `SIGCONT`, or the start of a new thread.
    Event,
    /// `PTRACE_EVENT_STOP` in a group stop by this signal.
    Group(u8),
    /// `PTRACE_EVENT_CLONE`, `PTRACE_EVENT_FORK` or `PTRACE_EVENT_VFORK`.
    Clone,
    /// Signal-delivery stop: this signal is about to be delivered.
    Signal(u8),
    /// `PTRACE_EVENT_EXIT`: the task is about to end. [`event_message`] has its wait status.
    Ending,
    /// The task has ended with this wait status.
    Gone(i32),
}

impl Stop {
    fn from_status(status: i32) -> Stop {
        if !libc::WIFSTOPPED(status) {
            return Stop::Gone(status);
        }
        let signal = libc::WSTOPSIG(status);
        match status >> 16 {
            PTRACE_EVENT_STOP if signal == libc::SIGTRAP => Stop::Event,
            PTRACE_EVENT_STOP => Stop::Group(signal as u8),
            PTRACE_EVENT_FORK | PTRACE_EVENT_VFORK | PTRACE_EVENT_CLONE => Stop::Clone,
            libc::PTRACE_EVENT_EXIT => Stop::Ending,
            _ if signal == SYSCALL_STOP => Stop::Syscall,
            _ => Stop::Signal(signal as u8),
        }
    }
}

fn call(request: libc::c_uint, tid: i32, addr: usize, data: usize) -> Result<i64, Errno> {
    // SAFETY: every caller in this file passes either plain numbers or the address of a live object
    // of the size the request expects; the kernel validates the task and its state.
    let result = unsafe { libc::ptrace(request, tid, addr, data) };
    Errno::result(result)
}

/// The time after which a call gives up that an execve(2) may hold up for ever. A timer within the next tick would cost more to set.
const KICK_EVERY: std::time::Duration = std::time::Duration::from_millis(10);

/// Starts tracing `tid` without stopping it.
pub fn seize(tid: i32, options: u64) -> Result<(), Errno> {
    call(PTRACE_SEIZE, tid, 0, options as usize).map(drop)
}

/// Like [`seize`], but fails with `EAGAIN` after some milliseconds.
///
/// No thread of a process can be seized during its execve(2) (`cred_guard_mutex`, fs/exec.c). That call waits for the ends of the other
/// threads, and so for ever if the caller owes one of them an answer, or traces it.
pub fn try_seize(tid: i32, options: u64) -> Result<(), Errno> {
    kicked_every(KICK_EVERY, || seize(tid, options))
}

/// Changes the options of a stopped tracee.
pub fn set_options(tid: i32, options: u64) -> Result<(), Errno> {
    call(libc::PTRACE_SETOPTIONS, tid, 0, options as usize).map(drop)
}

/// Asks a task for an event stop.
pub fn interrupt(tid: i32) -> Result<(), Errno> {
    call(PTRACE_INTERRUPT, tid, 0, 0).map(drop)
}

/// Lets a task stay in its group stop, and report the end of that stop.
pub fn listen(tid: i32) -> Result<(), Errno> {
    call(PTRACE_LISTEN, tid, 0, 0).map(drop)
}

/// Lets a task run. `signal` is delivered to it, if not 0.
pub fn cont(tid: i32, signal: u8) -> Result<(), Errno> {
    call(libc::PTRACE_CONT, tid, 0, signal.into()).map(drop)
}

/// Lets a task run to its next system-call stop. `signal` is delivered to it, if not 0.
pub fn cont_to_syscall(tid: i32, signal: u8) -> Result<(), Errno> {
    call(libc::PTRACE_SYSCALL, tid, 0, signal.into()).map(drop)
}

/// Ends the tracing, and lets a task run. `signal` is delivered to it, if not 0.
pub fn detach(tid: i32, signal: u8) -> Result<(), Errno> {
    call(libc::PTRACE_DETACH, tid, 0, signal.into()).map(drop)
}

/// The message of the last event: for a clone, the new TID.
pub fn event_message(tid: i32) -> Result<u64, Errno> {
    let mut message: libc::c_ulong = 0;
    call(libc::PTRACE_GETEVENTMSG, tid, 0, &raw mut message as usize)?;
    Ok(message)
}

/// Reads the general registers.
pub fn regs(tid: i32) -> Result<Regs, Errno> {
    let mut regs = Regs([0; 27]);
    let mut iov = libc::iovec { iov_base: regs.0.as_mut_ptr().cast(), iov_len: size_of::<Regs>() };
    call(libc::PTRACE_GETREGSET, tid, NT_PRSTATUS, &raw mut iov as usize)?;
    if iov.iov_len != size_of::<Regs>() {
        // A 32-bit task has a shorter set of registers.
        return Err(Errno::ENOTSUP);
    }
    Ok(regs)
}

/// Writes the general registers.
pub fn set_regs(tid: i32, regs: &Regs) -> Result<(), Errno> {
    let mut copy = *regs;
    let mut iov = libc::iovec { iov_base: copy.0.as_mut_ptr().cast(), iov_len: size_of::<Regs>() };
    call(libc::PTRACE_SETREGSET, tid, NT_PRSTATUS, &raw mut iov as usize).map(drop)
}

/// Reads the whole extended state (x87, SSE, AVX, … PKRU). A CPU without XSAVE, like those of the virtual machines
/// `qemu64` and `kvm64`, has only x87 and SSE. Their state takes [`FXSAVE`] bytes, with which the whole state begins on
/// other CPUs.
pub fn xstate(tid: i32) -> Result<Vec<u8>, Errno> {
    let mut area = [0u8; XSTATE_MAX];
    let mut read = |set: usize| {
        let mut iov = libc::iovec { iov_base: area.as_mut_ptr().cast(), iov_len: area.len() };
        call(libc::PTRACE_GETREGSET, tid, set, &raw mut iov as usize).map(|_| iov.iov_len.min(XSTATE_MAX))
    };
    let len = match read(NT_X86_XSTATE) {
        Err(Errno::ENODEV) => read(NT_PRFPREG)?,
        len => len?,
    };
    Ok(area[..len].to_vec())
}

/// Writes the whole extended state, in the form in which [`xstate`] reads it.
pub fn set_xstate(tid: i32, area: &[u8]) -> Result<(), Errno> {
    // The kernel only reads the area.
    let mut iov = libc::iovec { iov_base: area.as_ptr().cast_mut().cast(), iov_len: area.len() };
    let set = if area.len() == FXSAVE { NT_PRFPREG } else { NT_X86_XSTATE };
    call(libc::PTRACE_SETREGSET, tid, set, &raw mut iov as usize).map(drop)
}

/// Reads the blocked signals.
pub fn sigmask(tid: i32) -> Result<u64, Errno> {
    let mut mask = 0u64;
    call(PTRACE_GETSIGMASK, tid, 8, &raw mut mask as usize)?;
    Ok(mask)
}

/// Sets the blocked signals.
pub fn set_sigmask(tid: i32, mask: u64) -> Result<(), Errno> {
    let mut mask = mask;
    call(PTRACE_SETSIGMASK, tid, 8, &raw mut mask as usize).map(drop)
}

/// Length of a `siginfo_t` in the kernel, bytes.
pub const SIGINFO_LEN: usize = 128;

/// Reads up to 16 pending signals from `offset` on, oldest first. They are those of the process (`shared`) or of this
/// task.
pub fn peek_siginfo(tid: i32, offset: u64, shared: bool) -> Result<Vec<[u8; SIGINFO_LEN]>, Errno> {
    #[repr(C)]
    struct Args {
        offset: u64,
        flags: u32,
        count: i32,
    }
    const BATCH: usize = 16;
    let mut args = Args { offset, flags: shared.into(), count: BATCH as i32 };
    let mut infos = [[0u8; SIGINFO_LEN]; BATCH];
    let n = call(PTRACE_PEEKSIGINFO, tid, &raw mut args as usize, infos.as_mut_ptr() as usize)?;
    Ok(infos[..n as usize].to_vec())
}

/// Whether the system calls of a thread are dispatched to the thread itself (Linux 6.4;
/// Documentation/admin-guide/syscall-user-dispatch.rst). `None` if the kernel does not report it.
pub fn dispatches_calls(tid: i32) -> Option<bool> {
    const PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG: libc::c_uint = 0x4211;
    /// `struct ptrace_sud_config`: mode, selector, offset, len.
    #[repr(C)]
    #[derive(Default)]
    struct Config([u64; 4]);
    const _: () = assert!(size_of::<Config>() == 32);
    let mut got = Config::default();
    let size = size_of::<Config>();
    let told = call(PTRACE_GET_SYSCALL_USER_DISPATCH_CONFIG, tid, size, &raw mut got as usize);
    told.ok().map(|_| got.0[0] != 0)
}

/// The rseq registration of a task. All fields are zero if there is none. Kernels before 5.13 answer `EIO`.
pub fn rseq(tid: i32) -> Result<RseqImage, Errno> {
    #[repr(C)]
    #[derive(Default)]
    struct Configuration {
        addr: u64,
        len: u32,
        signature: u32,
        flags: u32,
        pad: u32,
    }
    const _: () = assert!(size_of::<Configuration>() == 24);
    let mut got = Configuration::default();
    let size = size_of::<Configuration>();
    call(PTRACE_GET_RSEQ_CONFIGURATION, tid, size, &raw mut got as usize)?;
    Ok(RseqImage { addr: got.addr, len: got.len, signature: got.signature, flags: got.flags })
}

/// The program of a task's system-call filter, and whether the filter logs the calls that it forbids. The oldest filter
/// has the `index` 0 (`get_nth_filter`, kernel/seccomp.c), whatever ptrace(2) says. `ENOENT`: there are fewer filters. `EINVAL`: there are none.
pub fn seccomp_filter(tid: i32, index: usize) -> Result<(Vec<u8>, bool), Errno> {
    const PTRACE_SECCOMP_GET_FILTER: libc::c_uint = 0x420c;
    const PTRACE_SECCOMP_GET_METADATA: libc::c_uint = 0x420d;
    /// `struct sock_filter`.
    const INSTRUCTION: usize = 8;
    const FLAG_LOG: u64 = 2;
    let count = call(PTRACE_SECCOMP_GET_FILTER, tid, index, 0)? as usize;
    let mut program = vec![0u8; count * INSTRUCTION];
    call(PTRACE_SECCOMP_GET_FILTER, tid, index, program.as_mut_ptr() as usize)?;
    let mut metadata = [index as u64, 0];
    call(PTRACE_SECCOMP_GET_METADATA, tid, size_of_val(&metadata), metadata.as_mut_ptr() as usize)?;
    Ok((program, metadata[1] & FLAG_LOG != 0))
}

/// Waits for a change of state of `tid`. Without `block`, returns `None` if there is none yet.
pub fn wait(tid: i32, block: bool) -> Result<Option<Stop>, Errno> {
    wait_with(tid, if block { 0 } else { libc::WNOHANG })
}

/// Like [`wait`], but only for the calling thread's own tracee. After an execve(2), another thread may trace a task of that number.
pub fn wait_own(tid: i32, block: bool) -> Result<Option<Stop>, Errno> {
    wait_with(tid, libc::__WNOTHREAD | if block { 0 } else { libc::WNOHANG })
}

/// Waits for the end of a task that was killed while the calling thread held it, so that a request has failed with `ESRCH`. The
/// task's parent hears of the end only after its tracer has.
pub fn await_killed(tid: i32) {
    // An error: the end has been taken already.
    let _ = await_sole(tid);
}

/// Waits for a change of state of the only task that the calling thread traces. `ECHILD`: another thread's execve(2) has taken its number.
pub fn await_sole(tid: i32) -> Result<Option<Stop>, Errno> {
    // In that case the kernel would not wake a wait for the number (`de_thread` and `child_wait_callback`), which would then take the
    // next tracer's report.
    while any_report() == Err(Errno::EINTR) {}
    wait_own(tid, true)
}

/// Waits until [`wait`] has something to tell of any tracee or child of the calling thread, or for some milliseconds. Nothing is told of a
/// leader whose place another thread takes.
pub fn await_any() {
    // After an error, the caller's own wait tells more.
    let _ = kicked_every(KICK_EVERY, any_report);
}

fn any_report() -> Result<(), Errno> {
    use nix::sys::wait::{Id, WaitPidFlag as Flag, waitid};
    waitid(Id::All, Flag::WEXITED | Flag::WNOWAIT | Flag::__WALL | Flag::__WNOTHREAD).map(drop)
}

fn wait_with(tid: i32, flags: i32) -> Result<Option<Stop>, Errno> {
    let (mut status, flags) = (0, flags | libc::__WALL);
    loop {
        // SAFETY: `status` outlives the call.
        let got = unsafe { libc::waitpid(tid, &raw mut status, flags) };
        match Errno::result(got) {
            Ok(0) => return Ok(None),
            Ok(_) => return Ok(Some(Stop::from_status(status))),
            Err(Errno::EINTR) => continue,
            Err(errno) => return Err(errno),
        }
    }
}

/// Position of a task at a [`Stop::Syscall`] in its system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyscallSide {
    /// The task is about to enter the call.
    Entry,
    /// The task has finished the call.
    Exit,
    /// The task is in no call.
    None,
}

/// The position of a task in its system call (`PTRACE_GET_SYSCALL_INFO`, ptrace(2)).
pub fn syscall_side(tid: i32) -> Result<SyscallSide, Errno> {
    const PTRACE_GET_SYSCALL_INFO: libc::c_uint = 0x420e;
    let mut info = [0u64; 12];
    call(PTRACE_GET_SYSCALL_INFO, tid, size_of_val(&info), info.as_mut_ptr() as usize)?;
    // The first byte is the field `op`.
    Ok(match info[0] as u8 {
        1 => SyscallSide::Entry,
        2 => SyscallSide::Exit,
        _ => SyscallSide::None,
    })
}

//! clone3(2) used as fork(2), for a process with one thread. The child can have a wanted PID, and new namespaces.
//!
//! The C library's fork supports neither. What it does besides (its handlers, its cached thread id) matters only to
//! programs with threads, which this function refuses.

use nix::errno::Errno;
use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// `struct clone_args` (`<linux/sched.h>`), version 2 (with `cgroup`).
#[repr(C)]
#[derive(Default)]
struct CloneArgs {
    flags: u64,
    pidfd: u64,
    child_tid: u64,
    parent_tid: u64,
    exit_signal: u64,
    stack: u64,
    stack_size: u64,
    tls: u64,
    set_tid: u64,
    set_tid_size: u64,
    cgroup: u64,
}
const _: () = assert!(size_of::<CloneArgs>() == 88);

/// Has a command lead a session of its own, as a service does.
pub fn in_own_session(command: &mut Command) {
    // SAFETY: setsid(2) is safe between a fork and an exec.
    unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
}

/// Has a command of root's run as a user with these groups.
pub fn as_user(command: &mut Command, uid: u32, gid: u32, groups: &[u32]) {
    let groups: Vec<nix::unistd::Gid> = groups.iter().map(|&group| group.into()).collect();
    let change = move || {
        nix::unistd::setgroups(&groups)?;
        nix::unistd::setgid(gid.into())?;
        Ok(nix::unistd::setuid(uid.into())?)
    };
    // SAFETY: these calls allocate nothing, and the child has no other thread that they would have to signal.
    unsafe { command.pre_exec(change) };
}

/// The side of a fork on which the caller returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The caller is the parent. The number is the child's PID in the parent's PID namespace.
    Parent(i32),
    /// The caller is the child.
    Child,
}

/// Fails unless the caller is the only thread. The kernel lists a thread for a moment after it has been joined.
fn await_one_thread() -> Result<(), Errno> {
    const LOOKS: u32 = 1000;
    // This call changes nothing, and fails if there are other threads (unshare(2)). In a sandbox, each way to `/proc` is a request.
    if nix::sched::unshare(nix::sched::CloneFlags::CLONE_THREAD).is_ok() {
        return Ok(());
    }
    for _ in 0..LOOKS {
        let threads =
            fs::read_dir("/proc/self/task").map_err(|e| Errno::from_raw(e.raw_os_error().unwrap_or(0)))?;
        if threads.count() == 1 {
            return Ok(());
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    Err(Errno::EDEADLK)
}

/// Forks. `flags` are `CLONE_NEW*` flags for the child, or `CLONE_FILES`. `pid` is the PID that the child gets in its
/// own (innermost) PID namespace, which needs CAP_CHECKPOINT_RESTORE there.
///
/// `EDEADLK`: the caller has more than one thread, so the child might find a lock taken for ever. `EEXIST`: the PID is
/// taken.
pub fn fork(flags: i32, pid: Option<i32>) -> Result<Side, Errno> {
    await_one_thread()?;
    let wanted = pid.unwrap_or(0);
    let mut args =
        CloneArgs { flags: flags as u32 as u64, exit_signal: libc::SIGCHLD as u64, ..CloneArgs::default() };
    if pid.is_some() {
        args.set_tid = &raw const wanted as u64;
        args.set_tid_size = 1;
    }
    // SAFETY: `args` and `wanted` outlive the call and have the sizes told; without CLONE_VM and
    // with no stack given the child runs on a copy of this one; this is the only thread, so that
    // the copy is as consistent as after a call of any function.
    let got = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<CloneArgs>()) };
    Ok(match Errno::result(got)? {
        0 => Side::Child,
        child => Side::Parent(child as i32),
    })
}

/// Makes a child that ends at once, and is to be waited for. The caller may have other threads.
pub fn ended_child() -> Result<i32, Errno> {
    ended_child_with(0)
}

/// Like [`ended_child`], with the flags that [`fork`] takes.
pub(crate) fn ended_child_with(flags: i32) -> Result<i32, Errno> {
    let args =
        CloneArgs { flags: flags as u32 as u64, exit_signal: libc::SIGCHLD as u64, ..CloneArgs::default() };
    // SAFETY: `args` outlives the call, and has the size told; the child makes one system call, which takes no lock and
    // does not return.
    let got = unsafe {
        let got = libc::syscall(libc::SYS_clone3, &raw const args, size_of::<CloneArgs>());
        if got == 0 {
            libc::_exit(0);
        }
        got
    };
    Errno::result(got).map(|child| child as i32)
}

/// Ends this process at once, without the handlers that belong to the process it was forked from.
pub fn exit_now(status: i32) -> ! {
    // SAFETY: _exit(2) has no preconditions.
    unsafe { libc::_exit(status) }
}

/// Ends this process by a signal, without a core file.
pub fn die_of(signal: i32) -> ! {
    let none = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the structures and the set outlive the calls; the default action runs no code of ours.
    unsafe {
        libc::setrlimit(libc::RLIMIT_CORE, &raw const none);
        libc::signal(signal, libc::SIG_DFL);
        let mut set = std::mem::zeroed::<libc::sigset_t>();
        libc::sigemptyset(&raw mut set);
        libc::sigaddset(&raw mut set, signal);
        libc::sigprocmask(libc::SIG_UNBLOCK, &raw const set, std::ptr::null_mut());
        libc::kill(libc::getpid(), signal);
    }
    // The default action of this signal does not end a process, so it cannot have ended the original one.
    exit_now(1)
}

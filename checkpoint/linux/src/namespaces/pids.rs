//! Translates PIDs between this program's PID namespace and one below it.
//!
//! A task's *outer* number is the one by which this program knows it, and its *inner* number the one by which it knows itself.
//! The inner number of a parent, a group or a session outside of the namespace is 0.

use crate::proc::{self, status::Status};
use crate::{next_pid, wait};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, SigmaskHow};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::sync::Arc;

/// `NS_GET_PID_FROM_PIDNS` (linux/nsfs.h), since Linux 6.11.
const GET_PID_FROM: libc::c_ulong = 0x8004_b706;

fn innermost(pid: i32, key: &str) -> Option<i32> {
    Status::read(pid).ok()?.numbers(key).last().map(|&number| number as i32)
}

/// The inner number of a thread or a process.
pub fn inner_id(tid: i32) -> Option<i32> {
    innermost(tid, "NSpid")
}

/// The inner number of a process' group.
pub fn inner_group(pid: i32) -> Option<i32> {
    innermost(pid, "NSpgid")
}

/// The inner number of a process' session.
pub fn inner_session(pid: i32) -> Option<i32> {
    innermost(pid, "NSsid")
}

/// The answer that a process gets from getppid(2).
pub fn inner_parent(pid: i32) -> Option<i32> {
    let status = Status::read(pid).ok()?;
    let (parent, level) = (status.decimal("PPid")? as i32, status.numbers("NSpid").len().checked_sub(1)?);
    if level == 0 {
        return Some(parent);
    }
    let numbers = Status::read(parent).map(|parent| parent.numbers("NStgid")).unwrap_or_default();
    Some(numbers.get(level).map_or(0, |&number| number as i32))
}

/// A PID namespace: this program's, or one below it.
#[derive(Debug, Clone, Default)]
pub struct PidNamespace(Option<Arc<Nested>>);

#[derive(Debug)]
struct Nested {
    file: File,
    name: Vec<u8>,
    /// Its place in the lines `NSpid` and their like.
    level: usize,
}

impl PidNamespace {
    /// The namespace of a process. That of one which is gone counts as this program's.
    pub fn of(pid: i32) -> PidNamespace {
        let nested = || {
            let level = Status::read(pid).ok()?.numbers("NSpid").len().checked_sub(1).filter(|&it| it > 0)?;
            let (file, name) = (File::open(format!("/proc/{pid}/ns/pid")), proc::link(pid, "ns/pid"));
            Some(Arc::new(Nested { file: file.ok()?, name: name.ok()?, level }))
        };
        PidNamespace(nested())
    }

    /// Whether inner and outer numbers are the same.
    pub fn is_ours(&self) -> bool {
        self.0.is_none()
    }

    /// The outer number of a task. `None`: a nested namespace has no such task.
    pub fn outer(&self, inner: i32) -> Option<i32> {
        let Some(nested) = &self.0 else { return Some(inner) };
        // SAFETY: the request takes a plain number.
        match Errno::result(unsafe {
            libc::ioctl(nested.file.as_raw_fd(), GET_PID_FROM, inner as libc::c_long)
        }) {
            Ok(outer) => Some(outer),
            Err(Errno::ESRCH) => None,
            Err(_) => {
                let mut tasks = nested.members().flat_map(|pid| proc::tids(pid).unwrap_or_default());
                tasks.find(|&tid| nested.numbers(tid, "NSpid").is_some_and(|(_, number)| number == inner))
            }
        }
    }

    /// The inner number of a task of this namespace.
    pub fn inner(&self, outer: i32) -> Option<i32> {
        if self.is_ours() { Some(outer) } else { self.number_of(outer, "NSpid") }
    }

    /// This namespace's number in a line of a task's `status`, such as `NSsid`.
    pub fn number_of(&self, outer: i32, key: &str) -> Option<i32> {
        let level = self.0.as_ref().map_or(0, |nested| nested.level);
        Status::read(outer).ok()?.numbers(key).get(level).map(|&number| number as i32)
    }

    /// The outer number of a group. `None`: no process of a nested namespace is in it. `near`: processes that may be.
    pub fn outer_group(&self, inner: i32, near: &[i32]) -> Option<i32> {
        let Some(nested) = &self.0 else { return Some(inner) };
        nested.groups(near).find(|group| group.1 == inner).map(|group| group.0)
    }

    /// The inner number of a group. `near`: processes of this namespace that may be in it.
    pub fn inner_group(&self, outer: i32, near: &[i32]) -> i32 {
        let Some(nested) = &self.0 else { return outer };
        nested.groups(near).find(|group| group.0 == outer).map_or(0, |group| group.1)
    }

    /// Whether a process is in the group with this inner number.
    pub fn has_group(&self, inner: i32) -> bool {
        self.outer_group(inner, &[]).is_some_and(|outer| wait::kill(-outer, 0) != Err(Errno::ESRCH))
    }

    /// Whether a task has this inner number.
    pub fn is_in_use(&self, inner: i32) -> bool {
        if self.is_ours() { next_pid::is_in_use(inner) } else { self.outer(inner).is_some() }
    }

    /// The number that was given out last.
    pub fn last(&self) -> io::Result<i32> {
        let Some(nested) = &self.0 else { return next_pid::last() };
        // The process that asks is the newest one.
        Ok(nested.call(libc::SYS_getpid, [0; 4])? as i32)
    }

    /// Sets the counter to the number that `beyond` makes of its value, if any.
    pub fn skip(&self, beyond: impl Fn(i32) -> Option<i32>) {
        match &self.0 {
            None => next_pid::skip(beyond),
            // If the counter cannot be set, no job can come home with new tasks either.
            Some(nested) => _ = self.last().ok().and_then(beyond).map(|last| nested.set_last(last)),
        }
    }

    /// Runs `make`, which makes a task in a nested namespace. That gets `inner`, unless another task takes the number first.
    pub fn with_next<T>(&self, inner: i32, make: impl FnOnce() -> T) -> io::Result<T> {
        let (nested, before) = (self.0.as_ref().ok_or(io::ErrorKind::InvalidInput)?, self.last()?);
        nested.set_last(inner - 1)?;
        let made = make();
        // This has just succeeded.
        let _ = nested.set_last(before);
        Ok(made)
    }

    /// The limit of a nested namespace's numbers (`kernel.pid_max`).
    pub fn own_limit(&self) -> Option<i32> {
        let (path, flags) = (c"/proc/sys/kernel/pid_max", libc::O_RDONLY | libc::O_CLOEXEC);
        let opened =
            self.0.as_ref()?.call(libc::SYS_open, [path.as_ptr() as u64, flags as u64, 0, 0]).ok()?;
        let mut text = String::new();
        File::from(crate::fd::own(opened as i32)).read_to_string(&mut text).ok()?;
        text.trim().parse().ok()
    }
}

impl Nested {
    /// The outer and the inner number in a line of a task's `status`.
    fn numbers(&self, tid: i32, key: &str) -> Option<(i32, i32)> {
        let numbers = Status::read(tid).ok()?.numbers(key);
        Some((*numbers.first()? as i32, *numbers.get(self.level)? as i32))
    }

    fn groups(&self, near: &[i32]) -> impl Iterator<Item = (i32, i32)> {
        let all = near.iter().copied().chain(std::iter::once(()).flat_map(|()| self.members()));
        all.filter_map(|pid| self.numbers(pid, "NSpgid"))
    }

    /// The processes of this namespace, and of those below it.
    fn members(&self) -> impl Iterator<Item = i32> {
        proc::pids().into_iter().filter(|&pid| self.has(pid))
    }

    fn has(&self, pid: i32) -> bool {
        let Ok(status) = Status::read(pid) else { return false };
        match (status.numbers("NSpid").len(), status.decimal("PPid")) {
            (levels, Some(parent)) if levels > self.level + 1 => self.has(parent as i32),
            (levels, _) => {
                levels > self.level && proc::link(pid, "ns/pid").is_ok_and(|name| name == self.name)
            }
        }
    }

    fn set_last(&self, last: i32) -> io::Result<()> {
        let (counter, text) = (File::options().write(true).open(next_pid::LAST)?, last.to_string());
        let args = [counter.as_raw_fd() as u64, text.as_ptr() as u64, text.len() as u64, 0];
        self.call(libc::SYS_pwrite64, args).map(drop)
    }

    /// Has a passing process in the namespace make one call: the kernel shows a namespace's counter and limit only to its own
    /// tasks. That process has this one's memory and descriptors. No caller names memory that the call would write.
    fn call(&self, nr: libc::c_long, [a, b, c, d]: [u64; 4]) -> io::Result<i64> {
        let own = File::open("/proc/thread-self/ns/pid")?;
        // `struct clone_args`, which begins with the flags.
        let mut args = [0u64; 8];
        args[0] = (libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES) as u64;
        let mut words = [nr, a as i64, b as i64, c as i64, d as i64, -i64::from(libc::EINTR)];
        setns(&self.file, CloneFlags::CLONE_NEWPID)?;
        let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK);
        let child: i64;
        // SAFETY: `args`, `words` and the memory that the call reads outlive the child, as the caller waits for its end
        // (`CLONE_VFORK`). The child shares the stack but never touches it: it runs only these instructions, and no handler, as all
        // signals are blocked.
        unsafe {
            std::arch::asm!(
                "syscall", "test rax, rax", "jnz 2f",
                "mov rax, [r8]", "mov rdi, [r8 + 8]", "mov rsi, [r8 + 16]", "mov rdx, [r8 + 24]", "mov r10, [r8 + 32]", "syscall",
                "mov [r8 + 40], rax", "xor edi, edi", "mov eax, {exit}", "syscall",
                "2:",
                exit = const libc::SYS_exit,
                inout("rax") libc::SYS_clone3 => child, in("rdi") args.as_ptr(), in("rsi") size_of_val(&args),
                in("r8") words.as_mut_ptr(), out("rcx") _, out("r11") _, options(nostack),
            );
            if child > 0 {
                libc::waitpid(child as i32, std::ptr::null_mut(), libc::__WALL);
            }
        }
        let unmasked = mask.and_then(|mask| mask.thread_set_mask());
        setns(own, CloneFlags::CLONE_NEWPID).and(unmasked)?;
        match if child < 0 { child } else { words[5] } {
            error @ ..0 => Err(io::Error::from_raw_os_error(-error as i32)),
            result => Ok(result),
        }
    }
}

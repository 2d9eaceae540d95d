//! Finds the first process of a container among those of its runtime.

use crate::inspect::tree;
use linux::namespaces::{Namespaces, inner_id};
use linux::proc::{self, status::Stat};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use std::os::unix::fs::MetadataExt;

/// The name of the process of `migckpt restore` that is PID 1 of a restored container.
pub const REAPER_NAME: &std::ffi::CStr = c"mos-container";

pub fn parent(pid: i32) -> Option<i32> {
    Stat::read(pid).ok()?.number(4).map(|parent| parent as i32)
}

/// Whether a process is the first one of a PID namespace, and still runs the program that has made that. It only waits for orphans,
/// and its program is mostly not among the files of its container.
pub fn is_reaper(pid: i32) -> bool {
    /// `PF_FORKNOEXEC` among the flags in `stat` (include/linux/sched.h).
    const HAS_NOT_EXECUTED: u64 = 0x40;
    let flags = || Stat::read(pid).ok()?.number(9);
    inner_id(pid) == Some(1)
        && flags().is_some_and(|flags| flags & HAS_NOT_EXECUTED != 0)
        && !runs_own_program(pid)
}

/// Whether the program of a process is on one of its own mounts. That of a restored PID 1 is, although it has executed none.
fn runs_own_program(pid: i32) -> bool {
    let program =
        rustix::fs::statx(CWD, format!("/proc/{pid}/exe"), AtFlags::STATX_DONT_SYNC, StatxFlags::MNT_ID);
    let mounts = proc::mountinfo::parse(&proc::read(pid, "mountinfo").unwrap_or_default());
    program.is_ok_and(|program| mounts.iter().any(|mount| mount.id == program.stx_mnt_id))
}

/// Whether a process is `migckpt restore`, which stands for the processes that it has restored.
pub fn is_restorer(pid: i32) -> bool {
    let words = proc::read(pid, "cmdline").unwrap_or_default();
    let mut words = words.split(|&byte| byte == 0);
    let program = words.next().and_then(|path| path.rsplit(|&byte| byte == b'/').next());
    program == Some(b"migckpt") && words.next() == Some(b"restore")
}

/// The option by which `migckpt restore` shows which of its children it has not made.
pub const INHERITED: &str = "--inherited=";

/// The child for which a process of `migckpt restore` waits. Later children are orphans.
pub fn awaited_by(restorer: i32) -> Option<i32> {
    let words = proc::read(restorer, "cmdline").unwrap_or_default();
    let words = String::from_utf8_lossy(&words);
    let inherited =
        words.split('\0').nth(2).and_then(|word| word.strip_prefix(INHERITED)).unwrap_or_default();
    let is_own = |child: &i32| inherited.split(',').all(|other| other.parse() != Ok(*child));
    crate::inspect::tree::children(restorer).into_iter().find(is_own)
}

/// Whether a process of `migckpt restore` is in the container that it has restored.
pub fn is_in_restored_container(pid: i32) -> bool {
    proc::read(pid, "comm").is_ok_and(|name| name.trim_ascii_end() == REAPER_NAME.to_bytes())
}

/// The first process of the container that this process is in, or is the runtime of. `None`: it is neither.
///
/// A runtime is not saved. So a parent that may be a script, and have more to do, does not count as one.
pub fn first_process(pid: i32) -> Option<i32> {
    let own = Namespaces::of(pid);
    let root = |pid| std::fs::metadata(format!("/proc/{pid}/root")).ok().map(|it| (it.dev(), it.ino()));
    let is_container = |&child: &i32| {
        let has_other_mounts = || own.differences(&Namespaces::of(child)).any(|kind| kind == "mnt");
        is_reaper(child)
            || !own.are_ours()
                && (inner_id(child) == Some(1) || has_other_mounts() && root(child) != root(pid))
    };
    let first = match Vec::from_iter(tree::children(pid).into_iter().filter(is_container))[..] {
        // A process in a PID namespace is no runtime of the outermost container.
        [child] if !own.has_own("pid") => child,
        _ => pid,
    };
    let below = (first != 1 && is_reaper(first)).then(|| tree::children(first).first().copied()).flatten();
    Some(below.unwrap_or(first)).filter(|&first| !Namespaces::of(first).are_ours())
}

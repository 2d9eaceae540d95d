//! Finds out whether a process is in a sandbox of landlock(7), as `xz` is since version 5.6.
//!
//! No interface of the kernel tells that, let alone the rules. A sandbox is a pointer among the data that security modules
//! keep with a thread's credentials. A thread of this program shows which pointer, by entering a sandbox itself.

use crate::bpf::security::Reader;
use crate::proc::status::Status;
use nix::errno::Errno;
use std::os::fd::AsRawFd;
use std::sync::OnceLock;

/// Of linux/landlock.h.
const CREATE_RULESET_VERSION: u32 = 1;
const ACCESS_FS_EXECUTE: u64 = 1;

/// Whether this kernel has Landlock turned on.
pub fn is_here() -> bool {
    // SAFETY: with this flag, the kernel reads no memory.
    unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, 0usize, 0usize, CREATE_RULESET_VERSION) > 0 }
}

/// Whether a thread of the process is in a sandbox. `None`: it may be, and BPF cannot be used to find out.
///
/// Only processes with `no_new_privs` are looked at. Landlock demands that of everybody but the superuser.
pub fn confines(pid: i32) -> Option<bool> {
    if has_no_new_privs(pid) { look(pid) } else { Some(false) }
}

/// Whether a process without `no_new_privs` is known to be in a sandbox, into which the superuser has put it but not this program.
pub fn confines_with_privileges(pid: i32) -> bool {
    !has_no_new_privs(pid) && look(pid) == Some(true) && look(std::process::id() as i32) == Some(false)
}

fn has_no_new_privs(pid: i32) -> bool {
    Status::read(pid).is_ok_and(|status| status.decimal("NoNewPrivs") == Some(1))
}

fn look(pid: i32) -> Option<bool> {
    static PLACE: OnceLock<Option<(Reader, usize)>> = OnceLock::new();
    if !is_here() {
        return Some(false);
    }
    let find = || std::thread::Builder::new().name("landlock".into()).spawn(find_place).ok()?.join().ok()?;
    let (reader, place) = PLACE.get_or_init(find).as_ref()?;
    Some(reader.of_process(pid)?.iter().any(|words| words[*place] != 0))
}

/// Finds the word that becomes an address of the kernel's when this thread enters a sandbox.
fn find_place() -> Option<(Reader, usize)> {
    let (reader, tid) = (Reader::load()?, nix::unistd::gettid().as_raw());
    let before = reader.of_thread(tid)?;
    confine_this_thread().ok()?;
    let after = reader.of_thread(tid)?;
    // Words behind the end of the data differ by chance, so only the first counts.
    let place =
        before.iter().zip(after).position(|(&before, after)| before != after && after >> 56 == 0xff)?;
    Some((reader, place))
}

fn confine_this_thread() -> Result<(), Errno> {
    nix::sys::prctl::set_no_new_privs()?;
    let handled = ACCESS_FS_EXECUTE;
    // SAFETY: the kernel reads one word, the beginning of `struct landlock_ruleset_attr`.
    let made =
        unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, &raw const handled, size_of::<u64>(), 0) };
    let rules = crate::fd::own(Errno::result(made)? as i32);
    // SAFETY: plain numbers.
    Errno::result(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, rules.as_raw_fd(), 0) }).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    #[test]
    fn a_sandbox_is_told_from_no_new_privs() {
        if !is_here() || !crate::bpf::prepare() {
            return skips::skip_this("needs root, and a kernel with Landlock, BPF and BTF");
        }
        let mut command = Command::new("cat");
        // SAFETY: one system call.
        unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_no_new_privs()?)) };
        let mut cat = command.stdin(Stdio::piped()).spawn().expect("starts");
        assert_eq!(confines(cat.id() as i32), Some(false));
        cat.wait().expect("ends");
        let inside = std::thread::spawn(|| {
            let (reader, place) = find_place().expect("a place");
            let all = reader.of_process(std::process::id() as i32).expect("its threads");
            all.iter().filter(|words| words[place] != 0).count()
        });
        assert_eq!(inside.join().expect("ends"), 1);
    }
}

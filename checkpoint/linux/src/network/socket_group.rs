//! Makes sockets with the group and in the control group (version 2) of another process.
//!
//! A socket keeps the group of its maker for good, and firewalls judge it by that (`socket cgroupv2` in nft(8), the BPF
//! programs behind systemd's `IPAddressDeny=`). Moving a process into a group waits for all CPUs, but a child can begin there.

use crate::as_user::UserIds;
use nix::errno::Errno;
use parking_lot::Mutex;
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};

/// The folder of the group, if it is not this process' own.
static GROUP: Mutex<Option<File>> = Mutex::new(None);

/// Sets the group for [`make`].
pub fn choose(folder: Option<File>) {
    *GROUP.lock() = folder;
}

/// The users of that process and its relatives, each with its group.
static PEOPLE: Mutex<Vec<UserIds>> = Mutex::new(Vec::new());

/// Sets the answers of [`person`].
pub fn introduce(people: Vec<UserIds>) {
    *PEOPLE.lock() = people;
}

/// The maker of a user's sockets.
pub fn person(uid: u32) -> UserIds {
    let people = PEOPLE.lock();
    let known = people.iter().copied().find(|person| person.uid == uid);
    known.unwrap_or(UserIds { uid, gid: nix::unistd::getegid().as_raw() })
}

/// Has the user `owner` make a socket in the chosen group. `None`: there is no such group.
pub fn make(owner: u32, family: i32, kind: i32, protocol: i32) -> Option<Result<OwnedFd, Errno>> {
    /// Of linux/sched.h.
    const INTO_CGROUP: u64 = 1 << 33;
    let group = GROUP.lock();
    // `struct clone_args`, which begins with the flags and ends with the group.
    let mut args = [0u64; 11];
    args[0] = (libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_FILES) as u64 | INTO_CGROUP;
    args[10] = group.as_ref()?.as_raw_fd() as u64;
    // The child's user, the arguments of socket(2), its result, and the child's group.
    let mut words = [
        owner.into(),
        family.into(),
        (kind | libc::SOCK_CLOEXEC).into(),
        protocol.into(),
        -i64::from(libc::EINTR),
        person(owner).gid.into(),
    ];
    let mask =
        nix::sys::signal::SigSet::all().thread_swap_mask(nix::sys::signal::SigmaskHow::SIG_SETMASK).ok()?;
    let child: i64;
    // SAFETY: `args` and `words` outlive the child, as the caller waits for its end (`CLONE_VFORK`). The child shares the stack
    // but never touches it: it runs only these instructions, and no handler, as all signals are blocked.
    unsafe {
        std::arch::asm!(
            "syscall", "test rax, rax", "jnz 3f",
            "mov rdi, [r8 + 40]", "mov rsi, rdi", "mov rdx, rdi", "mov eax, {setresgid}", "syscall", "test rax, rax", "jnz 2f",
            "mov rdi, [r8]", "mov rsi, rdi", "mov rdx, rdi", "mov eax, {setresuid}", "syscall", "test rax, rax", "jnz 2f",
            "mov rdi, [r8 + 8]", "mov rsi, [r8 + 16]", "mov rdx, [r8 + 24]", "mov eax, {socket}", "syscall",
            "2:", "mov [r8 + 32], rax", "xor edi, edi", "mov eax, {exit}", "syscall",
            "3:",
            setresgid = const libc::SYS_setresgid, setresuid = const libc::SYS_setresuid,
            socket = const libc::SYS_socket, exit = const libc::SYS_exit,
            inout("rax") libc::SYS_clone3 => child, in("rdi") args.as_ptr(), in("rsi") size_of_val(&args),
            in("r8") words.as_mut_ptr(), out("rcx") _, out("r11") _, options(nostack),
        );
        if child > 0 {
            libc::waitpid(child as i32, std::ptr::null_mut(), libc::__WALL);
        }
    }
    let _ = mask.thread_set_mask();
    Some(match if child < 0 { child } else { words[4] } {
        // The job has left the group, and somebody has removed it.
        error if child < 0 && [libc::ENOENT, libc::ENODEV].contains(&(-error as i32)) => return None,
        error @ ..0 => Err(Errno::from_raw(-error as i32)),
        fd => Ok(crate::fd::own(fd as i32)),
    })
}

//! Has a guest's C library repeat calls that only their way to the supervisor lets fail with `EINTR`.
//!
//! A signal ends a reported call until the supervisor has received it. That is rare, unless the calls cause the signals: in
//! `kill $children` of a shell, each `SIGCHLD` may meet the next kill(2). So the first call of a process that has signal
//! handlers changes its copy of the function. The change does no harm at home, and stays.
//!
//! ```text
//! start:  mov eax, NUMBER; syscall; cmp rax, -4095; jae failed; ret      the jump now leads to `retry`
//! failed: sets errno; ret
//! retry:  cmp eax, -EINTR; je start; jmp failed                          was padding
//! ```
//!
//! In functions that are compiled from C, the padding lies just before `failed`, and needs no jump there.

use super::memory;
use linux::proc::status::Status;
use linux::process_vm::write_through;
use linux::seccomp::{self, Call};
use std::os::fd::BorrowedFd;

/// Calls that have no `EINTR` of their own, and whose functions in glibc have one of these forms.
const CALLS: [i64; 13] = [
    libc::SYS_kill,
    libc::SYS_tgkill,
    libc::SYS_setpgid,
    libc::SYS_getpgid,
    libc::SYS_getsid,
    libc::SYS_setpriority,
    libc::SYS_socket,
    libc::SYS_listen,
    libc::SYS_getsockname,
    libc::SYS_getpeername,
    libc::SYS_getsockopt,
    libc::SYS_setsockopt,
    libc::SYS_shutdown,
];
/// The function, with zeros for its call's number and for the place of `errno`.
const FUNCTION: [u8; RETRY] =
    *b"\xb8\0\0\0\0\x0f\x05\x48\x3d\x01\xf0\xff\xff\x73\x01\xc3\x48\x8b\x0d\0\0\0\0\xf7\xd8\x64\x89\x01\x48\x83\xc8\xff\xc3";
/// Offsets in the function.
const BEHIND_SYSCALL: usize = 7;
const JUMP: usize = 14;
const FAILED: usize = 16;
const ERRNO: usize = 19;
const RETRY: usize = 33;
/// The long instructions without effect with which assemblers pad.
const PADDINGS: [&[u8]; 2] = [b"\x66\x2e\x0f\x1f\x84\0\0\0\0\0", b"\x66\x66\x2e\x0f\x1f\x84\0\0\0\0"];
const LENGTH: usize = RETRY + 10;

/// The operand of a short jump to `target`, which stands at the offset `at`.
const fn distance(at: usize, target: usize) -> u8 {
    target.wrapping_sub(at + 1) as u8
}

const CODE: [u8; 7] =
    [0x83, 0xf8, -libc::EINTR as u8, 0x74, distance(RETRY + 4, 0), 0xeb, distance(RETRY + 6, FAILED)];

/// A compiled function from its call to the end of its padding, and the code for that padding.
const COMPILED: &[u8] = b"\x0f\x05\x48\x3d\0\xf0\xff\xff\x77\x06\xc3\x0f\x1f\x44\0\0";
const SHORT_CODE: [u8; 5] = [0x83, 0xf8, -libc::EINTR as u8, 0x74, distance(FAILED + 4, 0)];

/// The offset of a function's padding, and the code that belongs there. `None`: the function has another form, or is changed.
fn change_of(code: &[u8; LENGTH], nr: i64) -> Option<(usize, &'static [u8])> {
    let mut wanted = FUNCTION;
    wanted[1..5].copy_from_slice(&(nr as u32).to_le_bytes());
    wanted[ERRNO..ERRNO + 4].copy_from_slice(&code[ERRNO..ERRNO + 4]);
    if code[..RETRY] == wanted && PADDINGS.contains(&&code[RETRY..]) {
        return Some((RETRY, &CODE));
    }
    code.strip_prefix(&wanted[..5])?.starts_with(COMPILED).then_some((FAILED, &SHORT_CODE))
}

/// Changes the function from which a waiting call comes. `None`: that is not needed, or not possible.
pub fn add(call: &Call, listener: BorrowedFd<'_>) -> Option<()> {
    let start = call.behind.checked_sub(BEHIND_SYSCALL as u64).filter(|_| CALLS.contains(&call.nr))?;
    let mut code = [0; LENGTH];
    memory::read(call.tid, start, &mut code).ok()?;
    // A move might carry one page with its change, and the other without.
    let is_in_one_page = start >> 12 == (start + LENGTH as u64) >> 12;
    let (retry, code) = change_of(&code, call.nr)?;
    if !is_in_one_page || Status::read(call.tid).ok()?.mask("SigCgt")? == 0 {
        return None;
    }
    let memory = std::fs::File::options().write(true).open(format!("/proc/{}/mem", call.tid)).ok();
    let memory = memory.filter(|_| seccomp::is_waiting(listener, call.id))?;
    // Other threads run the function meanwhile. A single byte switches them over.
    write_through(&memory, start + retry as u64, code).ok()?;
    write_through(&memory, start + JUMP as u64, &[distance(JUMP, retry)]).ok()
}

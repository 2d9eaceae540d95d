//! Returns a thread to its program from an injected call that has no stub, if its tracer is killed meanwhile.
//!
//! The calls that map and unmap the stub need a `syscall` instruction elsewhere. Whatever follows that instruction is
//! run if the tracer dies. So the call is made from unused bytes near the vDSO's end, where the instructions behind it
//! give the thread its mask and registers back. The bytes stay there, in the process' own copy of that page, and images
//! leave them out.

use super::cpu_clocks;
use linux::ptrace::Regs;
use std::ops::Range;

const LEN: usize = 144;
/// The injected call, and one that sets the signal mask.
#[rustfmt::skip]
const BEGINNING: [u8; 32] = [
    0x0f, 0x05, // syscall
    0xb8, 0x0e, 0x00, 0x00, 0x00, // mov eax,SYS_rt_sigprocmask
    0xbf, 0x02, 0x00, 0x00, 0x00, // mov edi,SIG_SETMASK
    0x48, 0x8d, 0x35, 0x75, 0x00, 0x00, 0x00, // lea rsi,[the last eight bytes]
    0xba, 0x00, 0x00, 0x00, 0x00, // mov edx,0
    0x41, 0xba, 0x08, 0x00, 0x00, 0x00, // mov r10d,8
    0x0f, 0x05, // syscall
];
/// `mov REGISTER, imm64` for each register that the calls change, with its index in `struct user_regs_struct`: r11,
/// r10, r9, r8, rax, rcx, rdx, rsi, rdi.
#[rustfmt::skip]
const MOVES: [([u8; 2], usize); 9] = [
    ([0x49, 0xbb], 6), ([0x49, 0xba], 7), ([0x49, 0xb9], 8), ([0x49, 0xb8], 9), ([0x48, 0xb8], 10),
    ([0x48, 0xb9], 11), ([0x48, 0xba], 12), ([0x48, 0xbe], 13), ([0x48, 0xbf], 14),
];
/// `jmp [rip]`, with the address behind it.
const JUMP: [u8; 6] = [0xff, 0x25, 0, 0, 0, 0];

/// The room in a vDSO. It lies before that of [`cpu_clocks`], and behind the section headers, which end an ELF file.
pub fn room_in(vdso: &[u8]) -> Option<Range<usize>> {
    let start = vdso.len().checked_sub(cpu_clocks::LEN + LEN)?;
    let number = |at: Range<usize>| vdso[at].iter().rev().fold(0, |all, &byte| all << 8 | u64::from(byte));
    // `e_shoff`, `e_shentsize` and `e_shnum` (elf(5)).
    let used = number(40..48).saturating_add(number(58..60) * number(60..62));
    let room = &vdso[start..start + LEN];
    let is_free = room.iter().all(|&byte| byte == 0) || room.starts_with(&BEGINNING);
    (used <= start as u64 && is_free).then_some(start..start + LEN)
}

/// The trampoline for a thread that is to go on with these registers and this signal mask.
pub fn code(regs: &Regs, mask: u64) -> Vec<u8> {
    let mut code = BEGINNING.to_vec();
    for (instruction, index) in MOVES {
        code.extend(instruction.into_iter().chain(regs.0[index].to_le_bytes()));
    }
    code.extend(JUMP.into_iter().chain(regs.rip().to_le_bytes()).chain(mask.to_le_bytes()));
    code
}

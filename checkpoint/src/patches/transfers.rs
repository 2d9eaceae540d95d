//! The code that makes the rest of a transfer, and its frame on the thread's stack.
//!
//! The code makes the program's own call, which any seccomp filter of the program allows, once for each piece of a vector. rbx has the
//! bytes so far, r12 the length of the present piece, and r13 the address of the next `struct iovec`.
//!
//! ```text
//! rsp +0    struct iovec of the present piece
//!     +16   struct msghdr with that one piece
//!     +72   end of the program's vector
//!     +80   number of the call
//!     +88   the program's registers (SAVED)
//!     +168  the program's red zone
//! ```

use linux::mapping::PAGE;
use linux::ptrace::Regs;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

#[rustfmt::skip]
pub const CODE: [u8; 86] = [
    0x0f, 0x05, // call: syscall
    0x48, 0x85, 0xc0, // test rax,rax
    0x7e, 0x30, // jle out
    0x48, 0x01, 0xc3, // add rbx,rax
    0x4c, 0x39, 0xe0, // cmp rax,r12
    0x75, 0x28, // jne out
    0x4c, 0x3b, 0x6c, 0x24, 0x48, // next: cmp r13,[rsp+72]
    0x74, 0x21, // je out
    0x49, 0x8b, 0x45, 0x00, // mov rax,[r13]
    0x4d, 0x8b, 0x65, 0x08, // mov r12,[r13+8]
    0x49, 0x83, 0xc5, 0x10, // add r13,16
    0x4d, 0x85, 0xe4, // test r12,r12
    0x74, 0xe8, // jz next
    0x48, 0x89, 0x04, 0x24, // mov [rsp],rax
    0x4c, 0x89, 0x64, 0x24, 0x08, // mov [rsp+8],r12
    0x48, 0x8b, 0x44, 0x24, 0x50, // mov rax,[rsp+80]
    0xeb, 0xc9, // jmp call
    0x48, 0x89, 0xd8, // out: mov rax,rbx
    0x48, 0x83, 0xc4, 0x58, // add rsp,88
    0x5b, 0x41, 0x5c, 0x41, 0x5d, // pop rbx, r12, r13
    0x5f, 0x5e, 0x5a, 0x41, 0x5a, 0x41, 0x58, // pop rdi, rsi, rdx, r10, r8
    0x9d, // popfq
    0x59, // pop rcx, in which each `syscall` leaves the address behind it
    0x48, 0x8d, 0xa4, 0x24, 0x80, 0x00, 0x00, 0x00, // lea rsp,[rsp+128]
    0xff, 0xe1, // jmp rcx
];
const BEHIND_SYSCALL: u64 = 2;
/// Indices in [`Regs`] of a call's first five arguments.
const ARGUMENTS: [usize; 5] = [14, 13, 12, 7, 9];
/// Indices in [`Regs`] of what the code pops.
const SAVED: [usize; 10] = [5, 3, 2, 14, 13, 12, 7, 9, 18, 16];
const HEADER_AT: u64 = 16;
const SAVED_AT: u64 = 88;
const RED_ZONE: u64 = 128;
const DEPTH: u64 = SAVED_AT + 8 * SAVED.len() as u64 + RED_ZONE;

/// How a call names its bytes. Arguments count from 0.
#[derive(Debug, Clone, Copy)]
pub enum Form {
    /// This argument is an address, and the next one a length.
    Buffer(usize),
    /// This argument is a length. The kernel keeps the positions.
    Count(usize),
    /// As writev(2).
    Vector,
    /// As sendmsg(2).
    Message,
}

/// The bytes that a call has not moved.
pub struct Rest {
    /// Address of the first one.
    pub at: u64,
    /// Bytes from there to the end of their piece.
    pub len: u64,
    /// Addresses of the entries of a vector that follow.
    pub further: Range<u64>,
}

pub fn argument(call: &Regs, n: usize) -> u64 {
    call.0[ARGUMENTS[n]]
}

pub fn words(mem: &File, at: u64, count: usize) -> Option<Vec<u64>> {
    let mut bytes = vec![[0; 8]; count];
    mem.read_exact_at(bytes.as_flattened_mut(), at).ok()?;
    Some(bytes.into_iter().map(u64::from_le_bytes).collect())
}

pub fn is_at(mem: &File, page: u64) -> bool {
    let mut found = [0; CODE.len()];
    mem.read_exact_at(&mut found, page).is_ok() && found == CODE
}

/// The code's page, if a thread's call comes from there.
pub fn page_of(mem: &File, regs: &Regs) -> Option<u64> {
    regs.rip().checked_sub(BEHIND_SYSCALL).filter(|&page| page % PAGE == 0 && is_at(mem, page))
}

/// For a thread whose rest was cut short too: the program's own call, with the sum so far. So frames do not pile up.
pub fn first_call(mem: &File, regs: &Regs) -> Option<Regs> {
    let mut call = *regs;
    for (index, value) in SAVED.into_iter().zip(words(mem, regs.rsp().checked_add(SAVED_AT)?, SAVED.len())?) {
        call.0[index] = value;
    }
    call.set_rsp(regs.rsp() + DEPTH);
    call.set_rax(regs.rbx().checked_add(regs.rax())?);
    Some(call)
}

/// The registers and the frame of a thread that is to make the rest of its call.
pub fn enter(page: u64, call: &Regs, form: Form, rest: &Rest) -> (Regs, Vec<u8>) {
    let (mut regs, frame) = (*call, call.rsp().wrapping_sub(DEPTH));
    let (first, values): (usize, &[u64]) = match form {
        Form::Buffer(n) => (n, &[rest.at, rest.len]),
        Form::Count(n) => (n, &[rest.len]),
        Form::Vector => (1, &[frame, 1]),
        Form::Message => (1, &[frame.wrapping_add(HEADER_AT)]),
    };
    for (&index, &value) in ARGUMENTS[first..].iter().zip(values) {
        regs.0[index] = value;
    }
    regs.set_rbx(call.rax());
    regs.set_r12(rest.len);
    regs.set_r13(rest.further.start);
    regs.set_rsp(frame);
    regs.set_rip(page + BEHIND_SYSCALL);
    let header = [0, 0, frame, 1, 0, 0, 0];
    let saved = SAVED.map(|index| call.0[index]);
    let words = [&[rest.at, rest.len][..], &header, &[rest.further.end, call.orig_rax()], &saved].concat();
    (regs, words.into_iter().flat_map(u64::to_le_bytes).collect())
}

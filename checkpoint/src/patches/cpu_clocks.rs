//! CPU-time clocks that go on where the process' clocks were, in a task that has used less.
//!
//! No interface of the kernel sets the CPU time of a task. But programs read the clocks by the vDSO's `clock_gettime`,
//! which makes a system call for those of CPU time. So the process gets a copy of its own of the vDSO's last page. The
//! function leads to code at the vDSO's end, which adds the time that was used elsewhere:
//!
//! ```text
//! +0    MAGIC
//! +16   ORIGINAL  the function's first instructions, and a jump to the rest of it: for all other clocks
//! +40   the bytes that the function began with
//! +48   the function's offset in the vDSO; the PID that the times are for: a child made by fork(2) begins at 0
//! +56   ns that the process has used elsewhere
//! +64   number of entries behind the code
//! +72   CODE
//! +240  for each thread its TID, and ns that it has used elsewhere
//! ```
//!
//! The added time shows in clock_gettime(2) of `CLOCK_PROCESS_CPUTIME_ID` and `CLOCK_THREAD_CPUTIME_ID`, of the clocks
//! of clock_getcpuclockid(3) and pthread_getcpuclockid(3), and in clock(3). The kernel's own answers begin anew.
//! [`super::cpu_usage`] adds to those of times(2) and getrusage(2).

use crate::bytes::{u32_at, u64_at};
use linux::proc::elf::functions;
use linux::process_vm;
use linux::ptrace::Regs;

const MAGIC: &[u8; 16] = b"migd-cpu-clock1\0";
const ORIGINAL: usize = 16;
const SAVED: usize = 40;
const FUNCTION: usize = 48;
const COUNT: usize = 64;
const CODE_AT: usize = 72;
const TABLE: usize = 240;
const ENTRY: usize = 16;
/// Most threads whose own clocks go on. Any vDSO has room for so many, and they are few enough to be looked at in a
/// freeze.
pub const MOST_THREADS: usize = 24;
pub(super) const LEN: usize = TABLE + MOST_THREADS * ENTRY;
/// A vDSO has two pages of code at most (arch/x86/entry/vdso).
pub const VDSO_LEN: usize = 2 << 12;
/// Length of `jmp rel32`.
const JUMP_LEN: usize = 5;

#[rustfmt::skip]
const CODE: [u8; 168] = [
    0x83, 0xff, 0x02, // cmp edi,0x2
    0x74, 0x09, // je cpu
    0x83, 0xff, 0x03, // cmp edi,0x3
    0x74, 0x04, // je cpu
    0x85, 0xff, // test edi,edi
    0x79, 0xba, // jns original
    0xb8, 0xe4, 0x00, 0x00, 0x00, // cpu: mov eax,0xe4
    0x0f, 0x05, // syscall
    0x85, 0xc0, // test eax,eax
    0x0f, 0x85, 0x86, 0x00, 0x00, 0x00, // jne out
    0xb8, 0x27, 0x00, 0x00, 0x00, // mov eax,0x27
    0x0f, 0x05, // syscall
    0x3b, 0x05, 0xc2, 0xff, 0xff, 0xff, // cmp eax,[owner]
    0x75, 0x75, // jne done
    0x89, 0xfa, // mov edx,edi
    0x83, 0xfa, 0x02, // cmp edx,0x2
    0x74, 0x21, // je process
    0x83, 0xfa, 0x03, // cmp edx,0x3
    0x74, 0x29, // je self
    0x89, 0xd1, // mov ecx,edx
    0x83, 0xe1, 0x07, // and ecx,0x7
    0xc1, 0xfa, 0x03, // sar edx,0x3
    0xf7, 0xd2, // not edx
    0x83, 0xf9, 0x06, // cmp ecx,0x6
    0x74, 0x16, // je thread
    0x83, 0xf9, 0x02, // cmp ecx,0x2
    0x75, 0x55, // jne done
    0x85, 0xd2, // test edx,edx
    0x74, 0x04, // je process
    0x39, 0xc2, // cmp edx,eax
    0x75, 0x4d, // jne done
    0x4c, 0x8b, 0x15, 0x95, 0xff, 0xff, 0xff, // process: mov r10,[process_ns]
    0xeb, 0x2c, // jmp add
    0x85, 0xd2, // thread: test edx,edx
    0x75, 0x09, // jne search
    0xb8, 0xba, 0x00, 0x00, 0x00, // self: mov eax,0xba
    0x0f, 0x05, // syscall
    0x89, 0xc2, // mov edx,eax
    0x4c, 0x8d, 0x0d, 0x37, 0x00, 0x00, 0x00, // search: lea r9,[table]
    0x8b, 0x0d, 0x81, 0xff, 0xff, 0xff, // mov ecx,[count]
    0x83, 0xe9, 0x01, // next: sub ecx,0x1
    0x7c, 0x25, // jl done
    0x41, 0x39, 0x11, // cmp [r9],edx
    0x4d, 0x8d, 0x49, 0x10, // lea r9,[r9+0x10]
    0x75, 0xf2, // jne next
    0x4d, 0x8b, 0x51, 0xf8, // mov r10,[r9-0x8]
    0x48, 0x8b, 0x46, 0x08, // add: mov rax,[rsi+0x8]
    0x4c, 0x01, 0xd0, // add rax,r10
    0x31, 0xd2, // xor edx,edx
    0xb9, 0x00, 0xca, 0x9a, 0x3b, // mov ecx,0x3b9aca00
    0x48, 0xf7, 0xf1, // div rcx
    0x48, 0x01, 0x06, // add [rsi],rax
    0x48, 0x89, 0x56, 0x08, // mov [rsi+0x8],rdx
    0x31, 0xc0, // done: xor eax,eax
    0xc3, // out: ret
    0x0f, 0x1f, 0x40, 0x00, // nop [rax+0x0]
];
const _: () = assert!(CODE_AT + CODE.len() == TABLE);

/// Makes a thread that stands in [`CODE`] call the vDSO's function again, whose arguments it still has. Otherwise, the
/// thread would add the time used elsewhere to the time of another task. `vdso` is the vDSO's address. `false` if the
/// thread stands elsewhere.
pub fn call_again(tid: i32, vdso: u64, regs: &mut Regs) -> bool {
    // A vDSO has two pages of code, or one.
    let read = |length: usize| {
        let mut bytes = vec![0; length];
        process_vm::read(tid, vdso, &mut bytes).ok().map(|()| bytes)
    };
    let Some(bytes) = read(VDSO_LEN).or_else(|| read(VDSO_LEN / 2)) else { return false };
    let Some(at) = place(&bytes) else { return false };
    let code = vdso + (at + CODE_AT) as u64;
    let stands_there = (code..code + CODE.len() as u64).contains(&regs.rip());
    if stands_there {
        regs.set_rip(vdso + u64::from(u32_at(&bytes, at + FUNCTION)));
    }
    stands_there
}

/// Removes the addition from a vDSO, which is then as the kernel has made it.
pub(super) fn forget(vdso: &mut [u8]) {
    let Some(at) = place(vdso) else { return };
    let function = u32_at(vdso, at + FUNCTION) as usize;
    let saved: [u8; JUMP_LEN] = vdso[at + SAVED..at + SAVED + JUMP_LEN].try_into().expect("five bytes");
    if let Some(begin) = vdso.get_mut(function..function + JUMP_LEN) {
        begin.copy_from_slice(&saved);
    }
    vdso[at..].fill(0);
}

/// Offset of the addition to a vDSO; `None` if there is none. The addition ends with the vDSO, so that nothing of it
/// is missing.
fn place(vdso: &[u8]) -> Option<usize> {
    let at = vdso.len().checked_sub(LEN)?;
    vdso[at..].starts_with(MAGIC).then_some(at)
}

/// CPU time that was used in other tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimeOffsets {
    pub owner: i32,
    pub process_ns: u64,
    pub threads: Vec<(i32, u64)>,
}

impl TimeOffsets {
    pub fn find(vdso: &[u8]) -> Option<TimeOffsets> {
        let at = place(vdso)?;
        let count = (u32_at(vdso, at + COUNT) as usize).min(MOST_THREADS);
        let entry = |n: usize| at + TABLE + n * ENTRY;
        Some(TimeOffsets {
            owner: u32_at(vdso, at + FUNCTION + 4) as i32,
            process_ns: u64_at(vdso, at + FUNCTION + 8),
            threads: (0..count)
                .map(|n| (u32_at(vdso, entry(n)) as i32, u64_at(vdso, entry(n) + 8)))
                .collect(),
        })
    }

    /// Adds this time to a vDSO. `None` if there is no room, or no function that it could be added to.
    pub fn lead(&self, vdso: &mut [u8]) -> Option<()> {
        forget(vdso);
        let at = vdso.len().checked_sub(LEN)?;
        let function = usize::try_from(*functions(vdso).get(&b"clock_gettime"[..])?).ok()?;
        let begin: [u8; 16] = vdso.get(function..function + 16)?.try_into().ok()?;
        if vdso[at..].iter().any(|&byte| byte != 0) || function + 16 > at {
            return None;
        }
        let jump = |from: usize, to: usize| {
            let distance = (to as i64 - (from + JUMP_LEN) as i64) as i32;
            [&[0xe9][..], &distance.to_le_bytes()].concat()
        };
        let original = match whole_instructions(&begin) {
            Some(len) => [&begin[..len], &jump(at + ORIGINAL + len, function + len)].concat(),
            // The function's first instructions work only at their place. In their stead: mov eax, SYS_clock_gettime;
            // syscall; ret
            None => vec![0xb8, 0xe4, 0, 0, 0, 0x0f, 0x05, 0xc3],
        };
        let mut put = |place: usize, bytes: &[u8]| vdso[place..place + bytes.len()].copy_from_slice(bytes);
        put(at, MAGIC);
        put(at + ORIGINAL, &original);
        put(at + SAVED, &begin[..JUMP_LEN]);
        put(at + FUNCTION, &(function as u32).to_le_bytes());
        put(at + FUNCTION + 4, &self.owner.to_le_bytes());
        put(at + FUNCTION + 8, &self.process_ns.to_le_bytes());
        let threads = &self.threads[..self.threads.len().min(MOST_THREADS)];
        put(at + COUNT, &(threads.len() as u32).to_le_bytes());
        put(at + CODE_AT, &CODE);
        for (n, (tid, ns)) in threads.iter().enumerate() {
            put(at + TABLE + n * ENTRY, &tid.to_le_bytes());
            put(at + TABLE + n * ENTRY + 8, &ns.to_le_bytes());
        }
        put(function, &jump(function, at + CODE_AT));
        Some(())
    }
}

/// Length of the first instructions that make room for a jump; `None` if they may mean something else at another
/// address. Only instructions that compilers begin a function with are known.
fn whole_instructions(code: &[u8; 16]) -> Option<usize> {
    let mut at = 0;
    while at < JUMP_LEN {
        // Both operands are registers: no memory at a distance from here.
        let registers = |n: usize| code[at + n] >= 0xc0;
        at += match code[at..at + 4] {
            // jmp [rip], with the address behind it: a vDSO that leads to another one (`restore::vdso`).
            [0xff, 0x25, 0, 0] if at == 0 => return Some(14),
            // endbr64
            [0xf3, 0x0f, 0x1e, 0xfa] => 4,
            // push
            [0x50..=0x57, ..] => 1,
            [0x41, 0x50..=0x57, ..] => 2,
            // mov, xor, test, cmp
            [0x31 | 0x39 | 0x85 | 0x89, ..] if registers(1) => 2,
            [0x41..=0x4f, 0x31 | 0x39 | 0x63 | 0x85 | 0x89, ..] if registers(2) => 3,
            // cmp, sub and others, with a byte
            [0x83, ..] if registers(1) => 3,
            [0x41..=0x4f, 0x83, ..] if registers(2) => 4,
            // mov of a constant
            [0xb8..=0xbf, ..] => 5,
            _ => return None,
        };
    }
    Some(at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::id;

    fn own() -> Vec<u8> {
        let auxv = std::fs::read("/proc/self/auxv").expect("auxv");
        let at = crate::bytes::auxiliary(&auxv, libc::AT_SYSINFO_EHDR).expect("a vDSO");
        let mut vdso = vec![0; VDSO_LEN];
        process_vm::read(id() as i32, at, &mut vdso).expect("read");
        vdso
    }

    #[test]
    fn what_is_added_is_found_and_comes_off() {
        let mut vdso = own();
        let before = vdso.clone();
        let elsewhere = TimeOffsets { owner: 7, process_ns: 1 << 40, threads: vec![(7, 5), (9, 6)] };
        elsewhere.lead(&mut vdso).expect("there is room");
        assert_ne!(vdso, before);
        assert_eq!(TimeOffsets::find(&vdso), Some(elsewhere.clone()));
        // A second addition replaces the first.
        elsewhere.lead(&mut vdso).expect("there is room");
        forget(&mut vdso);
        assert_eq!(vdso, before);
        assert_eq!(TimeOffsets::find(&vdso), None);
        assert_eq!(elsewhere.lead(&mut [1; 8192]), None);
    }

    #[test]
    fn only_what_means_the_same_anywhere_is_moved() {
        let of = |code: &[u8]| {
            let mut begin = [0x90; 16];
            begin[..code.len()].copy_from_slice(code);
            whole_instructions(&begin)
        };
        // push rbp; mov rbp, rsp; push r15
        assert_eq!(of(&[0x55, 0x48, 0x89, 0xe5, 0x41, 0x57]), Some(6));
        // endbr64; push rbp
        assert_eq!(of(&[0xf3, 0x0f, 0x1e, 0xfa, 0x55]), Some(5));
        // cmp edi, 0xf; ja
        assert_eq!(of(&[0x83, 0xff, 0x0f, 0x77, 0x20]), None);
        // mov rax, [rip+5]
        assert_eq!(of(&[0x48, 0x8b, 0x05, 5, 0, 0, 0]), None);
        assert_eq!(of(&[0xff, 0x25, 0, 0, 0, 0]), Some(14));
    }
}

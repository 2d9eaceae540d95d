//! Lets a thread find its own way back from an injected call that has no stub, if its tracer is killed meanwhile.
//!
//! The calls that map and unmap the stub need a `syscall` instruction elsewhere. Whatever follows that instruction is
//! run if the tracer dies. So the call is made from unused bytes near the vDSO's end, where the instructions behind it
//! give the thread its mask and registers back. The bytes stay there, in the process' own copy of that page, and images
//! leave them out.

use super::{Tracee, TraceeError, cpu_clocks, restart};
use linux::ptrace::{self, Regs};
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

/// The places from which a call can be made without a stub.
#[derive(Debug, Clone, Copy)]
pub(super) struct Gate {
    /// Address of a `syscall` instruction.
    pub at: u64,
    /// Address of the room for a way back, if the vDSO has any.
    pub room: Option<u64>,
}

/// The room in a vDSO. It lies before that of [`cpu_clocks`], and behind the section headers, which end an ELF file.
pub(super) fn room_in(vdso: &[u8]) -> Option<Range<usize>> {
    let start = vdso.len().checked_sub(cpu_clocks::LEN + LEN)?;
    let number = |at: Range<usize>| vdso[at].iter().rev().fold(0, |all, &byte| all << 8 | u64::from(byte));
    // `e_shoff`, `e_shentsize` and `e_shnum` (elf(5)).
    let used = number(40..48).saturating_add(number(58..60) * number(60..62));
    let room = &vdso[start..start + LEN];
    let is_free = room.iter().all(|&byte| byte == 0) || room.starts_with(&BEGINNING);
    (used <= start as u64 && is_free).then_some(start..start + LEN)
}

/// Makes a vDSO as the kernel has made it.
pub fn forget_additions(vdso: &mut [u8]) {
    cpu_clocks::forget(vdso);
    room_in(vdso).into_iter().for_each(|room| vdso[room].fill(0));
}

fn code(mut regs: Regs, mask: u64) -> Vec<u8> {
    restart::repeat_by_hand(&mut regs);
    let mut code = BEGINNING.to_vec();
    for (instruction, index) in MOVES {
        code.extend(instruction.into_iter().chain(regs.0[index].to_le_bytes()));
    }
    code.extend(JUMP.into_iter().chain(regs.rip().to_le_bytes()).chain(mask.to_le_bytes()));
    code
}

impl Tracee {
    /// Sets the registers of thread 0 for a call at a gate.
    pub(super) fn prepare_at_gate(
        &mut self,
        gate: Gate,
        nr: libc::c_long,
        args: [u64; 6],
    ) -> Result<(), TraceeError> {
        let (tid, found, mask) = (self.tid(0), self.threads[0].found.regs, self.threads[0].found.sigmask);
        // Some kernels let nobody write to pages of code.
        let Some(room) = gate.room.filter(|&room| self.write_mem(room, &code(found, mask)).is_ok()) else {
            return self.prepare_call(0, gate.at, nr, args);
        };
        let mut regs = found;
        regs.set_orig_rax(u64::MAX);
        regs.set_eflags(regs.eflags() & !super::inject::TRAP_FLAG);
        super::inject::set_call(&mut regs, room, nr, args);
        self.threads[0].touched = true;
        // Signals are blocked only when the thread is on the way that unblocks them.
        ptrace::set_regs(tid, &regs).map_err(|errno| TraceeError::kernel("setting registers", tid, errno))?;
        self.injection_regs(0).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::proc::status::Status;
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Command, Stdio};

    /// Seizes a process, begins a call at its gate, and leaves it after so many stops. `false`: its vDSO has no room.
    fn forsake(pid: i32, stops: usize) -> bool {
        // The end of a thread is the death of a tracer.
        let trace = move || {
            let mut tracee = Tracee::freeze(pid).expect("frozen");
            let gate = tracee.gate(&tracee.maps().expect("its mappings")).expect("a gate");
            if gate.room.is_none() {
                return false;
            }
            tracee.prepare_at_gate(gate, libc::SYS_getppid, [1, 2, 3, 4, 5, 6]).expect("prepared");
            for _ in 0..stops {
                ptrace::cont_to_syscall(pid, 0).and_then(|()| ptrace::wait(pid, true)).expect("a stop");
            }
            std::mem::forget(tracee);
            true
        };
        let has_room = std::thread::spawn(trace).join().expect("no panic");
        while Status::read(pid).expect("lives").decimal("TracerPid") != Some(0) {
            std::thread::yield_now();
        }
        has_room
    }

    #[test]
    fn a_process_goes_on_whose_tracer_dies_at_any_step_of_a_call() {
        // The shell is found in a read, while it computes, and while it waits for a child.
        let script = "while read n; do i=0; while [ $i -lt 3000 ]; do i=$((i + 1)); done; \
                      sleep 0.01; echo $((n + i)); done";
        let mut command = Command::new("bash");
        command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("starts");
        let (mut input, output) = child.stdin.take().zip(child.stdout.take()).expect("pipes");
        let mut answers = BufReader::new(output).lines().map(|line| line.expect("a line"));
        let pid = child.id() as i32;
        for n in 0..19 {
            if n > 0 && n % 2 == 0 && !forsake(pid, n % 3) {
                skips::skip_this("the vDSO has no room");
                break;
            }
            writeln!(input, "{n}").expect("written");
            if n % 2 == 1 {
                std::thread::sleep(std::time::Duration::from_millis(n as u64));
                forsake(pid, n % 3);
            }
            assert_eq!(answers.next(), Some((n + 3000).to_string()));
        }
        // SIGTERM would wait if the signals were still blocked.
        linux::wait::kill(pid, libc::SIGTERM).expect("sent");
        assert!(!child.wait().expect("ends").success());
    }
}

//! Records the numbers of system calls that signals interrupt.
//!
//! The frame of a signal handler holds all registers but the call's number, which the kernel has overwritten with the result. A
//! program at the tracepoint `signal_deliver` stores that number under the call's other registers.

use super::program::{
    ADD_IMMEDIATE, CALL, EXIT, FRAME, JUMP_IF_BELOW, LOAD_DOUBLE, MOVE_IMMEDIATE, MOVE_REGISTER, R0, R1, R2,
    R3, STORE_DOUBLE, TASK_PT_REGS, instruction,
};
use super::{BPF_MAP_CREATE, Load, MAY, descriptor};
use nix::errno::Errno;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

const BPF_MAP_LOOKUP_ELEM: libc::c_int = 1;
const BPF_RAW_TRACEPOINT_OPEN: libc::c_int = 17;
const BPF_MAP_TYPE_LRU_HASH: u32 = 9;
const BPF_PROG_TYPE_RAW_TRACEPOINT: u32 = 17;
/// How many calls of all processes of the machine are remembered.
const ENTRIES: u32 = 1024;
/// The registers of a [`Key`], as indices of `struct pt_regs`.
const KEY: [i32; 5] = [libc::RIP, libc::RSP, libc::RDI, libc::RSI, libc::RDX];

/// The address behind a call, the stack pointer, and the first three arguments.
pub type Key = [u64; KEY.len()];

struct Recorder {
    map: OwnedFd,
    _link: OwnedFd,
}

static RECORDER: OnceLock<Result<Recorder, Errno>> = OnceLock::new();

/// Starts the recording, which lasts as long as this process.
pub fn record() -> Result<(), Errno> {
    RECORDER.get_or_init(Recorder::attach).as_ref().map(drop).map_err(|&errno| errno)
}

/// The number of the last call with these registers that a signal has met.
pub fn number_of(key: &Key) -> Option<i64> {
    let map = RECORDER.get()?.as_ref().ok()?.map.as_raw_fd();
    let mut number = 0i64;
    let attr = [map as u64, key.as_ptr() as u64, &raw mut number as u64, 0];
    // SAFETY: the kernel reads `attr` and the key, and writes the eight bytes of `number`. All outlive the call.
    let got =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_MAP_LOOKUP_ELEM, &raw const attr, size_of_val(&attr)) };
    (got == 0).then_some(number)
}

impl Recorder {
    fn attach() -> Result<Recorder, Errno> {
        if !MAY.load(Ordering::Relaxed) {
            return Err(Errno::EPERM);
        }
        let map = descriptor(BPF_MAP_CREATE, &[BPF_MAP_TYPE_LRU_HASH, size_of::<Key>() as u32, 8, ENTRIES])?;
        let program = Load::default().program(BPF_PROG_TYPE_RAW_TRACEPOINT, "interrupted", &program(&map))?;
        let attr = [c"signal_deliver".as_ptr() as u64, program.as_raw_fd() as u64];
        Ok(Recorder { map, _link: descriptor(BPF_RAW_TRACEPOINT_OPEN, &attr)? })
    }
}

/// `if (regs->orig_ax >= 0) map[key] = regs->orig_ax`
fn program(map: &OwnedFd) -> Vec<u64> {
    const R4: u8 = 4;
    const LOAD_WIDE: u8 = 0x18;
    const PSEUDO_MAP_FD: u8 = 1;
    const MAP_UPDATE_ELEM: i32 = 2;
    const GET_CURRENT_TASK_BTF: i32 = 158;
    const KEY_AT: i16 = -8 - size_of::<Key>() as i16;
    let mut code = vec![
        instruction(CALL, 0, 0, 0, GET_CURRENT_TASK_BTF),
        instruction(MOVE_REGISTER, R1, R0, 0, 0),
        instruction(CALL, 0, 0, 0, TASK_PT_REGS),
    ];
    for (n, register) in (0..).zip(KEY.into_iter().chain([libc::ORIG_RAX])) {
        code.push(instruction(LOAD_DOUBLE, R1, R0, 8 * register as i16, 0));
        code.push(instruction(STORE_DOUBLE, FRAME, R1, KEY_AT + 8 * n, 0));
    }
    let update = [
        instruction(LOAD_WIDE, R1, PSEUDO_MAP_FD, 0, map.as_raw_fd()),
        0,
        instruction(MOVE_REGISTER, R2, FRAME, 0, 0),
        instruction(ADD_IMMEDIATE, R2, 0, 0, KEY_AT.into()),
        instruction(MOVE_REGISTER, R3, FRAME, 0, 0),
        instruction(ADD_IMMEDIATE, R3, 0, 0, -8),
        instruction(MOVE_IMMEDIATE, R4, 0, 0, 0),
        instruction(CALL, 0, 0, 0, MAP_UPDATE_ELEM),
    ];
    code.push(instruction(JUMP_IF_BELOW, R1, 0, update.len() as i16, 0));
    code.extend(update);
    code.extend([instruction(MOVE_IMMEDIATE, R0, 0, 0, 0), instruction(EXIT, 0, 0, 0, 0)]);
    code
}

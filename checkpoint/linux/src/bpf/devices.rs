//! Programs that decide which devices the processes of a control group of version 2 may open
//! (Documentation/admin-guide/cgroup-v2.rst, "Device controller").

use super::program::{EXIT, JUMP_IF_NOT, LOAD, MOVE_IMMEDIATE, R0, R1, R2, R3, instruction};
use super::{Load, descriptor};
use crate::control_groups::devices::CharDevice;
use nix::errno::Errno;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_DETACH: libc::c_int = 9;
const BPF_PROG_GET_FD_BY_ID: libc::c_int = 13;
const BPF_OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const BPF_PROG_QUERY: libc::c_int = 16;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
/// The programs of the groups above and below run too, and each can deny.
const BPF_F_ALLOW_MULTI: u32 = 2;
const BPF_F_QUERY_EFFECTIVE: u32 = 1;
/// `access_type` of `struct bpf_cgroup_dev_ctx` has the kind of device in its lower half, and the access in its upper half.
const CHARACTER_DEVICE: i32 = 2;
const READ_OR_WRITE: i32 = (2 | 4) << 16;
const AND_IMMEDIATE: u8 = 0x57;
const JUMP_IF_ANY_BIT: u8 = 0x45;
const JUMP_IF_EQUAL: u8 = 0x15;
/// The name by which [`foreign_programs`] recognises the programs of this file.
const NAME: &str = "mos_deny_gpus";
/// The most programs of one group that are examined.
const MOST_PROGRAMS: usize = 256;

/// A program that denies reading and writing some character devices, and allows all else.
#[derive(Debug)]
pub struct DenyProgram(OwnedFd);

impl DenyProgram {
    pub fn load(denied: impl IntoIterator<Item = CharDevice>) -> Result<DenyProgram, Errno> {
        Load::default().program(BPF_PROG_TYPE_CGROUP_DEVICE, NAME, &assemble(denied)).map(DenyProgram)
    }

    /// Attaches it to the group with this folder. It stays there when the calling process ends.
    pub fn attach(&self, group: BorrowedFd<'_>) -> Result<(), Errno> {
        self.change(BPF_PROG_ATTACH, group, BPF_F_ALLOW_MULTI)
    }

    pub fn detach(&self, group: BorrowedFd<'_>) -> Result<(), Errno> {
        self.change(BPF_PROG_DETACH, group, 0)
    }

    fn change(&self, command: libc::c_int, group: BorrowedFd<'_>, flags: u32) -> Result<(), Errno> {
        let mut attr = [group.as_raw_fd() as u32, self.0.as_raw_fd() as u32, BPF_CGROUP_DEVICE, flags];
        // SAFETY: the structure holds no pointer.
        unsafe { call(command, &mut attr) }
    }
}

fn assemble(denied: impl IntoIterator<Item = CharDevice>) -> Vec<u64> {
    let verdict =
        |allows: bool| [instruction(MOVE_IMMEDIATE, R0, 0, 0, allows.into()), instruction(EXIT, 0, 0, 0, 0)];
    // struct bpf_cgroup_dev_ctx { u32 access_type; u32 major; u32 minor; }.
    let mut code =
        vec![instruction(LOAD, R2, R1, 0, 0), instruction(JUMP_IF_ANY_BIT, R2, 0, 2, READ_OR_WRITE)];
    code.extend(verdict(true));
    code.push(instruction(AND_IMMEDIATE, R2, 0, 0, 0xffff));
    code.push(instruction(JUMP_IF_EQUAL, R2, 0, 2, CHARACTER_DEVICE));
    code.extend(verdict(true));
    for device in denied {
        // Loading both numbers anew lets the verifier forget the earlier comparisons, so its work stays linear.
        code.extend([
            instruction(LOAD, R2, R1, 4, 0),
            instruction(LOAD, R3, R1, 8, 0),
            instruction(JUMP_IF_NOT, R2, 0, 3, device.major as i32),
            instruction(JUMP_IF_NOT, R3, 0, 2, device.minor as i32),
        ]);
        code.extend(verdict(false));
    }
    code.extend(verdict(true));
    code
}

/// The `query` of `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct Query {
    target_fd: u32,
    attach_type: u32,
    query_flags: u32,
    attach_flags: u32,
    prog_ids: u64,
    prog_cnt: u32,
    /// Newer kernels write to later members.
    rest: [u32; 9],
}

/// The `info` of `union bpf_attr`.
#[repr(C)]
struct GetInfo {
    bpf_fd: u32,
    info_len: u32,
    info: u64,
}

/// The number of programs that judge the devices of a group, without any [`DenyProgram`]. Only root may ask.
pub fn foreign_programs(group: BorrowedFd<'_>) -> Result<usize, Errno> {
    let mut ids = [0u32; MOST_PROGRAMS];
    let mut query = Query {
        target_fd: group.as_raw_fd() as u32,
        attach_type: BPF_CGROUP_DEVICE,
        query_flags: BPF_F_QUERY_EFFECTIVE,
        prog_ids: ids.as_mut_ptr() as u64,
        prog_cnt: MOST_PROGRAMS as u32,
        ..Query::default()
    };
    // SAFETY: the only pointer leads to as many numbers as `prog_cnt` says.
    unsafe { call(BPF_PROG_QUERY, &mut query) }?;
    Ok(ids.iter().take(query.prog_cnt as usize).filter(|id| is_deny_program(**id) != Ok(true)).count())
}

fn is_deny_program(id: u32) -> Result<bool, Errno> {
    /// The offset of the 16 bytes of `name` in `struct bpf_prog_info`.
    const NAME_AT: usize = 64;
    let program = descriptor(BPF_PROG_GET_FD_BY_ID, &[id, 0, 0])?;
    let mut info = [0u8; NAME_AT + 16];
    let mut attr = GetInfo {
        bpf_fd: program.as_raw_fd() as u32,
        info_len: info.len() as u32,
        info: info.as_mut_ptr() as u64,
    };
    // SAFETY: the pointer leads to `info_len` bytes. They are zeros, so they ask for no further buffer to be filled.
    unsafe { call(BPF_OBJ_GET_INFO_BY_FD, &mut attr) }?;
    Ok(info[NAME_AT..].split(|byte| *byte == 0).next() == Some(NAME.as_bytes()))
}

/// Runs a command of bpf(2) that makes no descriptor.
///
/// # Safety
///
/// Each pointer in `attr` must lead to as much memory as the command reads or writes there.
unsafe fn call<T>(command: libc::c_int, attr: &mut T) -> Result<(), Errno> {
    // SAFETY: the kernel is given the structure's true size, and the caller vouches for its pointers.
    Errno::result(unsafe { libc::syscall(libc::SYS_bpf, command, attr as *mut T, size_of::<T>()) }).map(drop)
}

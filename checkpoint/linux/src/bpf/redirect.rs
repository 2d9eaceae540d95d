//! Filters of tc-bpf(8) that take chosen TCP connections of IPv4 off a loopback device, and bring those of a tunnel onto it.
//!
//! A segment that a socket has just made has no checksum yet (`CHECKSUM_PARTIAL`), so its header can be changed freely.

use super::program::{ADD_IMMEDIATE, CALL, EXIT, MOVE_IMMEDIATE, MOVE_REGISTER, R0, R1, R2, R3, instruction};
use super::{BPF_MAP_CREATE, Load, descriptor};
use nix::errno::Errno;
use std::mem::offset_of;
use std::os::fd::{AsRawFd, OwnedFd};

/// The addresses and ports of a segment, as they lie in its headers.
pub type Flow = [u8; 12];

/// The two Ethernet addresses of a frame. A tunnel's filter lets only frames in whose label it knows.
pub type Label = [u8; 12];

/// The protocol of frames that are for a packet socket (`ETH_P_802_EX1`). A segment with FIN, SYN, RST or URG becomes one, and stays here.
pub const NOTICE: u16 = 0x88b5;

/// The length of an Ethernet header, and the place of a frame's [`Flow`].
pub const ETHERNET: usize = 14;
pub const FLOW_AT: usize = ETHERNET + 12;

/// The most flows, and the most labels.
const ENTRIES: u32 = 4096;

/// The treatment of the segments of a flow. Their timestamps are blanked, as the receiver knows another clock.
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rule {
    /// The index of the device that sends them. With 0 they are dropped.
    pub device: u32,
    /// These are added to the sequence number, and to the acknowledged one.
    pub sequence: u32,
    pub acknowledged: u32,
    /// The scale of windows that the sender uses, and the one that the receiver expects.
    pub scales: [u32; 2],
    pub label: Label,
}

/// The two filters, and their tables.
pub struct Redirection {
    flows: OwnedFd,
    labels: OwnedFd,
    /// The filter for the egress of the loopback device.
    pub outbound: OwnedFd,
    /// The filter for the ingress of the tunnel.
    pub inbound: OwnedFd,
}

impl Redirection {
    pub fn load() -> Result<Redirection, Errno> {
        const HASH: u32 = 1;
        const NO_PREALLOC: u32 = 1;
        let table =
            |value: usize| descriptor(BPF_MAP_CREATE, &[HASH, 12, value as u32, ENTRIES, NO_PREALLOC]);
        let (flows, labels) = (table(size_of::<Rule>())?, table(1)?);
        Ok(Redirection { outbound: load(outbound(&flows))?, inbound: load(inbound(&labels))?, flows, labels })
    }

    /// Sets the rule of a flow. Without one, it stays on the loopback device.
    pub fn set_rule(&self, flow: &Flow, rule: Option<&Rule>) -> Result<(), Errno> {
        set(&self.flows, flow, rule)
    }

    /// Lets the frames with a label in, or keeps them out again.
    pub fn admit(&self, label: &Label, is_open: bool) -> Result<(), Errno> {
        set(&self.labels, label, is_open.then_some(&1u8))
    }
}

/// `T` must be the table's type of values.
fn set<T>(table: &OwnedFd, key: &[u8; 12], value: Option<&T>) -> Result<(), Errno> {
    const UPDATE: libc::c_int = 2;
    const DELETE: libc::c_int = 3;
    let (command, value) = value.map_or((DELETE, 0), |value| (UPDATE, std::ptr::from_ref(value) as u64));
    let attr = [table.as_raw_fd() as u64, key.as_ptr() as u64, value, 0];
    // SAFETY: the kernel only reads `attr`, the key and the value, which outlive the call.
    match Errno::result(unsafe { libc::syscall(libc::SYS_bpf, command, &raw const attr, size_of_val(&attr)) })
    {
        Ok(_) | Err(Errno::ENOENT) => Ok(()),
        Err(errno) => Err(errno),
    }
}

fn load(code: Vec<u64>) -> Result<OwnedFd, Errno> {
    const SCHED_CLS: u32 = 3;
    Load::default().program(SCHED_CLS, "redirect", &code)
}

/// Registers that outlast a call: the frame's first byte, the one behind its headers, and its entry of the table.
const DATA: u8 = 6;
const END: u8 = 7;
const ENTRY: u8 = 8;

/// Sizes of loads and stores.
const WORD: u8 = 0x00;
const HALF: u8 = 0x08;
const BYTE: u8 = 0x10;

/// Conditions of jumps, and operations on 32 bits.
const IF_EQUAL: u8 = 0x16;
const IF_NOT: u8 = 0x56;
const IF_BELOW: u8 = 0xa6;
const ADD_REGISTER: u8 = 0x0c;
const AND: u8 = 0x54;
const SHIFT_LEFT_BY_REGISTER: u8 = 0x6c;
const SHIFT_RIGHT_BY_REGISTER: u8 = 0x7c;
const SWAP_BYTES: u8 = 0xdc;
/// Conditions on pointers.
const IF_NOT_NULL: u8 = 0x55;
const IF_WITHIN: u8 = 0xbd;
const IF_BEYOND: u8 = 0x2d;

/// Verdicts of linux/pkt_cls.h.
const PASS: i32 = 0;
const DROP: i32 = 2;

/// Places in a frame.
const PROTOCOL: i16 = 12;
const TCP: i16 = ETHERNET as i16 + 20;
const OPTIONS: i16 = TCP + 20;

const fn read(size: u8, to: u8, from: u8, at: i16) -> u64 {
    instruction(0x61 | size, to, from, at, 0)
}

const fn write(size: u8, at: i16, from: u8) -> u64 {
    instruction(0x63 | size, DATA, from, at, 0)
}

const fn write_value(size: u8, at: i16, value: i32) -> u64 {
    instruction(0x62 | size, DATA, 0, at, value)
}

const fn verdict(value: i32) -> [u64; 2] {
    [instruction(MOVE_IMMEDIATE, R0, 0, 0, value), instruction(EXIT, 0, 0, 0, 0)]
}

/// Runs `code` unless the condition holds of a register and a value.
fn unless(condition: u8, register: u8, value: i32, code: &[u64]) -> Vec<u64> {
    [&[instruction(condition, register, 0, code.len() as i16, value)], code].concat()
}

/// Runs `code` unless the condition holds of a place in the frame and the end of its headers.
fn unless_place(condition: u8, at: i16, code: &[u64]) -> Vec<u64> {
    let jump = instruction(condition, R1, END, code.len() as i16, 0);
    [
        &[instruction(MOVE_REGISTER, R1, DATA, 0, 0), instruction(ADD_IMMEDIATE, R1, 0, 0, at.into()), jump],
        code,
    ]
    .concat()
}

/// Finds the frame in `struct __sk_buff`. One that has not so many bytes gets a verdict.
fn begin(least: i16, otherwise: i32) -> Vec<u64> {
    [
        vec![read(WORD, DATA, R1, 76), read(WORD, END, R1, 80)],
        unless_place(IF_WITHIN, least, &verdict(otherwise)),
    ]
    .concat()
}

/// Looks twelve bytes of the frame up. A frame without an entry gets a verdict.
fn look_up(table: &OwnedFd, at: usize, otherwise: i32) -> Vec<u64> {
    let call = [
        // The address of a table takes two instructions.
        instruction(0x18, R1, 1, 0, table.as_raw_fd()),
        0,
        instruction(MOVE_REGISTER, R2, DATA, 0, 0),
        instruction(ADD_IMMEDIATE, R2, 0, 0, at as i32),
        instruction(CALL, 0, 0, 0, 1),
        instruction(MOVE_REGISTER, ENTRY, R0, 0, 0),
    ];
    [call.into(), unless(IF_NOT_NULL, ENTRY, 0, &verdict(otherwise))].concat()
}

/// Ends with `bpf_redirect`, whose device is in R1.
const fn redirect(to_ingress: bool) -> [u64; 3] {
    [
        instruction(MOVE_IMMEDIATE, R2, 0, 0, to_ingress as i32),
        instruction(CALL, 0, 0, 0, 23),
        instruction(EXIT, 0, 0, 0, 0),
    ]
}

fn outbound(flows: &OwnedFd) -> Vec<u64> {
    /// FIN, SYN, RST and URG.
    const SPECIAL: i32 = 0x27;
    /// Linux puts the timestamps first, behind two options that mean nothing.
    const BLANKS: i32 = 0x0101_0101;
    const TIMESTAMPS: i32 = i32::from_ne_bytes([1, 1, 8, 10]);
    let of_rule = |to, at: usize| read(WORD, to, ENTRY, at as i16);
    let swap = |bits| instruction(SWAP_BYTES, R1, 0, 0, bits);
    let mut code = begin(OPTIONS, PASS);
    let ipv4 = (libc::ETH_P_IP as u16).to_be().into();
    for (size, at, value) in [
        (HALF, PROTOCOL, ipv4),
        (BYTE, ETHERNET as i16, 0x45),
        (BYTE, ETHERNET as i16 + 9, libc::IPPROTO_TCP),
    ] {
        code.push(read(size, R1, DATA, at));
        code.extend(unless(IF_EQUAL, R1, value, &verdict(PASS)));
    }
    code.extend(look_up(flows, FLOW_AT, PASS));
    code.push(of_rule(R1, offset_of!(Rule, device)));
    code.extend(unless(IF_NOT, R1, 0, &verdict(DROP)));
    code.extend([read(BYTE, R1, DATA, TCP + 13), instruction(AND, R1, 0, 0, SPECIAL)]);
    let notice = [&[write_value(HALF, PROTOCOL, NOTICE.to_be().into())][..], &verdict(PASS)].concat();
    code.extend(unless(IF_EQUAL, R1, 0, &notice));

    for (at, offset) in [(TCP + 4, offset_of!(Rule, sequence)), (TCP + 8, offset_of!(Rule, acknowledged))] {
        let add = instruction(ADD_REGISTER, R1, R2, 0, 0);
        code.extend([
            read(WORD, R1, DATA, at),
            swap(32),
            of_rule(R2, offset),
            add,
            swap(32),
            write(WORD, at, R1),
        ]);
    }
    code.extend([read(HALF, R1, DATA, TCP + 14), swap(16)]);
    code.extend([of_rule(R2, offset_of!(Rule, scales)), of_rule(R3, offset_of!(Rule, scales) + 4)]);
    code.extend([
        instruction(SHIFT_LEFT_BY_REGISTER, R1, R2, 0, 0),
        instruction(SHIFT_RIGHT_BY_REGISTER, R1, R3, 0, 0),
    ]);
    code.extend(unless(IF_BELOW, R1, 0xffff, &[instruction(MOVE_IMMEDIATE, R1, 0, 0, 0xffff)]));
    code.extend([swap(16), write(HALF, TCP + 14, R1)]);

    let blank = [0, 4, 8].map(|at| write_value(WORD, OPTIONS + at, BLANKS));
    let if_timestamps =
        [vec![read(WORD, R1, DATA, OPTIONS)], unless(IF_NOT, R1, TIMESTAMPS, &blank)].concat();
    let if_options =
        [vec![read(BYTE, R1, DATA, TCP + 12)], unless(IF_BELOW, R1, 8 << 4, &if_timestamps)].concat();
    code.extend(unless_place(IF_BEYOND, OPTIONS + 12, &if_options));

    for at in [0, 4, 8] {
        code.extend([of_rule(R1, offset_of!(Rule, label) + at), write(WORD, at as i16, R1)]);
    }
    code.push(of_rule(R1, offset_of!(Rule, device)));
    code.extend(redirect(false));
    code
}

fn inbound(labels: &OwnedFd) -> Vec<u64> {
    const LOOPBACK: i32 = 1;
    let mut code = begin(ETHERNET as i16, DROP);
    code.push(read(HALF, R1, DATA, PROTOCOL));
    code.extend(unless(IF_NOT, R1, NOTICE.to_be().into(), &verdict(PASS)));
    code.extend(look_up(labels, 0, DROP));
    // The loopback device takes only frames for its own Ethernet address.
    code.extend([0, 4, 8].map(|at| write_value(WORD, at, 0)));
    code.push(instruction(MOVE_IMMEDIATE, R1, 0, 0, LOOPBACK));
    code.extend(redirect(true));
    code
}

//! The filters at the ingress of a job's devices (tc-bpf(8)), by which one request lets all frames in or keeps them out.
//!
//! The first filter decides. The second one sends what that leaves to the loopback device, where the frames are for another Ethernet
//! address. So only a packet socket gets them there, and each frame reaches either it or the job's sockets.

use crate::rtnetlink::{LOOPBACK, Rtnetlink, bpf_filter, clsact};
use netlink_packet_core::{DefaultNla, Nla};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{
    TcActionAttribute, TcActionGeneric, TcActionMirrorOption, TcActionOption, TcActionType, TcBpfFlags,
    TcFilterBpfOption, TcHandle, TcMirror, TcMirrorActionType, TcOption,
};
use std::io;

/// Verdicts of linux/pkt_cls.h.
const NEXT_FILTER: u32 = u32::MAX;
const LET_IN: u32 = 0;
const DROP: u32 = 2;

/// One instruction of a classic filter (`struct sock_filter`).
pub type Instruction = [u8; 8];

const fn instruction(code: u32, [yes, no]: [u8; 2], value: u32) -> Instruction {
    let ([c0, c1], [v0, v1, v2, v3]) = ((code as u16).to_ne_bytes(), value.to_ne_bytes());
    [c0, c1, yes, no, v0, v1, v2, v3]
}

/// Loads the frame's `PACKET_*` type.
pub const LOAD_TYPE: Instruction =
    instruction(libc::BPF_LD | libc::BPF_ABS, [0; 2], (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32);

/// Skips so many instructions if the type is this one.
pub const fn skip_if(kind: u8, count: u8) -> Instruction {
    instruction(libc::BPF_JMP | libc::BPF_JEQ, [count, 0], kind as u32)
}

/// Skips so many instructions if the frame is one of ARP.
pub const fn skip_if_arp(count: u8) -> [Instruction; 2] {
    [
        instruction(libc::BPF_LD | libc::BPF_ABS, [0; 2], (libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL) as u32),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, [count, 0], libc::ETH_P_ARP as u32),
    ]
}

pub const fn verdict(value: u32) -> Instruction {
    instruction(libc::BPF_RET, [0; 2], value)
}

fn other(kind: u16, value: Vec<u8>) -> TcOption {
    TcOption::Bpf(TcFilterBpfOption::Other(DefaultNla::new(kind, value)))
}

fn filter(device: u32, priority: u16, program: &[Instruction], more: TcOption) -> Message {
    /// `TCA_BPF_OPS_LEN` and `TCA_BPF_OPS`.
    const LENGTH: u16 = 4;
    const CODE: u16 = 5;
    let length = (program.len() as u16).to_ne_bytes();
    let options = vec![other(LENGTH, length.into()), other(CODE, program.concat()), more];
    bpf_filter(device, TcHandle::MIN_INGRESS, priority, options)
}

/// `TCA_BPF_ACT` with one action, which redirects to the loopback device.
fn to_loopback() -> io::Result<TcOption> {
    let (mut generic, mut action, mut list) = (TcActionGeneric::default(), Vec::new(), Vec::new());
    generic.action = TcActionType::Stolen;
    let mirror = TcMirror::new(generic, TcMirrorActionType::EgressRedir, LOOPBACK);
    let options = vec![TcActionOption::Mirror(TcActionMirrorOption::Params(mirror))];
    for attribute in [TcActionAttribute::Kind("mirred".into()), TcActionAttribute::Options(options)] {
        attribute.emit(&mut action).map_err(io::Error::other)?;
    }
    DefaultNla::new(1, action).emit(&mut list).map_err(io::Error::other)?;
    Ok(other(1, list))
}

/// Gives a device its filters, which keep everything out.
pub fn install(namespace: &Rtnetlink, device: u32) -> io::Result<()> {
    namespace.add(clsact(device))?;
    set(namespace, device, false)?;
    namespace.add(filter(device, 2, &[verdict(u32::MAX)], to_loopback()?))
}

/// Lets frames in, or keeps them out. Replacing a filter's program does not wait for other CPUs, as removing the filter would.
pub fn set(namespace: &Rtnetlink, device: u32, is_open: bool) -> io::Result<()> {
    let closed = [LOAD_TYPE, skip_if(libc::PACKET_HOST, 1), verdict(DROP), verdict(NEXT_FILTER)];
    let direct = TcOption::Bpf(TcFilterBpfOption::Flags(TcBpfFlags::DirectAction));
    namespace.put(filter(device, 1, if is_open { &const { [verdict(LET_IN)] } } else { &closed }, direct))
}

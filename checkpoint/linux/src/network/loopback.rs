//! The loopback device of a network namespace: netdevice(7), rtnetlink(7).

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket,
};
use std::net::IpAddr;
use std::os::fd::AsRawFd;

/// The index of `lo`, the first device of each namespace.
const DEVICE: u32 = 1;

/// Sets `lo` up in the caller's network namespace.
pub fn up() -> Result<(), Errno> {
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // SAFETY: `ifreq` is plain data for which all zero is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[0] = b'l' as libc::c_char;
    request.ifr_name[1] = b'o' as libc::c_char;
    // SAFETY: the request is a whole `ifreq` that outlives the call.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS, &raw mut request) })?;
    // SAFETY: SIOCGIFFLAGS has just filled this member.
    let flags = unsafe { request.ifr_ifru.ifru_flags };
    request.ifr_ifru.ifru_flags = flags | libc::IFF_UP as libc::c_short;
    // SAFETY: as for the first.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) })?;
    Ok(())
}

/// Gives `lo` another address in the caller's network namespace. An address that it has already is no error.
pub fn add(ip: IpAddr) -> Result<(), Errno> {
    const RTM_NEWADDR: u16 = 20;
    const IFA_ADDRESS: u16 = 1;
    const IFA_LOCAL: u16 = 2;
    let (family, bytes) = (if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }, octets(ip));
    // `struct ifaddrmsg`: family, length of the prefix (the address alone), flags, scope, device.
    let mut body = vec![family as u8, bytes.len() as u8 * 8, 0, 0];
    body.extend_from_slice(&DEVICE.to_ne_bytes());
    body.extend([IFA_LOCAL, IFA_ADDRESS].into_iter().flat_map(|kind| attribute(kind, &bytes)));
    create(RTM_NEWADDR, &body)
}

/// Makes each address of a family local in the caller's network namespace, as `ip route add local default dev lo` does.
pub fn take_all(family: i32) -> Result<(), Errno> {
    create(libc::RTM_NEWROUTE, &local_route(family, 0))
}

/// Makes an address local like [`take_all`], and names the address from which it is reached.
pub fn route(to: IpAddr, from: IpAddr) -> Result<(), Errno> {
    let (family, bits) = if to.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };
    let body = [
        local_route(family, bits),
        attribute(libc::RTA_DST, &octets(to)),
        attribute(libc::RTA_PREFSRC, &octets(from)),
    ];
    create(libc::RTM_NEWROUTE, &body.concat())
}

/// `struct rtmsg` (family, two lengths of prefixes, TOS, table, origin, scope, type, flags), and the device.
fn local_route(family: i32, bits: u8) -> Vec<u8> {
    let head = [
        family as u8,
        bits,
        0,
        0,
        libc::RT_TABLE_LOCAL,
        libc::RTPROT_STATIC,
        libc::RT_SCOPE_HOST,
        libc::RTN_LOCAL,
        0,
        0,
        0,
        0,
    ];
    [&head[..], &attribute(libc::RTA_OIF, &DEVICE.to_ne_bytes())].concat()
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().into(),
        IpAddr::V6(ip) => ip.octets().into(),
    }
}

/// `struct rtattr`, for a value whose length is a multiple of four.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat()
}

/// Has the kernel make an address or a route, in the place of one that it has.
fn create(kind: u16, body: &[u8]) -> Result<(), Errno> {
    const FLAGS: u16 =
        (libc::NLM_F_REQUEST | libc::NLM_F_ACK | libc::NLM_F_CREATE | libc::NLM_F_REPLACE) as u16;
    let mut message = (16 + body.len() as u32).to_ne_bytes().to_vec();
    message.extend_from_slice(&kind.to_ne_bytes());
    message.extend_from_slice(&FLAGS.to_ne_bytes());
    message.extend_from_slice(&[0; 8]);
    message.extend_from_slice(body);
    let route =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    sendto(route.as_raw_fd(), &message, &NetlinkAddr::new(0, 0), MsgFlags::empty())?;
    let mut answer = [0; 4096];
    let got = recv(route.as_raw_fd(), &mut answer, MsgFlags::empty())?;
    // `struct nlmsghdr`, then the error of `struct nlmsgerr`.
    let code = answer[..got]
        .get(16..20)
        .map_or(-libc::EPROTO, |code| i32::from_ne_bytes(code.try_into().expect("four")));
    match Errno::from_raw(-code) {
        _ if code == 0 => Ok(()),
        Errno::EEXIST => Ok(()),
        errno => Err(errno),
    }
}

//! Questions about the network's devices: netdevice(7), rtnetlink(7).

use nix::errno::Errno;
use nix::sys::socket::NetlinkAddr;
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Length of `struct ifreq`.
pub const REQUEST: usize = size_of::<libc::ifreq>();
/// Most addresses that [`addresses`] tells.
const MOST: usize = 4096;

/// Whether a request of ioctl(2) only reads, and all of its answer lies within a `struct ifreq`.
pub fn is_plain(request: u32) -> bool {
    matches!(
        request.into(),
        libc::SIOCGIFNAME
            | libc::SIOCGIFINDEX
            | libc::SIOCGIFFLAGS
            | libc::SIOCGIFADDR
            | libc::SIOCGIFDSTADDR
            | libc::SIOCGIFBRDADDR
            | libc::SIOCGIFNETMASK
            | libc::SIOCGIFMETRIC
            | libc::SIOCGIFMTU
            | libc::SIOCGIFHWADDR
            | libc::SIOCGIFTXQLEN
    )
}

/// Makes a [plain](is_plain) request, and returns the `struct ifreq` with the answer.
pub fn ask(socket: BorrowedFd<'_>, request: u32, question: &[u8]) -> Result<Vec<u8>, Errno> {
    let mut both = question.to_vec();
    (is_plain(request) && both.len() == REQUEST).then_some(()).ok_or(Errno::EINVAL)?;
    // SAFETY: a plain request follows no pointer in the structure, which is whole and outlives the call.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), request.into(), both.as_mut_ptr()) })?;
    Ok(both)
}

/// The `IFF_*` flags of a device in the network namespace of a socket.
pub fn flags(socket: BorrowedFd<'_>, name: &str) -> Result<i32, Errno> {
    let mut question = name.as_bytes().to_vec();
    question.resize(REQUEST, 0);
    let answer = ask(socket, libc::SIOCGIFFLAGS as u32, &question)?;
    Ok(u16::from_ne_bytes([answer[libc::IFNAMSIZ], answer[libc::IFNAMSIZ + 1]]).into())
}

/// Whether the socket's network has a device with this index and this name (`SIOCGIFNAME`).
pub fn has_name(socket: BorrowedFd<'_>, index: u32, name: &str) -> bool {
    let mut question = [0; REQUEST];
    question[libc::IFNAMSIZ..][..4].copy_from_slice(&index.to_ne_bytes());
    ask(socket, libc::SIOCGIFNAME as u32, &question)
        .is_ok_and(|answer| answer.split(|&byte| byte == 0).next() == Some(name.as_bytes()))
}

/// One `struct ifreq` for each address of IPv4 (`SIOCGIFCONF`).
pub fn addresses(socket: BorrowedFd<'_>) -> Result<Vec<u8>, Errno> {
    let mut all = vec![0u8; MOST * REQUEST];
    let ifc_ifcu = libc::__c_anonymous_ifc_ifcu { ifcu_buf: all.as_mut_ptr().cast() };
    let mut list = libc::ifconf { ifc_len: all.len() as i32, ifc_ifcu };
    // SAFETY: the buffer has the length that the structure tells, and both outlive the call.
    Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFCONF, &raw mut list) })?;
    all.truncate(list.ifc_len as usize);
    Ok(all)
}

/// The port in a `struct sockaddr_nl`: the number by which a socket knows its answers. 0: it has none yet.
pub fn port_of(address: &[u8]) -> u32 {
    address.get(4..).and_then(|rest| rest.first_chunk()).map_or(0, |port| u32::from_ne_bytes(*port))
}

/// Gives a socket of netlink(7) a port, without any subscription.
pub fn bind(socket: BorrowedFd<'_>, port: u32) -> Result<(), Errno> {
    nix::sys::socket::bind(socket.as_raw_fd(), &NetlinkAddr::new(port, 0))
}

/// A message of rtnetlink(7) that asks for all devices or addresses, in the short form of C libraries and Go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct List {
    /// `RTM_GETLINK` or `RTM_GETADDR`.
    pub kind: u16,
    /// The sender's number for the message.
    pub sequence: u32,
}

impl List {
    /// Lengths of such a message: `struct nlmsghdr`, and `struct rtgenmsg` with or without its padding.
    pub const LENGTHS: RangeInclusive<usize> = 17..=20;

    /// `None`: these bytes are another message, or several.
    pub fn of(message: &[u8]) -> Option<List> {
        const FLAGS: u16 = (libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16;
        let &[_, _, _, _, k0, k1, f0, f1, s0, s1, s2, s3] = message.first_chunk()?;
        let (kind, sequence) = (u16::from_ne_bytes([k0, k1]), u32::from_ne_bytes([s0, s1, s2, s3]));
        let is_list = matches!(kind, libc::RTM_GETLINK | libc::RTM_GETADDR)
            && u16::from_ne_bytes([f0, f1]) == FLAGS
            && List::LENGTHS.contains(&message.len());
        is_list.then_some(List { kind, sequence })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn only_requests_that_read_are_made() {
        let socket = crate::socket::make(libc::AF_INET, libc::SOCK_DGRAM, 0).expect("a socket");
        let of_lo = [&b"lo"[..], &[0; REQUEST - 2]].concat();
        let index =
            |request: u64, question: &[u8]| ask(socket.as_fd(), request as u32, question).map(|it| it[16]);
        assert_eq!(index(libc::SIOCGIFINDEX, &of_lo), Ok(1));
        assert_eq!(index(libc::SIOCGIFINDEX, &of_lo[1..]), Err(Errno::EINVAL));
        assert_eq!(index(libc::SIOCETHTOOL, &of_lo), Err(Errno::EINVAL));
    }

    #[test]
    fn a_list_is_one_short_message_that_changes_nothing() {
        let message = |kind: u16, flags: u16| {
            [&[20, 0, 0, 0][..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[7, 0, 0, 0], &[0; 8]].concat()
        };
        let links = message(libc::RTM_GETLINK, 0x301);
        assert_eq!(List::of(&links), Some(List { kind: libc::RTM_GETLINK, sequence: 7 }));
        for other in
            [links.repeat(2), message(libc::RTM_DELLINK, 0x301), message(libc::RTM_GETLINK, 1), vec![]]
        {
            assert_eq!(List::of(&other), None);
        }
    }
}

//! Converts addresses of sockets from and to the kernel's bytes: `struct sockaddr_in`, `struct sockaddr_in6`, `struct
//! sockaddr_un` (ip(7), ipv6(7), unix(7)).

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, BorrowedFd};

const OF_IPV4: usize = size_of::<libc::sockaddr_in>();
const OF_IPV6: usize = size_of::<libc::sockaddr_in6>();

/// Reads an Internet address. An IPv4 address that is mapped into IPv6 is returned as IPv4. `None` if the bytes are no
/// such address.
pub fn read(name: &[u8]) -> Option<SocketAddr> {
    let family = i32::from(u16::from_ne_bytes(name.get(..2)?.try_into().ok()?));
    let port = u16::from_be_bytes(name.get(2..4)?.try_into().ok()?);
    let ip = match (family, name.len()) {
        (libc::AF_INET, OF_IPV4) => IpAddr::from(<[u8; 4]>::try_from(&name[4..8]).ok()?),
        (libc::AF_INET6, OF_IPV6) => IpAddr::from(<[u8; 16]>::try_from(&name[8..24]).ok()?).to_canonical(),
        _ => return None,
    };
    Some(SocketAddr::new(ip, port))
}

/// Writes an Internet address for a socket of this family. `None` if such a socket cannot have the address.
pub fn write(family: i32, address: SocketAddr) -> Option<Vec<u8>> {
    let mut name = (family as u16).to_ne_bytes().to_vec();
    name.extend_from_slice(&address.port().to_be_bytes());
    match (family, address.ip()) {
        (libc::AF_INET, IpAddr::V4(ip)) => {
            name.extend_from_slice(&ip.octets());
            name.resize(OF_IPV4, 0);
        }
        (libc::AF_INET6, ip) => {
            let ip: Ipv6Addr = match ip {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            name.extend_from_slice(&[0; 4]);
            name.extend_from_slice(&ip.octets());
            name.resize(OF_IPV6, 0);
        }
        _ => return None,
    }
    Some(name)
}

/// The address by which connect(2) ends a connection (`AF_UNSPEC`).
pub const UNSPECIFIED: [u8; OF_IPV4] = [0; OF_IPV4];

/// Whether an address means something only together with a device, or stands for many machines.
pub fn is_scoped(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_multicast() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_multicast() || ip.is_unicast_link_local(),
    }
}

/// Family of an address.
pub fn family(address: SocketAddr) -> i32 {
    match address {
        SocketAddr::V4(_) => libc::AF_INET,
        SocketAddr::V6(_) => libc::AF_INET6,
    }
}

/// The path that a Unix socket is bound to. `None` if it has an abstract name, or none.
pub fn path(name: &[u8]) -> Option<&[u8]> {
    let path = name.get(2..)?;
    let end = path.iter().position(|&byte| byte == 0).unwrap_or(path.len());
    (end > 0).then(|| &path[..end])
}

/// The address of a Unix socket with this path or abstract name. `None` if the name is too long.
pub fn unix(path: &[u8]) -> Option<Vec<u8>> {
    let mut name = (libc::AF_UNIX as u16).to_ne_bytes().to_vec();
    name.extend_from_slice(path);
    if path.first() != Some(&0) {
        name.push(0);
    }
    (path.len() < size_of::<libc::sockaddr_un>() - 2).then_some(name)
}

/// The name of a Unix socket for people. An abstract name has `@` for each NUL. Empty if the socket has no name.
pub fn unix_label(name: &[u8]) -> String {
    let text = path(name).unwrap_or_else(|| name.get(2..).unwrap_or_default());
    String::from_utf8_lossy(text).replace('\0', "@")
}

/// An address that leads to the Unix socket of an open file (`O_PATH`), even if the name of the file has changed. The
/// socket's peers still see the socket's own name.
pub fn of_file(file: BorrowedFd<'_>) -> Vec<u8> {
    unix(format!("/proc/self/fd/{}", file.as_raw_fd()).as_bytes()).expect("it is short")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unix_names() {
        let name = |path: &[u8]| [&1u16.to_ne_bytes()[..], path].concat();
        assert_eq!(path(&name(b"/run/x\0")), Some(&b"/run/x"[..]));
        assert_eq!((path(&name(b"\0x")), path(&name(b"")), path(b"")), (None, None, None));
        assert_eq!(
            (unix_label(&name(b"/run/x\0")).as_str(), unix_label(&name(b"\0x\0y")).as_str()),
            ("/run/x", "@x@y")
        );
    }

    #[test]
    fn there_and_back() {
        for (text, family) in
            [("127.0.0.1:80", libc::AF_INET), ("[::1]:81", libc::AF_INET6), ("1.2.3.4:5", libc::AF_INET6)]
        {
            let address: SocketAddr = text.parse().expect("an address");
            assert_eq!(read(&write(family, address).expect("fits")), Some(address));
        }
        assert_eq!(write(libc::AF_INET, "[::1]:1".parse().expect("an address")), None);
        assert_eq!((read(&[2, 0, 0]), read(&[2, 0, 0, 1, 0, 0]), read(&[10; 28])), (None, None, None));
    }
}

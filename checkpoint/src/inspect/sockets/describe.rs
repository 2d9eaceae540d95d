//! Describes a socket in words. A copy of the socket answers half a dozen system calls. The tables in `/proc/PID/net`
//! have the same, but each look lists all sockets of the machine.

use super::internet::{state, tcp_state};
use linux::{socket, socket_address as address, xattr};
use std::ffi::CString;
use std::os::fd::{AsRawFd, BorrowedFd};

pub const ESTABLISHED: &str = "established TCP connection";

/// Describes a socket, and tells whether an image can have one of its kind.
pub fn describe(copy: BorrowedFd<'_>) -> (String, bool) {
    let number = |name| socket::number(copy, libc::SOL_SOCKET, name).unwrap_or(-1);
    let (family, kind) = (number(libc::SO_DOMAIN), number(libc::SO_TYPE));
    match (family, kind, number(libc::SO_PROTOCOL)) {
        (libc::AF_UNIX, ..) => (unix(copy, kind), true),
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_STREAM, libc::IPPROTO_TCP | libc::IPPROTO_MPTCP) => {
            (tcp(copy), true)
        }
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_DGRAM, libc::IPPROTO_UDP) => (bound(copy, "UDP"), true),
        (libc::AF_INET | libc::AF_INET6, libc::SOCK_RAW, _) => (bound(copy, "raw IP"), false),
        (libc::AF_NETLINK, ..) => ("a netlink socket".into(), false),
        (libc::AF_PACKET, ..) => ("a packet socket".into(), false),
        _ => (protocol(copy).map_or("a socket".into(), |name| format!("a {name} socket")), false),
    }
}

/// The protocol's name, which the kernel shows as an extended attribute (net/socket.c).
fn protocol(copy: BorrowedFd<'_>) -> Option<String> {
    let path = CString::new(format!("/proc/self/fd/{}", copy.as_raw_fd())).ok()?;
    let mut name = [0; 64];
    let length = xattr::get(&path, c"system.sockprotoname", &mut name).ok()?;
    let name = String::from_utf8_lossy(name.get(..length)?).trim_end_matches('\0').to_string();
    (!name.is_empty()).then_some(name)
}

fn tcp(copy: BorrowedFd<'_>) -> String {
    let at = |name: Result<Vec<u8>, _>| name.ok().and_then(|name| address::read(&name));
    let local = at(socket::name(copy)).map_or(String::new(), |local| local.to_string());
    match (tcp_state(copy), at(socket::peer_name(copy))) {
        (state::LISTEN, _) => format!("TCP socket listening on {local}"),
        (state::ESTABLISHED, Some(remote)) => {
            format!("{ESTABLISHED} to {remote} (from {local})")
        }
        (state::CLOSE, _) => "a TCP socket that is not connected".into(),
        (state, Some(remote)) => format!("TCP socket {local} to {remote} in state {state:02X}"),
        (_, None) => bound(copy, "TCP"),
    }
}

fn bound(copy: BorrowedFd<'_>, name: &str) -> String {
    match socket::name(copy).ok().and_then(|name| address::read(&name)) {
        Some(local) if local.port() != 0 => format!("{name} socket bound to {local}"),
        _ => format!("a {name} socket that is not bound or connected"),
    }
}

fn unix(copy: BorrowedFd<'_>, kind: i32) -> String {
    let kind = match kind {
        libc::SOCK_STREAM => "stream",
        libc::SOCK_DGRAM => "datagram",
        libc::SOCK_SEQPACKET => "seqpacket",
        _ => "",
    };
    match socket::name(copy).map(|name| address::unix_label(&name)) {
        Ok(name) if !name.is_empty() => format!("Unix {kind} socket named {name}"),
        _ => format!("Unix {kind} socket without a name"),
    }
}

#[cfg(test)]
mod tests {
    use super::describe;
    use std::os::fd::AsFd;

    #[test]
    fn in_words() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
        let at = listener.local_addr().expect("bound");
        assert_eq!(describe(listener.as_fd()), (format!("TCP socket listening on {at}"), true));
        let client = std::net::TcpStream::connect(at).expect("connects");
        let from = client.local_addr().expect("bound");
        let text = format!("established TCP connection to {at} (from {from})");
        assert_eq!(describe(client.as_fd()), (text, true));
        let (end, _other) = std::os::unix::net::UnixStream::pair().expect("a pair");
        assert_eq!(describe(end.as_fd()), ("Unix stream socket without a name".into(), true));
        let made = linux::socket::make(libc::AF_NETLINK, libc::SOCK_RAW, 0).expect("a socket");
        assert_eq!(describe(made.as_fd()), ("a netlink socket".into(), false));
    }
}

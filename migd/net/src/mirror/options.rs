//! The options that a mirror has in common with its real socket.
//!
//! Only those are named whose values differ from a new socket's, as each node has defaults of its own. They are given as setsockopt(2)
//! takes them.

use checkpoint::dump::sockets::options::SO_BUF_LOCK;
use checkpoint::image::sockets::SocketOption;
use libc::{IPPROTO_IP, IPPROTO_IPV6, IPPROTO_TCP, SOL_SOCKET};
use linux::socket;
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::OnceLock;

/// Level and name of the options that only concern the way to the peer. Home tells them to the guest of a connection that is made.
/// `IP_TOS` precedes `SO_PRIORITY`, which it changes.
const OF_PATH: [(i32, i32); 13] = [
    (IPPROTO_IP, libc::IP_TOS),
    (IPPROTO_IP, libc::IP_TTL),
    (IPPROTO_IP, libc::IP_MTU_DISCOVER),
    (IPPROTO_IPV6, libc::IPV6_TCLASS),
    (IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS),
    (SOL_SOCKET, libc::SO_KEEPALIVE),
    (SOL_SOCKET, libc::SO_PRIORITY),
    (IPPROTO_TCP, libc::TCP_KEEPIDLE),
    (IPPROTO_TCP, libc::TCP_KEEPINTVL),
    (IPPROTO_TCP, libc::TCP_KEEPCNT),
    (IPPROTO_TCP, libc::TCP_SYNCNT),
    (IPPROTO_TCP, libc::TCP_LINGER2),
    (IPPROTO_TCP, libc::TCP_USER_TIMEOUT),
];

/// The options that change what the program's own calls do.
const OF_CALLS: [(i32, i32); 11] = [
    (SOL_SOCKET, libc::SO_REUSEADDR),
    (SOL_SOCKET, libc::SO_REUSEPORT),
    (SOL_SOCKET, libc::SO_OOBINLINE),
    (SOL_SOCKET, libc::SO_LINGER),
    (SOL_SOCKET, libc::SO_RCVLOWAT),
    (SOL_SOCKET, libc::SO_RCVTIMEO),
    (SOL_SOCKET, libc::SO_SNDTIMEO),
    (IPPROTO_TCP, libc::TCP_NODELAY),
    (IPPROTO_TCP, libc::TCP_CORK),
    (IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT),
    (IPPROTO_TCP, libc::TCP_INQ),
];

/// The options that are asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    All,
    /// The options that the mirror of a connection needs.
    OfCalls,
}

/// Room for the longest value, `struct timeval`.
const ROOM: usize = 16;

/// The options of new sockets in one network namespace, for each family.
#[derive(Default)]
pub struct Defaults([OnceLock<Vec<SocketOption>>; 3]);

impl Defaults {
    /// The options that a program has set on a socket of this family. `make` makes such a stream socket in the namespace.
    pub fn changed(
        &self,
        socket: BorrowedFd<'_>,
        (family, wanted): (i32, Wanted),
        make: impl FnOnce() -> Result<OwnedFd, Errno>,
    ) -> Result<Vec<SocketOption>, Errno> {
        let place = [libc::AF_INET, libc::AF_INET6, libc::AF_UNIX].iter().position(|&one| one == family);
        let known = &self.0[place.ok_or(Errno::EAFNOSUPPORT)?];
        let usual = match known.get() {
            Some(usual) => usual,
            None => {
                let new = make()?;
                let all = OF_PATH
                    .iter()
                    .chain(&OF_CALLS)
                    .filter_map(|&(level, name)| read(new.as_fd(), level, name));
                known.get_or_init(|| all.chain(read(new.as_fd(), SOL_SOCKET, libc::SO_SNDBUF)).collect())
            }
        };
        let is_wanted =
            |one: &&SocketOption| wanted == Wanted::All || OF_CALLS.contains(&(one.level, one.name));
        let now = usual
            .iter()
            .filter(is_wanted)
            .filter_map(|usual| read(socket, usual.level, usual.name).filter(|now| now != usual));
        let (buffer, mut changed): (Vec<_>, Vec<_>) =
            now.partition(|one| is(one, SOL_SOCKET, libc::SO_SNDBUF));
        // TCP changes the sizes of its buffers by itself, unless the program has set them. Unix sockets never do.
        let set = socket::number(socket, SOL_SOCKET, SO_BUF_LOCK).unwrap_or(0)
            | i32::from(family == libc::AF_UNIX && !buffer.is_empty());
        for (bit, name) in [(1, libc::SO_SNDBUF), (2, libc::SO_RCVBUF)] {
            if set & bit != 0 {
                // The kernel doubles these sizes when they are set (socket(7)).
                changed.push(number(SOL_SOCKET, name, socket::number(socket, SOL_SOCKET, name)? / 2));
            }
        }
        Ok(changed)
    }
}

/// Whether a mirror of TCP tells the same value of an option as its real socket.
pub fn is_known_to_mirror(level: i32, name: i32) -> bool {
    let is_common = level == SOL_SOCKET && name != libc::SO_RCVBUF || OF_CALLS.contains(&(level, name));
    is_common && !OF_PATH.contains(&(level, name))
}

pub fn read(socket: BorrowedFd<'_>, level: i32, name: i32) -> Option<SocketOption> {
    socket::option(socket, level, name, ROOM).ok().map(|value| SocketOption { level, name, value })
}

pub fn number(level: i32, name: i32, value: i32) -> SocketOption {
    SocketOption { level, name, value: value.to_ne_bytes().into() }
}

pub fn is(option: &SocketOption, level: i32, name: i32) -> bool {
    (option.level, option.name) == (level, name)
}

pub fn set(socket: BorrowedFd<'_>, option: &SocketOption) -> Result<(), Errno> {
    socket::set_option(socket, option.level, option.name, &option.value)
}

/// Sets an option that is a number, if the socket has it.
pub fn set_number(socket: BorrowedFd<'_>, level: i32, name: i32, value: i32) {
    let _ = socket::set_option(socket, level, name, &value.to_ne_bytes());
}

/// Whether a guest may have home set an option: moves carry it, it needs no rights, and it adds nothing to what is received.
pub fn may_be_set(option: &SocketOption) -> bool {
    let is_own =
        [(SOL_SOCKET, libc::SO_RCVLOWAT), (SOL_SOCKET, libc::SO_LINGER), (IPPROTO_TCP, libc::TCP_INQ)];
    is_own.contains(&(option.level, option.name)) || crate::forwarded::is_settable(option)
}

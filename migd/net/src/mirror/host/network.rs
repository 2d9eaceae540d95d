//! The network of a sandbox, in which each address is local, so that mirrors can have those of home and of its peers.

use super::forged::{self, Verdict};
use crate::mirror::options::{Defaults, Wanted, set_number};
use crate::mirror::packets::Ends;
use crate::mirror::{direct, repair};
use checkpoint::image::sockets::SocketOption;
use libc::{IPPROTO_TCP, SOL_SOCKET};
use linux::sock_diag::Finder;
use linux::{loopback, socket, socket_address as address, socket_message};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::OnceLock;

/// The largest segment of a loopback device.
const SEGMENT: u16 = 65_483;

/// The scale of the windows of a mirror that is connected without a handshake.
pub const SCALE: u32 = 7;

/// The least time after which a mirror sends a segment again, µs. Some are dropped when a direct path begins or ends.
const RETRANSMIT_AFTER: i32 = 10_000;

/// The first window of both ends, bytes. The kernel lets it grow.
const WINDOW: u32 = 65_535;

/// How many ports of the peer are tried if the sandbox has a connection with the same addresses.
const OTHER_PORTS: usize = 64;

/// A sandbox's network namespace. Sockets that were made in it can be used by any thread.
pub struct Network {
    namespace: File,
    /// The namespace of this process.
    own: File,
    pub finder: Finder,
    defaults: Defaults,
    /// The sockets that send packets of IPv4 and of IPv6.
    raw: [OnceLock<OwnedFd>; 2],
}

/// The shepherd's end of a mirror whose guest is connecting. It hides the guest's SYN from all listeners.
pub struct Pending {
    pub far_end: OwnedFd,
    /// The addresses in the sandbox.
    pub ends: Ends,
    /// The sequence number behind the SYN.
    pub next: u32,
}

impl Network {
    /// Opens the network of a process. `takes_all`: each address is to be local there.
    pub fn open(pid: i32, takes_all: bool) -> io::Result<Network> {
        let (namespace, own) =
            (File::open(format!("/proc/{pid}/ns/net"))?, File::open("/proc/thread-self/ns/net")?);
        let finder = within(&namespace, &own, || {
            takes_all.then(|| loopback::take_all(libc::AF_INET)).transpose()?;
            // A kernel may lack IPv6. Its bind(2) does not look at routes.
            if takes_all && loopback::take_all(libc::AF_INET6).is_ok() {
                std::fs::write("/proc/sys/net/ipv6/ip_nonlocal_bind", "1")?;
            }
            Ok::<_, io::Error>(Finder::new()?)
        })??;
        Ok(Network { namespace, own, finder, defaults: Defaults::default(), raw: Default::default() })
    }

    pub fn namespace(&self) -> &File {
        &self.namespace
    }

    /// Does work in this network.
    pub fn within<T>(&self, work: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
        within(&self.namespace, &self.own, work)?
    }

    /// Makes a socket that never waits.
    pub fn socket(&self, family: i32, kind: i32) -> Result<OwnedFd, Errno> {
        self.within(|| socket::make(family, kind | libc::SOCK_NONBLOCK, 0))
    }

    /// The options that a guest has set.
    pub fn options_of(&self, socket: BorrowedFd<'_>) -> Result<Vec<SocketOption>, Errno> {
        let family = socket::number(socket, libc::SOL_SOCKET, libc::SO_DOMAIN)?;
        self.defaults.changed(socket, (family, Wanted::All), || self.socket(family, libc::SOCK_STREAM))
    }

    /// Connects a new socket of TCP without a handshake. Returns the far end, and the addresses that the two have.
    pub fn connect_quietly(&self, mirror: BorrowedFd<'_>, wanted: Ends) -> Result<(OwnedFd, Ends), Errno> {
        repair::set(mirror, repair::ON)?;
        socket::bind(mirror, &name(wanted.family, wanted.local)?)?;
        let made = with_free_port(wanted, |ends| {
            let far_end = self.far_end(ends, Start::QUIET)?;
            establish(mirror, &name(ends.family, ends.peer)?, ends, Start::QUIET).map(|()| far_end)
        })?;
        repair::set(made.0.as_fd(), repair::OFF_QUIETLY)?;
        repair::set(mirror, repair::OFF_QUIETLY).map(|()| made)
    }

    /// Has a socket of TCP begin to connect, and get no answer before [`Network::answer`].
    pub fn begin_to_connect(&self, mirror: BorrowedFd<'_>, mut wanted: Ends) -> Result<Pending, Errno> {
        match address::read(&socket::name(mirror)?).ok_or(Errno::EINVAL)? {
            own if own.port() == 0 => {
                repair::during(mirror, || socket::bind(mirror, &name(wanted.family, wanted.local)?))?
            }
            own if own.ip().is_unspecified() => self.choose_source(wanted.local.ip(), wanted.peer.ip())?,
            own => wanted.local = own,
        }
        let (first, ends) = with_free_port(wanted, |ends| {
            let first = self.far_end(ends, Start::QUIET)?;
            socket::attach_filter(first.as_fd(), &socket::DROP_ALL)?;
            match crate::forwarded::connect(mirror, &name(ends.family, ends.peer)?) {
                Err(Errno::EINPROGRESS) => Ok(first),
                other => Err(other.err().unwrap_or(Errno::EISCONN)),
            }
        })?;
        let next = repair::during(mirror, || repair::next_of(mirror, repair::SEND_QUEUE))?;
        hasten(mirror, ends);
        // The SYN comes again only after a second.
        drop(first);
        // The guest has chosen its scale of windows by itself and does not tell it, so windows are not scaled.
        let far_end = self.far_end(ends, Start { sends: 0, takes: next, scale: 0, window: 0 })?;
        repair::set(far_end.as_fd(), repair::OFF_QUIETLY).map(|()| Pending { far_end, ends, next })
    }

    /// Has the kernel choose home's address as the source when a socket without one is connected to `peer`.
    pub fn choose_source(&self, own: IpAddr, peer: IpAddr) -> Result<(), Errno> {
        // The loopback device has the same routes everywhere.
        if peer.is_loopback() {
            Ok(())
        } else {
            self.within(|| loopback::add(own).and_then(|()| loopback::route(peer, own)))
        }
    }

    /// Gives a mirror that is connecting the answer that its real socket has got.
    pub fn answer(&self, ends: Ends, next: u32, verdict: Verdict) -> Result<(), Errno> {
        self.inject(&forged::answer(ends, next, verdict).ok_or(Errno::EINVAL)?, ends.local.ip())
    }

    /// Delivers a packet, which begins with its header of IP.
    pub fn inject(&self, packet: &[u8], to: IpAddr) -> Result<(), Errno> {
        let to = SocketAddr::new(to, 0);
        let known = &self.raw[usize::from(to.is_ipv6())];
        let make = || self.within(|| socket::make(address::family(to), libc::SOCK_RAW, libc::IPPROTO_RAW));
        let raw = known.get().map_or_else(|| make().map(|made| known.get_or_init(|| made)), Ok)?;
        socket_message::send(raw.as_fd(), packet, &name(address::family(to), to)?, &[], None).map(drop)
    }

    /// Connects a new Unix stream, and returns the far end. That tells who has written each byte.
    pub fn connect_unix(&self, mirror: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
        let listener = self.socket(libc::AF_UNIX, libc::SOCK_STREAM)?;
        set_number(listener.as_fd(), SOL_SOCKET, libc::SO_PASSCRED, 1);
        // The kernel chooses a name.
        socket::bind(listener.as_fd(), &(libc::AF_UNIX as u16).to_ne_bytes())?;
        socket::listen(listener.as_fd(), 1)?;
        socket::connect(mirror, &socket::name(listener.as_fd())?)?;
        socket::accept(listener.as_fd())
    }

    /// Makes the shepherd's end of a connection, which is still in repair.
    pub fn far_end(&self, ends: Ends, start: Start) -> Result<OwnedFd, Errno> {
        let family = address::family(ends.peer);
        let made = self.socket(family, libc::SOCK_STREAM)?;
        repair::set(made.as_fd(), repair::ON)?;
        socket::bind(made.as_fd(), &name(family, ends.peer)?)?;
        establish(made.as_fd(), &name(family, ends.local)?, ends, start).map(|()| made)
    }
}

fn within<T>(namespace: &File, own: &File, work: impl FnOnce() -> T) -> Result<T, Errno> {
    setns(namespace, CloneFlags::CLONE_NEWNET)?;
    let done = work();
    setns(own, CloneFlags::CLONE_NEWNET).map(|()| done)
}

pub fn name(family: i32, at: SocketAddr) -> Result<Vec<u8>, Errno> {
    address::write(family, at).ok_or(Errno::EAFNOSUPPORT)
}

/// The largest segment of a mirror, and whether it has selective acknowledgements. A direct path could not renumber these.
pub fn segments(ends: Ends) -> (u16, bool) {
    if ends.may_go_directly() { (direct::SEGMENT, false) } else { (SEGMENT, true) }
}

/// Shortens the pause that a direct path makes at its beginning and its end. The option is there since Linux 6.15.
fn hasten(socket: BorrowedFd<'_>, ends: Ends) {
    const TCP_RTO_MIN_US: i32 = 45;
    if ends.may_go_directly() {
        set_number(socket, IPPROTO_TCP, TCP_RTO_MIN_US, RETRANSMIT_AFTER);
    }
}

/// Tries the wanted addresses, and then other ports of the peer. The guests may have both ends of a connection that leads through home.
fn with_free_port<T>(
    wanted: Ends,
    mut make: impl FnMut(Ends) -> Result<T, Errno>,
) -> Result<(T, Ends), Errno> {
    let others = std::iter::repeat_with(|| rand::random_range(1024..=u16::MAX)).take(OTHER_PORTS);
    for port in std::iter::once(wanted.peer.port()).chain(others) {
        let ends = Ends { peer: SocketAddr::new(wanted.peer.ip(), port), ..wanted };
        match make(ends) {
            Err(Errno::EADDRNOTAVAIL) => {}
            made => return made.map(|made| (made, ends)),
        }
    }
    Err(Errno::EADDRNOTAVAIL)
}

/// Where the two directions of a socket begin.
#[derive(Clone, Copy)]
pub struct Start {
    /// The sequence numbers of the next byte that it sends, and of the next one that it takes.
    pub sends: u32,
    pub takes: u32,
    /// The scale of windows.
    pub scale: u32,
    /// The bytes that it may send before it has heard from its peer.
    pub window: u32,
}

impl Start {
    const QUIET: Start = Start { sends: 0, takes: 0, scale: SCALE, window: WINDOW };
}

/// Connects a socket that is in repair. `ends`: those of the mirror.
fn establish(socket: BorrowedFd<'_>, peer: &[u8], ends: Ends, start: Start) -> Result<(), Errno> {
    let set = |name, words: &[u32]| {
        socket::set_option(
            socket,
            IPPROTO_TCP,
            name,
            &Vec::from_iter(words.iter().flat_map(|word| word.to_ne_bytes())),
        )
    };
    let Start { sends, takes, scale, window } = start;
    for (queue, next) in [(repair::SEND_QUEUE, sends), (repair::RECEIVE_QUEUE, takes)] {
        if next != 0 {
            set(libc::TCP_REPAIR_QUEUE, &[queue as u32])?;
            set(libc::TCP_QUEUE_SEQ, &[next])?;
        }
    }
    hasten(socket, ends);
    socket::connect(socket, peer)?;
    // Largest segment, window scale, timestamps (with which addresses in TIME_WAIT can be used again), and selective acknowledgements.
    let (segment, is_selective) = segments(ends);
    let options = [2, segment.into(), 3, scale | scale << 16, 8, 0, 4, 0];
    set(libc::TCP_REPAIR_OPTIONS, &options[..if is_selective { 8 } else { 6 }])?;
    // `struct tcp_repair_window`: snd_wl1, snd_wnd, max_window, rcv_wnd, rcv_wup.
    set(libc::TCP_REPAIR_WINDOW, &[takes, window, window, WINDOW, takes])
}

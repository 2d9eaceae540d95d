//! TCP and UDP sockets: their peers, and the reasons why they cannot be carried (ip(7), tcp(7), udp(7)).
//!
//! An image carries connections within the tree, and every connected UDP socket, as its peer is an address that can be
//! connected to again. A copy of the socket (`pidfd_getfd`) describes it, and sock_diag(7) names the other end.

pub use super::status::{events, is_loopback, is_of_loopback, is_within_machine, state, tcp_state};
use super::{Obstacle, bells, groups, process};
use linux::sock_diag::{self, InetSocket};
use linux::socket;
use nix::errno::Errno;
use nix::poll::PollFlags;
use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};

/// Socket options of linux/tcp.h, linux/udp.h and asm-generic/socket.h.
const TCP_REPAIR: i32 = 19;
const TCP_ULP: i32 = 31;
const TCP_AO_INFO: i32 = 40;
const UDP_CORK: i32 = 1;
const UDP_ENCAP: i32 = 100;
const SO_NETNS_COOKIE: i32 = 71;

/// All Internet sockets of this network namespace.
pub struct Internet {
    tcp: Vec<InetSocket>,
    udp: Vec<InetSocket>,
    /// The network namespace (`SO_NETNS_COOKIE`).
    namespace: Option<Vec<u8>>,
    /// Indices in `tcp`, by local and remote address.
    connections: HashMap<(SocketAddr, SocketAddr), usize>,
    /// Indices in `tcp` (`true`) or `udp` (`false`), by inode number.
    places: HashMap<u32, (bool, usize)>,
    /// Indices in `tcp` of listening sockets, by port.
    listening: BTreeMap<u16, Vec<usize>>,
    /// Indices in `tcp` of connections that nobody has accepted.
    unaccepted: Vec<usize>,
    /// Multicast groups of the network namespace, once they were asked for.
    groups: OnceCell<Vec<groups::Group>>,
}

/// The other end of a TCP connection.
pub enum OtherEnd {
    /// The other end is the socket with this inode number.
    Socket(u64),
    /// The other end waits to be accepted by the listening socket with this inode number.
    Waiting(u64),
    /// The other end was closed.
    Gone,
}

/// The sockets that processes have, by inode number.
pub struct Holders<'a> {
    /// Sockets that are carried.
    pub ours: &'a BTreeSet<u64>,
    /// Sockets of other processes, each with one of the processes.
    pub outside: &'a BTreeMap<u64, i32>,
    /// All sockets in flight are among `ours`.
    pub complete: bool,
}

impl Holders<'_> {
    fn has(&self, ino: u32) -> bool {
        self.ours.contains(&u64::from(ino))
    }

    /// Whether a socket is in no table that is carried, and not in flight there.
    fn is_strange(&self, ino: u32) -> bool {
        !self.has(ino) && (self.complete || self.outside.contains_key(&u64::from(ino)))
    }

    fn name(&self, ino: u32) -> String {
        match self.outside.get(&u64::from(ino)) {
            Some(&pid) => process(pid),
            None => "a socket that no process has".into(),
        }
    }
}

impl Internet {
    /// Looks at all TCP and UDP sockets.
    pub fn look() -> Result<Internet, Errno> {
        Internet::with_tcp_in(u32::MAX)
    }

    /// Like [`Internet::look`], with only those sockets of TCP whose states have their bits in `states`.
    pub(super) fn with_tcp_in(states: u32) -> Result<Internet, Errno> {
        let udp = |family: i32| sock_diag::inet_sockets(family as u8, libc::IPPROTO_UDP as u8);
        let probe = socket::make(libc::AF_INET, libc::SOCK_DGRAM, 0)?;
        let udp = [udp(libc::AF_INET)?, udp(libc::AF_INET6)?].concat();
        Ok(Internet::of(sock_diag::tcp_sockets(states)?, udp, namespace_of(probe.as_fd())))
    }

    fn of(mut tcp: Vec<InetSocket>, udp: Vec<InetSocket>, namespace: Option<Vec<u8>>) -> Internet {
        let is_bell = |socket: &mut InetSocket| {
            [socket.local(), socket.remote()].iter().any(|at| bells::has_address(at.ip()))
        };
        for bell in
            Vec::from_iter(tcp.extract_if(.., is_bell)).iter().filter(|it| it.state == state::ESTABLISHED)
        {
            let has_it = |at: &&mut InetSocket| {
                (at.state, at.local.1) == (state::LISTEN, bell.local.1) && at.incoming > 0
            };
            tcp.iter_mut().find(has_it).into_iter().for_each(|listener| listener.incoming -= 1);
        }
        let (mut connections, mut places, mut listening) = (HashMap::new(), HashMap::new(), BTreeMap::new());
        let mut unaccepted = Vec::new();
        let mut note = |is_tcp: bool, at: usize, socket: &InetSocket| {
            if socket.ino != 0 {
                places.entry(socket.ino).or_insert((is_tcp, at));
            }
        };
        for (at, socket) in tcp.iter().enumerate() {
            note(true, at, socket);
            match (socket.state, socket.ino) {
                (state::LISTEN, _) => {
                    listening.entry(socket.local().port()).or_insert_with(Vec::new).push(at);
                }
                (state::ESTABLISHED | state::SYN_RECV | state::CLOSE_WAIT, 0) => unaccepted.push(at),
                _ => {}
            }
            connections.entry((socket.local(), socket.remote())).or_insert(at);
        }
        for (at, socket) in udp.iter().enumerate() {
            note(false, at, socket);
        }
        let groups = OnceCell::new();
        Internet { tcp, udp, namespace, connections, places, listening, unaccepted, groups }
    }

    /// See [`super::Sockets::leave_callers`].
    pub(super) fn leave_callers(&mut self, ours: &BTreeSet<u64>) {
        let port_of = |at: usize| self.tcp[at].local().port();
        let is_own =
            |&&at: &&usize| self.client_of(&self.tcp[at]).is_some_and(|client| ours.contains(&client));
        let with_own: BTreeSet<u16> = self.unaccepted.iter().filter(is_own).map(|&at| port_of(at)).collect();
        self.unaccepted.retain(|&at| with_own.contains(&port_of(at)));
    }

    /// The bound socket with this inode number.
    pub fn get(&self, ino: u64) -> Option<&InetSocket> {
        let &(is_tcp, at) = self.places.get(&u32::try_from(ino).ok()?)?;
        if is_tcp { self.tcp.get(at) } else { self.udp.get(at) }
    }

    /// A key that sorts UDP sockets in the order in which they were bound. Of several sockets at one address, the last
    /// one gets the datagrams (`udp_lib_get_port` in net/ipv4/udp.c puts it first).
    pub fn order_of_binding(&self, ino: u64) -> Reverse<usize> {
        let place = u32::try_from(ino).ok().and_then(|ino| self.places.get(&ino));
        Reverse(place.map_or(0, |&(_, at)| at))
    }

    /// The other end of a TCP connection, as the kernel lists it. Its inode number is 0 if no process has it: it is
    /// not accepted yet, or was closed.
    fn opposite(&self, socket: &InetSocket) -> Option<&InetSocket> {
        self.connections.get(&(socket.remote(), socket.local())).map(|&at| &self.tcp[at])
    }

    /// The other end of a connected TCP socket; `None` if nothing is there.
    pub fn other_end(&self, socket: &InetSocket) -> Option<OtherEnd> {
        let other = self.opposite(socket)?;
        Some(match (other.ino, other.state) {
            (0, state::ESTABLISHED | state::SYN_RECV | state::CLOSE_WAIT) => {
                OtherEnd::Waiting(self.listener_of(other)?.ino.into())
            }
            (0, _) => OtherEnd::Gone,
            (ino, _) => OtherEnd::Socket(ino.into()),
        })
    }

    /// The listening socket through which a connection came that nobody has accepted.
    fn listener_of(&self, child: &InetSocket) -> Option<&InetSocket> {
        let at_port = self.listening.get(&child.local().port())?;
        let fits = || at_port.iter().map(|&at| &self.tcp[at]).filter(|at| at.family == child.family);
        let exact = fits().find(|at| at.local().ip() == child.local().ip());
        exact.or_else(|| fits().find(|at| at.local().ip().is_unspecified()))
    }

    /// Each client whose connection is not accepted yet, with its listener and whether the connection is in the listener's queue.
    /// The connection is not there while that queue is full, or while `TCP_DEFER_ACCEPT` waits for data.
    pub fn unaccepted_clients(&self) -> impl Iterator<Item = (&InetSocket, &InetSocket, bool)> {
        self.tcp.iter().filter_map(|client| match self.opposite(client) {
            Some(child) if child.state != state::TIME_WAIT => {
                let waits = matches!(self.other_end(client)?, OtherEnd::Waiting(_));
                Some((client, self.listener_of(child).filter(|_| waits)?, child.state != state::SYN_RECV))
            }
            _ if matches!(client.state, state::SYN_SENT | state::ESTABLISHED | state::FIN_WAIT1) => {
                let to = Some(client.remote()).filter(|&to| is_within_machine(client.local(), to))?;
                let at_port = self.listening.get(&to.port())?.iter().map(|&at| &self.tcp[at]);
                let fitting =
                    at_port.filter(|at| at.local().ip() == to.ip() || at.local().ip().is_unspecified());
                Some((client, fitting.min_by_key(|at| at.local().ip() != to.ip())?, false))
            }
            _ => None,
        })
    }

    /// The bytes that the closed other end of a connection has yet to send.
    pub fn owed_to(&self, ino: u64) -> Option<u32> {
        let socket = self.get(ino).filter(|socket| can_receive(socket.state))?;
        let is_closed = matches!(self.other_end(socket)?, OtherEnd::Gone);
        self.opposite(socket).filter(|_| is_closed).map(|other| other.outgoing)
    }

    /// Connections that wait to be accepted at a listening socket.
    pub fn waiting_at(&self, listener: &InetSocket) -> Vec<&InetSocket> {
        let waits = |child: &&InetSocket| self.listener_of(child).is_some_and(|at| at.ino == listener.ino);
        self.unaccepted.iter().map(|&at| &self.tcp[at]).filter(waits).collect()
    }

    /// The client of a connection that waits to be accepted.
    pub fn client_of(&self, child: &InetSocket) -> Option<u64> {
        self.opposite(child).map(|client| client.ino.into()).filter(|&ino| ino != 0)
    }

    /// The reason why a socket cannot be carried together with ours.
    pub fn why_not(&self, copy: BorrowedFd<'_>, ino: u64, holders: &Holders<'_>) -> Option<Obstacle> {
        let unfit = |what: String| Some(Obstacle::Unfit(what));
        if let (Some(ours), Some(its)) = (&self.namespace, namespace_of(copy))
            && *ours != its
        {
            return unfit("which belongs to another network namespace".into());
        }
        let number = |level, name| socket::number(copy, level, name).unwrap_or(0);
        let device = socket::option(copy, libc::SOL_SOCKET, libc::SO_BINDTODEVICE, 16).unwrap_or_default();
        let device = String::from_utf8_lossy(&device).trim_end_matches('\0').to_string();
        if !device.is_empty() && device != "lo" {
            return unfit(format!("which is bound to the device {device}"));
        }
        let protocol = number(libc::SOL_SOCKET, libc::SO_PROTOCOL);
        match (protocol, number(libc::SOL_SOCKET, libc::SO_TYPE)) {
            (libc::IPPROTO_TCP | libc::IPPROTO_UDP, _) if super::pending_error::of(copy).is_some() => {
                Some(Obstacle::Error)
            }
            (libc::IPPROTO_TCP, libc::SOCK_STREAM) => self.why_not_tcp(copy, ino, holders),
            // Servers written in Go listen with MPTCP. The socket of a connection accepted from a TCP client is one of
            // TCP.
            (libc::IPPROTO_MPTCP, libc::SOCK_STREAM) => match (tcp_state(copy), self.get(ino)) {
                (state::LISTEN, Some(socket)) => {
                    self.why_not_listening(socket, holders).map(Obstacle::Connection)
                }
                (state::LISTEN | state::CLOSE, _) => None,
                _ => unfit("with several paths (MPTCP)".into()),
            },
            (libc::IPPROTO_UDP, libc::SOCK_DGRAM) => self.why_not_udp(copy).map(Obstacle::Unfit),
            _ => unfit(format!("of the protocol {protocol}")),
        }
    }

    fn why_not_tcp(&self, copy: BorrowedFd<'_>, ino: u64, holders: &Holders<'_>) -> Option<Obstacle> {
        let unfit = |what: &str| Some(Obstacle::Unfit(what.into()));
        if socket::option(copy, libc::IPPROTO_TCP, TCP_ULP, 16).is_ok_and(|name| !name.is_empty()) {
            return unfit("which has a protocol of the kernel's on top of it (TLS)");
        }
        if socket::number(copy, libc::IPPROTO_TCP, TCP_REPAIR).unwrap_or(0) != 0 {
            return unfit("which is being repaired (TCP_REPAIR)");
        }
        if socket::option(copy, libc::IPPROTO_TCP, TCP_AO_INFO, 64).is_ok() {
            return unfit("whose segments are signed (TCP_AO)");
        }
        let events = events(copy);
        if events.contains(PollFlags::POLLERR) {
            return unfit("which has an error to tell");
        }
        let known = self.get(ino);
        if known.is_some_and(|socket| socket.signed) {
            return unfit("whose segments are signed (TCP_MD5SIG)");
        }
        match tcp_state(copy) {
            // The socket is not connected, or not any more.
            state::CLOSE => None,
            state::SYN_SENT | state::SYN_RECV => {
                let to = known.map(|socket| format!(" to {}", socket.remote())).unwrap_or_default();
                Some(Obstacle::Unfit(format!("which is being connected{to}")))
            }
            state::LISTEN => {
                known.and_then(|socket| self.why_not_listening(socket, holders)).map(Obstacle::Connection)
            }
            // The socket was connected or closed after the look at all sockets.
            _ if known.is_none() && !holders.complete => None,
            _ if events.contains(PollFlags::POLLPRI) => unfit("which has out-of-band data to be read"),
            _ => match known {
                Some(socket) => self.why_not_connected(socket, holders),
                None => unfit("whose other end was not found"),
            },
        }
    }

    fn why_not_listening(&self, socket: &InetSocket, holders: &Holders<'_>) -> Option<String> {
        self.waiting_at(socket).into_iter().find_map(|child| {
            let from = child.remote();
            match self.opposite(child) {
                Some(client) if holders.has(client.ino) => None,
                Some(client) if client.ino != 0 && !holders.is_strange(client.ino) => None,
                Some(client) if client.ino != 0 => {
                    let name = holders.name(client.ino);
                    Some(format!("where a connection of {name} from {from} waits to be accepted"))
                }
                _ => Some(format!("where a connection from {from} waits to be accepted")),
            }
        })
    }

    fn why_not_connected(&self, socket: &InetSocket, holders: &Holders<'_>) -> Option<Obstacle> {
        let unfit = |what: String| Some(Obstacle::Unfit(what));
        let with_others = |what: String| Some(Obstacle::Connection(what));
        let (local, remote) = (socket.local(), socket.remote());
        if local == remote {
            return unfit("which is connected to itself".into());
        }
        let Some(other) = self.opposite(socket) else {
            return match (is_within_machine(local, remote), socket.state) {
                (false, _) => with_others("connected to another machine".into()),
                // The other end was closed long ago.
                (true, state::CLOSE_WAIT) => None,
                (true, _) => unfit("whose other end was not found".into()),
            };
        };
        match self.other_end(socket) {
            Some(OtherEnd::Socket(ino)) if holders.is_strange(ino as u32) => {
                with_others(format!("connected to {}", holders.name(ino as u32)))
            }
            Some(OtherEnd::Socket(_)) => None,
            Some(OtherEnd::Waiting(listener)) if holders.is_strange(listener as u32) => {
                let name = holders.name(listener as u32);
                with_others(format!("which waits to be accepted by {name}"))
            }
            // The data is still the client's if it is corked, or if the listener's queue is full. An end of data counts as a byte.
            Some(OtherEnd::Waiting(_))
                if other.incoming > u32::from(other.state == state::CLOSE_WAIT)
                    || socket.outgoing > u32::from(socket.state == state::FIN_WAIT1) =>
            {
                unfit("whose connection is not accepted yet and has data in it".into())
            }
            Some(OtherEnd::Waiting(_)) => None,
            // The other end was closed, and the dump could not let the rest of its data in.
            Some(OtherEnd::Gone) if can_receive(socket.state) && holders.complete => {
                unfit("whose other end was closed and has data yet to send".into())
            }
            Some(OtherEnd::Gone) => None,
            None => unfit("whose other end was not found".into()),
        }
    }

    fn why_not_udp(&self, copy: BorrowedFd<'_>) -> Option<String> {
        let number = |name| socket::number(copy, libc::IPPROTO_UDP, name).unwrap_or(0);
        if number(UDP_ENCAP) != 0 {
            return Some("which unpacks what others have packed (UDP_ENCAP)".into());
        }
        if number(UDP_CORK) != 0 {
            return Some("which holds back what is sent (UDP_CORK)".into());
        }
        if events(copy).contains(PollFlags::POLLERR) {
            return Some("which has an error to tell".into());
        }
        let (group, device) = groups::membership(copy, self.groups.get_or_init(groups::all))?;
        Some(format!("which is a member of the group {group} on {device}"))
    }
}

/// Whether a socket of this network namespace that is none of `ours` can be reached at an address of the loopback device.
pub fn serves(kind: i32, at: SocketAddr, ours: &BTreeSet<u64>) -> Result<bool, Errno> {
    let protocol = if kind == libc::SOCK_STREAM { libc::IPPROTO_TCP } else { libc::IPPROTO_UDP };
    let is_there = |socket: &InetSocket| {
        let local = socket.local();
        let receives = protocol == libc::IPPROTO_UDP || socket.state == state::LISTEN;
        let fits = local.ip() == at.ip() || local.ip().is_unspecified() || at.ip().is_unspecified();
        receives && local.port() == at.port() && fits && !ours.contains(&u64::from(socket.ino))
    };
    for family in [libc::AF_INET, libc::AF_INET6] {
        if sock_diag::inet_sockets(family as u8, protocol as u8)?.iter().any(is_there) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a connection in this state can still receive.
pub(crate) fn can_receive(state: u8) -> bool {
    matches!(state, state::ESTABLISHED | state::FIN_WAIT1 | state::FIN_WAIT2)
}

/// Milliseconds since a client connected, if it has sent nothing since (`tcpi_last_data_sent`).
pub fn connected_for(copy: BorrowedFd<'_>) -> u32 {
    const AT: usize = 44;
    let info = socket::option(copy, libc::IPPROTO_TCP, libc::TCP_INFO, AT + 4).unwrap_or_default();
    info.get(AT..AT + 4).map_or(0, |word| u32::from_ne_bytes(word.try_into().expect("four")))
}

fn namespace_of(copy: BorrowedFd<'_>) -> Option<Vec<u8>> {
    socket::option(copy, libc::SOL_SOCKET, SO_NETNS_COOKIE, 8).ok()
}

//! Addresses of home's, and names of Unix sockets, that a job uses while it is away.
//!
//! For each of them a socket stands in at home. So no other program takes the address, and a client finds somebody who listens. When the
//! job comes home, this very socket becomes the program's own, with the clients in its queue. Until then they reach the job through
//! [mirrors](crate::mirror), or else bring it home.

mod files;
mod neighbours;

use crate::datagrams::Sender;
use crate::mirror::Carrier;
use crate::requests::{AddressRequest, Endpoint};
use checkpoint::image::ProcessImage;
use checkpoint::image::sockets::SocketImage;
use checkpoint::inspect::sockets::file_number;
use checkpoint::inspect::sockets::internet::serves;
use checkpoint::restore::{Reserved, socket_of};
use files::Expected;
use linux::fd::copy_of;
use linux::rights::Rights;
use linux::{netdevice, socket, socket_address as address};
use neighbours::Neighbours;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{MsgFlags, recv};
use nix::sys::stat::fstat;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::session::Reply;

/// Time after which a way home that did not happen is asked for again.
const RETREAT_AGAIN: Duration = Duration::from_secs(5);

/// The most addresses of one job.
const MAX_HELD: usize = 4096;

/// Kind of the socket, its family, and its address.
type Key = (i32, i32, Address);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Address {
    Internet(SocketAddr),
    /// An abstract name, with its first NUL.
    Abstract(Vec<u8>),
    /// The file with this number ([`file_number`]).
    File(u32),
}

/// A socket that stands in for one of a job.
struct StandIn {
    socket: Arc<OwnedFd>,
    /// How many datagrams or clients wait there that have gone along with the job. They came first.
    stale: usize,
    /// The socket was given to a process that comes home, to be filled with so many datagrams or clients.
    given: Option<usize>,
}

/// The sockets that stand in for those of a job. Several can have one address (`SO_REUSEPORT`).
#[derive(Default)]
pub struct Addresses {
    held: Mutex<BTreeMap<Key, Vec<StandIn>>>,
    /// When a client was last seen.
    called: Mutex<Option<Instant>>,
    /// Sockets that are to be bound to files, by the threads of guests that are about to make these.
    expected: Mutex<BTreeMap<u32, Expected>>,
    neighbours: Mutex<Neighbours>,
}

/// The key of a socket; `None`: it has no address.
fn key(kind: i32, name: &[u8], file: Option<u32>) -> Option<Key> {
    let family = family_of(name)?;
    let at = match (family, name.get(2)?) {
        (libc::AF_UNIX, 0) => Address::Abstract(name[2..].to_vec()),
        (libc::AF_UNIX, _) => Address::File(file?),
        _ => Address::Internet(address::read(name).filter(|at| at.port() != 0)?),
    };
    Some((kind, family, at))
}

/// The key under which a socket's stand-in is held. connect(2) gives a socket of UDP one of the addresses to which it is bound.
fn bound_as(held: &BTreeMap<Key, Vec<StandIn>>, own: Key) -> Key {
    match own {
        (libc::SOCK_DGRAM, family, Address::Internet(at)) if !held.contains_key(&own) => {
            let any = if family == libc::AF_INET {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            (libc::SOCK_DGRAM, family, Address::Internet(SocketAddr::new(any, at.port())))
        }
        own => own,
    }
}

fn is_for_pump((kind, family, _): &Key) -> bool {
    *kind == libc::SOCK_STREAM || *kind == libc::SOCK_DGRAM && *family != libc::AF_UNIX
}

fn key_of(image: &SocketImage) -> Option<Key> {
    key(image.kind, &image.name, image.file.as_ref().and_then(|file| file.number()))
}

fn family_of(name: &[u8]) -> Option<i32> {
    Some(u16::from_ne_bytes(*name.first_chunk()?).into())
}

fn is_called(socket: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1)
}

/// The number of datagrams or clients that wait at a socket.
fn waiting(image: &SocketImage) -> usize {
    image.queue.len() + image.listening.as_ref().map_or(0, |listening| listening.waiting.len())
}

impl Addresses {
    /// Gives all addresses up.
    pub fn clear(&self) {
        self.held.lock().clear();
        self.expected.lock().clear();
        *self.called.lock() = None;
        *self.neighbours.lock() = Neighbours::default();
    }

    /// Makes a socket that is to stand in for one of `user`. `ENOBUFS`: the job has too many.
    fn make(&self, endpoint: &Endpoint, user: u32) -> Result<OwnedFd, Errno> {
        if self.held.lock().len() >= MAX_HELD {
            return Err(Errno::ENOBUFS);
        }
        let family = family_of(&endpoint.name)
            .filter(|family| matches!(*family, libc::AF_UNIX | libc::AF_INET | libc::AF_INET6));
        let family = family.ok_or(Errno::EINVAL)?;
        let made = socket_of(user, family, endpoint.kind, endpoint.protocol)?;
        for &(level, name, value) in &endpoint.sharing {
            socket::set_option(made.as_fd(), level, name, &value.to_ne_bytes())?;
        }
        Ok(made)
    }

    /// Holds a socket that was just bound, and returns its address.
    fn add_bound(&self, kind: i32, made: OwnedFd) -> Result<Vec<u8>, Errno> {
        let name = socket::name(made.as_fd())?;
        self.add(key(kind, &name, file_number(made.as_fd())).ok_or(Errno::EINVAL)?, made, 0);
        Ok(name)
    }

    fn add(&self, key: Key, socket: OwnedFd, stale: usize) {
        let stand_in = StandIn { socket: Arc::new(socket), stale, given: None };
        self.held.lock().entry(key).or_default().push(stand_in);
    }

    fn sockets(&self) -> Vec<Arc<OwnedFd>> {
        self.held.lock().values().flatten().map(|stand_in| Arc::clone(&stand_in.socket)).collect()
    }

    fn has_socket(&self, inode: u64) -> bool {
        self.sockets().iter().any(|held| fstat(&**held).is_ok_and(|found| found.st_ino == inode))
    }

    /// Names the target of a move.
    pub fn add_host(&self, target: Arc<dyn Carrier>) {
        self.neighbours.lock().add_host(&target);
    }

    /// Notes to whom the sockets of UDP are connected, after that may have changed ([`neighbours`]).
    pub fn follow_peers(&self) {
        let held = self.held.lock();
        let of_udp = held
            .iter()
            .filter(|(key, _)| key.0 == libc::SOCK_DGRAM && is_for_pump(key))
            .flat_map(|(_, all)| all);
        let peers = of_udp.filter_map(|one| address::read(&socket::peer_name(one.socket.as_fd()).ok()?));
        let peers = peers.filter(|peer| peer.ip().is_loopback()).collect();
        drop(held);
        self.neighbours.lock().follow(peers, |inode| self.has_socket(inode));
    }

    /// Answers a question about an address. `person` checks the ids that the host names.
    pub fn answer(
        &self,
        request: &AddressRequest,
        person: impl Fn((u32, u32)) -> Result<Rights, Errno>,
    ) -> Result<Reply, Errno> {
        Ok(match request {
            AddressRequest::Hold(endpoint) => {
                Reply { result: 0, bytes: self.hold(endpoint, &person(endpoint.person)?)? }
            }
            AddressRequest::Listen(endpoint, backlog) => {
                // Clients of a Unix socket see who listens (`SO_PEERCRED`).
                person(endpoint.person)?
                    .act(|| self.listen(endpoint, *backlog))
                    .map_err(|_| Errno::ENOMEM)??;
                Reply::number(0)
            }
            AddressRequest::Release(names) => {
                let mut held = self.held.lock();
                for released in names.iter().filter_map(|(kind, name)| key(*kind, name, None)) {
                    let released = bound_as(&held, released);
                    held.remove(&released);
                }
                Reply::number(0)
            }
            AddressRequest::Device(asked) => {
                let bytes = person(asked.person)?.act(|| asked.answer()).map_err(|_| Errno::ENOMEM)??;
                Reply { result: 0, bytes }
            }
            AddressRequest::TryRoutePort(port) => {
                let trial = socket::make(libc::AF_NETLINK, libc::SOCK_RAW, libc::NETLINK_ROUTE)?;
                netdevice::bind(trial.as_fd(), *port).map(|()| Reply::number(0))?
            }
            AddressRequest::IsHere(name) => Reply::number(socket::is_here(name)),
            AddressRequest::List => Reply { result: 0, bytes: all()? },
            AddressRequest::IsServed(endpoint) => Reply::number(self.is_served(endpoint)?),
        })
    }

    fn hold(&self, endpoint: &Endpoint, caller: &Rights) -> Result<Vec<u8>, Errno> {
        if family_of(&endpoint.name) == Some(libc::AF_UNIX) && address::path(&endpoint.name).is_some() {
            return Err(Errno::EINVAL);
        }
        match key(endpoint.kind, &endpoint.name, None) {
            // The kernel there knows whether another socket of the job still has the address.
            Some(wanted) if self.held.lock().contains_key(&wanted) => return Ok(endpoint.name.clone()),
            Some((.., Address::Internet(at)))
                if at.port() < first_free_port() && !caller.binds_low_ports() =>
            {
                return Err(Errno::EACCES);
            }
            _ => {}
        }
        let made = self.make(endpoint, caller.person.uid)?;
        match socket::bind(made.as_fd(), &endpoint.name) {
            Ok(()) => self.add_bound(endpoint.kind, made),
            // The socket that is in the way may stand in for one that is closed. At home, the kernel knows.
            Err(Errno::EADDRINUSE) if self.has_port_of(endpoint) => Err(Errno::ENOBUFS),
            Err(errno) => Err(errno),
        }
    }

    /// Gives an address of the job to a new socket of TCP, in the place of its stand-in. No other program can take it meanwhile.
    pub fn pass_on(&self, name: &[u8], to: BorrowedFd<'_>) -> Option<()> {
        let (key, mut held) = (key(libc::SOCK_STREAM, name, None)?, self.held.lock());
        let [StandIn { socket: old, .. }] = &held.get(&key)?[..] else { return None };
        let both = [old.as_fd(), to];
        let shares = |one, is_on: i32| {
            socket::set_option(one, libc::SOL_SOCKET, libc::SO_REUSEADDR, &is_on.to_ne_bytes())
        };
        let before = both.map(|one| socket::number(one, libc::SOL_SOCKET, libc::SO_REUSEADDR).unwrap_or(0));
        let bound = both.iter().try_for_each(|&one| shares(one, 1)).and_then(|()| socket::bind(to, name));
        both.into_iter().zip(before).try_for_each(|(one, was_on)| shares(one, was_on)).and(bound).ok()?;
        held.remove(&key).map(drop)
    }

    fn has_port_of(&self, endpoint: &Endpoint) -> bool {
        let port = address::read(&endpoint.name).map(|at| at.port());
        self.held.lock().keys().any(|key| matches!(key, (kind, _, Address::Internet(at)) if (*kind, Some(at.port())) == (endpoint.kind, port)))
    }

    fn listen(&self, endpoint: &Endpoint, backlog: i32) -> Result<(), Errno> {
        let key = key(endpoint.kind, &endpoint.name, endpoint.file).ok_or(Errno::EINVAL)?;
        match self.held.lock().get(&key).and_then(|all| all.first()) {
            Some(stand_in) => {
                socket::listen(stand_in.socket.as_fd(), u32::try_from(backlog).unwrap_or(u32::MAX))
            }
            // The file was removed, so nobody can call.
            None if endpoint.file.is_some() => Ok(()),
            None => Err(Errno::EADDRINUSE),
        }
    }

    /// Whether another program is at the address.
    fn is_served(&self, endpoint: &Endpoint) -> Result<bool, Errno> {
        let ours: BTreeSet<u64> =
            self.sockets().iter().filter_map(|held| Some(fstat(&**held).ok()?.st_ino)).collect();
        match key(endpoint.kind, &endpoint.name, None) {
            Some((.., Address::Internet(at))) => serves(endpoint.kind, at, &ours),
            Some(ref key @ (.., Address::Abstract(ref name))) if !self.held.lock().contains_key(key) => {
                Ok(linux::sock_diag::unix_sockets()?.iter().any(|other| other.name == *name))
            }
            _ => Ok(false),
        }
    }

    /// Has the sockets of processes that are about to leave stand in for them.
    pub fn keep(&self, images: &[ProcessImage]) {
        let Some(root) = images.first() else { return };
        for socket in root.files.sockets.iter().filter(|socket| socket.can_be_called()) {
            let Some(key) = key_of(socket) else { continue };
            let holder = images.iter().find_map(|image| {
                let file = image.files.files.iter().position(|file| file.stat.1 == socket.ino)?;
                let fd = image.files.fds.iter().find(|fd| fd.file as usize == file)?;
                Some((image.pid, fd.fd))
            });
            let copy = holder.and_then(|(pid, fd)| copy_of(pid, fd).ok());
            if let Some(copy) =
                copy.filter(|copy| !checkpoint::inspect::sockets::own_address::has(copy.as_fd()))
            {
                self.add(key, copy, waiting(socket));
            }
        }
    }

    /// Takes back what was given to processes that did not come home after all.
    pub fn take_back(&self) {
        for stand_in in self.held.lock().values_mut().flatten() {
            stand_in.stale += stand_in.given.take().unwrap_or(0);
        }
    }

    /// Removes what has gone along with the job.
    pub fn discard_stale(&self) {
        for ((kind, ..), all) in self.held.lock().iter_mut() {
            // The kernel has spread the clients over the sockets of one address, and does not tell how.
            let mut stale: usize = all.iter_mut().map(|stand_in| std::mem::take(&mut stand_in.stale)).sum();
            for StandIn { socket, .. } in all {
                while stale > 0 && is_called(socket) {
                    let _ = match *kind {
                        libc::SOCK_DGRAM => {
                            recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_DONTWAIT).map(drop)
                        }
                        _ => socket::accept(socket.as_fd()).map(drop),
                    };
                    stale -= 1;
                }
            }
        }
    }

    /// The sockets whose callers the pump of [mirrors](crate::mirror) can pass on.
    pub fn for_pump(&self) -> Vec<Arc<OwnedFd>> {
        let held = self.held.lock();
        held.iter()
            .filter(|(key, _)| is_for_pump(key))
            .flat_map(|(_, all)| all)
            .map(|one| Arc::clone(&one.socket))
            .collect()
    }

    /// The stand-in of a guest's socket of UDP, with the options of that, and the `struct sockaddr` to which it was bound.
    pub fn of_sender(&self, sender: &Sender) -> Option<(Vec<u8>, Arc<OwnedFd>)> {
        let held = self.held.lock();
        let found @ (_, family, Address::Internet(at)) =
            bound_as(&held, key(libc::SOCK_DGRAM, &sender.name, None)?)
        else {
            return None;
        };
        let socket = Arc::clone(&held.get(&found)?.first()?.socket);
        sender.liken(socket.as_fd()).ok().and(address::write(family, at)).map(|bound| (bound, socket))
    }

    /// Sockets whose client would bring the job home. None for a while after one has called. `with_all`: the job has no mirrors.
    pub fn doors(&self, with_all: bool) -> Vec<Arc<OwnedFd>> {
        if self.called.lock().is_some_and(|called| called.elapsed() < RETREAT_AGAIN) {
            return Vec::new();
        }
        // poll(2) never waits for a TCP socket that neither listens nor is connected.
        let is_open = |kind: i32, socket: &OwnedFd| {
            kind == libc::SOCK_DGRAM
                || socket::number(socket.as_fd(), libc::SOL_SOCKET, libc::SO_ACCEPTCONN) == Ok(1)
        };
        let held = self.held.lock();
        let doors = held.iter().filter(|(key, _)| with_all || !is_for_pump(key));
        let open = doors.flat_map(|(key, all)| all.iter().filter(|one| is_open(key.0, &one.socket)));
        open.map(|one| Arc::clone(&one.socket)).collect()
    }

    /// The address at which a client has called since the last one.
    pub fn caller(&self, with_all: bool) -> Option<String> {
        self.discard_stale();
        let doors = self.doors(with_all);
        let mut asked: Vec<PollFd<'_>> =
            doors.iter().map(|door| PollFd::new(door.as_fd(), PollFlags::POLLIN)).collect();
        if asked.is_empty() || poll(&mut asked, PollTimeout::ZERO) == Ok(0) {
            return None;
        }
        let has_called =
            |one: &PollFd<'_>| one.revents().is_some_and(|found| found.contains(PollFlags::POLLIN));
        let at = asked.iter().position(has_called)?;
        *self.called.lock() = Some(Instant::now());
        let name = socket::name(doors[at].as_fd()).ok()?;
        Some(address::read(&name).map_or_else(|| address::unix_label(&name), |at| at.to_string()))
    }
}

impl Reserved for Addresses {
    fn take(&self, image: &SocketImage) -> Option<OwnedFd> {
        self.discard_stale();
        let mut held = self.held.lock();
        let (key, is_unix) = (bound_as(&held, key_of(image)?), image.family == libc::AF_UNIX);
        if is_unix && !image.can_be_called() {
            // A client gets its name anew: a stand-in that was connected could not serve in a second attempt.
            held.remove(&key);
            return None;
        }
        let all = held.get_mut(&key)?;
        // If the move fails, only the front of a queue can be taken out again, where another program's client may wait.
        let has_client = image.listening.is_some() && all.iter().any(|stand_in| is_called(&stand_in.socket));
        let count = if has_client { 0 } else { waiting(image) };
        let Some(stand_in) = all.iter_mut().find(|stand_in| stand_in.given.is_none()) else {
            // The kernel may give the clients of this socket to another one of its address.
            *all.first_mut()?.given.as_mut()? += count;
            return None;
        };
        stand_in.given = Some(count);
        if !is_unix && image.peer_name.is_empty() && socket::peer_name(stand_in.socket.as_fd()).is_ok() {
            crate::datagrams::connect(stand_in.socket.as_fd(), &image.name, &address::UNSPECIFIED).ok()?;
        }
        if is_unix && image.kind == libc::SOCK_DGRAM {
            // The socket may still be connected with its old peer.
            socket::connect(stand_in.socket.as_fd(), &(libc::AF_UNSPEC as u16).to_ne_bytes()).ok()?;
        }
        stand_in.socket.try_clone().ok()
    }
}

/// The answer to [`AddressRequest::List`].
fn all() -> Result<Vec<u8>, Errno> {
    let found = nix::ifaddrs::getifaddrs()?.filter_map(|device| {
        let address = device.address?;
        let of_ipv4 = address.as_sockaddr_in().map(|address| address.ip().to_ipv6_mapped());
        of_ipv4.or_else(|| address.as_sockaddr_in6().map(|address| address.ip()))
    });
    let of_machine = |ip: &Ipv6Addr| !ip.to_canonical().is_loopback();
    Ok(found.filter(of_machine).flat_map(|ip| ip.octets()).collect())
}

/// `net.ipv4.ip_unprivileged_port_start`.
fn first_free_port() -> u16 {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").unwrap_or_default();
    text.trim().parse().unwrap_or(1024)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    fn endpoint(port: u16) -> Endpoint {
        let name =
            address::write(libc::AF_INET, SocketAddr::from(([127, 0, 0, 1], port))).expect("an address");
        Endpoint {
            kind: libc::SOCK_STREAM,
            protocol: libc::IPPROTO_TCP,
            name,
            sharing: Vec::new(),
            file: None,
            person: (0, 0),
        }
    }

    impl Addresses {
        fn ask(&self, request: &AddressRequest) -> Reply {
            let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
            let person = linux::as_user::UserIds { uid, gid };
            self.answer(request, |_| Ok(Rights { person, groups: vec![], capabilities: 0 }))
                .unwrap_or_else(Reply::refused)
        }
    }

    #[test]
    fn an_address_is_held_until_a_client_calls() {
        let addresses = Addresses::default();
        let reply = addresses.ask(&AddressRequest::Hold(endpoint(0)));
        assert_eq!(reply.result, 0);
        let at = address::read(&reply.bytes).expect("an address");
        let taken = TcpListener::bind(at).expect_err("it is taken");
        assert_eq!(taken.kind(), std::io::ErrorKind::AddrInUse);
        assert_eq!(addresses.ask(&AddressRequest::Hold(endpoint(at.port()))).result, 0, "the job's own");
        assert!(addresses.doors(true).is_empty(), "nobody can call yet, and poll(2) would not wait");
        assert_eq!(addresses.ask(&AddressRequest::Listen(endpoint(at.port()), 5)).result, 0);
        assert_eq!(addresses.ask(&AddressRequest::IsServed(endpoint(at.port()))).result, 0, "not by others");
        assert_eq!(addresses.caller(true), None);
        let _client = TcpStream::connect(at).expect("somebody listens");
        assert_eq!((addresses.caller(true), addresses.caller(true)), (Some(at.to_string()), None));
    }

    #[test]
    fn others_are_found() {
        let other = TcpListener::bind("127.0.0.1:0").expect("binds");
        let port = other.local_addr().expect("an address").port();
        let addresses = Addresses::default();
        assert_eq!(addresses.ask(&AddressRequest::IsServed(endpoint(port))).result, 1);
        let taken = addresses.ask(&AddressRequest::Hold(endpoint(port)));
        assert_eq!(taken.result, -i64::from(libc::EADDRINUSE));
        drop(other);
        assert_eq!(addresses.ask(&AddressRequest::IsServed(endpoint(port))).result, 0);
    }
}

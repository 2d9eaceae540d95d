//! Connections that wait to be accepted, on a job's way home.
//!
//! The data in such a connection can only be read after accept(2), which cannot be taken back. So the image has the listeners
//! with empty queues and the clients without connections. The connections follow when nothing else can stop the move.

use super::queue::{self, Unreadable};
use super::{InFlight, Known, ids, internet, message};
use crate::image::sockets::{Peer, SocketImage, Unaccepted};
use crate::inspect::sockets::bells::is_bell;
use crate::inspect::sockets::internet::{events, state};
use crate::inspect::sockets::{Sockets, is_internet};
use linux::proc::status::Status;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::poll::PollFlags;
use nix::sys::socket::{MsgFlags, recv};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Longest wait for a client's data. The kernel sends it again after two minutes at most (`TCP_RTO_MAX`).
const LIMIT: Duration = Duration::from_secs(130);

/// The treatment of connections that are not accepted yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Waiting {
    /// The image lists them. One with data is refused.
    Listed,
    /// Like [`Waiting::Listed`], for listeners that stay open after the move. A connection that is not in its listener's queue
    /// is refused too, as it would appear there later.
    ListedAndLeft,
    /// The connections follow the image, if there are so many at most.
    Later(u32),
}

/// The connections that follow an image. Nothing has happened to them before [`Backlog::take`].
#[derive(Default)]
pub struct Backlog {
    /// Copies of the listeners. Those of Unix have their clients' inode numbers, oldest first; 0 stands for a closed one.
    listeners: BTreeMap<u64, (OwnedFd, Vec<u32>)>,
    clients: BTreeMap<u64, (OwnedFd, Unaccepted)>,
}

impl Backlog {
    /// Finds the connections in a network that has no other processes.
    pub(super) fn find(known: &BTreeMap<u64, Known>, sockets: &Sockets, most: u32) -> Result<Backlog, Errno> {
        let (mut backlog, mut count) = (Backlog::default(), 0);
        let of_tcp: Vec<_> = match known.values().any(|one| is_internet(one.copy.as_fd())) {
            true => sockets.internet()?.unaccepted_clients().collect(),
            false => Vec::new(),
        };
        let is_known = |ino: u32| known.contains_key(&ino.into());
        for (&listener, Known { copy, .. }) in known {
            let of = |ino: u32, shutdown: u8, addresses| {
                let client = (ino != 0).then_some(ino.into());
                Unaccepted { listener, client, addresses, shutdown: shutdown & 3, ..Unaccepted::default() }
            };
            let (order, clients): (_, Vec<_>) = if let Some(unix) = sockets.unix(listener) {
                let are_ours = unix.waiting.iter().all(|&ino| ino == 0 || is_known(ino));
                if unix.waiting.is_empty() || !are_ours || may_have_descriptors(copy.as_fd()) {
                    continue;
                }
                let clients = unix.waiting.iter().filter_map(|&ino| sockets.unix(ino.into()));
                (unix.waiting.clone(), clients.map(|client| of(client.ino, client.shutdown, None)).collect())
            } else {
                let Some(found) = sockets.internet()?.get(listener).filter(|it| it.state == state::LISTEN)
                else {
                    continue;
                };
                let clients = || of_tcp.iter().filter(|(_, at, _)| at.ino == found.ino);
                let are_readable = clients()
                    .all(|&(client, _, is_queued)| is_known(client.ino) || client.ino == 0 && is_queued);
                if !are_readable {
                    // Another listener of this address may have some of its clients.
                    return Ok(Backlog::default());
                }
                if found.incoming == 0 && of_tcp.iter().all(|(_, at, _)| at.local() != found.local()) {
                    continue;
                }
                count += found.incoming as usize + clients().filter(|(.., is_queued)| !is_queued).count();
                (
                    Vec::new(),
                    clients()
                        .map(|(it, ..)| of(it.ino, it.shutdown, Some((it.local(), it.remote()))))
                        .collect(),
                )
            };
            count += order.len();
            backlog.listeners.insert(listener, (duplicate(copy)?, order));
            for (ino, client) in clients.into_iter().filter_map(|one| Some((one.client?, one))) {
                backlog.clients.insert(ino, (duplicate(&known[&ino].copy)?, client));
            }
        }
        Ok(if count <= most as usize { backlog } else { Backlog::default() })
    }

    /// Whether no connection follows.
    pub fn is_empty(&self) -> bool {
        self.listeners.is_empty()
    }

    /// Whether a socket is one of the listeners or clients.
    pub(super) fn has(&self, ino: u64) -> bool {
        self.listeners.contains_key(&ino) || self.clients.contains_key(&ino)
    }

    /// Takes the connections out of a socket's image.
    pub(super) fn leave_out(&self, image: &mut SocketImage) {
        if let Some(listening) = image.listening.as_mut().filter(|_| self.has(image.ino)) {
            listening.waiting.clear();
        }
        if self.clients.contains_key(&image.ino) {
            (image.peer, image.peer_ids, image.peer_name, image.shutdown) = (Peer::None, None, Vec::new(), 0);
            if image.family != libc::AF_UNIX {
                image.name[2..].fill(0);
                // A connection tells a size of segments that cannot be set.
                image.options.retain(|it| (it.level, it.name) != (libc::IPPROTO_TCP, libc::TCP_MAXSEG));
            }
        }
    }

    /// Accepts and reads the connections, in their order. The processes must never run here again.
    pub fn take(self) -> io::Result<Vec<Unaccepted>> {
        self.accept_all().map_err(|error| match error {
            Unreadable::What(what) => io::Error::other(format!("a socket {what}")),
            Unreadable::Kernel(errno) => errno.into(),
        })
    }

    fn accept_all(mut self) -> Result<Vec<Unaccepted>, Unreadable> {
        // A TCP client that is not found in a queue later has had all of its data at this moment.
        let mut by_addresses = BTreeMap::new();
        for (&ino, (copy, client)) in self.clients.iter_mut().filter(|(_, (_, it))| it.addresses.is_some()) {
            client.sent = internet::unacknowledged(copy.as_fd())?;
            by_addresses.insert(client.addresses, ino);
        }
        let mut all = Vec::new();
        for (&listener, (copy, order)) in &self.listeners {
            let closed = Unaccepted { listener, ..Unaccepted::default() };
            for &client in order {
                let one = self.clients.remove(&client.into()).map_or_else(|| closed.clone(), |(_, one)| one);
                let mut waiting = std::iter::repeat_with(|| socket::accept_from(copy.as_fd()));
                let (end, _) = waiting
                    .find(|next| !next.as_ref().is_ok_and(|(_, from)| is_bell(from)))
                    .ok_or(Errno::EAGAIN)??;
                all.push(read_unix(end.as_fd(), one)?);
            }
            while order.is_empty() && events(copy.as_fd()).contains(PollFlags::POLLIN) {
                let (end, from) = socket::accept_from(copy.as_fd())?;
                if is_bell(&from) {
                    continue;
                }
                let to = socket::name(end.as_fd())?;
                let addresses = address::read(&from).zip(address::read(&to));
                let (client, one) =
                    by_addresses.get(&addresses).and_then(|ino| self.clients.remove(ino)).unzip();
                let one = one.unwrap_or_else(|| Unaccepted { addresses, ..closed.clone() });
                all.push(read_tcp(end.as_fd(), client, one)?);
            }
        }
        all.extend(self.clients.into_values().map(|(_, one)| one));
        Ok(all)
    }
}

fn duplicate(copy: &OwnedFd) -> Result<OwnedFd, Errno> {
    copy.try_clone().map_err(|_| Errno::EMFILE)
}

/// Whether descriptors are in flight in the connections at a Unix listener. Linux 6.0 does not tell.
fn may_have_descriptors(listener: BorrowedFd<'_>) -> bool {
    let info =
        std::fs::read(format!("/proc/thread-self/fdinfo/{}", listener.as_raw_fd())).unwrap_or_default();
    Status::parse(&info).decimal("scm_fds") != Some(0) || linux::kernel::version() < (6, 1)
}

fn read_unix(end: BorrowedFd<'_>, mut one: Unaccepted) -> Result<Unaccepted, Unreadable> {
    inline_urgent_data(end)?;
    one.ids = ids(&socket::option(end, libc::SOL_SOCKET, libc::SO_PEERCRED, 12)?);
    for peeked in queue::read(end, socket::number(end, libc::SOL_SOCKET, libc::SO_TYPE)?)?.messages {
        one.sent.push(message(peeked, &mut InFlight::default())?);
    }
    Ok(one)
}

/// Reads until the client has nothing more to send.
fn read_tcp(
    end: BorrowedFd<'_>,
    client: Option<OwnedFd>,
    mut one: Unaccepted,
) -> Result<Unaccepted, Unreadable> {
    inline_urgent_data(end)?;
    // Both options make the kernel send at once what it holds back.
    let hurry = |it, name| socket::set_option(it, libc::IPPROTO_TCP, name, &1i32.to_ne_bytes());
    let (mut data, mut room, begun) = (Vec::new(), vec![0; 1 << 16], Instant::now());
    loop {
        let has_sent_all = client.as_ref().is_some_and(|it| socket::queued(it.as_fd(), true) == Ok(0));
        match recv(end.as_raw_fd(), &mut room, MsgFlags::MSG_DONTWAIT) {
            Ok(0) => break,
            Ok(length) => data.extend_from_slice(&room[..length]),
            Err(Errno::EAGAIN) if has_sent_all => break,
            Err(Errno::EAGAIN) if begun.elapsed() < LIMIT => {
                client.iter().try_for_each(|it| hurry(it.as_fd(), libc::TCP_NODELAY))?;
                hurry(end, libc::TCP_QUICKACK)?;
                std::thread::sleep(Duration::from_micros(100));
            }
            Err(Errno::ECONNRESET | Errno::EPIPE) => one.reset = true,
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(Unaccepted { sent: internet::message(data), ..one })
}

/// An urgent byte can be refused no more, so it stays in its place among the others.
fn inline_urgent_data(end: BorrowedFd<'_>) -> Result<(), Errno> {
    socket::set_option(end, libc::SOL_SOCKET, libc::SO_OOBINLINE, &1i32.to_ne_bytes())
}

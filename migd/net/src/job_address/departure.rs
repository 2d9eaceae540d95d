//! The source's end of a move: closes the namespace of frozen processes, and puts their connections into the image.

use super::backlog::{self, Listeners};
use super::frames::Tap;
use super::repair::{Defaults, Tcp};
use super::segments::{Ends, Injector};
use super::{AddressError, During, Network, Result};
use checkpoint::image::own_address::{Connection, OwnAddressImage};
use checkpoint::image::{FileKind, OpenFile, ProcessImage};
use checkpoint::inspect::parallel;
use checkpoint::inspect::sockets::internet::state;
use checkpoint::inspect::sockets::own_address;
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::sock_diag::{self, InetSocket};
use linux::socket;
use std::borrow::Borrow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long peers may take for what closed sockets still have to send, and to answer a SYN.
const CLOSED_LIMIT: Duration = Duration::from_millis(250);
const CONNECTING_LIMIT: Duration = Duration::from_millis(5);
/// How long the next node may take to announce the address, and how long packets are passed on afterwards.
const SUCCESSOR_LIMIT: Duration = Duration::from_secs(1);
const STRAGGLERS: Duration = Duration::from_millis(50);
/// The most bytes in all queues together. They are part of one message.
const MOST_QUEUED: usize = 48 << 20;

/// A namespace that is closed for a move. Dropped, it stays closed.
pub struct Departure {
    network: Arc<Network>,
    tap: Tap,
    neighbours: Vec<(IpAddr, [u8; 6])>,
    /// The listeners from which `unaccepted` was taken.
    listeners: Vec<OwnedFd>,
    unaccepted: Vec<Connection>,
}

/// Copies of the sockets that `wanted` chooses among the open files of processes, by their inode numbers.
pub(super) fn copies(
    pids: &[i32],
    images: &[impl Borrow<ProcessImage>],
    wanted: impl Fn(&OpenFile) -> bool,
) -> io::Result<BTreeMap<u64, OwnedFd>> {
    let mut all = BTreeMap::new();
    for (&pid, image) in pids.iter().zip(images) {
        let process = pidfd_open(pid)?;
        for (fd, file) in image.borrow().files.numbered().filter(|(_, file)| wanted(file)) {
            if let Entry::Vacant(place) = all.entry(file.stat.1) {
                place.insert(pidfd_getfd(process.as_fd(), fd)?);
            }
        }
    }
    Ok(all)
}

fn ends(socket: &InetSocket) -> Ends {
    Ends { local: socket.local(), remote: socket.remote() }
}

/// Whether nobody has accepted a connection yet.
fn waits(socket: &InetSocket) -> bool {
    socket.ino == 0 && matches!(socket.state, state::SYN_RECV | state::ESTABLISHED | state::CLOSE_WAIT)
}

/// Waits until closed sockets have delivered their data, which nobody can look at any more.
fn await_closed(ip: IpAddr) -> Result<()> {
    let states = [state::FIN_WAIT1, state::LAST_ACK, state::CLOSING, state::SYN_SENT]
        .map(|state| 1 << state)
        .iter()
        .sum();
    let begun = Instant::now();
    loop {
        let mut all = sock_diag::tcp_sockets(states).during("listing its sockets")?;
        all.retain(|socket| own_address::leads_out(socket, ip));
        let is_connecting =
            begun.elapsed() < CONNECTING_LIMIT && all.iter().any(|socket| socket.state == state::SYN_SENT);
        match all.iter().find(|socket| socket.ino == 0) {
            Some(closed) if begun.elapsed() > CLOSED_LIMIT => {
                let why = format!(
                    "it has closed a connection whose last data {} has not taken yet",
                    closed.remote()
                );
                return Err(AddressError::Refused(why));
            }
            None if !is_connecting => return Ok(()),
            _ => std::thread::sleep(Duration::from_micros(200)),
        }
    }
}

impl Departure {
    /// Closes the namespace of frozen processes. Their connections with others become [`FileKind::OwnConnection`] in the images.
    pub fn begin(network: &Arc<Network>, pids: &[i32], images: &mut [ProcessImage]) -> Result<Departure> {
        network.within(|| await_closed(network.ip()))?;
        let (neighbours, listeners, unaccepted) = Default::default();
        let mut departure = Departure {
            network: Arc::clone(network),
            tap: network.tap()?,
            neighbours,
            listeners,
            unaccepted,
        };
        match network.stop_receiving().and_then(|()| network.within(|| departure.describe(pids, images))) {
            Ok(()) => Ok(departure),
            Err(error) => {
                departure.resume();
                Err(error)
            }
        }
    }

    fn describe(&mut self, pids: &[i32], images: &mut [ProcessImage]) -> Result<()> {
        let connections = self.read(pids, images)?;
        let all = connections.iter().map(|(_, connection)| connection).chain(&self.unaccepted);
        let queued: usize =
            all.map(|connection| connection.incoming.data.len() + connection.outgoing.data.len()).sum();
        if queued > MOST_QUEUED {
            return Err(AddressError::Refused(format!(
                "{} MiB wait in its connections, more than a move carries",
                queued >> 20
            )));
        }
        let established = connections.iter().filter(|(_, connection)| !connection.is_opening);
        checkpoint::dump::sockets::connecting::end_calls_on(
            images,
            &established.map(|(ino, _)| *ino).collect(),
        );
        let (neighbours, unaccepted) = (self.neighbours.clone(), self.unaccepted.clone());
        images[0].supplement.own_address =
            Some(Box::new(OwnAddressImage { ip: self.network.ip(), connections, unaccepted, neighbours }));
        Ok(())
    }

    fn read(&mut self, pids: &[i32], images: &mut [ProcessImage]) -> Result<Vec<(u64, Connection)>> {
        let (ip, refused) = (self.network.ip(), |why| Err(AddressError::Refused(why)));
        let all = sock_diag::tcp_sockets(!(1 << state::TIME_WAIT)).during("listing its sockets")?;
        let (remote, local): (Vec<_>, Vec<_>) =
            all.iter().partition(|socket| own_address::leads_out(socket, ip));
        let called = BTreeSet::from_iter(
            remote.iter().filter(|socket| waits(socket)).map(|socket| socket.local().port()),
        );
        let at_called = || local.iter().filter(|socket| called.contains(&socket.local().port()));
        if let Some(own) = at_called().find(|socket| waits(socket)) {
            return refused(format!(
                "its own connection to {} waits to be accepted among those of others",
                own.local()
            ));
        }
        let listeners = Vec::from_iter(
            at_called().filter(|socket| socket.state == state::LISTEN).map(|socket| u64::from(socket.ino)),
        );
        let held = BTreeMap::from_iter(
            remote.iter().filter(|socket| socket.ino != 0).map(|socket| (u64::from(socket.ino), *socket)),
        );
        let is_wanted = |file: &OpenFile| {
            matches!(file.kind, FileKind::Socket { .. })
                && (held.contains_key(&file.stat.1) || listeners.contains(&file.stat.1))
        };
        let mut copies = copies(pids, images, is_wanted).during("taking its sockets")?;
        if held.keys().chain(&listeners).any(|ino| !copies.contains_key(ino)) {
            return refused(
                "one of its connections or listeners is in flight in a message, or with another process"
                    .into(),
            );
        }
        for (ino, socket) in &held {
            if let Some(why) = own_address::why_not(copies[ino].as_fd(), socket) {
                return refused(format!("its connection with {} {why}", socket.remote()));
            }
            // The peer may be waiting for an acknowledgement that the kernel has put off.
            Tcp(copies[ino].as_fd()).set(libc::TCP_QUICKACK, 1).during("acknowledging data")?;
        }

        self.listeners = listeners.iter().filter_map(|ino| copies.remove(ino)).collect();
        let listeners = self.widen().during("readying its listeners")?;
        let opening = BTreeSet::from_iter(
            remote.iter().filter(|socket| socket.state == state::SYN_RECV).map(|socket| ends(socket)),
        );
        if !opening.is_empty() {
            Injector::open(ip)
                .and_then(|peer| backlog::finish_handshakes(&opening, &peer))
                .during("finishing its handshakes")?;
        }
        self.neighbours = self.network.stop_sending()?;
        let defaults = Defaults::read();
        listeners
            .take(&opening, &defaults, &mut self.unaccepted)
            .during("reading connections that wait to be accepted")?;

        let is_left = || {
            sock_diag::tcp_sockets(1 << state::SYN_RECV)
                .map(|all| all.iter().any(|one| opening.contains(&ends(one))))
        };
        if !opening.is_empty() && is_left().during("listing its sockets")? {
            return refused("more connections wait to be accepted than a listener's queue holds".into());
        }

        let read = parallel::over(&Vec::from_iter(&held), |(ino, socket)| {
            Tcp(copies[ino].as_fd()).read(ends(socket), socket.shutdown & 1 != 0, &defaults)
        });
        let mut connections = Vec::new();
        for ((&ino, socket), connection) in held.iter().zip(read) {
            let connection = connection.during("reading a connection")?;
            // The mark of an urgent byte hides the data behind it. The kernel's count has the FIN until a read has met that.
            if connection.incoming.next().wrapping_sub(connection.incoming.first) < socket.incoming {
                return refused(format!("its connection with {} has urgent data", socket.remote()));
            }
            connections.push((ino, connection));
        }
        for file in images.iter_mut().flat_map(|image| &mut image.files.files) {
            if let (FileKind::Socket { .. }, Some(socket)) = (&file.kind, held.get(&file.stat.1)) {
                file.kind = FileKind::OwnConnection { family: socket.family.into() };
            }
        }
        Ok(connections)
    }

    fn widen(&self) -> io::Result<Listeners> {
        Listeners::widen(self.listeners.iter().map(OwnedFd::try_clone).collect::<io::Result<_>>()?)
    }

    /// Leaves the namespace closed for good. Passes the packets that have come meanwhile to the node that announces the address.
    pub fn hand_over(mut self) {
        self.listeners.clear();
        let tap = &mut self.tap;
        let successor =
            tap.await_successor(Instant::now() + SUCCESSOR_LIMIT).during("waiting for the next node");
        let released = self.network.release_node();
        let passed = successor.and_then(|successor| match successor {
            Some((node, held)) => {
                tap.pass_on(node, held, Instant::now() + STRAGGLERS).during("passing packets on")
            }
            None => Ok(()),
        });
        if let Err(error) = released.and(passed).and(self.network.end_connections()) {
            tracing::warn!(%error, ip = %self.network.ip(), "an address has not left cleanly");
        }
    }

    /// Opens the namespace again, as the processes stay. Their peers notice nothing.
    pub fn resume(mut self) {
        if let Err(error) = self.open_again() {
            tracing::error!(%error, ip = %self.network.ip(), "clients of a job may notice that its move has failed");
        }
        self.tap.close_later();
    }

    fn open_again(&mut self) -> Result<()> {
        let put_back = || self.widen()?.put(&self.unaccepted, &Injector::open(self.network.ip())?);
        let put_back = match self.unaccepted.is_empty() {
            true => Ok(()),
            false => {
                self.network.within(|| put_back().during("putting back connections that wait to be accepted"))
            }
        };
        self.network.open_quietly(&self.neighbours)?;
        self.tap.give_back().during("delivering packets").and(self.network.announce()).and(put_back)
    }
}

impl Network {
    /// Opens the namespace of processes that stay after all, if a [`Departure`] was killed. It stays closed while another machine
    /// answers for the address.
    pub fn recover(&self) -> Result<()> {
        if !self.is_open() && self.rival()?.is_some() {
            return Err(AddressError::Refused(format!("another machine answers for {}", self.ip())));
        }
        for pid in self.processes() {
            let numbers = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            let sockets = numbers.filter(|entry| {
                std::fs::read_link(entry.path())
                    .is_ok_and(|link| link.to_string_lossy().starts_with("socket:"))
            });
            for copy in sockets
                .filter_map(|entry| linux::fd::copy_of(pid, entry.file_name().to_str()?.parse().ok()?).ok())
            {
                if socket::number(copy.as_fd(), libc::IPPROTO_TCP, libc::TCP_REPAIR) == Ok(1) {
                    Tcp(copy.as_fd()).end_repair().during("ending the repair of a socket")?;
                }
            }
        }
        self.open()
    }
}

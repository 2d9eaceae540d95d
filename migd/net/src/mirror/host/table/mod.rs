//! The mirrors of a sandbox, and the order in which the pump attends to them.

mod pairing;

use super::bells::Bells;
use super::datagrams::{self, Catchers};
use super::expected::{Completed, Expected, Ports};
use super::mirror::Mirror;
use super::network::Network;
use super::paths::Paths;
use super::{Accepted, Found, Home};
use crate::mirror::direct::{self, Underlay};
use crate::mirror::gathering::Answers;
use crate::mirror::packets::{Description, Ends, Id, PART, Stage, ToHome, ToHost};
use crate::mirror::pump::{Carrier, Due, EDGES, Poller, Side, TURN};
use checkpoint::image::sockets::SocketOption;
use nix::errno::Errno;
use nix::poll::PollTimeout;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The most datagrams that one catcher passes on in a turn.
const DATAGRAMS_IN_A_TURN: usize = 64;

/// Where the guests run.
pub struct Place {
    pub home: Arc<dyn Home>,
    pub underlay: Underlay,
    /// A process in the sandbox.
    pub pid: i32,
    /// The job has an address of its own, so only its Unix sockets concern home.
    pub has_address: bool,
}

pub struct Table {
    poller: Arc<Poller>,
    pub place: Option<Place>,
    network: Option<Arc<Network>>,
    mirrors: HashMap<Id, Mirror>,
    by_inode: HashMap<u64, Id>,
    /// Has the guests' own sockets, and loses each with its last descriptor (epoll(7)). It reports those that are dead, which
    /// sock_diag(7) does not list.
    open: Option<Epoll>,
    /// Mirrors that may have bytes. Each is here once at most.
    ready: VecDeque<Id>,
    looks: BTreeSet<(Instant, Id)>,
    pub expected: Expected,
    answers: Answers,
    paths: Paths,
    pub bells: Bells,
    pub catchers: Catchers,
    /// The threads that wait for home's accept(2), by their tickets.
    pub accepting: HashMap<u64, mpsc::Sender<Result<Accepted, Errno>>>,
    last_ticket: u64,
    is_frozen: bool,
    room: Vec<u8>,
    pub outbox: Vec<ToHome>,
}

impl Table {
    pub fn new(poller: Arc<Poller>) -> Table {
        Table {
            poller,
            place: None,
            network: None,
            mirrors: HashMap::new(),
            by_inode: HashMap::new(),
            open: None,
            ready: VecDeque::new(),
            looks: BTreeSet::new(),
            answers: Answers::default(),
            expected: Expected::default(),
            paths: Paths::default(),
            bells: Bells::default(),
            catchers: Catchers::default(),
            accepting: HashMap::new(),
            last_ticket: 0,
            is_frozen: false,
            room: Vec::new(),
            outbox: Vec::new(),
        }
    }

    pub fn clear(&mut self) {
        let (place, network) = (self.place.take(), self.network.take());
        place.as_ref().inspect(|place| _ = place.home.suspend_write_behind(false));
        let paths = std::mem::take(&mut self.paths).cleared();
        *self = Table {
            place,
            network,
            paths,
            last_ticket: self.last_ticket,
            ..Table::new(Arc::clone(&self.poller))
        };
    }

    /// The sandbox's network. Only a job with sockets pays for making it ready.
    pub fn network(&mut self) -> Result<Arc<Network>, Errno> {
        if let Some(network) = &self.network {
            return Ok(Arc::clone(network));
        }
        let place = self.place.as_ref().ok_or(Errno::ENETDOWN)?;
        let opened = Network::open(place.pid, !place.has_address);
        let opened =
            opened.map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::ENETDOWN)))?;
        Ok(Arc::clone(self.network.insert(Arc::new(opened))))
    }

    fn expects(&self) -> bool {
        self.place.is_some() && self.expected.has_work()
    }

    pub fn is_empty(&self) -> bool {
        self.mirrors.is_empty() && self.catchers.is_empty()
    }

    /// The addresses that the shepherd's own sockets have.
    pub fn peers(&self) -> impl Iterator<Item = SocketAddr> {
        self.mirrors.values().filter_map(|mirror| Some(mirror.ends?.peer)).chain(self.catchers.addresses())
    }

    pub fn catch(&mut self, at: SocketAddr) -> Result<(), Errno> {
        let network = self.network()?;
        // getaddrinfo(3) connects to port 0 to learn the source address.
        let is_vacant = at.port() == 0 || at.ip().is_loopback() && !self.catchers.served.contains(&at);
        if is_vacant || self.place.as_ref().is_some_and(|place| place.has_address) {
            Ok(())
        } else {
            self.catchers.add(at, &network, &self.poller, &mut self.outbox)
        }
    }

    pub fn find(&self, inode: u64) -> Option<Found> {
        let id = *self.by_inode.get(&inode)?;
        let mirror = self.mirrors.get(&id)?;
        Some(Found { id, is_unix: mirror.ends.is_none(), has_other_names: mirror.has_other_names })
    }

    /// Has a guest's socket with these options begin to connect, as the mirror of a real one.
    pub fn add(
        &mut self,
        id: Id,
        socket: BorrowedFd<'_>,
        ends: Option<Ends>,
        options: &[SocketOption],
    ) -> Result<(), Errno> {
        let mut mirror = Mirror::connect(&*self.network()?, socket, ends, Stage::Connecting)?;
        options.iter().for_each(|option| mirror.note_option(option));
        self.insert(id, socket, mirror)
    }

    fn insert(&mut self, id: Id, socket: BorrowedFd<'_>, mirror: Mirror) -> Result<(), Errno> {
        let open = match &mut self.open {
            Some(open) => open,
            none => none.insert(Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?),
        };
        let mut event = EpollEvent::new(EpollFlags::empty(), id);
        // A socket that is connected for a second time may be there already.
        open.add(socket, event).or_else(|_| open.modify(socket, &mut event))?;
        if let Some(far_end) = mirror.far_end() {
            self.poller.watch(far_end, id, EDGES).map_err(|_| Errno::ENOMEM)?;
        }
        self.room.resize(PART, 0);
        self.by_inode.insert(mirror.inode, id);
        self.mirrors.insert(id, mirror);
        self.plan_look(id);
        Ok(())
    }

    /// Makes the sockets for those of these handles that home has described.
    pub fn make_described(&mut self, ids: &[Id], ports: &Ports) -> Result<Vec<(Id, Arc<OwnedFd>)>, Errno> {
        if self.expected.described.is_empty() {
            self.expected = Expected::default();
            return Ok(Vec::new());
        }
        self.network()?.within(|| self.expected.sockets(ids, ports))
    }

    /// Connects those that the pump has not.
    pub fn arrive(&mut self) -> Result<(), Errno> {
        let expected = std::mem::take(&mut self.expected);
        expected.failure.map_or(Ok(()), Err)?;
        if expected.described.is_empty() {
            return Ok(());
        }
        let completed = expected.complete_all(&*self.network()?);
        self.insert_all(completed)
    }

    fn insert_all(&mut self, completed: Vec<Completed>) -> Result<(), Errno> {
        completed.into_iter().try_for_each(|(id, socket, mirror)| self.insert(id, socket.as_fd(), mirror?))
    }

    pub fn set_option(&mut self, id: Id, option: SocketOption) {
        self.mirrors.get_mut(&id).into_iter().for_each(|mirror| mirror.note_option(&option));
        self.outbox.push(ToHome::SetOption(id, option));
    }

    pub fn await_accept(&mut self, waiter: mpsc::Sender<Result<Accepted, Errno>>) -> u64 {
        self.last_ticket += 1;
        self.accepting.insert(self.last_ticket, waiter);
        self.last_ticket
    }

    fn make_accepted(&mut self, id: Id, description: &Description) -> Result<OwnedFd, Errno> {
        let network = self.network()?;
        let socket = network.socket(description.family(), libc::SOCK_STREAM)?;
        let mirror = Mirror::connect(&network, socket.as_fd(), description.ends, description.stage)?
            .liken(socket.as_fd(), description)?;
        self.insert(id, socket.as_fd(), mirror).map(|()| socket)
    }

    pub fn receive(&mut self, packet: ToHost) {
        let id = match packet {
            ToHost::Expect(ends) => return self.expected.add(ends),
            ToHost::Describe(id, description) => {
                return drop(self.expected.described.insert(id, description));
            }
            // The network may lose any datagram.
            ToHost::Datagram { datagram, hops, class } => {
                let _ =
                    self.network().and_then(|network| datagrams::deliver(&datagram, hops, class, &network));
                return;
            }
            ToHost::Unreachable { local, peer, errno } => {
                let _ = self.network().and_then(|network| datagrams::refuse(local, peer, errno, &network));
                return;
            }
            ToHost::Served(at) => {
                self.catchers.served.insert(at);
                // Guests that have yet to come get their catchers then.
                let _ = self.catch(at);
                return;
            }
            ToHost::Ring(listener) => {
                // The queues of frozen guests must not change.
                let network = self.network().ok().filter(|_| !self.is_frozen);
                return self.bells.ring(listener, network.as_deref(), &self.poller);
            }
            ToHost::Accepted { ticket, result } => {
                let accepted = result.map_err(Errno::from_raw).and_then(|(id, description, peer)| {
                    let made = self.make_accepted(id, &description).map(|socket| (socket, peer));
                    made.inspect_err(|_| self.outbox.push(ToHome::Close { id, resets: true }))
                });
                // If the caller was killed, the pump finds the socket closed.
                return drop(self.accepting.remove(&ticket).map(|waiter| waiter.send(accepted)));
            }
            ToHost::Paired(id, origins) => return self.pair(id, origins),
            ToHost::Note(id, note) => {
                return self.on_path(id, |mirror, around| mirror.hear(Some(note), around));
            }
            ToHost::Unpaired(id) => return self.on_path(id, |mirror, around| mirror.hear(None, around)),
            ToHost::Connected(id, _)
            | ToHost::Data(id, _)
            | ToHost::End(id)
            | ToHost::Reset(id)
            | ToHost::Written(id, _) => id,
        };
        let (Some(mirror), Some(network)) = (self.mirrors.get_mut(&id), &self.network) else { return };
        match packet {
            ToHost::Connected(_, errno) => mirror.connected(errno, network),
            ToHost::Data(_, bytes) => {
                self.answers.expect(id, bytes.len());
                mirror.push(bytes);
            }
            ToHost::End(_) => mirror.peer_sends_no_more(),
            ToHost::Reset(_) => mirror.peer_takes_no_more(),
            ToHost::Written(_, total) => mirror.confirm(total),
            _ => {}
        }
        mirror.write(id, &mut self.outbox);
        if mirror.is_far_ahead() {
            mirror.look_at(id, network, &mut self.outbox);
        }
        self.list(id);
        self.plan_look(id);
    }

    /// Puts a mirror on the list of work if it may have bytes for home.
    fn list(&mut self, id: Id) {
        if let Some(mirror) =
            self.mirrors.get_mut(&id).filter(|mirror| mirror.may_read() && !mirror.is_listed)
        {
            mirror.is_listed = true;
            self.ready.push_back(id);
        }
    }

    /// Plans a look at a mirror that has news, if it needs one and none comes soon enough.
    fn plan_look(&mut self, id: Id) {
        self.plan_look_after(id, |_| Duration::ZERO);
    }

    /// `longer` makes the next pause of the last one.
    fn plan_look_after(&mut self, id: Id, longer: fn(Duration) -> Duration) {
        let Some(mirror) = self.mirrors.get_mut(&id) else { return };
        let Some([first, longest]) = mirror.pauses() else { return };
        let pause = longer(mirror.pause).clamp(first, longest);
        let due = Instant::now() + pause;
        if mirror.look.is_none_or(|planned| due < planned) {
            mirror.look.replace(due).map(|planned| self.looks.remove(&(planned, id)));
            mirror.pause = pause;
            self.looks.insert((due, id));
        }
    }

    /// Reads the mirrors that are ready, until it has `most` bytes.
    fn read(&mut self, most: usize) {
        let (mut bytes, mut ended) = (0, Vec::new());
        while bytes < most
            && let Some(id) = self.ready.pop_front()
        {
            let Some(mirror) = self.mirrors.get_mut(&id) else { continue };
            mirror.is_listed = false;
            bytes += mirror.read(id, &mut self.room, &mut self.outbox);
            self.answers.note(id);
            ended.extend(mirror.may_be_closed().then_some(id));
            self.list(id);
        }
        self.look_at(ended);
    }

    /// Tells home what the guests have read of these mirrors, and which of them they have closed.
    fn look_at(&mut self, ids: Vec<Id>) {
        let Some(network) = self.network.clone() else { return };
        let mut unlisted = Vec::new();
        for &id in &ids {
            let Some(mirror) = self.mirrors.get_mut(&id) else { continue };
            mirror.write(id, &mut self.outbox);
            if mirror.is_reset() {
                // A guest that still has the socket has a dead one of its own from here on.
                self.close(id);
            } else if !mirror.look_at(id, &network, &mut self.outbox) && mirror.may_be_closed() {
                unlisted.push(id);
            }
        }
        self.closed_among(unlisted).into_iter().for_each(|id| self.close(id));
        ids.into_iter().for_each(|id| self.plan_look_after(id, |pause| pause * 2));
    }

    /// Those of the mirrors that no guest has. sock_diag(7) has not listed them just before.
    fn closed_among(&self, mut ids: Vec<Id>) -> Vec<Id> {
        if let Some(open) = self.open.as_ref().filter(|_| !ids.is_empty()) {
            let mut events = Vec::new();
            let count = loop {
                events.resize(4 * events.len() + 16, EpollEvent::empty());
                match open.wait(&mut events, PollTimeout::ZERO) {
                    Ok(count) if count < events.len() => break count,
                    Ok(_) => {}
                    Err(_) => return Vec::new(),
                }
            };
            let dead: HashSet<Id> = events[..count].iter().map(EpollEvent::data).collect();
            ids.retain(|id| !dead.contains(id));
        }
        ids
    }

    fn close(&mut self, id: Id) {
        if let Some(mirror) = self.mirrors.remove(&id) {
            self.by_inode.remove(&mirror.inode);
            if mirror.is_paired() {
                self.plan_path(id, None);
            }
            mirror.close(id, &mut self.outbox);
        }
    }

    /// Ends the mirror that a socket is, if it is one.
    pub fn close_inode(&mut self, inode: u64) {
        self.by_inode.get(&inode).copied().into_iter().for_each(|id| self.close(id));
    }

    pub fn catch_up(&mut self) {
        if !self.is_frozen {
            self.read(usize::MAX);
        }
    }

    /// Closes those of these mirrors that no guest has, after home has got all of their bytes.
    fn close_closed(&mut self, mut ids: Vec<Id>) {
        let Some(network) = self.network.clone() else { return };
        ids.retain(|&id| {
            self.mirrors.get_mut(&id).is_some_and(|mirror| !mirror.look_at(id, &network, &mut self.outbox))
        });
        for id in self.closed_among(ids) {
            let Some(mirror) = self.mirrors.get_mut(&id).filter(|mirror| !mirror.is_bypassing()) else {
                continue;
            };
            if mirror.flush(id, None, &mut self.room, &mut self.outbox).is_err() {
                // The peer must not take a part of the stream for all of it.
                self.outbox.push(ToHome::Close { id, resets: true });
            }
            self.close(id);
        }
    }

    pub fn close_all_closed(&mut self) {
        if !self.is_frozen {
            self.read(usize::MAX);
            self.catchers.read_all(&mut self.outbox);
            let unsettled = self.mirrors.iter().filter(|(_, mirror)| mirror.may_hold_last_bytes());
            self.close_closed(unsettled.map(|(&id, _)| id).collect());
        }
    }

    pub fn freeze(
        &mut self,
        mut copy: impl FnMut(u64) -> Option<Result<OwnedFd, Errno>>,
    ) -> Result<(), Errno> {
        self.is_frozen = true;
        self.catchers.read_all(&mut self.outbox);
        let mut others = Vec::new();
        for (&id, mirror) in &mut self.mirrors {
            let Some(socket) = copy(mirror.inode).transpose()? else {
                others.push(id);
                continue;
            };
            mirror.flush(id, Some(socket.as_fd()), &mut self.room, &mut self.outbox)?;
            mirror.report(id, socket.as_fd(), &mut self.outbox)?;
        }
        self.close_closed(others);
        self.outbox.extend((!self.mirrors.is_empty()).then_some(ToHome::Frozen));
        Ok(())
    }

    pub fn thaw(&mut self) {
        self.paths.are_suspended = false;
        if std::mem::take(&mut self.is_frozen) {
            Vec::from_iter(self.mirrors.keys().copied()).into_iter().for_each(|id| self.plan_look(id));
        }
    }
}

impl Side for Table {
    type Packet = ToHome;

    fn note(&mut self, key: u64, events: EpollFlags) {
        if self.bells.note(key) {
            return;
        }
        if key >= datagrams::FIRST_KEY {
            self.catchers.read(key, DATAGRAMS_IN_A_TURN, &mut self.outbox);
        } else if key >= direct::FIRST_KEY {
            for (id, must_part) in self.paths.tunnel().map(|tunnel| tunnel.receive(key)).unwrap_or_default() {
                if must_part { self.on_path(id, Mirror::part) } else { self.on_path(id, |_, _| {}) }
            }
        } else if let Some(mirror) = self.mirrors.get_mut(&key) {
            mirror.note(events);
            mirror.write(key, &mut self.outbox);
            self.list(key);
            self.plan_look(key);
        }
    }

    fn work(&mut self) {
        if self.is_frozen {
            return;
        }
        if self.expects() {
            let network = self.network().ok();
            self.expected.make_some(network.as_deref());
            let completed = network.map(|network| self.expected.complete_some(&network)).unwrap_or_default();
            self.expected.failure = self.expected.failure.or(self.insert_all(completed).err());
        }
        self.read(TURN);
        let (now, mut due) = (Instant::now(), Vec::new());
        for (_, id) in self.looks.extract_if(..=(now, Id::MAX), |_| true) {
            due.extend(self.mirrors.get_mut(&id).and_then(|mirror| mirror.look.take()).map(|_| id));
        }
        self.look_at(due);
        self.paths.due(now).into_iter().for_each(|id| self.on_path(id, |_, _| {}));
        self.outbox.extend(self.bells.take_unheard().map(ToHome::Unheard));
    }

    fn next_turn(&self) -> Option<Due> {
        let look = self.looks.first().map(|(at, _)| *at);
        let next = [look, self.bells.next_turn(), self.paths.next_turn()].into_iter().flatten().min();
        if self.ready.is_empty() && !self.expects() { next.map(Due::At) } else { Some(Due::Now) }
            .filter(|_| !self.is_frozen)
    }

    fn outbox(&mut self) -> Option<(Vec<ToHome>, Arc<dyn Carrier>)> {
        let packets = Some(std::mem::take(&mut self.outbox)).filter(|packets| !packets.is_empty())?;
        Some((packets, self.place.as_ref()?.home.clone() as Arc<dyn Carrier>))
    }

    fn answers(&mut self) -> &mut Answers {
        &mut self.answers
    }

    fn packets(&self) -> usize {
        self.outbox.len()
    }
}

//! Home's pump: the real sockets of a job that is away, and the listeners that stand in for its own.

mod connection;
mod datagrams;
mod doors;
mod looking;
mod overrides;
mod pairs;
mod peeking;

use super::gathering::Answers;
use super::options::Defaults;
use super::packets::{Datagram, Description, Ends, Id, Listener, ToHome, ToHost};
use super::pump::{self, Carrier, Due, EDGES, Poller, Pump, Side, TURN};
use checkpoint::image::codec;
use checkpoint::image::sockets::SocketOption;
use checkpoint::inspect::parallel;
use checkpoint::inspect::sockets::staying::Staying;
use connection::{Connection, Read};
use doors::Doors;
use homefs::{HandleKind, HomeView};
use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use nix::sys::stat::fstat;
use pairs::Pairs;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use looking::{Looking, can_be_mirrored};

/// Time after which a way home that did not happen is asked for again.
const RETREAT_AGAIN: Duration = Duration::from_secs(5);

/// A host of the job, and what the pump needs of the home shepherd.
pub trait Host: Carrier {
    /// Tells this link from all others of the job.
    fn number(&self) -> u64;
    fn view(&self) -> &HomeView;
    /// Asks for the way home.
    fn retreat(&self, reason: &str);
}

/// The sockets at home that have mirrors.
#[derive(Clone)]
pub struct RealSockets(Arc<Pump<Sockets>>);

impl Default for RealSockets {
    fn default() -> RealSockets {
        RealSockets(Pump::new(|poller| Sockets {
            doors: Doors::new(Arc::clone(&poller)),
            pairs: Pairs::new(Arc::clone(&poller)),
            poller,
            connections: HashMap::new(),
            ready: VecDeque::new(),
            early: Vec::new(),
            unattached: Vec::new(),
            stuck: HashMap::new(),
            answers: Answers::default(),
            defaults: Arc::default(),
            host: None,
            next_host: None,
            outbox: Vec::new(),
        }))
    }
}

impl RealSockets {
    /// Takes the socket of a handle, which stays open until the guests have closed its mirror.
    pub fn add(&self, view: &HomeView, id: Id) -> io::Result<Description> {
        self.0.change(|all| all.add(view, id))
    }

    /// Begins to look at the connections of processes that have just been frozen, beside the reading of their states.
    pub fn look_ahead(&self, connections: Vec<Staying>) -> io::Result<Looking> {
        Looking::begin(connections, self.0.look(|all| Arc::clone(&all.defaults)))
    }

    /// Takes the sockets of frozen processes, each with its inode number, and tells the target of their move which mirrors to make.
    /// From host to host, the source's pump has that done. `ESTALE`: a socket [cannot be mirrored](can_be_mirrored) any more.
    pub fn hand_over(
        &self,
        view: &HomeView,
        sockets: &[(Id, u64)],
        ahead: Option<Looking>,
    ) -> Result<(), Errno> {
        let (seen, defaults) =
            (ahead.map(Looking::end).unwrap_or_default(), self.0.look(|all| Arc::clone(&all.defaults)));
        let found = parallel::over(sockets, |(id, inode)| {
            let socket = view.handle_file(id).ok_or(Errno::EMFILE)?;
            let describe = || looking::describe_again(socket.as_fd(), fstat(&socket)?, &defaults);
            let description = seen.get(&inode).cloned().map_or_else(describe, Ok)?;
            Ok::<_, Errno>(Connection::new(socket, description))
        });
        let (packets, target) = self.0.change(|all| {
            for (&(id, _), connection) in sockets.iter().zip(found) {
                all.connections.insert(id, connection?);
                all.early.push(id);
                view.keep_open(id);
            }
            Ok::<_, Errno>((all.descriptions(), all.next_host.clone().ok_or(Errno::ENOLINK)?))
        })?;
        pump::send_all(&*target, &packets);
        Ok(())
    }

    /// Names the job of processes that leave home, whose connections with its other guests may take a [direct path](super::direct).
    pub fn set_job(&self, job: Option<u64>) {
        self.0.change(|all| all.pairs.job = job);
    }

    /// Names the target of a move.
    pub fn expect(&self, target: Arc<dyn Host>) {
        self.0.change(|all| all.next_host = Some(target));
    }

    /// Tells that target which connections it is likely to get: those that have mirrors, and these.
    pub fn foretell(&self, others: impl Iterator<Item = Ends>) {
        let (mut all, target) = self.0.look(|all| {
            (Vec::from_iter(all.connections.values().filter_map(Connection::ends)), all.next_host.clone())
        });
        all.extend(others);
        target.inspect(|target| {
            pump::send_all(&**target, &Vec::from_iter(all.into_iter().map(ToHost::Expect)))
        });
    }

    /// The guests run on the target. It gets all that they have not read on their last host.
    pub fn begin(&self, number: u64) {
        // The link's thread may have acted for a user last, and may start the pump's.
        linux::rights::assume_own();
        self.0.change(|all| {
            let Some(host) = all.next_host.take_if(|next| next.number() == number) else { return };
            if all.host.replace(host).is_some() {
                all.unattached = all.connections.keys().copied().collect();
            }
            all.outbox = Vec::new();
            all.pairs.clear();
            all.choose_leases();
            let left = [std::mem::take(&mut all.early), std::mem::take(&mut all.unattached)];
            left.into_iter().flatten().for_each(|id| all.attach(id));
        });
    }

    /// Sets the sockets that hold the job's addresses. `are_open`: their clients ring on the host, and their datagrams go there. All that
    /// was passed on before is sent when this returns.
    pub fn set_doors(&self, sockets: Vec<Arc<OwnedFd>>, are_open: bool) {
        self.0.change(|all| all.doors.set(sockets, are_open));
        self.0.send(true);
    }

    /// Takes a frame from the link with this number.
    pub fn receive(&self, number: u64, frame: &[u8]) -> io::Result<()> {
        let packets: Vec<ToHome> = codec::decode(frame).map_err(io::Error::other)?;
        linux::rights::assume_own();
        self.0.change(|all| {
            if let Some(host) = all.host.clone().filter(|host| host.number() == number) {
                packets.into_iter().for_each(|packet| all.receive(&*host, packet));
            }
        });
        Ok(())
    }

    /// Has the kernel take all that the guests have written. An error: a peer does not read, and the kernel grants no larger buffer.
    pub fn write_all(&self) -> Result<(), Errno> {
        self.0.change(|all| {
            let Some(host) = all.host.clone() else { return Ok(()) };
            all.connections.values_mut().try_for_each(|connection| connection.write_all(host.view()))
        })
    }

    /// Gives all sockets back to their programs, which run at home again or have ended.
    pub fn release(&self) {
        self.0.change(|all| {
            all.doors.set(Vec::new(), false);
            let host = all.host.take();
            for (id, mut connection) in all.connections.drain() {
                all.poller.forget(connection.as_fd());
                if all.pairs.remove(id) {
                    connection.abort();
                }
                connection.release(host.as_ref().map(|host| host.view()));
            }
            host.inspect(|host| host.view().withhold_leases(false));
            (all.next_host, all.outbox, all.ready, all.stuck, all.early, all.unattached) = Default::default();
        });
    }
}

struct Sockets {
    poller: Arc<Poller>,
    connections: HashMap<Id, Connection>,
    /// Connections that may have something to tell. Each is here once at most.
    ready: VecDeque<Id>,
    /// The connections of a move from home that the pump is to watch while the target rebuilds the processes.
    early: Vec<Id>,
    /// The connections that the pump has yet to watch for the next host.
    unattached: Vec<Id>,
    /// The keys of sockets that need the job at home, each with the time at which the pump asks for that again.
    stuck: HashMap<Id, Instant>,
    doors: Doors,
    pairs: Pairs,
    answers: Answers,
    defaults: Arc<Defaults>,
    /// The host on which the guests run.
    host: Option<Arc<dyn Host>>,
    /// The target of the move that is under way.
    next_host: Option<Arc<dyn Host>>,
    outbox: Vec<ToHost>,
}

impl Sockets {
    fn add(&mut self, view: &HomeView, id: Id) -> io::Result<Description> {
        if let Some(known) = self.connections.get(&id) {
            return Ok(known.describe());
        }
        let socket = view.handle_file(id).ok_or(Errno::EMFILE)?;
        let description = looking::describe(socket.as_fd(), fstat(&socket)?, &self.defaults)?;
        view.keep_open(id);
        Ok(self.connections.entry(id).or_insert(Connection::new(socket, description)).describe())
    }

    fn descriptions(&self) -> Vec<ToHost> {
        let open = self.connections.iter().filter(|(_, connection)| !connection.is_closed());
        open.map(|(&id, connection)| ToHost::Describe(id, connection.describe())).collect()
    }

    fn attach(&mut self, id: Id) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.attach();
        if let Err(error) = self.poller.watch(connection.as_fd(), id, EDGES) {
            self.host
                .as_ref()
                .inspect(|host| host.retreat(&format!("a socket that home cannot watch ({error})")));
        }
    }

    /// Watches some connections of a move from home. Their events wait in the list of work. One that fails has another turn with the host.
    fn attach_some(&mut self) {
        const IN_A_TURN: usize = 64;
        for id in self.early.split_off(self.early.len().saturating_sub(IN_A_TURN)) {
            let watch = |connection: &Connection| self.poller.watch(connection.as_fd(), id, EDGES).is_ok();
            self.unattached.extend((!self.connections.get(&id).is_some_and(watch)).then_some(id));
        }
    }

    fn receive(&mut self, host: &dyn Host, packet: ToHome) {
        let id = match packet {
            ToHome::Attach(id) => {
                self.connections.get_mut(&id).into_iter().for_each(Connection::await_result);
                return self.attach(id);
            }
            ToHome::Frozen => {
                // This thread passes the image on next, and never waits for a link.
                let packets = self.descriptions();
                self.next_host.as_ref().inspect(|target| pump::send_all(&***target, &packets));
                return;
            }
            ToHome::Accept { ticket, listener, options } => {
                let result = self.accept(host.view(), &listener, &options).map_err(|errno| errno as i32);
                self.outbox.push(ToHost::Accepted { ticket, result });
                return self.doors.listen_again(&listener);
            }
            ToHome::Datagram(Datagram { from, to, bytes }) => {
                return self.doors.send(from, to, &bytes, &mut self.outbox);
            }
            ToHome::Unheard(listener) => return self.doors.listen_again(&listener),
            ToHome::UsesLocks => return self.pairs.job = None,
            ToHome::Unpair { id, has_failed } => {
                self.pairs.end(id, has_failed);
                return self.choose_leases();
            }
            ToHome::Note(id, ref note) if self.pairs.send(id, note).is_ok() => return,
            ToHome::Note(id, _) => {
                self.connections.get_mut(&id).into_iter().for_each(Connection::abort);
                return;
            }
            ToHome::Data(id, ref part) => {
                self.count_message(id);
                self.answers.expect(id, part.bytes.len());
                id
            }
            ToHome::End(id)
            | ToHome::Read(id, _)
            | ToHome::SetOption(id, _)
            | ToHome::TookError(id)
            | ToHome::ReadsNoMore(id)
            | ToHome::Close { id, .. } => id,
        };
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if connection.receive(packet) {
            self.ready.push_back(id);
        }
        self.write(host.view(), id);
    }

    fn accept(
        &mut self,
        view: &HomeView,
        at: &Listener,
        options: &[SocketOption],
    ) -> Result<(Id, Description, Vec<u8>), Errno> {
        let (socket, peer) = self.doors.accept(at)?;
        for option in options.iter().filter(|option| super::options::may_be_set(option)) {
            // A connection that was reset refuses some.
            let _ = super::options::set(socket.as_fd(), option);
        }
        let id = view.add_handle(socket, HandleKind::Stream).map_err(|_| Errno::ENFILE)?;
        let Ok(description) = self.add(view, id) else {
            view.keep_open(id);
            view.let_close(id);
            return Err(Errno::ECONNABORTED);
        };
        self.attach(id);
        Ok((id, description, peer))
    }

    fn count_message(&mut self, id: Id) {
        let ends = self.connections.get(&id).and_then(Connection::ends);
        self.pairs.count(id, ends).into_iter().for_each(|other| self.pair(id, other));
    }

    fn pair(&mut self, id: Id, other: OwnedFd) {
        self.outbox.extend(self.pairs.begin(id, other, || self.connections.get(&id)?.origins()));
        self.choose_leases();
    }

    /// A message on a direct path would overtake the recall of a lease.
    fn choose_leases(&self) {
        self.host.as_ref().inspect(|host| host.view().withhold_leases(self.pairs.is_any_paired()));
    }

    /// Asks for the way home, for the sake of the connection or door that has a key.
    fn retreat(&mut self, key: u64, reason: &str) {
        self.stuck.entry(key).or_insert_with(|| {
            self.host.as_ref().inspect(|host| host.retreat(reason));
            Instant::now() + RETREAT_AGAIN
        });
    }

    /// Writes what a connection has room for, and ends it if that was all.
    fn write(&mut self, view: &HomeView, id: Id) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.write(id, view, &mut self.outbox);
        if connection.is_over()
            && let Some(connection) = self.connections.remove(&id)
        {
            self.poller.forget(connection.as_fd());
            connection.close();
            view.let_close(id);
            self.pairs.remove(id);
            self.choose_leases();
        }
    }
}

impl Side for Sockets {
    type Packet = ToHost;

    fn note(&mut self, key: u64, events: EpollFlags) {
        if key >= doors::FIRST_KEY {
            self.doors.pass_on(key, &mut self.outbox).unwrap_or_else(|what| self.retreat(key, what));
        } else if let Some(id) = key.checked_sub(pairs::FIRST_KEY) {
            self.pairs.receive(id, &mut self.outbox).into_iter().for_each(|other| self.pair(id, other));
        } else if self.connections.get_mut(&key).is_some_and(|connection| connection.note(events)) {
            self.ready.push_back(key);
        }
    }

    fn work(&mut self) {
        let Some(host) = self.host.clone() else { return self.attach_some() };
        for (id, _) in Vec::from_iter(self.stuck.extract_if(|_, due| *due <= Instant::now())) {
            self.note(id, EpollFlags::empty());
        }
        let mut bytes = 0;
        while bytes < TURN
            && let Some(id) = self.ready.pop_front()
        {
            self.write(host.view(), id);
            let Some(connection) = self.connections.get_mut(&id) else { continue };
            match connection.read(id, &mut self.outbox) {
                Read::All(0) => {}
                Read::All(count) => {
                    bytes += count;
                    self.answers.note(id);
                    self.count_message(id);
                }
                Read::Some(count) => {
                    bytes += count;
                    self.ready.push_back(id);
                }
                Read::OnlyAtHome(what) => self.retreat(id, what),
            }
        }
    }

    fn next_turn(&self) -> Option<Due> {
        let has_work = !self.early.is_empty() || self.host.is_some() && !self.ready.is_empty();
        if has_work { Some(Due::Now) } else { self.stuck.values().min().copied().map(Due::At) }
    }

    fn outbox(&mut self) -> Option<(Vec<ToHost>, Arc<dyn Carrier>)> {
        let packets = Some(std::mem::take(&mut self.outbox)).filter(|packets| !packets.is_empty())?;
        Some((packets, self.host.clone()? as Arc<dyn Carrier>))
    }

    fn answers(&mut self) -> &mut Answers {
        &mut self.answers
    }

    fn packets(&self) -> usize {
        self.outbox.len()
    }
}

//! A host as the home shepherd sees it: its link, and what arrives on it.

use super::socket_link::SocketLink;
use super::{Event, SILENCE_LIMIT};
use crate::error::MoveError;
use crate::inbox;
use crate::transfer::commit::fencing;
use checkpoint::image::codec;
use cluster_key::ClusterKey;
use cluster_key::preamble::{Preamble, PreambleKind};
use homefs::server::Work;
use homefs::{HomeView, Wire};
use linux::namespaces::in_first_network;
use parking_lot::Mutex;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use wire::control::TargetNode;
use wire::folders::Verdict;
use wire::link::{Channel, Credits, DIAL_EVERY, ImageQueue, InlineWork, Link, LinkSink};
use wire::page_streams::{self, Sender, TlsStream};
use wire::parcel::Parcel;
use wire::sandbox::{ProcessIds, SandboxEvent};
use wire::session::{FrozenFiles, Reply, Step, StepKind, ToHome, ToHost, Welcome};

const CONNECT_LIMIT: Duration = Duration::from_secs(3);

/// A connected host shepherd; a clone stands for the same connection.
#[derive(Clone)]
pub struct HostLink {
    pub name: String,
    /// Number of the connection, in events.
    pub number: u64,
    /// Number of the connection in the home view.
    pub view_connection: u64,
    pub link: Link,
    pub queue: Arc<ImageQueue>,
    pub credits: Arc<Credits>,
    relay: Arc<Relay>,
    expected: Arc<Expected>,
    dial: Arc<Dial>,
    /// Counts what home does for the guests there.
    pub traffic: Arc<Traffic>,
    stops_asked: Arc<AtomicU64>,
    /// The first process of the last welcome.
    welcomed: Arc<Mutex<Option<ProcessIds>>>,
    folders: Arc<OnceLock<Verdict>>,
    /// The link as the pump of mirrored sockets uses it. `None`: the host is gone.
    pub sockets: Option<Arc<SocketLink>>,
}

/// Requests of guests to their home, counted where they pass.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Calls that home makes for the guests.
    pub calls: AtomicU64,
    /// Bytes in both directions.
    pub bytes: AtomicU64,
    /// For calls and for bytes: the count that has been dealt out, and a guest's part of it.
    dealt: Mutex<[(u64, u64); 2]>,
}

impl Traffic {
    /// The calls and bytes of one among so many guests. The counts do not say who has asked, so each gets an equal part of what is
    /// new. A part of the whole would leap whenever a guest ends.
    pub fn of_one(&self, guests: usize) -> [u64; 2] {
        let guests = guests.max(1) as u64;
        let mut dealt = self.dealt.lock();
        for ((all, each), count) in dealt.iter_mut().zip([&self.calls, &self.bytes]) {
            let more = count.load(Ordering::Relaxed).saturating_sub(*all) / guests;
            (*all, *each) = (*all + more * guests, *each + more);
        }
        dealt.map(|(_, each)| each)
    }
}

/// How the host's daemon is reached.
struct Dial {
    address: SocketAddr,
    token: [u8; 16],
    config: Arc<rustls::ClientConfig>,
}

impl Dial {
    fn dial(&self, kind: PreambleKind, limit: Duration) -> io::Result<TcpStream> {
        let mut stream = in_first_network(|| TcpStream::connect_timeout(&self.address, limit))?;
        stream.write_all(&Preamble { kind, token: self.token }.to_bytes())?;
        Ok(stream)
    }

    fn page_stream(&self, epoch: u64, sender: Sender) -> io::Result<TlsStream> {
        let stream = self.dial(PreambleKind::PageStream, CONNECT_LIMIT)?;
        let name = cluster_key::server_name();
        let mut page_stream = TlsStream::connect(stream, Arc::clone(&self.config), name)?;
        page_streams::greet(&mut page_stream, epoch, sender)?;
        Ok(page_stream)
    }
}

/// The links to which image frames and credits are forwarded. Without one, they are for home itself.
#[derive(Default)]
struct Relay {
    image_to: Mutex<Option<Link>>,
    credit_to: Mutex<Option<Link>>,
}

/// The number of the checkpoint for which the guests are to be frozen next, and what marks their files then.
type Expected = Mutex<Option<(u64, Mark)>>;
type Mark = Box<dyn FnOnce(&HomeView, &FrozenFiles) + Send>;

struct Sink {
    number: u64,
    sender: inbox::Sender<Event>,
    view: Arc<HomeView>,
    /// The number of the connection in the view, and the link.
    connection: Arc<OnceLock<(u64, Link)>>,
    queue: Arc<ImageQueue>,
    credits: Arc<Credits>,
    relay: Arc<Relay>,
    expected: Arc<Expected>,
    traffic: Arc<Traffic>,
    folders: Arc<OnceLock<Verdict>>,
    sockets: Arc<SocketLink>,
    /// The reason that the host has given for ending the link.
    last_reason: Option<&'static str>,
}

impl LinkSink for Sink {
    fn frame(&mut self, channel: Channel, body: Vec<u8>) {
        match channel {
            Channel::Home => self.request(&body).into_iter().for_each(Work::hand_on),
            Channel::Image => match &*self.relay.image_to.lock() {
                Some(link) => drop(link.send(Channel::Image, body)),
                None => self.queue.push(body),
            },
            Channel::Credit => match &*self.relay.credit_to.lock() {
                Some(link) => drop(link.send(Channel::Credit, body)),
                None => self.credits.taken(&body),
            },
            Channel::Placed => match &*self.relay.credit_to.lock() {
                Some(link) => drop(link.send(Channel::Placed, body)),
                None => self.credits.placed(&body),
            },
            Channel::Control => match codec::decode::<ToHome>(&body) {
                Ok(message) => self.control(message),
                Err(error) => tracing::warn!(%error, "a host's message is not understood"),
            },
            Channel::Sockets if self.view.has_lost_data() => self.end_for_lost_data(),
            Channel::Sockets => self.sockets.receive(&body),
            Channel::Alive => {}
        }
    }

    fn frame_or_work(
        &mut self,
        channel: Channel,
        body: Vec<u8>,
        may_leave: &dyn Fn() -> bool,
    ) -> Option<InlineWork> {
        if channel != Channel::Home {
            self.frame(channel, body);
            return None;
        }
        let work = self.request(&body)?;
        if may_leave() {
            return Some(Box::new(|| work.do_here()));
        }
        work.hand_on();
        None
    }

    fn lost(&mut self, why: String) {
        let why = self.last_reason.map_or(why, String::from);
        self.sender.push(Event::Lost(self.number, why.clone()));
        self.queue.end(&why);
        self.credits.end();
    }
}

impl Sink {
    /// Takes a request for home's files.
    fn request(&self, frame: &[u8]) -> Option<Work> {
        self.traffic.calls.fetch_add(1, Ordering::Relaxed);
        self.traffic.bytes.fetch_add(frame.len() as u64, Ordering::Relaxed);
        self.view.take(self.connection.get()?.0, frame)
    }

    fn end_for_lost_data(&mut self) {
        self.last_reason = Some("it had gone on after a write that home could not make");
        self.connection.get().into_iter().for_each(|(_, link)| link.close());
    }

    fn control(&mut self, message: ToHome) {
        if self.view.has_lost_data() && (self.last_reason.is_some() || takes_writes_for_done(&message)) {
            return self.end_for_lost_data();
        }
        if matches!(message, ToHome::Move(Step { kind: StepKind::Running, .. })) {
            self.sockets.begin();
        }
        // The mark has to lie between the requests for files that came before it, and those that follow.
        if let ToHome::FrozenFiles(frozen_files) = &message {
            let marking = self.expected.lock().take_if(|(epoch, _)| *epoch == frozen_files.epoch);
            return marking.into_iter().for_each(|(_, mark)| mark(&self.view, frozen_files));
        }
        if let ToHome::Folders(verdict) = message {
            return drop(self.folders.set(verdict));
        }
        if matches!(message, ToHome::OutOfMemory) {
            return self.last_reason = Some("its kernel has killed a process for lack of memory");
        }
        let failure = match &message {
            ToHome::Move(Step { kind: StepKind::Failed { why, .. }, epoch }) => Some((*epoch, why.clone())),
            _ => None,
        };
        if matches!(message, ToHome::Ask { .. }) {
            self.traffic.calls.fetch_add(1, Ordering::Relaxed);
        }
        self.sender.push(Event::Message(self.number, message));
        // A thread that writes or reads image data must not wait for a peer that has given up. It looks for the reason at once.
        if let Some((epoch, why)) = failure {
            self.queue.give_up(epoch, &why);
            self.credits.give_up(epoch);
        }
    }
}

/// Whether a message would let others rely on the guests' writes so far, or let the guests go on anywhere else.
fn takes_writes_for_done(message: &ToHome) -> bool {
    match message {
        ToHome::Ask { question, .. } => question.traits.is_visible,
        ToHome::Event(SandboxEvent::Ended { status, .. }) => *status == 0,
        ToHome::Move(_) | ToHome::FrozenFiles(_) | ToHome::Retreat { .. } => true,
        _ => false,
    }
}

struct LinkWire(Link, Arc<Traffic>);

impl Wire for LinkWire {
    fn send(&self, frame: Vec<u8>) -> io::Result<()> {
        self.1.bytes.fetch_add(frame.len() as u64, Ordering::Relaxed);
        self.0.send(Channel::Home, frame)
    }

    fn send_soon(&self, frame: Vec<u8>) -> io::Result<()> {
        self.1.bytes.fetch_add(frame.len() as u64, Ordering::Relaxed);
        self.0.send_soon(Channel::Home, frame)
    }
}

impl HostLink {
    /// Connects to the node's daemon, names the session, and proves to be of the cluster.
    pub fn connect(
        node: &TargetNode,
        number: u64,
        key: &ClusterKey,
        view: &Arc<HomeView>,
        sender: inbox::Sender<Event>,
    ) -> Result<HostLink, MoveError> {
        let down = |error: &dyn std::fmt::Display| {
            MoveError::Node(format!("no session with {} at {}: {error}", node.name, node.address))
        };
        let address: SocketAddr = node.address.parse().map_err(|e| down(&e))?;
        let token = parse_token(&node.token).ok_or_else(|| down(&"the session's token is malformed"))?;
        let config = key.client_config().map_err(|e| down(&e))?;
        let dial = Dial { address, token, config: Arc::clone(&config) };
        let begun = Instant::now();
        let stream = dial.dial(PreambleKind::Session, CONNECT_LIMIT).map_err(|e| down(&e))?;
        // A far node needs longer for a connection than the time between two attempts.
        let redial_limit = (4 * begun.elapsed()).clamp(DIAL_EVERY, CONNECT_LIMIT);

        let (queue, credits, relay) =
            (Arc::<ImageQueue>::default(), Arc::<Credits>::default(), Arc::<Relay>::default());
        let (connected, folders) = (Arc::new(OnceLock::new()), Arc::new(OnceLock::new()));
        let (traffic, expected) = (Arc::<Traffic>::default(), Arc::<Expected>::default());
        let sockets =
            Arc::new(SocketLink::new(number, Arc::clone(view), sender.clone(), Arc::clone(&traffic)));
        let sink = Sink {
            number,
            sockets: Arc::clone(&sockets),
            sender,
            view: Arc::clone(view),
            connection: Arc::clone(&connected),
            queue: Arc::clone(&queue),
            credits: Arc::clone(&credits),
            relay: Arc::clone(&relay),
            expected: Arc::clone(&expected),
            traffic: Arc::clone(&traffic),
            folders: Arc::clone(&folders),
            last_reason: None,
        };
        let name = cluster_key::server_name();
        let link =
            Link::connect(stream, config, name, SILENCE_LIMIT, Box::new(sink)).map_err(|e| down(&e))?;
        let connection = view.connect(Arc::new(LinkWire(link.clone(), Arc::clone(&traffic))));
        let _ = connected.set((connection, link.clone()));
        sockets.set_link(link.clone());
        let (name, dial) = (node.name.clone(), Arc::new(dial));
        let again = Arc::clone(&dial);
        link.redial_by(Box::new(move || again.dial(PreambleKind::PageStream, redial_limit)));
        Ok(HostLink {
            name,
            number,
            view_connection: connection,
            sockets: Some(sockets),
            folders,
            link,
            queue,
            credits,
            relay,
            expected,
            dial,
            traffic,
            stops_asked: Arc::default(),
            welcomed: Arc::default(),
        })
    }

    /// The host of a shepherd that has died. Nothing reaches it.
    pub fn gone(name: &str, key: &ClusterKey) -> anyhow::Result<HostLink> {
        let address = SocketAddr::from(([0; 4], 0));
        let dial = Arc::new(Dial { address, token: [0; 16], config: key.client_config()? });
        Ok(HostLink {
            name: name.into(),
            number: 0,
            view_connection: 0,
            sockets: None,
            folders: Arc::default(),
            link: Link::gone(),
            queue: Arc::default(),
            credits: Arc::default(),
            relay: Arc::default(),
            expected: Arc::default(),
            dial,
            traffic: Arc::default(),
            stops_asked: Arc::default(),
            welcomed: Arc::default(),
        })
    }

    /// Tells a node that the announced session does not come, so that what was promised to it is free again.
    pub fn withdraw(&self, node: &TargetNode) {
        let token = parse_token(&node.token).unwrap_or_default();
        let dial = Dial { address: self.dial.address, token, config: Arc::clone(&self.dial.config) };
        // If the message is lost, the promise ends by itself.
        let tell = move || drop(dial.dial(PreambleKind::Withdrawn, CONNECT_LIMIT));
        drop(linux::threads::spawn("withdraw", tell));
    }

    /// Makes the connections for the pages of a move. One is enough for pages that are sent on request.
    pub fn page_streams(&self, epoch: u64, sender: Sender) -> Result<Vec<TlsStream>, MoveError> {
        self.dial_page_streams(epoch, sender).map_err(|error| self.without_page_streams(&error))
    }

    /// Makes the connections like [`HostLink::page_streams`], on which a host sends the pages of its guests. `None`: its
    /// daemon, which takes new connections, is down. A short cut of the network is waited out.
    pub fn page_streams_if_served(&self, epoch: u64) -> Result<Option<Vec<TlsStream>>, MoveError> {
        // Each try takes as long as CONNECT_LIMIT. Together they take longer than a cut that is to do no harm.
        const TRIES: u32 = 4;
        use io::ErrorKind::{ConnectionRefused, HostUnreachable, TimedOut, WouldBlock};
        let mut tries = 1;
        loop {
            match self.dial_page_streams(epoch, Sender::Host) {
                Ok(page_streams) => return Ok(Some(page_streams)),
                Err(error) if error.kind() == ConnectionRefused => return Ok(None),
                Err(error)
                    if tries < TRIES && matches!(error.kind(), HostUnreachable | TimedOut | WouldBlock) =>
                {
                    tries += 1;
                }
                Err(error) => return Err(self.without_page_streams(&error)),
            }
        }
    }

    fn without_page_streams(&self, error: &io::Error) -> MoveError {
        MoveError::Node(format!("no connection for pages to {}: {error}", self.name))
    }

    fn dial_page_streams(&self, epoch: u64, sender: Sender) -> io::Result<Vec<TlsStream>> {
        let asks = matches!(sender, Sender::Asked | Sender::Asks);
        let count = if asks { 1 } else { page_streams::PAGE_STREAMS };
        let dial = || self.dial.page_stream(epoch, sender);
        // All connections are made at the same time: on a busy node each step of a handshake may have to wait
        // for its turn.
        std::thread::scope(|scope| {
            let dialling: Vec<_> = (0..count).map(|_| scope.spawn(dial)).collect();
            let lost = |_| io::Error::other("a thread has ended");
            dialling.into_iter().map(|one| one.join().map_err(lost)?).collect()
        })
    }

    pub fn tell(&self, message: &ToHost) -> Result<(), MoveError> {
        let body = codec::encode(message).map_err(MoveError::failed)?;
        self.link
            .send(Channel::Control, body)
            .map_err(|error| MoveError::Node(format!("{} cannot be reached: {error}", self.name)))?;
        if message.is_job_control() {
            self.ask_stops();
        }
        Ok(())
    }

    /// Asks which guests are stopped. What the host has said of that so far is out of date.
    pub fn ask_stops(&self) {
        // If the host is lost, its link tells that.
        let _ = self.tell(&ToHost::AskStops(self.stops_asked.fetch_add(1, Ordering::Relaxed) + 1));
    }

    /// The number of the last of these questions.
    pub fn stops_asked(&self) -> u64 {
        self.stops_asked.load(Ordering::Relaxed)
    }

    pub fn welcome(&self, welcome: Welcome) -> Result<(), MoveError> {
        *self.welcomed.lock() = Some(welcome.setup.root);
        self.tell(&ToHost::Welcome(Box::new(welcome)))
    }

    /// How the first process was related when the host was last told who comes.
    pub fn welcomed(&self) -> Option<ProcessIds> {
        *self.welcomed.lock()
    }

    /// Tells the host how long its guests are to wait for a silent home, how far they may be ahead of it, and whether the job
    /// `restarts` if it is lost.
    pub fn tell_terms(&self, patience: Duration, write_lag: Duration, restarts: bool) {
        // If the host is lost, its link tells that.
        let _ = self.tell(&ToHost::Patience { ms: patience.as_millis() as u64 });
        let _ = self.tell(&ToHost::WriteLag(write_lag.as_millis() as u64));
        if restarts {
            let _ = self.tell(&ToHost::Restarts);
        }
    }

    /// Waits for a silent host until its guests, which have this patience, have surely been ended.
    pub fn outwait(&self, patience: Duration) {
        self.link.set_patience(fencing::at_home(patience));
    }

    /// Has home's files marked when the guests are frozen for this checkpoint.
    pub fn expect_freeze(&self, epoch: u64, mark: impl FnOnce(&HomeView, &FrozenFiles) + Send + 'static) {
        *self.expected.lock() = Some((epoch, Box::new(mark)));
    }

    /// The shared folders that the host uses, and those that it does not. It has said so when it is prepared.
    pub fn folders(&self) -> Verdict {
        self.folders.get().cloned().unwrap_or_default()
    }

    /// Sends a message of a resource. If the host is lost, its link tells that.
    pub fn notify(&self, notice: impl Into<Parcel>) {
        let _ = self.tell(&ToHost::Resource(notice.into()));
    }

    pub fn step(&self, epoch: u64, kind: StepKind) -> Result<(), MoveError> {
        self.tell(&ToHost::Move(Step { epoch, kind }))
    }

    /// Kills one guest, or all of them.
    pub fn kill_guest(&self, pid: Option<i32>) {
        let _ = self.tell(&ToHost::Kill { pid, signal: libc::SIGKILL });
    }

    pub fn answer(&self, id: u64, reply: Reply) {
        let _ = self.tell(&ToHost::Answer { id, reply });
    }

    /// Forwards image frames of `self` to `target`, and the target's credits back.
    pub fn relay_image_to(&self, target: &HostLink) {
        *self.relay.image_to.lock() = Some(target.link.clone());
        *target.relay.credit_to.lock() = Some(self.link.clone());
    }

    pub fn end_relay(&self, target: &HostLink) {
        *self.relay.image_to.lock() = None;
        *target.relay.credit_to.lock() = None;
    }
}

fn parse_token(text: &str) -> Option<[u8; 16]> {
    u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32).map(u128::to_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_does_not_inherit_the_calls_of_those_that_end() {
        let traffic = Traffic { calls: 1000.into(), bytes: 8000.into(), ..Traffic::default() };
        assert_eq!([4, 1].map(|guests| traffic.of_one(guests)), [[250, 2000]; 2]);
        traffic.calls.fetch_add(10, Ordering::Relaxed);
        assert_eq!(traffic.of_one(2), [255, 2000]);
    }
}

//! Connections to the other daemons, opened when there is a message and kept while they hold.
//!
//! Each address has one link, a task with a bounded queue. A message that cannot be sent is dropped: gossip and load
//! are repeated anyway, and a question has a limit of its own and one repetition.

use super::protocol::{self, Answer, PeerMessage, Question};
use super::troubles::{self, Clock, Kind, Troubles};
use cluster_key::preamble::{Preamble, PreambleKind};
use linux::socket;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::TcpUserTimeout;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncWriteExt, BufReader, BufWriter};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

/// The time limit for dialling, preamble and handshake together.
const DIAL_LIMIT: Duration = Duration::from_secs(3);
/// The pause after a failure to dial, in which nothing is tried.
const DIAL_PAUSE: Duration = Duration::from_millis(700);
/// How long sent bytes may stay unacknowledged before the connection ends. After a cut, TCP's own growing
/// retransmission times would keep nodes apart long after it has healed (tcp(7)).
const UNACKNOWLEDGED_LIMIT: Duration = Duration::from_secs(4);
/// The most messages that wait for a link.
const QUEUE: usize = 128;
/// The most questions under way on one link.
const MAX_WAITING: usize = 256;
const WRITE_LIMIT: Duration = Duration::from_secs(5);
/// The most addresses for which it is remembered why they cannot be reached.
const MAX_UNREACHABLE: usize = 256;

/// The reason why a peer did not answer.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The peer cannot be reached, or the connection broke.
    #[error("{0} cannot be reached")]
    Unreachable(SocketAddr),
    /// The peer did not answer in time.
    #[error("{0} did not answer in time")]
    Late(SocketAddr),
}

type Waiting = Arc<Mutex<HashMap<u64, oneshot::Sender<Answer>>>>;

struct Link {
    queue: mpsc::Sender<PeerMessage>,
    waiting: Waiting,
    number: u64,
}

/// The links to all other daemons.
pub struct Peers {
    connector: TlsConnector,
    hello: PeerMessage,
    links: Mutex<HashMap<SocketAddr, Link>>,
    failed: Mutex<HashMap<SocketAddr, Instant>>,
    unreachable: Mutex<HashMap<SocketAddr, String>>,
    pub troubles: Arc<Troubles>,
    /// The round-trip time of each address that was dialled, µs.
    round_trips: Mutex<HashMap<SocketAddr, u32>>,
    numbers: AtomicU64,
}

/// Sets the options that every connection between daemons has, on either side.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    setsockopt(stream, TcpUserTimeout, &(UNACKNOWLEDGED_LIMIT.as_millis() as u32))?;
    Ok(())
}

/// Sets the options of a connection of the batch queue. It may be silent for days, and its reader may pause for as long.
pub fn tune_for_queue(stream: &TcpStream) -> io::Result<()> {
    use nix::sys::socket::sockopt::{KeepAlive, TcpKeepCount, TcpKeepIdle, TcpKeepInterval};
    setsockopt(stream, KeepAlive, &true)?;
    setsockopt(stream, TcpKeepIdle, &10)?;
    setsockopt(stream, TcpKeepInterval, &5)?;
    setsockopt(stream, TcpKeepCount, &12)?;
    stream.set_nodelay(true)
}

impl Peers {
    /// Makes the collection, without any link yet. `name` and `address` are this node's.
    pub fn new(
        config: Arc<rustls::ClientConfig>,
        name: &str,
        address: SocketAddr,
        troubles: Arc<Troubles>,
    ) -> Peers {
        Peers {
            connector: TlsConnector::from(config),
            hello: PeerMessage::Hello {
                version: protocol::VERSION,
                name: name.to_string(),
                address: address.to_string(),
            },
            links: Mutex::default(),
            failed: Mutex::default(),
            unreachable: Mutex::default(),
            troubles,
            round_trips: Mutex::default(),
            numbers: AtomicU64::new(1),
        }
    }

    /// The reason why the last attempt to dial has failed, for each address that cannot be reached.
    pub fn unreachable(&self) -> HashMap<SocketAddr, String> {
        self.unreachable.lock().clone()
    }

    /// Forgets the failures of all addresses that `is_wanted` does not accept.
    pub fn keep_unreachable(&self, is_wanted: impl Fn(&SocketAddr) -> bool) {
        self.unreachable.lock().retain(|address, _| is_wanted(address));
    }

    /// The round-trip time of each address that was dialled, µs.
    pub fn round_trips(&self) -> HashMap<SocketAddr, u32> {
        self.round_trips.lock().clone()
    }

    /// Sends a message if that is possible soon. `false`: the message is dropped.
    pub fn send(self: &Arc<Self>, address: SocketAddr, message: PeerMessage) -> bool {
        self.link(address).is_some_and(|(queue, _)| queue.try_send(message).is_ok())
    }

    /// Asks a question and waits for the answer. A link that breaks meanwhile is dialled once more.
    pub async fn ask(
        self: &Arc<Self>,
        address: SocketAddr,
        question: Question,
        limit: Duration,
    ) -> Result<Answer, PeerError> {
        let deadline = Instant::now() + limit;
        for attempt in 0..2 {
            if attempt > 0 {
                tokio::time::sleep(DIAL_PAUSE).await;
            }
            let Some((queue, waiting)) = self.link(address) else { continue };
            let id = self.numbers.fetch_add(1, Ordering::Relaxed);
            let (tell, told) = oneshot::channel();
            {
                let mut waiting = waiting.lock();
                if waiting.len() >= MAX_WAITING {
                    return Err(PeerError::Late(address));
                }
                waiting.insert(id, tell);
            }
            let message = PeerMessage::Ask { id, question: question.clone() };
            let asked = tokio::time::timeout_at(deadline, async {
                queue.send(message).await.ok()?;
                told.await.ok()
            });
            let answer = asked.await;
            waiting.lock().remove(&id);
            match answer {
                Ok(Some(answer)) => return Ok(answer),
                Ok(None) => continue,
                Err(_) => return Err(PeerError::Late(address)),
            }
        }
        Err(PeerError::Unreachable(address))
    }

    /// The link to `address`, which is begun if there is none. `None`: dialling failed a moment ago.
    fn link(self: &Arc<Self>, address: SocketAddr) -> Option<(mpsc::Sender<PeerMessage>, Waiting)> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&address).filter(|link| !link.queue.is_closed()) {
            return Some((link.queue.clone(), Arc::clone(&link.waiting)));
        }
        if self.failed.lock().get(&address).is_some_and(|at| at.elapsed() < DIAL_PAUSE) {
            return None;
        }
        let (queue, outgoing) = mpsc::channel(QUEUE);
        let waiting = Waiting::default();
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let link = Link { queue: queue.clone(), waiting: Arc::clone(&waiting), number };
        links.insert(address, link);
        let (peers, answers) = (Arc::clone(self), Arc::clone(&waiting));
        tokio::spawn(async move {
            let result = peers.run(address, outgoing, &answers).await;
            tracing::debug!(%address, ?result, "link ended");
            // All tasks that wait for an answer hear that there is none.
            answers.lock().clear();
            let mut links = peers.links.lock();
            if links.get(&address).is_some_and(|link| link.number == number) {
                links.remove(&address);
            }
        });
        Some((queue, waiting))
    }

    /// Opens a connection to a service of another daemon.
    pub async fn dial(
        &self,
        address: SocketAddr,
        kind: PreambleKind,
    ) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
        let dialling = async {
            let mut stream = TcpStream::connect(address).await?;
            if kind == PreambleKind::Peer { tune(&stream) } else { tune_for_queue(&stream) }?;
            stream.write_all(&Preamble { kind, token: Clock::told() }.to_bytes()).await?;
            self.connector.connect(cluster_key::server_name(), stream).await
        };
        timeout(DIAL_LIMIT, dialling).await?
    }

    async fn run(
        &self,
        address: SocketAddr,
        mut outgoing: mpsc::Receiver<PeerMessage>,
        waiting: &Waiting,
    ) -> io::Result<()> {
        let stream = match self.dial(address, PreambleKind::Peer).await {
            Ok(stream) => stream,
            Err(error) => {
                self.troubles.handshake_failed(address.ip(), &error);
                self.dial_failed(address, &error);
                return Err(error);
            }
        };
        self.unreachable.lock().remove(&address);
        // The kernel has measured the round trip during the handshake.
        if let Some(us) = socket::round_trip_us(stream.get_ref().0.as_fd()) {
            self.round_trips.lock().insert(address, us);
        }
        let (reader, writer) = tokio::io::split(stream);
        tokio::select! {
            result = transmit(BufWriter::new(writer), &self.hello, &mut outgoing) => result,
            result = receive(BufReader::new(reader), waiting) => {
                if let Err(error) = &result
                    && error.kind() == io::ErrorKind::Unsupported
                {
                    self.troubles.note(Kind::Version, address.ip(), error.to_string());
                } else if let Err(error) = &result {
                    // With TLS 1.3, the dialling side hears of a refused certificate only after its handshake.
                    self.troubles.handshake_failed(address.ip(), error);
                }
                result
            }
            () = troubles::clock_was_set() => Ok(()),
        }
    }

    fn dial_failed(&self, address: SocketAddr, error: &io::Error) {
        {
            let mut failed = self.failed.lock();
            failed.retain(|_, at| at.elapsed() < DIAL_PAUSE);
            failed.insert(address, Instant::now());
        }
        let mut unreachable = self.unreachable.lock();
        if unreachable.len() < MAX_UNREACHABLE || unreachable.contains_key(&address) {
            unreachable.insert(address, error.to_string());
        }
    }
}

async fn transmit<W: tokio::io::AsyncWrite + Unpin>(
    mut writer: BufWriter<W>,
    hello: &PeerMessage,
    outgoing: &mut mpsc::Receiver<PeerMessage>,
) -> io::Result<()> {
    protocol::write(&mut writer, hello).await?;
    while let Some(message) = outgoing.recv().await {
        let written = timeout(WRITE_LIMIT, async {
            protocol::write(&mut writer, &message).await?;
            while let Ok(message) = outgoing.try_recv() {
                protocol::write(&mut writer, &message).await?;
            }
            writer.flush().await
        });
        written.await??;
    }
    Ok(())
}

async fn receive<R: tokio::io::AsyncRead + Unpin>(
    mut reader: BufReader<R>,
    waiting: &Waiting,
) -> io::Result<()> {
    loop {
        let PeerMessage::Answer { id, answer } = protocol::read(&mut reader).await? else { continue };
        if let (protocol::TO_HELLO, Answer::Refused { reason, .. }) = (id, &answer) {
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason.clone()));
        }
        if let Some(waiter) = waiting.lock().remove(&id) {
            let _ = waiter.send(answer);
        }
    }
}

//! The daemon's one TCP port. A preamble says which of five services is meant:
//!
//! * another daemon: TLS with certificates on both sides, then [`crate::cluster::protocol`];
//! * a session between shepherds: only with a token that was announced over such a connection; the raw
//!   connection goes to a new host shepherd, which does TLS with certificates on both sides. Further ones with
//!   that token go to the same shepherd;
//! * the batch queue's part of another daemon: TLS as for a daemon, then [`queue::Gateway::serve_peer`];
//! * a job that gets this home: only with an announced token; the raw connections go to its `migckpt`, which does TLS;
//! * a new node: it gets the cluster key for a join token ([`joining`]).
//!
//! Any other connection is closed without an answer. A stranger gets nothing but the cluster's public
//! certificate.

mod answers;
mod joining;
pub mod relayed;

use crate::Daemon;
use crate::cluster::protocol::{self, Answer, PeerMessage};
use crate::cluster::troubles::{Clock, Kind};
use crate::cluster::{load_gossip, membership, peers};
use crate::guests::host_shepherds;
use cluster_key::join::Welcome;
use cluster_key::preamble::{PREAMBLE_LEN, Preamble, PreambleKind};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, BufWriter};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;

/// The most connections that have not proved anything yet.
const MAX_HALF_OPEN: usize = 64;
/// How long a connection may take for its preamble and handshake.
const PROOF_LIMIT: Duration = Duration::from_secs(5);
/// How long a peer may be silent before its connection is closed. It dials again when it has something to say.
const SILENCE_LIMIT: Duration = Duration::from_mins(1);
/// The most questions of one peer that are answered at the same time.
const MAX_QUESTIONS: usize = 16;

/// Accepts connections for ever.
pub async fn run(
    daemon: Arc<Daemon>,
    listener: TcpListener,
    acceptor: tokio_rustls::TlsAcceptor,
    welcome: Welcome,
) {
    let welcome = Arc::new(welcome);
    let half_open = web::slots::Slots::new(MAX_HALF_OPEN);
    loop {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // There may be no free descriptor, for example: the next attempt may succeed.
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let slot = half_open.take(address.ip());
        let (daemon, acceptor, welcome) = (Arc::clone(&daemon), acceptor.clone(), Arc::clone(&welcome));
        tokio::spawn(async move {
            let from = stream.peer_addr();
            let proving = timeout(PROOF_LIMIT, prove(&daemon, stream, acceptor, &welcome, &slot));
            // A real peer that loses its slot dials again.
            let Some(proved) = slot.keep_for(proving).await else { return };
            drop(slot);
            match proved {
                Ok(Ok(Some(peer))) => {
                    let result = serve_peer(&daemon, peer).await;
                    tracing::debug!(?from, ?result, "peer connection ended");
                }
                Ok(Ok(None)) => {}
                Ok(Err(error)) => {
                    let is_known = from.as_ref().is_ok_and(|from| {
                        // A trouble that is known already is not logged each time that the other side dials.
                        daemon.peers.troubles.handshake_failed(from.ip(), &error)
                    });
                    if !is_known {
                        tracing::info!(?from, %error, "connection refused");
                    }
                }
                Err(_) => tracing::info!(?from, "connection refused: it took too long"),
            }
        });
    }
}

type PeerStream = tokio_rustls::server::TlsStream<TcpStream>;

/// Reads the preamble. The connection of a peer is returned when its certificate was found good.
async fn prove(
    daemon: &Arc<Daemon>,
    mut stream: TcpStream,
    acceptor: tokio_rustls::TlsAcceptor,
    welcome: &Welcome,
    slot: &web::slots::Slot,
) -> io::Result<Option<PeerStream>> {
    let mut bytes = [0; PREAMBLE_LEN];
    stream.read_exact(&mut bytes).await?;
    let preamble = Preamble::from_bytes(&bytes).ok_or(io::Error::other("it does not speak our protocol"))?;
    slot.prove();
    match preamble.kind {
        PreambleKind::Peer => {
            // These settings end a connection soon after a cut. Sessions, by which guests live, are to outlast one.
            peers::tune(&stream)?;
            let (from, clock) = (stream.peer_addr()?.ip(), Clock::heard(&preamble.token));
            let peer = acceptor.accept(stream).await?;
            if let Some(clock) = clock {
                daemon.peers.troubles.heard_clock(from, &clock);
            }
            return Ok(Some(peer));
        }
        PreambleKind::Queue => {
            peers::tune_for_queue(&stream)?;
            let (stream, gateway) = (acceptor.accept(stream).await?, daemon.queue.get().cloned());
            tokio::spawn(async move { gateway?.serve_peer(Box::new(stream)).await.ok() });
        }
        PreambleKind::Traffic => {
            peers::tune_for_queue(&stream)?;
            tokio::spawn(crate::api::traffic::serve_peer(Arc::clone(daemon), acceptor.accept(stream).await?));
        }
        PreambleKind::Session => host_shepherds::session_arrived(daemon, preamble.token, stream)?,
        PreambleKind::Adoption => daemon.lock().adoptions.connect(preamble.token, stream.into_std()?)?,
        PreambleKind::Withdrawn => _ = daemon.lock().guests.take_announced(&preamble.token),
        PreambleKind::Join => joining::serve(daemon, welcome, stream).await?,
        PreambleKind::PageStream => {
            host_shepherds::page_stream_arrived(daemon, preamble.token, stream).await?
        }
    }
    Ok(None)
}

/// Serves one peer until it goes or misbehaves.
async fn serve_peer(daemon: &Arc<Daemon>, stream: PeerStream) -> io::Result<()> {
    let from = stream.get_ref().0.peer_addr()?.ip();
    let (reader, mut writer) = tokio::io::split(stream);
    let mut reader = BufReader::new(reader);
    let hello = timeout(PROOF_LIMIT, protocol::read(&mut reader)).await??;
    let PeerMessage::Hello { version, name, .. } = hello else {
        return Err(io::Error::other("it did not say who it is"));
    };
    if version != protocol::VERSION {
        let ours = protocol::VERSION;
        let found = format!("{name} speaks version {version} of the daemons' protocol, we speak {ours}");
        daemon.peers.troubles.note(Kind::Version, from, found);
        let here = &daemon.config.name;
        let reason = format!("{here} speaks version {ours} of the daemons' protocol, we speak {version}");
        let answer = Answer::refused("version", reason);
        protocol::write(&mut writer, &PeerMessage::Answer { id: protocol::TO_HELLO, answer }).await?;
        writer.shutdown().await?;
        return Err(io::Error::other("another version of the protocol"));
    }
    daemon.peers.troubles.solved(Kind::Version, from);
    let (answers, to_write) = mpsc::channel(MAX_QUESTIONS);
    let mut writing = tokio::spawn(write_answers(BufWriter::new(writer), to_write));
    let questions = Arc::new(Semaphore::new(MAX_QUESTIONS));
    loop {
        let message = tokio::select! {
            message = timeout(SILENCE_LIMIT, protocol::read(&mut reader)) => message,
            _ = &mut writing => return Ok(()),
        };
        match message?? {
            PeerMessage::Gossip(packet) => {
                // A full queue loses a packet, as a network would.
                let _ = daemon.membership.try_send(membership::Input::Packet { from: name.clone(), packet });
            }
            PeerMessage::Load(bytes) => load_gossip::hear(daemon, &name, &bytes),
            PeerMessage::Floating { held, released } => {
                crate::services::floating::hear(daemon, &name, held, released)
            }
            PeerMessage::Votes(votes) => daemon.services().leases.hear(&name, votes),
            PeerMessage::Ask { id, question } => {
                let permit = Arc::clone(&questions).acquire_owned().await.map_err(io::Error::other)?;
                let (daemon, answers, from) = (Arc::clone(daemon), answers.clone(), name.clone());
                tokio::spawn(async move {
                    let answer = answers::answer(&daemon, &from, question).await;
                    let _ = answers.send(PeerMessage::Answer { id, answer }).await;
                    drop(permit);
                });
            }
            _ => return Err(io::Error::other("a message that makes no sense here")),
        }
    }
}

async fn write_answers<W: tokio::io::AsyncWrite + Unpin>(
    mut writer: BufWriter<W>,
    mut answers: mpsc::Receiver<PeerMessage>,
) -> io::Result<()> {
    while let Some(answer) = answers.recv().await {
        let written = timeout(PROOF_LIMIT, async {
            protocol::write(&mut writer, &answer).await?;
            writer.flush().await
        });
        written.await??;
    }
    Ok(())
}

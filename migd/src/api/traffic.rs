//! Answers [`api::traffic`]: asks the nodes, and finds the processes that hold the sockets of this node's jobs.
//!
//! A job's connections are at its home: in its processes, or in its shepherd while it is away. Only those of a job with an address of
//! its own are on its host.

use super::cluster_view;
use super::server::{self, Slots};
use crate::Daemon;
use crate::node::processes;
use crate::node::users::{Asker, Caller};
use api::traffic::{Ask, Told, Traffic};
use cluster_key::preamble::PreambleKind;
use net::job_address::Network;
use net::traffic::{Capture, Meter, Subject};
use queue::{read_frame, write_frame};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::sync::{Mutex, mpsc};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

/// How long a client may take to ask, and a node to give the next part of its flows.
const LIMIT: Duration = Duration::from_secs(5);
/// The most flows in one frame, and the bytes of packets at which one is full.
const FLOWS_AT_ONCE: usize = 2000;
const BYTES_AT_ONCE: usize = 1 << 20;
/// How often a capture reads its packets, and compares them with the job's sockets.
const CAPTURE_EVERY: Duration = Duration::from_millis(40);

/// What those who look share.
pub struct Watchers {
    meter: Arc<Mutex<Meter>>,
    /// Each capture takes tens of megabytes.
    captures: Arc<Slots>,
}

impl Default for Watchers {
    fn default() -> Watchers {
        Watchers { meter: Arc::default(), captures: Slots::new(2, 8) }
    }
}

/// What one node is asked.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Part {
    /// The flows that it has of the jobs of this home, or of any.
    Flows(Option<String>),
    Capture(String),
}

type Out = mpsc::Sender<Told>;

/// Begins to serve the socket.
pub fn start(daemon: &Arc<Daemon>) -> anyhow::Result<()> {
    let (listener, daemon) =
        (server::bind(&api::traffic::socket_beside(&daemon.config.socket))?, Arc::clone(daemon));
    let slots = Slots::new(16, 128);
    tokio::spawn(async move {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let (daemon, slots) = (Arc::clone(&daemon), Arc::clone(&slots));
            tokio::spawn(async move {
                let caller = Caller { uid: stream.peer_cred()?.uid(), pid: 0 };
                let (slot, ask) = (
                    slots.slot(caller.uid),
                    timeout(LIMIT, read_frame(&mut (&mut stream).take(4096))).await??,
                );
                match slot {
                    Some(_slot) => pass_on(stream, |out| ask_nodes(&daemon, caller, ask, out)).await,
                    None => write_frame(&mut stream, &Told::Gap(slots.too_many().why)).await,
                }
            });
        }
    });
    Ok(())
}

/// Serves the daemon of another node.
pub async fn serve_peer(
    daemon: Arc<Daemon>,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let (asker, part): (Asker, Part) = timeout(LIMIT, read_frame(&mut stream)).await??;
    let caller = daemon.users.caller(&asker).await;
    pass_on(stream, |out| answer(&daemon, caller, part, out)).await
}

/// Writes what `work` tells, until it is done or the reader has hung up.
async fn pass_on<F: Future<Output = ()>>(
    stream: impl AsyncRead + AsyncWrite,
    work: impl FnOnce(Out) -> F,
) -> io::Result<()> {
    let ((out, mut told), (mut reader, mut writer)) = (mpsc::channel(4), tokio::io::split(stream));
    let writing = async move {
        while let Some(told) = told.recv().await {
            write_frame(&mut writer, &told).await?;
        }
        tokio::io::AsyncWriteExt::shutdown(&mut writer).await
    };
    tokio::select! { (written, ()) = async { tokio::join!(writing, work(out)) } => written, _ = reader.read_u8() => Ok(()) }
}

/// The flows that a user may see: those of all homes, or of this one.
pub async fn flows(daemon: &Arc<Daemon>, caller: Caller, of_cluster: bool) -> Traffic {
    let ((out, mut told), mut traffic) = (mpsc::channel(4), Traffic::default());
    let gathering = async {
        while let Some(told) = told.recv().await {
            traffic.add(told);
        }
    };
    tokio::join!(gathering, ask_nodes(daemon, caller, Ask::Flows { of_cluster }, out));
    traffic
}

async fn ask_nodes(daemon: &Arc<Daemon>, caller: Caller, ask: Ask, out: Out) {
    let part = match ask {
        Ask::Flows { of_cluster } => Part::Flows((!of_cluster).then(|| daemon.config.name.clone())),
        Ask::Capture(job) => Part::Capture(job),
    };
    let nodes = {
        let state = daemon.lock();
        let hosts = BTreeSet::from_iter(state.jobs.all().map(|one| one.place.node()));
        let is_asked = |name: &str| !matches!(part, Part::Flows(Some(_))) || hosts.contains(name);
        Vec::from_iter(state.members.up().filter(|node| is_asked(&node.name)).cloned())
    };
    let (asker, mut asked) = (daemon.users.asker(caller.uid).await, JoinSet::new());
    let _ = out.send(Told::Asked(nodes.len() + 1)).await;
    for node in nodes {
        let (daemon, question, out) = (Arc::clone(daemon), (asker.clone(), part.clone()), out.clone());
        asked.spawn(async move {
            if let Err(error) = ask_peer(&daemon, node.address, &question, &out).await {
                let _ = out.send(Told::Gap(format!("{} does not answer: {error}", node.name))).await;
            }
        });
    }
    tokio::join!(answer(daemon, caller, part, out), asked.join_all());
}

async fn ask_peer(
    daemon: &Daemon,
    address: SocketAddr,
    question: &(Asker, Part),
    out: &Out,
) -> io::Result<()> {
    let mut stream = daemon.peers.dial(address, PreambleKind::Traffic).await?;
    write_frame(&mut stream, question).await?;
    let mut limit = LIMIT;
    loop {
        match timeout(limit, read_frame(&mut stream)).await? {
            Ok(told) => {
                // A capture that has begun goes on behind a gap.
                let is_last = matches!(told, Told::Links(_) | Told::Gap(_)) && limit == LIMIT;
                limit = if matches!(told, Told::Capturing(_)) { Duration::MAX } else { limit };
                if out.send(told).await.is_err() || is_last {
                    return Ok(());
                }
            }
            Err(error) => return Err(error),
        }
    }
}

/// Does this node's part.
async fn answer(daemon: &Arc<Daemon>, caller: Caller, part: Part, out: Out) {
    let outcome = match part {
        Part::Flows(home) => measure(daemon, caller, home, &out).await,
        Part::Capture(job) => capture(daemon, caller, &job, &out).await,
    };
    if let Err(error) = outcome {
        let _ = out.send(Told::Gap(format!("{}: {error}", daemon.config.name))).await;
    }
}

/// The names and addresses of all daemons, this one first.
fn daemons(daemon: &Daemon) -> Vec<(String, SocketAddr)> {
    let others = Vec::from_iter(daemon.lock().members.up().map(|node| (node.name.clone(), node.address)));
    [(daemon.config.name.clone(), daemon.address)].into_iter().chain(others).collect()
}

async fn measure(
    daemon: &Arc<Daemon>,
    caller: Caller,
    home: Option<String>,
    out: &Out,
) -> anyhow::Result<()> {
    let mut meter = Arc::clone(&daemon.api.traffic.meter).lock_owned().await;
    let (mut subjects, nodes) = (subjects(daemon, caller).await?, daemons(daemon));
    subjects.retain(|subject| home.as_ref().is_none_or(|home| *home == subject.home));
    let (flows, links) = spawn_blocking(move || meter.look(&subjects, &nodes)).await??;
    let mut flows = flows.into_iter();
    while flows.len() > 0 {
        out.send(Told::Flows(flows.by_ref().take(FLOWS_AT_ONCE).collect())).await?;
    }
    Ok(out.send(Told::Links(links)).await?)
}

async fn capture(daemon: &Arc<Daemon>, caller: Caller, job: &str, out: &Out) -> anyhow::Result<()> {
    let slots = &daemon.api.traffic.captures;
    let _slot = slots.slot(caller.uid).ok_or_else(|| anyhow::anyhow!("too many captures run there"))?;
    let mut capture = Capture::default();
    for round in 0u64.. {
        let (mut subjects, addresses) =
            (subjects(daemon, caller).await?, Vec::from_iter(daemons(daemon).into_iter().map(|(_, at)| at)));
        subjects.retain(|subject| subject.names.iter().any(|name| name == job));
        let has_job = !subjects.is_empty();
        let next;
        (next, capture) = spawn_blocking(move || (capture.next(&subjects, &addresses), capture)).await?;
        let (packets, dropped) = next?;
        if round == 0 {
            out.send(Told::Capturing(has_job)).await?;
        }
        let mut packets = packets.into_iter().peekable();
        while packets.peek().is_some() {
            let mut bytes = 0;
            let has_room =
                || packets.next_if(|_| bytes < BYTES_AT_ONCE).inspect(|(_, packet)| bytes += packet.len());
            out.send(Told::Packets(std::iter::from_fn(has_room).collect())).await?;
        }
        if dropped > 0 {
            out.send(Told::Gap(format!(
                "{} had no room for {dropped} packets, of any job",
                daemon.config.name
            )))
            .await?;
        }
        tokio::time::sleep(CAPTURE_EVERY).await;
    }
    Ok(())
}

/// The jobs whose sockets are on this node, as far as a user may see them.
async fn subjects(daemon: &Arc<Daemon>, caller: Caller) -> anyhow::Result<Vec<Subject>> {
    let (home, mut all) = (daemon.config.name.clone(), Vec::new());
    if let Some(gateway) = daemon.queue.get() {
        let of_run = |run: queue::Processes| Subject {
            names: run.names,
            uid: run.uid,
            home: home.clone(),
            node: run.node,
            pids: run.pids,
        };
        all.extend(gateway.runs().processes().await.into_iter().map(of_run));
    }
    let (shepherds, guests) = {
        let (state, of_queue) =
            (daemon.lock(), BTreeSet::from_iter(all.iter().flat_map(|run| run.pids.iter().copied())));
        let mut parts = BTreeMap::new();
        for process in state.jobs.all().filter(|process| !of_queue.contains(&process.kept.pid)) {
            let (Some(job), node) = (state.jobs.job(process.kept.job), process.place.node()) else {
                continue;
            };
            let names = || [job.label(), job.number.to_string()];
            let new = || Subject {
                names: names(),
                uid: job.uid,
                home: home.clone(),
                node: node.into(),
                pids: Vec::new(),
            };
            parts.entry((job.number, node)).or_insert_with(new).pids.push(process.kept.pid);
        }
        all.extend(parts.into_values());
        let guests = state
            .guests
            .all()
            .flat_map(|guest| guest.processes())
            .filter_map(|(pid, at_home)| Some((pid, at_home?.clone())));
        (
            BTreeMap::from_iter(
                state.homes.iter().filter_map(|(root, shepherd)| Some((root, shepherd.pid?))),
            ),
            Vec::from_iter(guests),
        )
    };
    let with_addresses = spawn_blocking(|| {
        Vec::from_iter(guests.into_iter().filter(|(pid, _)| matches!(Network::of(*pid), Ok(Some(_)))))
    });
    for (pid, (pid_at_home, its_home)) in with_addresses.await? {
        let cluster = cluster_view::look(daemon, Caller { uid: 0, pid: 0 }, Duration::from_secs(1)).await;
        all.extend(
            cluster.snapshot.processes.iter().find(|one| one.pid == pid_at_home && one.home == its_home).map(
                |one| Subject {
                    names: [one.job.clone(), one.job_id.to_string()],
                    uid: one.uid,
                    home: its_home.clone(),
                    node: home.clone(),
                    pids: vec![pid],
                },
            ),
        );
    }
    all.retain(|subject| caller.is_root() || subject.uid == caller.uid);
    for Subject { pids, .. } in &mut all {
        // A job may have started a program that has another user's rights.
        pids.retain(|pid| caller.is_root() || processes::owner(*pid) == Some(caller.uid));
        let own = Vec::from_iter(pids.iter().filter_map(|pid| shepherds.get(pid)));
        pids.extend(own);
    }
    Ok(all)
}

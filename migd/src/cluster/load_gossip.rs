//! Exchanges load between the daemons: gossip each second ([`loadsched::gossip`]), and the whole cluster's load when
//! a user looks.

use super::figures;
use super::protocol::{Answer, PeerMessage, Question};
use crate::Daemon;
use api::NodeInfo;
use loadsched::gossip::Gossip;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The longest time for which a node does not tell its load, although it has measured nothing new.
const SILENT: Duration = Duration::from_millis(1300);
/// How long a user who looks at the whole cluster waits for fresh figures, at most.
const ASK_LIMIT: Duration = Duration::from_millis(250);
/// How old the figures are that such a user sees, at most, if newer ones can be had.
pub const FRESH: Duration = Duration::from_millis(500);
/// The age at which the figures of a host are asked for anew, ms.
const OLD_MS: u64 = 2500;
/// The most nodes that are asked at a time. Gossip tells of the others.
const MAX_ASKED: usize = 64;

/// The age of a node's figures if nothing has been heard of it, ms.
const NEVER_HEARD_MS: u64 = u64::MAX >> 12;

/// The load of the other nodes.
#[derive(Debug)]
pub struct Loads {
    gossip: Gossip,
    /// The figures of nodes that were asked for them, and when they came.
    asked: HashMap<SocketAddr, (NodeInfo, Instant)>,
    /// When all nodes were last asked.
    refreshed: Option<Instant>,
    started: Instant,
}

impl Loads {
    pub fn new(address: SocketAddr, start_number: u64) -> Loads {
        let gossip = Gossip::new(address, start_number / 1000);
        Loads { gossip, asked: HashMap::new(), refreshed: None, started: Instant::now() }
    }

    /// The time on a clock that never goes back, ms.
    pub fn clock_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Records that a node has gone down.
    pub fn lost(&mut self, address: SocketAddr) {
        self.gossip.lost(address);
    }

    /// The freshest figures of the node at this address, from gossip or from its answer to a question.
    pub fn figures_of(&self, address: SocketAddr) -> NodeInfo {
        let heard = self.gossip.get(self.clock_ms(), address);
        let heard = heard.map(|(report, age_ms)| figures::told(report.node("", age_ms)));
        let asked = self.asked.get(&address).map(|(info, at)| NodeInfo {
            age_ms: info.age_ms.saturating_add(at.elapsed().as_millis() as u64),
            ..info.clone()
        });
        match (heard, asked) {
            // Gossip does not tell these figures. They may be older, because nobody decides by them.
            (Some(heard), Some(asked)) if heard.age_ms < asked.age_ms => NodeInfo {
                guests_out: asked.guests_out,
                cpu_pct: asked.cpu_pct,
                psi_cpu_some_pct: asked.psi_cpu_some_pct,
                lstay: asked.lstay,
                quiet: asked.quiet,
                ..heard
            },
            (heard, asked) => {
                asked.or(heard).unwrap_or(NodeInfo { age_ms: NEVER_HEARD_MS, ..NodeInfo::default() })
            }
        }
    }
}

/// Takes in what a peer has told of load.
pub fn hear(daemon: &Daemon, from: &str, bytes: &[u8]) {
    let loads = &mut daemon.lock().loads;
    let now_ms = loads.clock_ms();
    match loads.gossip.receive(now_ms, bytes) {
        Ok(heard) if heard.urgent => daemon.load_now.notify_one(),
        Ok(_) => {}
        Err(error) => tracing::debug!(from, %error, "news of load"),
    }
}

/// Tells our load for ever: after each measurement, and at once when there is something that cannot wait.
pub async fn run(daemon: Arc<Daemon>) {
    loop {
        let _ = tokio::time::timeout(SILENT, daemon.load_now.notified()).await;
        let datagrams = {
            let mut state = daemon.lock();
            if state.own.switches().quiet {
                continue;
            }
            let (own, now_ms) = (figures::node(&state.own_info()), state.loads.clock_ms());
            let up = state.members.up_addresses();
            state.loads.gossip.tick(now_ms, &own, &up, rand::random())
        };
        for datagram in datagrams {
            daemon.peers.send(datagram.to, PeerMessage::Load(datagram.bytes));
        }
    }
}

/// Asks the other nodes for their figures, as far as they answer at once. If many users look at the same time, the
/// nodes are asked once.
pub async fn refresh(daemon: &Arc<Daemon>) {
    let nodes = {
        let mut state = daemon.lock();
        if state.loads.refreshed.is_some_and(|at| at.elapsed() < FRESH) {
            return;
        }
        state.loads.refreshed = Some(Instant::now());
        let up = state.members.up_addresses();
        state.loads.asked.retain(|address, _| up.contains(address));
        up
    };
    ask(daemon, nodes).await;
}

/// Asks the hosts of our processes for their figures if these are old. In a large cluster, gossip tells of each node
/// only now and then.
pub async fn ask_hosts(daemon: &Arc<Daemon>) {
    let nodes: Vec<SocketAddr> = {
        let state = daemon.lock();
        let hosts: BTreeSet<&str> = state.jobs.all().map(|one| one.place.node()).collect();
        let hosts = state.members.all().iter().filter(|member| {
            member.state == foca::State::Alive && hosts.contains(member.identity.name.as_str())
        });
        let addresses = hosts.map(|member| member.identity.address);
        addresses.filter(|address| state.loads.figures_of(*address).age_ms > OLD_MS).collect()
    };
    if !nodes.is_empty() {
        ask(daemon, nodes).await;
    }
}

async fn ask(daemon: &Arc<Daemon>, nodes: Vec<SocketAddr>) {
    let mut asking: JoinSet<Option<(SocketAddr, NodeInfo)>> = JoinSet::new();
    for address in nodes.into_iter().take(MAX_ASKED) {
        let peers = Arc::clone(&daemon.peers);
        asking.spawn(async move {
            match peers.ask(address, Question::Figures, ASK_LIMIT).await.ok()? {
                Answer::Figures(figures) => Some((address, *figures)),
                _ => None,
            }
        });
    }
    let all = async {
        while let Some(answered) = asking.join_next().await {
            if let Ok(Some((address, info))) = answered {
                daemon.lock().loads.asked.insert(address, (info, Instant::now()));
            }
        }
    };
    let _ = tokio::time::timeout(ASK_LIMIT, all).await;
}

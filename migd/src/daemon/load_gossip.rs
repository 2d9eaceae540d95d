//! Exchanges load between the daemons: gossip each second ([`loadsched::gossip`]), and the whole cluster's load when
//! a user looks.

use super::Daemon;
use super::figures;
use super::protocol::{Answer, PeerMessage, Question};
use api::NodeInfo;
use std::collections::BTreeSet;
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

/// Tells our load for ever: after each measurement, and at once when there is something that cannot wait.
pub async fn run(daemon: Arc<Daemon>) {
    loop {
        let _ = tokio::time::timeout(SILENT, daemon.load_now.notified()).await;
        let datagrams = {
            let mut state = daemon.lock();
            if state.switches.quiet {
                continue;
            }
            let (own, now_ms) = (figures::node(&state.own_info()), state.clock_ms());
            let up = state.up();
            state.gossip.tick(now_ms, &own, &up, rand::random())
        };
        for datagram in datagrams {
            daemon.peers.send(datagram.to, PeerMessage::Load(datagram.bytes));
        }
    }
}

impl Daemon {
    /// Takes in what a peer has told of load.
    pub(super) fn news_heard(&self, from: &str, bytes: &[u8]) {
        let mut state = self.lock();
        let now_ms = state.clock_ms();
        match state.gossip.receive(now_ms, bytes) {
            Ok(heard) if heard.urgent => self.load_now.notify_one(),
            Ok(_) => {}
            Err(error) => tracing::debug!(from, %error, "news of load"),
        }
    }

    /// Answers with our own figures, for a user elsewhere who looks at the whole cluster.
    pub(super) fn tell_figures(&self) -> Answer {
        Answer::Figures(Box::new(self.lock().own_info()))
    }
}

/// Asks the other nodes for their figures, as far as they answer at once. If many users look at the same time, the
/// nodes are asked once.
pub async fn refresh(daemon: &Arc<Daemon>) {
    let nodes = {
        let mut state = daemon.lock();
        if state.refreshed.is_some_and(|at| at.elapsed() < FRESH) {
            return;
        }
        state.refreshed = Some(Instant::now());
        let up = state.up();
        state.asked.retain(|address, _| up.contains(address));
        up
    };
    ask(daemon, nodes).await;
}

/// Asks the hosts of our processes for their figures if these are old. In a large cluster, gossip tells of each node
/// only now and then.
pub async fn ask_hosts(daemon: &Arc<Daemon>) {
    let nodes: Vec<SocketAddr> = {
        let state = daemon.lock();
        let hosts: BTreeSet<&str> = state.jobs.processes.values().map(|one| one.node.as_str()).collect();
        let hosts = state.members.iter().filter(|member| {
            member.state == foca::State::Alive && hosts.contains(member.identity.name.as_str())
        });
        let addresses = hosts.map(|member| member.identity.address);
        addresses.filter(|address| state.figures_of(*address).age_ms > OLD_MS).collect()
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
                daemon.lock().asked.insert(address, (info, Instant::now()));
            }
        }
    };
    let _ = tokio::time::timeout(ASK_LIMIT, all).await;
}

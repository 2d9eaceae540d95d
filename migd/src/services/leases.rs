//! Asks for and grants the leases of copies, and hands this node's [votes](loadsched::services::Votes) on when it leaves in order.

use crate::Daemon;
use crate::cluster::members::Members;
use crate::cluster::protocol::{Answer, PeerMessage, Question};
use loadsched::services::{Ballot, Claim, Standing, Votes};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long a node may take to answer, and to write a vote down.
const ASK_LIMIT: Duration = Duration::from_secs(1);
const HAND_OVER_LIMIT: Duration = Duration::from_secs(5);
/// How often a node tells of its votes if these are not just its own, and how long that word holds.
const TELL_EVERY: Duration = Duration::from_secs(1);
const TOLD_FOR: Duration = Duration::from_secs(10);
/// How long no node has to have this node's vote before it takes that back from one that was removed. All promises are over by then.
const RECLAIM_AFTER: Duration = Duration::from_secs(10);

/// The votes, and the count of their changes that must reach the disk.
#[derive(Debug)]
struct Book {
    votes: Votes,
    changes: u64,
    /// The count at which each lease has got its holder, as long as that may not be on disk.
    unsaved: BTreeMap<String, u64>,
}

/// This node's votes, and what it has heard of the others'.
#[derive(Debug)]
pub struct Leases {
    path: PathBuf,
    since: Instant,
    book: Mutex<Book>,
    /// The changes that are on disk. It is locked while the file is written, as a slow disk must not hold up renewals.
    saved: Mutex<u64>,
    /// The nodes that have other votes than just their own, each with these and the time of that word.
    told: Mutex<BTreeMap<String, (BTreeSet<String>, Instant)>>,
    is_stopping: AtomicBool,
}

impl Leases {
    pub fn load(state_dir: &Path, node: &str) -> Leases {
        let path = state_dir.join("votes.json");
        // A state folder from before votes could be handed on has only the ledger of the node's own.
        let of_own =
            || Votes::new(node, crate::node::load(&state_dir.join("leases.json")).unwrap_or_default());
        let mut votes: Votes = crate::node::load(&path).unwrap_or_else(of_own);
        votes.ensure_own(node);
        let book = Mutex::new(Book { votes, changes: 0, unsaved: BTreeMap::new() });
        let (saved, told, is_stopping) = Default::default();
        Leases { path, since: Instant::now(), book, saved, told, is_stopping }
    }

    fn now_ms(&self) -> u64 {
        self.since.elapsed().as_millis() as u64
    }

    fn held(&self) -> BTreeSet<String> {
        self.book.lock().votes.held()
    }

    /// Makes a change, which returns whether it has made one.
    fn change(&self, change: impl FnOnce(&mut Votes) -> bool) {
        let book = &mut *self.book.lock();
        book.changes += u64::from(change(&mut book.votes));
    }

    /// Writes all changes so far. Returns the votes as they are on disk. This blocks.
    fn save(&self) -> io::Result<Votes> {
        let mut saved = self.saved.lock();
        let (votes, changes) = {
            let book = self.book.lock();
            (book.votes.clone(), book.changes)
        };
        if changes > *saved {
            machine::files::write_json_for_good(&self.path, &votes)?;
            *saved = changes;
            self.book.lock().unsaved.retain(|_, at| *at > changes);
        }
        Ok(votes)
    }

    /// The votes that these nodes have together. This one is called `own`.
    fn votes_of(&self, nodes: impl IntoIterator<Item = String>, own: &str) -> BTreeSet<String> {
        let told = self.told.lock();
        let of_node = |node: String| match told.get(&node).filter(|(_, at)| at.elapsed() < TOLD_FOR) {
            _ if node == own => self.held(),
            Some((votes, _)) => votes.clone(),
            None => [node].into(),
        };
        nodes.into_iter().flat_map(of_node).collect()
    }

    /// How this node and those that are up stand to the others.
    pub fn standing(&self, members: &Members, own: &str) -> Standing {
        Standing::of(
            &self.votes_of(members.up_names().into_iter().chain([own.into()]), own),
            &all_votes(members, own),
        )
    }

    /// Takes in a node's word of its votes.
    pub fn hear(&self, node: &str, votes: BTreeSet<String>) {
        self.told.lock().insert(node.into(), (votes, Instant::now()));
    }
}

fn all_votes(members: &Members, own: &str) -> BTreeSet<String> {
    members.known_names().iter().cloned().chain(members.up_names()).chain([own.into()]).collect()
}

async fn save(daemon: &Daemon) -> io::Result<Votes> {
    let services = daemon.services();
    tokio::task::spawn_blocking(move || services.leases.save()).await?
}

fn unwritten(error: io::Error) -> Answer {
    Answer::refused("policy", format!("its votes cannot be written down: {error}"))
}

/// Gives this node's part of a lease.
pub async fn answer(daemon: &Daemon, claim: &Claim) -> Answer {
    let (agreed, is_on_disk) = {
        let leases = &daemon.services().leases;
        let book = &mut *leases.book.lock();
        let (agreed, has_changed) = book.votes.ask(claim, leases.now_ms());
        if has_changed {
            book.changes += 1;
            book.unsaved.insert(claim.name.clone(), book.changes);
        }
        (agreed, !book.unsaved.contains_key(&claim.name))
    };
    match is_on_disk {
        true => Answer::Votes(agreed),
        false => save(daemon).await.map_or_else(unwritten, |_| Answer::Votes(agreed)),
    }
}

/// Asks all nodes. Returns as soon as a quorum has agreed, or cannot any more.
pub async fn ask(daemon: &Arc<Daemon>, claim: Claim) -> bool {
    let mut asked = JoinSet::new();
    let all = {
        let members = &daemon.lock().members;
        for address in members.up_addresses() {
            let (peers, question) = (Arc::clone(&daemon.peers), Question::Lease(claim.clone()));
            asked.spawn(async move { peers.ask(address, question, ASK_LIMIT).await.ok() });
        }
        all_votes(members, &daemon.config.name)
    };
    let (here, mut agreed) = (Arc::clone(daemon), BTreeSet::new());
    asked.spawn(async move { Some(answer(&here, &claim).await) });
    while !Standing::of(&agreed, &all).is_quorum() {
        match asked.join_next().await {
            Some(Ok(Some(Answer::Votes(votes)))) => agreed.extend(votes),
            Some(_) => {}
            None => return false,
        }
    }
    asked.detach_all();
    true
}

/// Takes a vote that another node hands over.
pub async fn take(daemon: &Daemon, ballot: Ballot) -> Answer {
    let leases = &daemon.services().leases;
    if leases.is_stopping.load(Relaxed) {
        return Answer::refused("drain", "its daemon stops");
    }
    leases.change(|votes| votes.take(ballot, leases.now_ms()));
    let saved = save(daemon).await;
    tell(daemon);
    saved.map_or_else(unwritten, |_| Answer::Ok)
}

/// Gives a node its own vote back, if that is here. The answer names the vote in that case.
pub async fn give_back(daemon: &Daemon, node: &str) -> Answer {
    let leases = &daemon.services().leases;
    let had = leases.held().into_iter().filter(|name| name == node).collect();
    leases.change(|votes| votes.give(node, node));
    deliver(daemon, |ballot| ballot.name == node).await;
    tell(daemon);
    Answer::Votes(had)
}

/// Sends the chosen votes that were given away to their nodes, again if need be. Returns whether all have arrived.
async fn deliver(daemon: &Daemon, is_chosen: impl Fn(&Ballot) -> bool) -> bool {
    let Ok(votes) = save(daemon).await else { return false };
    let mut have_arrived = true;
    for (to, ballot) in votes.given().into_iter().filter(|(_, ballot)| is_chosen(ballot)) {
        let address = daemon.lock().members.address_of(&to, "");
        have_arrived &= match address {
            Ok(address) => matches!(
                daemon.peers.ask(address, Question::TakeVote(ballot), HAND_OVER_LIMIT).await,
                Ok(Answer::Ok)
            ),
            Err(_) => false,
        };
    }
    have_arrived
}

fn tell(daemon: &Daemon) {
    let (message, peers) =
        (PeerMessage::Votes(daemon.services().leases.held()), daemon.lock().members.up_addresses());
    peers.into_iter().for_each(|peer| _ = daemon.peers.send(peer, message.clone()));
}

/// Hands this node's votes to one that stays, if the nodes that stay would have no majority without them. An error says why they
/// may lack one.
pub async fn leave(daemon: &Daemon) -> Result<(), String> {
    if !daemon.queue.get().is_some_and(|queue| queue.is_used()) {
        return Ok(());
    }
    let (leases, own) = (&daemon.services().leases, &daemon.config.name);
    let (staying, all) = {
        let state = daemon.lock();
        let up = Vec::from_iter(
            state.members.up().map(|node| (state.loads.figures_of(node.address).draining, node.name.clone())),
        );
        // If all are drained, one of them may still stay.
        let is_all_drained = up.iter().all(|(is_drained, _)| *is_drained);
        let staying =
            up.into_iter().filter(|(is_drained, _)| !is_drained || is_all_drained).map(|(_, name)| name);
        (BTreeSet::from_iter(staying), all_votes(&state.members, own))
    };
    let Some(heir) = staying
        .first()
        .filter(|_| Standing::of(&leases.votes_of(staying.clone(), own), &all) < Standing::Majority)
    else {
        return Ok(());
    };
    let held = leases.held();
    held.iter().for_each(|name| leases.change(|votes| votes.give(name, heir)));
    tracing::info!(to = heir, ?held, "this node hands its votes on");
    let have_arrived = deliver(daemon, |ballot| held.contains(&ballot.name)).await;
    tell(daemon);
    have_arrived
        .then_some(())
        .ok_or_else(|| format!("{heir} has not taken it, so the other nodes would have no majority"))
}

/// Like [`leave`], for a daemon that stops.
pub async fn stop(daemon: &Daemon) {
    daemon.services().leases.is_stopping.store(true, Relaxed);
    if let Err(why) = leave(daemon).await {
        tracing::warn!(why, "this node's vote was not handed on");
    }
}

/// Asks all nodes for this node's own vote. Returns whether it has gone with a node that was removed from the cluster.
async fn fetch(daemon: &Daemon) -> bool {
    let (own, given) = (&daemon.config.name, daemon.services().leases.book.lock().votes.given());
    let (addresses, mut is_gone) = {
        let members = &daemon.lock().members;
        let is_removed =
            given.iter().any(|(to, ballot)| ballot.name == *own && !all_votes(members, own).contains(to));
        (members.up_addresses(), is_removed && members.known_names().is_subset(&members.up_names()))
    };
    for address in addresses {
        let answer = daemon.peers.ask(address, Question::ReturnVote, HAND_OVER_LIMIT).await;
        is_gone &= matches!(answer, Ok(Answer::Votes(had)) if had.is_empty());
    }
    is_gone
}

/// Tells the others of unusual votes, and fetches this node's own one when the node is back in service.
pub async fn run(daemon: Arc<Daemon>) {
    let (services, own, mut gone_since) = (daemon.services(), &daemon.config.name, None);
    let leases = &services.leases;
    while !leases.is_stopping.load(Relaxed) {
        let held = leases.held();
        if held.iter().ne([own]) {
            tell(&daemon);
        }
        // A vote that has not arrived counts nowhere.
        if !held.contains(own) {
            deliver(&daemon, |_| true).await;
        }
        if !held.contains(own) && !daemon.lock().own.switches().draining {
            let is_gone = fetch(&daemon).await;
            gone_since = is_gone.then(|| gone_since.unwrap_or_else(Instant::now));
            if gone_since.take_if(|since| since.elapsed() > RECLAIM_AFTER).is_some() {
                leases.change(|votes| votes.reclaim(own));
                let _ = save(&daemon).await;
            }
        }
        tokio::time::sleep(TELL_EVERY).await;
    }
}

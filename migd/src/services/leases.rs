//! Asks for and grants the leases of [`loadsched::services::Ledger`].

use crate::Daemon;
use crate::cluster::protocol::{Answer, Question};
use loadsched::services::{Ledger, is_quorum};
use parking_lot::Mutex;
use queue::Claim;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long a node may take to answer.
const ASK_LIMIT: Duration = Duration::from_secs(1);

/// This node's promises.
#[derive(Debug)]
pub struct Leases {
    path: PathBuf,
    since: Instant,
    /// The ledger, and its leases whose holders are not on disk, with these.
    ledger: Mutex<(Ledger, BTreeMap<String, u64>)>,
    /// Held while the file is written. A slow disk must not hold up renewals.
    writing: Mutex<()>,
}

impl Leases {
    pub fn load(state_dir: &Path) -> Leases {
        let path = state_dir.join("leases.json");
        let ledger = Mutex::new((crate::node::load(&path).unwrap_or_default(), BTreeMap::new()));
        Leases { path, since: Instant::now(), ledger, writing: Mutex::new(()) }
    }

    fn now_ms(&self) -> u64 {
        self.since.elapsed().as_millis() as u64
    }

    /// Makes a promise. `Some(true)`: it is on disk already. `None` is a refusal.
    fn promise(&self, claim: &Claim) -> Option<bool> {
        let (ledger, unsaved) = &mut *self.ledger.lock();
        if ledger.ask(&claim.name, claim.start, claim.ended, self.now_ms())? {
            ledger.tidy(self.now_ms());
            unsaved.insert(claim.name.clone(), claim.start);
        }
        Some(!unsaved.contains_key(&claim.name))
    }

    /// Writes all promises so far. This blocks.
    fn save(&self) -> std::io::Result<()> {
        let _turn = self.writing.lock();
        let (ledger, new) = self.ledger.lock().clone();
        if !new.is_empty() {
            machine::files::write_json_for_good(&self.path, &ledger)?;
            self.ledger.lock().1.retain(|name, holder| new.get(name) != Some(holder));
        }
        Ok(())
    }
}

/// Gives this node's part of a lease.
pub async fn answer(daemon: &Daemon, claim: &Claim) -> Answer {
    let services = daemon.services();
    match services.leases.promise(claim) {
        None => Answer::refused("policy", "another start of the copy has the lease"),
        Some(true) => Answer::Ok,
        Some(false) => match tokio::task::spawn_blocking(move || services.leases.save()).await {
            Ok(Ok(())) => Answer::Ok,
            failure => Answer::refused("policy", format!("the promise cannot be written down: {failure:?}")),
        },
    }
}

/// Asks all nodes. Returns as soon as a quorum has agreed, or cannot any more.
pub async fn ask(daemon: &Arc<Daemon>, claim: Claim) -> bool {
    let (own, mut asked) = (&daemon.config.name, JoinSet::new());
    let mut all = {
        let members = &daemon.lock().members;
        for member in members.up().cloned() {
            let (peers, question) = (Arc::clone(&daemon.peers), Question::Lease(claim.clone()));
            asked.spawn(async move {
                matches!(peers.ask(member.address, question, ASK_LIMIT).await, Ok(Answer::Ok))
                    .then_some(member.name)
            });
        }
        members.known_names() | &members.up_names()
    };
    all.insert(own.clone());
    let (here, mut agreed) = (Arc::clone(daemon), BTreeSet::new());
    asked.spawn(async move {
        matches!(answer(&here, &claim).await, Answer::Ok).then(|| here.config.name.clone())
    });
    while !is_quorum(agreed.len(), all.len(), agreed.first() == all.first()) {
        let Some(answer) = asked.join_next().await else { return false };
        agreed.extend(answer.ok().flatten());
    }
    asked.detach_all();
    true
}

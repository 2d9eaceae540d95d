//! Asks for and grants the leases of [`loadsched::services::Ledger`].

use crate::Daemon;
use crate::cluster::protocol::{Answer, Question};
use loadsched::services::{Ledger, is_quorum};
use parking_lot::Mutex;
use queue::Claim;
use std::collections::BTreeSet;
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
    /// The ledger, and whether it has a holder that is not on disk.
    ledger: Mutex<(Ledger, bool)>,
}

impl Leases {
    pub fn load(state_dir: &Path) -> Leases {
        let path = state_dir.join("leases.json");
        Leases {
            ledger: Mutex::new((crate::node::load(&path).unwrap_or_default(), false)),
            path,
            since: Instant::now(),
        }
    }

    pub fn answer(&self, claim: &Claim) -> Answer {
        let (ledger, is_unsaved) = &mut *self.ledger.lock();
        let now_ms = self.since.elapsed().as_millis() as u64;
        let Some(is_new) = ledger.ask(&claim.name, claim.start, claim.ended, now_ms) else {
            return Answer::refused("policy", "another start of the copy has the lease");
        };
        if is_new || *is_unsaved {
            ledger.tidy(now_ms);
            let saved = machine::files::write_json_for_good(&self.path, ledger);
            *is_unsaved = saved.is_err();
            return saved.map_or_else(|error| Answer::refused("policy", error), |()| Answer::Ok);
        }
        Answer::Ok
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
    let mut agreed = BTreeSet::from_iter(
        matches!(daemon.services().leases.answer(&claim), Answer::Ok).then(|| own.clone()),
    );
    while !is_quorum(agreed.len(), all.len(), agreed.first() == all.first()) {
        let Some(answer) = asked.join_next().await else { return false };
        agreed.extend(answer.ok().flatten());
    }
    asked.detach_all();
    true
}

//! Looks up host names among the seeds in a task of its own, so that a name server that does not answer delays
//! nothing else.

use crate::Daemon;
use setup::config::with_port;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The pause between two looks for names that have to be looked up.
const EVERY: Duration = Duration::from_secs(1);
/// How long after an answer a name is asked for again. The time doubles with each failure.
const AGAIN: Duration = Duration::from_secs(3);
const MAX_DOUBLINGS: u32 = 5;
/// The most names that are looked up at a time. Each takes a thread for as long as the system's resolver waits.
const AT_A_TIME: usize = 3;
/// The most addresses that one name may stand for.
const MAX_ADDRESSES: usize = 16;

/// The next lookup of a name, and the failures in a row.
#[derive(Debug, Clone, Default)]
struct Name {
    next: Option<Instant>,
    failures: u32,
}

/// Looks up the names of seeds that are not up, for as long as the daemon runs.
pub async fn run(daemon: Arc<Daemon>) {
    let mut names: BTreeMap<String, Name> = BTreeMap::new();
    let mut asking = JoinSet::<(String, _)>::new();
    let mut asked: BTreeSet<String> = BTreeSet::new();
    let mut every = tokio::time::interval(EVERY);
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(Ok((name, found))) = asking.join_next() => {
                asked.remove(&name);
                take(&daemon, names.entry(name.clone()).or_default(), name, found);
                continue;
            }
            _ = every.tick() => {}
        }
        let wanted = daemon.lock().members.missing_seeds();
        names.retain(|name, _| wanted.contains(name) || asked.contains(name));
        for name in wanted {
            let known = names.entry(name.clone()).or_default();
            let is_due = known.next.is_none_or(|next| next <= Instant::now());
            if is_due && asked.len() < AT_A_TIME && asked.insert(name.clone()) {
                asking.spawn(look_up(name));
            }
        }
    }
}

async fn look_up(name: String) -> (String, std::io::Result<Vec<SocketAddr>>) {
    let found = tokio::net::lookup_host(with_port(&name)).await;
    (name, found.map(|found| found.take(MAX_ADDRESSES).collect()))
}

fn take(daemon: &Daemon, known: &mut Name, name: String, found: std::io::Result<Vec<SocketAddr>>) {
    match found {
        Ok(addresses) => {
            known.failures = 0;
            daemon.lock().members.seed_resolved(name, addresses);
        }
        Err(error) => {
            if known.failures == 0 {
                tracing::warn!(seed = name, %error, "the seed's address is not known; it is asked for again");
            }
            known.failures += 1;
        }
    }
    known.next = Some(Instant::now() + AGAIN * (1 << known.failures.min(MAX_DOUBLINGS)));
}

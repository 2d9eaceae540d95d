//! The processes, moves and events of the whole cluster. Each home knows its own, so all are asked while a user looks.
//! Each home also hides what that user may not see.

use super::views;
use crate::Daemon;
use crate::cluster::load_gossip;
use crate::cluster::names::natural;
use crate::cluster::relay::{self, RelayRequest};
use crate::node::users::Caller;
use api::cluster::{Cluster, Unanswered};
use api::events::Event;
use api::{MigrationInfo, ProcessInfo, Snapshot};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// How long a node may take to tell its part.
const ASK_LIMIT: Duration = Duration::from_secs(2);
/// The most moves and events that one node tells, and that the whole view has.
const RECENT_OF_NODE: usize = 30;
const RECENT: usize = 100;
/// The most characters of a command line that one node tells another.
const MAX_COMMAND: usize = 512;

/// One node's part of the cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Part {
    processes: Vec<ProcessInfo>,
    migrations: Vec<MigrationInfo>,
    events: Vec<Event>,
}

/// A view, and the time at which its gathering began.
type Gathered = Option<(Instant, Arc<Cluster>)>;

/// The last view of each user. However many commands and pages of a user look, one gathers at a time.
#[derive(Debug, Default)]
pub struct Views(Mutex<HashMap<u32, Arc<tokio::sync::Mutex<Gathered>>>>);

/// This node's part, as `caller` may see it.
pub fn part(daemon: &Daemon, caller: Caller) -> Part {
    let Snapshot { mut processes, mut migrations, .. } = views::snapshot(daemon, caller);
    for process in &mut processes {
        if let Some((at, _)) = process.command.char_indices().nth(MAX_COMMAND) {
            process.command.replace_range(at.., "…");
        }
    }
    let in_flight = migrations.iter().filter(|migration| migration.ended_unix_ms == 0).count();
    migrations.truncate(in_flight + RECENT_OF_NODE);
    let mut events = daemon.lock().events.headlines(RECENT_OF_NODE);
    // Every node tells of each node that comes or goes.
    events.retain(|event| event.peer.is_none());
    Part { processes, migrations, events }
}

/// The whole cluster as `caller` may see it, not older than `max_age`.
pub async fn look(daemon: &Arc<Daemon>, caller: Caller, max_age: Duration) -> Arc<Cluster> {
    let asked = Instant::now();
    let last = {
        let mut views = daemon.api.views.0.lock();
        let is_fresh = |last: &Gathered| last.as_ref().is_some_and(|(at, _)| at.elapsed() < ASK_LIMIT);
        views.retain(|_, last| {
            Arc::strong_count(last) > 1 || last.try_lock().is_ok_and(|last| is_fresh(&last))
        });
        Arc::clone(views.entry(caller.uid).or_default())
    };
    let mut last = last.lock().await;
    if let Some((_, cluster)) = last.as_ref().filter(|(begun, _)| *begun + max_age >= asked) {
        return Arc::clone(cluster);
    }
    let begun = Instant::now();
    let cluster = Arc::new(gather(daemon, caller).await);
    *last = Some((begun, Arc::clone(&cluster)));
    cluster
}

async fn gather(daemon: &Arc<Daemon>, caller: Caller) -> Cluster {
    let asker = daemon.users.asker(caller.uid).await;
    let members: Vec<_> = daemon.lock().members.up().cloned().collect();
    let mut asking = JoinSet::new();
    for node in members {
        let (daemon, asker) = (Arc::clone(daemon), asker.clone());
        asking.spawn(async move {
            let part =
                relay::ask::<Part>(&daemon.peers, node.address, &asker, &RelayRequest::Part, ASK_LIMIT).await;
            (node.name, part.map_err(|why| why.to_string()))
        });
    }
    let (parts, ()) = tokio::join!(asking.join_all(), load_gossip::refresh(daemon));
    let events = daemon.lock().events.headlines(RECENT);
    merge(Cluster { snapshot: views::snapshot(daemon, caller), events, unanswered: Vec::new() }, parts)
}

/// Adds the parts of the other nodes to this node's own.
fn merge(mut cluster: Cluster, parts: Vec<(String, Result<Part, String>)>) -> Cluster {
    let snapshot = &mut cluster.snapshot;
    let mut told = vec![(snapshot.node.clone(), std::mem::take(&mut snapshot.processes))];
    for (node, part) in parts {
        match part {
            Ok(part) => {
                snapshot.migrations.extend(part.migrations);
                cluster.events.extend(part.events);
                told.push((node, part.processes));
            }
            Err(why) => cluster.unanswered.push(Unanswered { node, why }),
        }
    }
    // A guest is told by its home and by its host. Home knows more of it.
    let homes: HashSet<String> = told.iter().map(|(node, _)| node.clone()).collect();
    for (node, processes) in told {
        snapshot
            .processes
            .extend(processes.into_iter().filter(|one| one.home == node || !homes.contains(&one.home)));
    }
    snapshot.processes.sort_by_cached_key(|process| (natural(&process.home), process.pid));
    // A move that is in flight has 0 as its end, and so comes first.
    snapshot
        .migrations
        .sort_by_cached_key(|one| (Reverse(one.ended_unix_ms.wrapping_sub(1)), one.from.clone(), one.id));
    let in_flight = snapshot.migrations.iter().filter(|migration| migration.ended_unix_ms == 0).count();
    snapshot.migrations.truncate(in_flight + RECENT);
    cluster.events.sort_by_cached_key(|event| (Reverse(event.unix_ms), event.node.clone()));
    cluster.events.truncate(RECENT);
    cluster.unanswered.sort_by_cached_key(|one| natural(&one.node));
    cluster
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_is_listed_once_and_a_silent_home_by_its_hosts() {
        let process = |pid, home: &str, job: &str| ProcessInfo {
            pid,
            home: home.into(),
            job: job.into(),
            ..ProcessInfo::default()
        };
        let ended = |ended_unix_ms| MigrationInfo { ended_unix_ms, ..MigrationInfo::default() };
        let own = Snapshot {
            node: "n1".into(),
            processes: vec![process(7, "n1", "mine"), process(7, "n2", ""), process(9, "n10", "")],
            migrations: vec![ended(5)],
            ..Snapshot::default()
        };
        let other = Part {
            processes: vec![process(7, "n2", "theirs"), process(7, "n1", "")],
            migrations: vec![ended(0), ended(8)],
            ..Part::default()
        };
        let parts = vec![("n10".into(), Err("silent".into())), ("n2".into(), Ok(other))];
        let Cluster { snapshot, unanswered, .. } =
            merge(Cluster { snapshot: own, ..Cluster::default() }, parts);
        let listed: Vec<_> = snapshot.processes.iter().map(|one| (&*one.home, &*one.job)).collect();
        assert_eq!(listed, [("n1", "mine"), ("n2", "theirs"), ("n10", "")]);
        assert_eq!(snapshot.migrations.iter().map(|one| one.ended_unix_ms).collect::<Vec<_>>(), [0, 8, 5]);
        assert_eq!(unanswered, [Unanswered { node: "n10".into(), why: "silent".into() }]);
    }
}

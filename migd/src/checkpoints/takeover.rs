//! Takeover records: what other nodes need to go on with a job when its home has died (`mosrun --restart anywhere`).
//!
//! A home tells all nodes of its takeover records, again and again. A node that hears of one no more starts `migd destination inherit`, which
//! decides by the job's lease whether there is anything to take over. Records are kept in memory only, as they may hold the keys
//! of a bucket.

use crate::Daemon;
use crate::cluster::relay::{self, RelayRequest};
use crate::jobs::lookup;
use crate::node::users::{Asker, Caller, STRANGER};
use api::{ApiError, ErrorKind, Response, TakeoverOrder, TakeoverRecord, error};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;

/// How often a home tells its takeover records.
const TELL_EVERY: Duration = Duration::from_secs(2);
/// The silence after which the job's lease is looked at.
const SILENCE: Duration = Duration::from_secs(7);
/// The silence after which a takeover record is dropped.
const KEPT_FOR: Duration = Duration::from_hours(24);
/// The most bytes of the variables in a takeover record, and the records in one message. Together they stay below a frame.
const MAX_VARIABLES: usize = 8 << 10;
const AT_ONCE: usize = 4;
/// How often the others are told that a takeover record is void.
const REVOCATIONS: u32 = 3;

/// A takeover record of a job of this home.
struct Own {
    uid: u32,
    record: TakeoverRecord,
    /// How often the end of its job has been told.
    revoked: u32,
}

/// A takeover record of another home.
struct Heard {
    record: TakeoverRecord,
    at: Instant,
    /// When the lease is looked at next; `None`: that is under way.
    due: Option<Instant>,
}

/// The takeover records that this node knows.
#[derive(Default)]
pub struct Takeovers {
    /// The takeover records of this home's jobs, by the PIDs of the jobs.
    own: Mutex<HashMap<i32, Own>>,
    are_final: AtomicBool,
    /// The takeover records of other homes, by their users and series.
    heard: Mutex<HashMap<(u32, String), Heard>>,
}

impl Takeovers {
    /// While the machine may be shutting down, a job that ends is to be taken over.
    pub fn set_shutting_down(&self, is_so: bool) {
        self.are_final.store(is_so, Ordering::Release);
    }
}

/// Takes the takeover record of one of the caller's jobs.
pub fn announce(daemon: &Daemon, caller: Caller, record: TakeoverRecord) -> Result<Response, ApiError> {
    lookup::find_processes(daemon, caller, &record.pid.to_string())?;
    // Each variable has a few bytes around it.
    if record.environment.iter().map(|(name, value)| name.len() + value.len() + 8).sum::<usize>()
        > MAX_VARIABLES
    {
        let why = "its variables for the bucket are too long";
        return Err(error(ErrorKind::Usage, "no other node can take the job over", why, "unset some"));
    }
    if record.is_handed_on {
        daemon.takeovers.own.lock().remove(&record.pid);
        hear(daemon, caller, vec![record]);
    } else {
        daemon.takeovers.heard.lock().remove(&(caller.uid, record.series.clone()));
        daemon.takeovers.own.lock().insert(record.pid, Own { uid: caller.uid, record, revoked: 0 });
    }
    Ok(Response::Done)
}

/// Notes the takeover records of a user on another home. A user without an account here cannot have a job here.
pub fn hear(daemon: &Daemon, caller: Caller, records: Vec<TakeoverRecord>) {
    let (mut heard, at) = (daemon.takeovers.heard.lock(), Instant::now());
    for record in records.into_iter().filter(|_| caller.uid != STRANGER) {
        let key = (caller.uid, record.series.clone());
        if record.lease_ms == 0 {
            heard.remove(&key);
            continue;
        }
        let due = heard.get(&key).is_none_or(|known| known.due.is_some()).then_some(at + SILENCE);
        heard.insert(key, Heard { record, at, due });
    }
}

/// Tells this home's takeover records, and sees to those of silent homes, for ever.
pub async fn run(daemon: Arc<Daemon>) {
    loop {
        tokio::time::sleep(TELL_EVERY).await;
        for (uid, records) in to_tell(&daemon) {
            tell(&daemon, daemon.users.asker(uid).await, &records);
        }
        let mut heard = daemon.takeovers.heard.lock();
        heard.retain(|_, one| one.at.elapsed() < KEPT_FOR);
        for ((uid, _), one) in heard.iter_mut() {
            if one.due.take_if(|due| *due <= Instant::now()).is_some() {
                tokio::spawn(see_to(Arc::clone(&daemon), *uid, one.record.clone()));
            }
        }
    }
}

/// The takeover records that are to be told, by their users. That of a job which has ended is void: its user may have killed the uploader
/// too, which leaves the lease behind.
fn to_tell(daemon: &Daemon) -> HashMap<u32, Vec<TakeoverRecord>> {
    let mut own = daemon.takeovers.own.lock();
    own.retain(|_, one| one.revoked < REVOCATIONS);
    let mut of_users = HashMap::<u32, Vec<TakeoverRecord>>::new();
    for (pid, one) in own.iter_mut() {
        let has_ended = !daemon.lock().jobs.has(*pid);
        if has_ended && !daemon.takeovers.are_final.load(Ordering::Acquire) {
            (one.record.lease_ms, one.revoked) = (0, one.revoked + 1);
        }
        of_users.entry(one.uid).or_default().push(one.record.clone());
    }
    of_users
}

fn tell(daemon: &Arc<Daemon>, asker: Asker, records: &[TakeoverRecord]) {
    let members = daemon.lock().members.up_addresses();
    let requests: Arc<[RelayRequest]> =
        records.chunks(AT_ONCE).map(|some| RelayRequest::Takeovers(some.to_vec())).collect();
    for address in members {
        let (daemon, asker, requests) = (Arc::clone(daemon), asker.clone(), Arc::clone(&requests));
        tokio::spawn(async move {
            for relayed in requests.iter() {
                // A node that does not hear of a takeover record only looks at its lease.
                if relay::ask::<()>(&daemon.peers, address, &asker, relayed, TELL_EVERY).await.is_err() {
                    break;
                }
            }
        });
    }
}

async fn see_to(daemon: Arc<Daemon>, uid: u32, record: TakeoverRecord) {
    let (series, begun) = (record.series.clone(), Instant::now());
    let ended =
        start_successor(&daemon, &TakeoverOrder { record, uid, node: daemon.config.name.clone() }).await;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ");
    let is_over = match &ended {
        Err(error) => {
            tracing::warn!(series, %error, "the lease of a silent home's job cannot be looked at");
            false
        }
        Ok(ended) if ended.status.code() == Some(remote_store::ASK_AGAIN.into()) => {
            if !ended.stdout.is_empty() {
                tracing::warn!(uid, from = text(&ended.stdout), "the job of a dead home goes on here");
            } else if !ended.stderr.is_empty() {
                tracing::warn!(
                    series,
                    why = text(&ended.stderr),
                    "the lease of a silent home's job cannot be reached"
                );
            }
            false
        }
        Ok(ended) if !ended.status.success() => {
            tracing::error!(series, why = text(&ended.stderr), "the job of a dead home cannot go on here");
            true
        }
        Ok(_) => true,
    };
    let (mut heard, key) = (daemon.takeovers.heard.lock(), (uid, series));
    match heard.get_mut(&key) {
        Some(one) if !is_over || one.at > begun => one.due = Some(Instant::now() + SILENCE),
        _ => drop(heard.remove(&key)),
    }
}

async fn start_successor(daemon: &Daemon, order: &TakeoverOrder) -> io::Result<Output> {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command
        .arg0("migd")
        .args(["shelf", "inherit"])
        .env(api::SOCKET_ENV, &daemon.config.socket)
        .env_remove("NOTIFY_SOCKET");
    command.envs(
        order.record.environment.iter().filter(|(name, _)| remote_store::is_for_network(name)).cloned(),
    );
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(&serde_json::to_vec(order)?).await?;
    }
    child.wait_with_output().await
}

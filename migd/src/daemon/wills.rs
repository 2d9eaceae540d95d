//! Wills: what other nodes need to go on with a job when its home has died (`mosrun --restart anywhere`).
//!
//! A home tells all nodes of its wills, again and again. A node that hears of one no more starts `migd shelf inherit`, which
//! decides by the job's lease whether there is anything to take over. Wills are kept in memory only, as they may hold the keys
//! of a bucket.

use super::Daemon;
use super::names::{Caller, error};
use super::relay::{self, Asker, Errand, STRANGER};
use api::{ApiError, ErrorKind, Inheritance, Response, Will};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;

/// How often a home tells its wills.
const TELL_EVERY: Duration = Duration::from_secs(2);
/// The silence after which the job's lease is looked at.
const SILENCE: Duration = Duration::from_secs(7);
/// The silence after which a will is dropped.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);
/// The most bytes of the variables in a will, and the wills in one message. Together they stay below a frame.
const MAX_VARIABLES: usize = 8 << 10;
const AT_ONCE: usize = 4;
/// How often the others are told that a will is void.
const REVOCATIONS: u32 = 3;

/// A will of a job of this home.
struct Own {
    uid: u32,
    will: Will,
    /// How often the end of its job has been told.
    revoked: u32,
}

/// A will of another home.
struct Heard {
    will: Will,
    at: Instant,
    /// When the lease is looked at next; `None`: that is under way.
    due: Option<Instant>,
}

/// The wills that this node knows.
#[derive(Default)]
pub struct Wills {
    /// The wills of this home's jobs, by the PIDs of the jobs.
    own: Mutex<HashMap<i32, Own>>,
    /// The machine may be shutting down. A job that ends from here on is to be taken over.
    pub are_final: AtomicBool,
    /// The wills of other homes, by their users and series.
    heard: Mutex<HashMap<(u32, String), Heard>>,
}

/// Takes the will of one of the caller's jobs.
pub fn bequeath(daemon: &Daemon, caller: Caller, will: Will) -> Result<Response, ApiError> {
    daemon.find_processes(caller, &will.pid.to_string())?;
    // Each variable has a few bytes around it.
    if will.environment.iter().map(|(name, value)| name.len() + value.len() + 8).sum::<usize>()
        > MAX_VARIABLES
    {
        let why = "its variables for the bucket are too long";
        return Err(error(ErrorKind::Usage, "no other node can take the job over", why, "unset some"));
    }
    if will.is_handed_on {
        daemon.wills.own.lock().remove(&will.pid);
        hear(daemon, caller, vec![will]);
    } else {
        daemon.wills.heard.lock().remove(&(caller.uid, will.series.clone()));
        daemon.wills.own.lock().insert(will.pid, Own { uid: caller.uid, will, revoked: 0 });
    }
    Ok(Response::Done)
}

/// Notes the wills of a user on another home. A user without an account here cannot have a job here.
pub fn hear(daemon: &Daemon, caller: Caller, wills: Vec<Will>) {
    let (mut heard, at) = (daemon.wills.heard.lock(), Instant::now());
    for will in wills.into_iter().filter(|_| caller.uid != STRANGER) {
        let key = (caller.uid, will.series.clone());
        if will.lease_ms == 0 {
            heard.remove(&key);
            continue;
        }
        let due = heard.get(&key).is_none_or(|known| known.due.is_some()).then_some(at + SILENCE);
        heard.insert(key, Heard { will, at, due });
    }
}

/// Tells this home's wills, and sees to those of silent homes, for ever.
pub async fn run(daemon: Arc<Daemon>) {
    loop {
        tokio::time::sleep(TELL_EVERY).await;
        for (uid, wills) in to_tell(&daemon) {
            tell(&daemon, daemon.relays.asker(uid).await, &wills);
        }
        let mut heard = daemon.wills.heard.lock();
        heard.retain(|_, one| one.at.elapsed() < KEPT_FOR);
        for ((uid, _), one) in heard.iter_mut() {
            if one.due.take_if(|due| *due <= Instant::now()).is_some() {
                tokio::spawn(see_to(Arc::clone(&daemon), *uid, one.will.clone()));
            }
        }
    }
}

/// The wills that are to be told, by their users. That of a job which has ended is void: its user may have killed the escort
/// too, which leaves the lease behind.
fn to_tell(daemon: &Daemon) -> HashMap<u32, Vec<Will>> {
    let mut own = daemon.wills.own.lock();
    own.retain(|_, one| one.revoked < REVOCATIONS);
    let mut of_users = HashMap::<u32, Vec<Will>>::new();
    for (pid, one) in own.iter_mut() {
        let has_ended = !daemon.lock().jobs.processes.contains_key(pid);
        if has_ended && !daemon.wills.are_final.load(Ordering::Acquire) {
            (one.will.lease_ms, one.revoked) = (0, one.revoked + 1);
        }
        of_users.entry(one.uid).or_default().push(one.will.clone());
    }
    of_users
}

fn tell(daemon: &Arc<Daemon>, asker: Asker, wills: &[Will]) {
    let members = daemon.lock().members.clone();
    let errands: Arc<[Errand]> = wills.chunks(AT_ONCE).map(|some| Errand::Wills(some.to_vec())).collect();
    for member in members.into_iter().filter(|member| member.state != foca::State::Down) {
        let (daemon, asker, errands) = (Arc::clone(daemon), asker.clone(), Arc::clone(&errands));
        tokio::spawn(async move {
            for errand in errands.iter() {
                // A node that does not hear of a will only looks at its lease.
                if relay::ask::<()>(&daemon.peers, member.identity.address, &asker, errand, TELL_EVERY)
                    .await
                    .is_err()
                {
                    break;
                }
            }
        });
    }
}

async fn see_to(daemon: Arc<Daemon>, uid: u32, will: Will) {
    let (series, begun) = (will.series.clone(), Instant::now());
    let ended = inherit(&daemon, &Inheritance { will, uid, node: daemon.config.name.clone() }).await;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).split_whitespace().collect::<Vec<_>>().join(" ");
    let is_over = match &ended {
        Err(error) => {
            tracing::warn!(series, %error, "the lease of a silent home's job cannot be looked at");
            false
        }
        Ok(ended) if ended.status.code() == Some(shelves::ASK_AGAIN.into()) => {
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
    let (mut heard, key) = (daemon.wills.heard.lock(), (uid, series));
    match heard.get_mut(&key) {
        Some(one) if !is_over || one.at > begun => one.due = Some(Instant::now() + SILENCE),
        _ => drop(heard.remove(&key)),
    }
}

async fn inherit(daemon: &Daemon, inheritance: &Inheritance) -> io::Result<Output> {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command
        .arg0("migd")
        .args(["shelf", "inherit"])
        .env(api::SOCKET_ENV, &daemon.config.socket)
        .env_remove("NOTIFY_SOCKET");
    command
        .envs(inheritance.will.environment.iter().filter(|(name, _)| shelves::is_for_network(name)).cloned());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(&serde_json::to_vec(inheritance)?).await?;
    }
    child.wait_with_output().await
}

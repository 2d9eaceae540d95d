//! The new home's part: decides whether it takes a job, has it taken over, and goes on with its account.

use super::migckpt::{self, Migckpt};
use crate::Daemon;
use crate::checkpoints::watcher;
use crate::cluster::names::means;
use crate::cluster::protocol::{Adoptee, Adoption, Answer, Declared};
use crate::guests::admission::{self, needs};
use crate::guests::quota;
use crate::jobs::{registry, scratch};
use crate::node::processes;
use crate::start::binding;
use api::JobSpec;
use api::jobs::JobInfo;
use checkpoint::inspect::tree;
use migration::transfer::handover::{CONNECTIONS, RUNS, Terms};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use wire::control::Owner;

/// How long the connections of a change may take to come, and how long its outcome is kept for the old home.
const DIALLED_WITHIN: Duration = Duration::from_secs(30);
const KEPT_FOR: Duration = Duration::from_mins(2);

type Token = [u8; 15];
/// The first process of a detached job that has come, with the CPU time that its account has got, ms.
type Booked = Option<(i32, u64)>;

/// The jobs that are on their way to this home, by their tokens.
#[derive(Debug, Default)]
pub struct Adoptions(HashMap<Token, Coming>);

#[derive(Debug)]
struct Coming {
    connections: mpsc::Sender<(u8, TcpStream)>,
    outcome: watch::Receiver<Option<Result<Booked, String>>>,
}

impl Adoptions {
    /// Takes a connection whose preamble has this token.
    pub fn connect(&self, [token @ .., index]: [u8; 16], stream: TcpStream) -> io::Result<()> {
        let taken = self.0.get(&token).and_then(|coming| coming.connections.try_send((index, stream)).ok());
        taken.ok_or_else(|| io::Error::other("no job was announced with its token"))
    }
}

/// Answers the home `from`, which wants to be rid of a job.
pub async fn answer(daemon: &Arc<Daemon>, from: &str, mut adoption: Adoption) -> Answer {
    if let Err(why) = admit(daemon, from, &adoption).await {
        return Answer::refused("policy", why);
    }
    let Some((token, terms)) = adoption.way.take() else { return Answer::Ok };
    let ((connections, dialled), (tell, outcome)) = (mpsc::channel(CONNECTIONS), watch::channel(None));
    // A question comes again if its link has broken.
    if let std::collections::hash_map::Entry::Vacant(place) = daemon.lock().adoptions.0.entry(token) {
        place.insert(Coming { connections, outcome });
        let daemon = Arc::clone(daemon);
        tokio::spawn(async move {
            let outcome = adopt(&daemon, adoption, &terms, dialled).await;
            tell.send_replace(Some(
                outcome.inspect_err(|why| tracing::info!(why, "a job has not got this home")),
            ));
            tokio::time::sleep(KEPT_FOR).await;
            daemon.lock().adoptions.0.remove(&token);
        });
    }
    Answer::Ok
}

/// Tells the old home whether a job runs here, as soon as that is decided. `cpu_ms`: what the job has used there in all.
pub async fn outcome(daemon: &Daemon, token: Token, cpu_ms: Option<u64>) -> Answer {
    let told = daemon.lock().adoptions.0.get(&token).map(|coming| coming.outcome.clone());
    let outcome = async { told?.wait_for(Option::is_some).await.ok()?.clone() };
    match outcome.await.unwrap_or_else(|| Err("its daemon has started anew".into())) {
        Ok(booked) => {
            let state = &mut *daemon.lock();
            if let (Some(_), Some((pid, before)), Some(all)) =
                (state.adoptions.0.remove(&token), booked, cpu_ms)
            {
                state.jobs.used_away(pid, all.saturating_sub(before));
            }
            Answer::Ok
        }
        Err(why) => Answer::refused("policy", why),
    }
}

async fn admit(daemon: &Daemon, from: &str, adoption: &Adoption) -> Result<(), String> {
    let Adoption { adoptee, needs, shared, .. } = adoption;
    if let Some(folder) = shared.iter().find(|folder| !daemon.config.shared.contains(folder)) {
        return Err(format!("its setting `shared` lacks {}", folder.display()));
    }
    match needs::judge(needs, daemon, from).await {
        Answer::Refused { reason, .. } => return Err(reason),
        Answer::Fits { strangers } if strangers.is_empty() => {}
        _ => return Err("the job's user has no account there".into()),
    }
    let mut state = daemon.lock();
    let Adoptee::Detached { spec, account, bytes, .. } = adoptee else {
        // The queue's server has seen to the rest.
        return if state.own.switches().draining { Err("it is being emptied".into()) } else { Ok(()) };
    };
    if state.settings.limits.has_any() {
        return Err("its owner limits guests, and a job that is at home there would be beyond that".into());
    }
    let here = JobSpec { start_on: Some(state.own.name.clone()), ..(**spec).clone() };
    if !spec.any_of.is_empty() && !means(&spec.any_of, &state.own_info()) {
        return Err(format!("the job runs only on {} (`mosrun -j`)", spec.any_of.join(",")));
    }
    binding::starts_of(&state, &here).map_err(|error| error.why)?;
    let declared = Declared { job: account.id, bytes: spec.mem_bytes.unwrap_or(0), quota: None };
    match admission::refusal(&mut state, from, declared, *bytes, (true, false)) {
        Some(Answer::Refused { reason, .. }) => Err(reason),
        _ => Ok(()),
    }
}

async fn adopt(
    daemon: &Arc<Daemon>,
    Adoption { adoptee, owner, .. }: Adoption,
    terms: &Terms,
    mut dialled: mpsc::Receiver<(u8, TcpStream)>,
) -> Result<Booked, String> {
    let mut connections = BTreeMap::new();
    while connections.len() < CONNECTIONS {
        let came = tokio::time::timeout(DIALLED_WITHIN, dialled.recv()).await.ok().flatten();
        connections.extend([came.ok_or("the old home's connections have not come")?]);
    }
    let take_over = async |socket| {
        let mut command = Migckpt::brief(socket, connections.into_values().collect(), terms)?;
        command.expect(RUNS).await.map(drop).ok_or_else(|| command.why(None))
    };
    let (spec, account, secret) = match adoptee {
        Adoptee::Queued(arrival) => {
            let runs = daemon.queue.get().ok_or("it has no queue")?.runs();
            return take_over(runs.arrive(arrival).await?).await.map(|()| None);
        }
        Adoptee::Detached { spec, account, secret, .. } => (spec, account, secret),
    };
    let (child, socket) = migckpt::start(&owner, &["restore", "--take-over", "-"], Stdio::null())?;
    let pid = child.id().ok_or("migckpt has ended")? as i32;
    let address = spec.address;
    register(daemon, pid, owner, *spec, &account).await?;
    let plan = daemon.lock().jobs.plan_of(pid);
    let outcome = async {
        if let Some(ip) = address {
            crate::addresses::adopt(daemon, ip).await?;
        }
        if let Some(plan) = plan {
            let begun = watcher::go_on(daemon, pid, plan.destination, secret).await;
            begun.map_err(|error| format!("it cannot keep the journal of the job's checkpoints: {error}"))?;
        }
        take_over(socket).await
    };
    // Two nodes may have one `/tmp`.
    let was_there = api::jobs::scratch(account.id).exists();
    let outcome = outcome.await;
    if outcome.is_err() && !was_there {
        scratch::remove(account.id, account.uid).await;
    }
    let mut state = daemon.lock();
    state.jobs.program_runs(pid);
    match outcome {
        Ok(()) => state.accounts.set_passing(account.id, false),
        Err(_) => state.forget_job(account.id),
    }
    daemon.registry.save_soon();
    outcome.map(|()| Some((pid, account.cpu_ms)))
}

/// Makes a `migckpt` that waits for its connections the first process of a job.
async fn register(
    daemon: &Arc<Daemon>,
    pid: i32,
    owner: Owner,
    spec: JobSpec,
    account: &JobInfo,
) -> Result<(), String> {
    // It forks once by itself, at any time.
    for group in daemon.config.guest_group.iter().flat_map(|group| [group; 2]) {
        let entered = quota::enter(group, &tree::descendants(pid));
        entered.map_err(|error| format!("the job cannot enter {}: {error}", group.display()))?;
    }
    let stat = processes::read(pid, daemon.units).ok_or("migckpt has ended")?;
    {
        let state = &mut *daemon.lock();
        if state.has_job(account.id) {
            return Err(format!("it has a job {} already", account.id));
        }
        daemon.lineage.register(state, &stat, owner.uid, JobSpec { start_on: None, ..spec });
        state.jobs.await_program(pid, Some(owner));
        state.jobs.used_away(pid, account.cpu_ms);
        state.accounts.go_on_with(account);
    }
    watcher::follow_detached(daemon, pid).await;
    // The job is on the disk before it runs, so that it is known if this daemon is killed.
    registry::save_now(daemon, false).await;
    Ok(())
}

//! One migration, from the request to its line in the history.
//!
//! ```mermaid
//! sequenceDiagram
//!     participant D as daemon at home
//!     participant T as daemon of the target
//!     participant S as home shepherd
//!     D->>D: blockers? (the process runs on)
//!     D->>T: PrepareGuest(token, …)
//!     T-->>D: Ok, or Refused(reason)
//!     D->>S: Move(target, token)
//!     S->>T: session(token), handed to a new host shepherd
//!     S-->>D: Progress…, then Moved(figures) or MoveFailed(why)
//! ```
//!
//! A move is a task of its own: a client that hangs up changes nothing.

mod limit;
mod report;
mod retreats;
mod talks;

pub use self::limit::{MOVE_LIMIT, limit_for};
pub use self::retreats::{retreat, watch_confinement};

use self::report::with_figures;
use super::admission::needs::{self, Needs};
use super::names::error;
use super::protocol::{Answer, Coming, Question};
use super::shepherds::HomeShepherd;
use super::state::InFlight;
use super::{Daemon, admission, shepherds, spreading};
use api::move_options::Manner;
use api::{ApiError, Blocker, ErrorKind, MigrationInfo};
use checkpoint::inspect::tree;
use migration::home::record;
use migration::machine::confinement;
use migration::messages::control::{HomeOrder, MoveFigures, TargetNode};
use migration::preflight::{self, Look};
use migration::transport::page_streams;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

pub use admission::Announced;

/// How long an announced session may take to arrive. Home starts its shepherd in that time.
pub const SESSION_LIMIT: Duration = Duration::from_secs(90);

/// How long the target's daemon may take to answer.
const ASK_LIMIT: Duration = Duration::from_secs(6);
/// How long after its time limit a shepherd may take to say that it has reached it.
const GRACE: Duration = Duration::from_secs(15);
/// How long a shepherd may take to report the end of a move that was called off. This is longer than it waits for a
/// target of which nobody knows whether it runs.
const CALL_OFF_LIMIT: Duration = Duration::from_secs(60);
/// How long shepherds of a subtree's members may take to end.
const LET_GO_LIMIT: Duration = Duration::from_secs(5);

/// The reason for a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Cause {
    Balancer,
    User,
    Retreat,
    Expel,
    Placement,
}

impl Cause {
    fn as_str(self) -> &'static str {
        match self {
            Cause::Balancer => "balancer",
            Cause::User => "user",
            Cause::Retreat => "retreat",
            Cause::Expel => "expel",
            Cause::Placement => "placement",
        }
    }
}

/// A wish for one move.
#[derive(Debug, Clone)]
pub struct Wish {
    /// PID at home.
    pub pid: i32,
    /// The node to which the process is to go; home by its name.
    pub to: String,
    /// The reason for the move.
    pub cause: Cause,
    /// Do everything but commit.
    pub dry_run: bool,
    /// How the process' memory is to be moved. The node's own settings replace `bytes_per_sec` and `keep_ms`.
    pub manner: Manner,
    /// The time limit of the whole move.
    pub limit: Duration,
}

/// A move under way, to be waited for: it ends with its report or with an error.
pub type Moving = JoinHandle<Result<MigrationInfo, ApiError>>;

/// Waits until a process runs its program and is not moving, for `limit` at most. So a user's request is carried out
/// after the process' start, or after a move that the balancer has begun, instead of being refused because of it.
pub async fn settled(daemon: &Daemon, pid: i32, limit: Duration) {
    settled_within(daemon, pid, limit, None).await;
}

/// Like [`settled`], but does not wait for parts of the move `within`.
async fn settled_within(daemon: &Daemon, pid: i32, limit: Duration, within: Option<u64>) {
    let deadline = Instant::now() + limit;
    let moving = || {
        let state = daemon.lock();
        let starting = |pid: &i32| state.jobs.processes.get(pid).is_some_and(|process| process.starting);
        state.jobs.moving_near(pid, within).is_some() || state.jobs.moves_with(pid).iter().any(starting)
    };
    while moving() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Begins a move. Returns its number, and its end to be waited for. If there is no such process, or if it is
/// moving already, the move is refused at once. A process that is at its target already is a success without a
/// move (number 0).
pub fn begin(daemon: &Arc<Daemon>, wish: Wish) -> Result<(u64, Moving), ApiError> {
    begin_within(daemon, wish, None)
}

/// Like [`begin`], for a move that is a part of the move `within`.
fn begin_within(daemon: &Arc<Daemon>, wish: Wish, within: Option<u64>) -> Result<(u64, Moving), ApiError> {
    let pid = wish.pid;
    let what = format!("process {pid} was not moved to {}", wish.to);
    let mut state = daemon.lock();
    let state = &mut *state;
    // The first process of a subtree that is away may have ended. Its PID still stands for the others.
    let known = match state.jobs.processes.contains_key(&pid) {
        true => Some(pid),
        false => state.jobs.together(pid).first().copied(),
    };
    let Some(process) = known.and_then(|pid| state.jobs.processes.get(&pid)) else {
        return Err(error(ErrorKind::Failed, what, "it has ended", "nothing; see `mosps`"));
    };
    if process.starting {
        let why = "its program is being started";
        return Err(error(ErrorKind::Failed, what, why, "try again"));
    }
    let first = state.jobs.checkpointed_with(process.kept.pid).filter(|_| process.with.is_none());
    if first.is_some_and(|first| first != pid) && wish.cause == Cause::Balancer {
        return Err(error(
            ErrorKind::Refused,
            what,
            "its job has checkpoints, and moves as a whole",
            "nothing",
        ));
    }
    let process = first.and_then(|first| state.jobs.processes.get(&first)).unwrap_or(process);
    let wish = Wish { pid: process.kept.pid, ..wish };
    let root = process.with.unwrap_or(wish.pid);
    if state.forsaken.contains(&root) && process.node != state.own.name {
        let next = "wait a few seconds; `mosps` then shows whether it runs on or is lost";
        return Err(error(ErrorKind::Failed, what, "its shepherd has died", next));
    }
    let family = state.jobs.moves_with(wish.pid);
    let is_apart = |pid: &i32| *pid != root && process.with.is_none() && family.contains(pid);
    if let Some(other) =
        state.jobs.checkpointed().into_iter().find(is_apart).filter(|_| process.node != wish.to)
    {
        let why = format!("process {other} of its tree has checkpoints, and moves by itself");
        return Err(error(ErrorKind::Refused, what, why, format!("move that one: `migrate {other} NODE`")));
    }
    if let Some((who, other)) = state.jobs.moving_near(wish.pid, within) {
        let flight = state.migrations.get(&other);
        let to = flight.map_or("", |flight| flight.info.to.as_str());
        let who = if who == pid { "it".to_string() } else { format!("process {who} of its tree") };
        let why = match flight.is_some_and(|flight| flight.arrived) {
            _ if flight.is_none() => format!("a checkpoint of {who} is being taken"),
            true => {
                format!("{who} runs on {to} since a moment ago, and a part of its memory is still on its way")
            }
            false => format!("{who} is on its way to {to}"),
        };
        return Err(error(ErrorKind::Failed, what, why, "wait for that, and try again"));
    }
    let mut info = MigrationInfo {
        pid: root,
        job: state.jobs.jobs.get(&process.kept.job).map_or_else(String::new, |job| job.label()),
        from: process.node.clone(),
        to: wish.to.clone(),
        phase: "preparing".into(),
        cause: wish.cause.as_str().into(),
        uid: process.kept.uid,
        ..MigrationInfo::default()
    };
    if process.node == wish.to {
        info.phase = "done".into();
        info.ended_unix_ms = unix_ms();
        return Ok((0, tokio::spawn(std::future::ready(Ok(info)))));
    }
    let id = state.next_migration;
    state.next_migration += 1;
    info.id = id;
    for pid in family {
        if let Some(process) = state.jobs.processes.get_mut(&pid) {
            process.moving = Some(id);
        }
    }
    let flight = InFlight {
        info,
        dry_run: wish.dry_run,
        started: Instant::now(),
        outcome: None,
        shepherd: None,
        taken_up: false,
        arrived: false,
        called_off: false,
        is_restless: false,
    };
    state.migrations.insert(id, flight);
    let daemon = Arc::clone(daemon);
    Ok((id, tokio::spawn(async move { carry_out(&daemon, id, root, wish).await })))
}

/// Carries out a move. `root`: the PID that its shepherd has as its number.
async fn carry_out(daemon: &Arc<Daemon>, id: u64, root: i32, wish: Wish) -> Result<MigrationInfo, ApiError> {
    let result = attempts(daemon, id, root, &wish).await.map_err(|found| match tree::lives(wish.pid) {
        true => found,
        // The end of the process explains whatever has failed. Only the loss of its node is told as such.
        false if found.kind == ErrorKind::NodeDown => found,
        false => error(ErrorKind::Failed, found.what, "it has ended", "nothing: the process is gone"),
    });
    let mut state = daemon.lock();
    let state = &mut *state;
    let Some(mut flight) = state.migrations.remove(&id) else {
        return Err(error(ErrorKind::Failed, "the migration is not known", "a bug", "see the log of migd"));
    };
    let info = &mut flight.info;
    info.total_ms = millis(flight.started.elapsed());
    info.ended_unix_ms = unix_ms();
    if let Ok(figures) = &result {
        *info = with_figures(info.clone(), figures);
        info.phase = "done".into();
        state.policy.froze(info.freeze_ms);
        state.policy.failing.succeeded(&info.to, info.uid);
        let other = if info.to == daemon.config.name { &info.from } else { &info.to };
        state.policy.experience.moved(other, info.bytes, info.total_ms);
    }
    if let Err(error) = &result {
        info.phase = "failed".into();
        info.error = Some(error.why.clone());
        tracing::info!(id, pid = wish.pid, to = wish.to, why = error.why, "not moved");
        if matches!(wish.cause, Cause::Balancer | Cause::Placement) && info.to != daemon.config.name {
            state.policy.failing.failed(&info.to, info.uid, error, flight.started.elapsed(), Instant::now());
        }
    }
    let is_in_batch = state.jobs.processes.get(&wish.pid).is_some_and(|one| state.jobs.is_in_batch(one));
    for process in state.jobs.processes.values_mut().filter(|process| process.moving == Some(id)) {
        process.moving = None;
        if result.is_ok() && !wish.dry_run {
            process.is_sent = wish.cause == Cause::Balancer || wish.cause == Cause::Placement && is_in_batch;
        }
        match &result {
            // A blocker of the whole subtree need not block each of its processes.
            Err(error) if error.kind == ErrorKind::NotMigratable && process.kept.pid == wish.pid => {
                process.cantmove = Some(error.why.clone());
            }
            Ok(_) if wish.cause != Cause::Retreat => process.cantmove = None,
            _ => {}
        }
    }
    let info = flight.info;
    if !wish.dry_run {
        state.record(info.clone());
    }
    daemon.policy_now.notify_one();
    result.map(|_| info)
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// Unix time, milliseconds.
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Brings home the descendants that are on other nodes by themselves, because a subtree moves whole.
pub async fn gather(daemon: &Arc<Daemon>, id: u64, wish: &Wish) {
    let scattered = {
        let state = daemon.lock();
        let at_home = state.jobs.processes.get(&wish.pid).is_some_and(|p| p.node == daemon.config.name);
        if at_home { state.jobs.tops(&state.jobs.scattered(wish.pid)) } else { Vec::new() }
    };
    for pid in scattered {
        settled_within(daemon, pid, wish.limit, Some(id)).await;
        let to = daemon.config.name.clone();
        let wish = Wish { pid, to, dry_run: false, ..wish.clone() };
        if let Ok((_, ends)) = begin_within(daemon, wish, Some(id)) {
            // A descendant that cannot come home blocks the others.
            let _ = ends.await;
        }
    }
}

/// Lets the shepherds end whose processes have been away by themselves and are to move with `root`. Such a shepherd
/// notes what its process writes, in case that it goes back. Two shepherds that do so in one memory would each miss
/// what the other has seen.
pub async fn be_let_go(daemon: &Daemon, root: i32) {
    let mut members = daemon.lock().jobs.moves_with(root);
    members.retain(|pid| *pid != root);
    end_shepherds(daemon, &members).await;
}

/// Has a shepherd from before an upgrade give way to a new one, which it does only while its processes are at home.
async fn replace_outdated(daemon: &Daemon, root: i32, pid: i32, what: &str) -> Result<(), ApiError> {
    let is_outdated = || daemon.lock().homes.get(&root).is_some_and(|shepherd| shepherd.is_outdated);
    if is_outdated()
        && daemon.lock().jobs.processes.get(&pid).is_some_and(|one| one.node == daemon.config.name)
    {
        end_shepherds(daemon, &[root]).await;
    }
    if is_outdated() {
        let why = "it has left home before migd was upgraded there";
        return Err(error(
            ErrorKind::Refused,
            what,
            why,
            format!("`migrate {pid} home` first; from there it goes anywhere"),
        ));
    }
    Ok(())
}

/// Ends the shepherds of processes that are at home.
async fn end_shepherds(daemon: &Daemon, pids: &[i32]) {
    let others = || {
        let state = daemon.lock();
        pids.iter().filter_map(|pid| state.homes.get(pid)).cloned().collect::<Vec<HomeShepherd>>()
    };
    let deadline = Instant::now() + LET_GO_LIMIT;
    for shepherd in others() {
        shepherd.order(HomeOrder::LetGo);
    }
    while !others().is_empty() && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Tries a move that somebody has asked for. A descriptor that blocks only the frozen processes is mostly a connection
/// between them that is just being made or closed, so a quick move is tried again. The balancer comes again by itself.
/// Any move is tried again whose processes have changed after the target had made ready for them.
async fn attempts(daemon: &Arc<Daemon>, id: u64, root: i32, wish: &Wish) -> Result<MoveFigures, ApiError> {
    const MOST: u32 = 5;
    const WITHIN: Duration = Duration::from_secs(2);
    let (begun, mut made) = (Instant::now(), 0);
    loop {
        let was_restless = is_restless(daemon, id);
        let result = attempt(daemon, id, root, wish).await;
        made += 1;
        let was_frozen =
            daemon.lock().migrations.get_mut(&id).is_some_and(|flight| std::mem::take(&mut flight.taken_up));
        if is_restless(daemon, id) && !was_restless {
            continue;
        }
        let may_pass = result.as_ref().is_err_and(|error| {
            error.kind == ErrorKind::NotMigratable
                && error.blockers.iter().all(|blocker| blocker.kind == "fd")
        });
        let is_asked_for = matches!(wish.cause, Cause::User | Cause::Expel);
        if !(was_frozen && may_pass && is_asked_for)
            || made >= MOST
            || begun.elapsed() > WITHIN.min(wish.limit)
        {
            return result;
        }
    }
}

fn is_restless(daemon: &Daemon, id: u64) -> bool {
    daemon.lock().migrations.get(&id).is_some_and(|flight| flight.is_restless)
}

async fn attempt(daemon: &Arc<Daemon>, id: u64, root: i32, wish: &Wish) -> Result<MoveFigures, ApiError> {
    let what = format!("process {} was not moved to {}", wish.pid, wish.to);
    let homewards = wish.to == daemon.config.name;
    if !homewards {
        replace_outdated(daemon, root, wish.pid, &what).await?;
    }
    if !homewards && wish.cause == Cause::User && !wish.dry_run {
        Box::pin(gather(daemon, id, wish)).await;
    }
    let (target, is_plain) = if homewards { None } else { Some(prepare(daemon, wish, &what).await?) }.unzip();
    if !homewards {
        be_let_go(daemon, root).await;
    }
    let failed = |why: String| {
        error(ErrorKind::Failed, what.clone(), why, "it runs on where it was; see the log of migd")
    };
    let timeout_ms = wish.limit.as_millis() as u64;
    let manner = {
        let settings = &daemon.lock().policy.settings;
        let (bytes_per_sec, keep_ms) = (settings.migration_bandwidth, settings.keep_memory_ms);
        Manner { bytes_per_sec, keep_ms, ..wish.manner }
    };
    let (dry_run, is_restless, is_plain) = (wish.dry_run, is_restless(daemon, id), is_plain == Some(true));
    let relatives = daemon.lock().jobs.relatives(wish.pid);
    let is_client = daemon.lock().jobs.is_client(wish.pid);
    let order = HomeOrder::Move {
        id,
        target,
        dry_run,
        manner,
        timeout_ms,
        is_restless,
        is_plain,
        relatives,
        is_client,
    };
    // A shepherd that has just brought the process home is still there, and ends before it reads the order. Then
    // another one is started.
    const SHEPHERDS: usize = 3;
    let unstarted = |error| failed(format!("its shepherd does not start: {error}"));
    if wish.cause == Cause::Placement && wish.manner.stop {
        spreading::vacancies::give_shepherd(daemon, root, &wish.to, id).await.map_err(unstarted)?;
    }
    for _ in 0..SHEPHERDS {
        shepherds::ensure_home(daemon, root).await.map_err(unstarted)?;
        let (tell, told) = oneshot::channel();
        if !hand_over(daemon, id, root, order.clone(), tell) {
            continue;
        }
        match outcome_of(daemon, id, wish.limit, told).await {
            Some(Ok(outcome)) => return outcome,
            Some(Err(_)) if !daemon.lock().migrations.get(&id).is_some_and(|flight| flight.taken_up) => {}
            Some(Err(_)) if was_away(daemon, root) => {
                let why = "its home shepherd was killed while it was away";
                return Err(error(ErrorKind::Failed, what, why, "it is ended with that: start it again"));
            }
            Some(Err(_)) => return Err(failed("its shepherd ended before it was done".into())),
            None => {
                let why = "its shepherd does not say what has become of it";
                return Err(error(ErrorKind::Failed, what, why, "see `mosps`: it may have moved"));
            }
        }
    }
    Err(failed("its shepherd has ended".into()))
}

/// Whether a process whose shepherd has ended was away, by the record of its last commit.
fn was_away(daemon: &Daemon, root: i32) -> bool {
    let record = record::read(&record::path(&daemon.config.run_dir, root));
    record.is_some_and(|record| record.refilling || record.node != daemon.config.name)
}

/// Waits for a shepherd's report of a move. The shepherd knows the time limit, and reports by then or shortly after. A
/// process that runs at its target already may take longer, until the rest of its memory has come.
async fn outcome_of<T>(
    daemon: &Daemon,
    id: u64,
    limit: Duration,
    mut told: oneshot::Receiver<T>,
) -> Option<Result<T, oneshot::error::RecvError>> {
    if let Ok(outcome) = tokio::time::timeout(limit + GRACE, &mut told).await {
        return Some(outcome);
    }
    call_off(daemon, id);
    let mut last = Instant::now();
    while last.elapsed() < CALL_OFF_LIMIT {
        if let Ok(outcome) = tokio::time::timeout(Duration::from_secs(1), &mut told).await {
            return Some(outcome);
        }
        if daemon.lock().migrations.get(&id).is_some_and(|flight| flight.arrived) {
            last = Instant::now();
        }
    }
    None
}

/// Calls off a move that nobody wants any more. If it is not committed, the process runs on where it is.
pub fn call_off(daemon: &Daemon, id: u64) {
    let mut state = daemon.lock();
    let Some(flight) = state.migrations.get_mut(&id) else { return };
    flight.called_off = true;
    if let Some(shepherd) = &flight.shepherd {
        shepherd.order(HomeOrder::Cancel { id });
    }
}

/// Gives an order to the present shepherd. `false`: there is none that takes it.
fn hand_over(
    daemon: &Daemon,
    id: u64,
    root: i32,
    order: HomeOrder,
    tell: oneshot::Sender<Result<MoveFigures, ApiError>>,
) -> bool {
    let mut state = daemon.lock();
    let shepherd = state.homes.get(&root).cloned();
    let mut called_off = false;
    if let Some(flight) = state.migrations.get_mut(&id) {
        flight.outcome = Some(tell);
        flight.shepherd.clone_from(&shepherd);
        called_off = flight.called_off;
    }
    // If the move was called off meanwhile, the shepherd is told before it gets the order. So it knows that when it
    // looks at the order.
    let hears = |shepherd: &HomeShepherd| !called_off || shepherd.order(HomeOrder::Cancel { id });
    shepherd.is_some_and(|shepherd| hears(&shepherd) && shepherd.order(order))
}

/// Looks for blockers, and asks the target whether it takes the process. With the target comes [`Look::is_plain`].
async fn prepare(daemon: &Arc<Daemon>, wish: &Wish, what: &str) -> Result<(TargetNode, bool), ApiError> {
    let address = address_of(daemon, &wish.to, what)?;
    let (from, burden, worked_ms, wanted, is_named) = {
        let state = daemon.lock();
        match state.jobs.processes.get(&wish.pid) {
            Some(process) => {
                let burden = state.jobs.burden(wish.pid).unwrap_or_default();
                let spec = state.jobs.jobs.get(&process.kept.job).map(|job| &job.spec);
                let wanted = spec.and_then(|spec| spec.mem_bytes).unwrap_or(0);
                let is_named =
                    wish.cause == Cause::User || spec.is_some_and(|spec| state.names(spec, &wish.to));
                (process.node.clone(), burden, process.total_cpu_ms, wanted, is_named)
            }
            None => {
                return Err(error(ErrorKind::Failed, what, "it has ended", "nothing; see `mosps`"));
            }
        }
    };
    let (mut bytes, mut is_plain) = (burden.apart_bytes, false);
    // The shepherd of a vacant house looks by itself, while the host works. A blocker costs that house.
    let is_left_to_shepherd = wish.cause == Cause::Placement
        && wish.manner.stop
        && spreading::vacancies::is_vacant(daemon, wish.pid, &wish.to);
    if from == daemon.config.name && !is_left_to_shepherd {
        let found = look(daemon, wish.pid, &wish.to).await?;
        (bytes, is_plain) = (found.explanation.predicted_bytes, found.is_plain);
        if !found.explanation.blockers.is_empty() {
            return Err(not_migratable(what, found.explanation.blockers));
        }
        if matches!(wish.cause, Cause::Balancer | Cause::Placement) {
            talks::check(daemon.units, &found)
                .await
                .map_err(|blocker| not_migratable(what, vec![blocker]))?;
        }
    }
    if is_left_to_shepherd {
        let blockers =
            confinement::blockers(&tree::descendants(wish.pid), daemon.config.guest_group.as_deref());
        if !blockers.is_empty() {
            return Err(not_migratable(what, blockers));
        }
    }
    let needs = Needs::of(daemon, wish.pid).await;
    let needs = needs.map_err(|why| error(ErrorKind::Failed, what, why, "try again"))?;
    let (token, users): ([u8; 16], _) = (rand::random(), needs.users());
    let coming = Coming {
        token,
        home: daemon.config.name.clone(),
        pid: wish.pid,
        // The memory that the owner has declared counts before the process uses it.
        bytes: bytes.max(wanted),
        declared: (daemon.lock().jobs.processes.get(&wish.pid).map_or(0, |process| process.kept.job), wanted),
        worked_ms,
        needs,
        is_named,
        by_balancer: wish.cause == Cause::Balancer,
    };
    if wish.cause == Cause::Balancer {
        may_leave(daemon, &from, what).await?;
    }
    let ask = |coming| daemon.peers.ask(address, Question::PrepareGuest(Box::new(coming)), ASK_LIMIT);
    let mut answer = ask(coming.clone()).await;
    let least = burden.once(bytes).max(wanted);
    let is_too_large = matches!(&answer, Ok(Answer::Refused { kind, .. }) if kind == admission::LIMITED);
    if is_too_large && least < coming.bytes && !wish.manner.stop {
        answer = ask(Coming { bytes: least, ..coming }).await;
    }
    if let Ok(answer @ Answer::Refused { kind, reason }) = &answer
        && let Some(unmet) = needs::unmet(what, &wish.to, answer)
    {
        if kind == needs::CPU {
            daemon.lock().policy.refusals.node_cannot(&wish.to, reason);
        }
        return Err(unmet);
    }
    let strangers = match answer {
        Ok(Answer::Fits { strangers }) => strangers,
        Ok(Answer::Refused { reason, .. }) => {
            let why = format!("node {} refuses it: {reason}", wish.to);
            return Err(error(ErrorKind::Refused, what, why, "name another node, or wait"));
        }
        Ok(_) => {
            return Err(error(
                ErrorKind::Failed,
                what,
                "its target's answer makes no sense",
                "see the log of migd",
            ));
        }
        Err(why) => {
            let next = "see `mosctl nodes`; is it up and reachable?";
            let silent = || error(ErrorKind::NodeDown, what, format!("node {}: {why}", wish.to), next);
            return Err(daemon.troubles.other_version(&wish.to).unwrap_or_else(silent));
        }
    };
    let (name, address) = (wish.to.clone(), address.to_string());
    Ok((TargetNode { name, address, token: hex(&token), users, strangers }, is_plain))
}

/// The error of a move to this node, if the node says that it does not meet the needs of the process.
pub async fn unmet_by(daemon: &Arc<Daemon>, pid: i32, node: &str) -> Option<ApiError> {
    let address = address_of(daemon, node, "").ok().filter(|_| node != daemon.config.name)?;
    let question = Question::Fits(Needs::of(daemon, pid).await.ok()?);
    needs::unmet("", node, &daemon.peers.ask(address, question, ASK_LIMIT).await.ok()?)
}

/// Asks the node that a process is to leave by the balancer's choice. That node lets one home at a time
/// change its load.
async fn may_leave(daemon: &Arc<Daemon>, from: &str, what: &str) -> Result<(), ApiError> {
    let answer = match from == daemon.config.name {
        true => admission::pass_gate(daemon, from),
        false => {
            let address = address_of(daemon, from, what)?;
            let asked = daemon.peers.ask(address, Question::MayLeave, ASK_LIMIT).await;
            asked.unwrap_or(Answer::Ok)
        }
    };
    match answer {
        Answer::Refused { reason, .. } => {
            let why = format!("node {from}: {reason}");
            Err(error(ErrorKind::Refused, what, why, "nothing; the balancer tries again"))
        }
        _ => Ok(()),
    }
}

/// The address of a node's daemon. If the node is unknown or down, the error says that `what` has failed.
pub fn address_of(daemon: &Daemon, node: &str, what: &str) -> Result<SocketAddr, ApiError> {
    let state = daemon.lock();
    let members = || state.members.iter().filter(|member| member.identity.name == node);
    if let Some(member) = members().find(|member| member.state != foca::State::Down) {
        return Ok(member.identity.address);
    }
    if members().next().is_some() {
        return Err(error(ErrorKind::NodeDown, what, format!("node {node} is down"), "see `mosctl nodes`"));
    }
    Err(error(ErrorKind::Failed, what, format!("there is no node `{node}`"), "see `mosctl nodes`"))
}

fn not_migratable(what: &str, blockers: Vec<Blocker>) -> ApiError {
    let why = blockers.iter().map(|blocker| blocker.what.as_str()).collect::<Vec<_>>().join("; ");
    ApiError {
        kind: ErrorKind::NotMigratable,
        what: what.into(),
        why,
        next: format!("{}; it was not stopped", preflight::advice(&blockers)),
        blockers,
    }
}

/// Finds the blockers of a process at home, and predicts the cost of a move. Nothing is stopped.
pub async fn look(daemon: &Daemon, pid: i32, to: &str) -> Result<Look, ApiError> {
    let (name, relatives) = (to.to_string(), daemon.lock().jobs.relatives(pid));
    let guest_group = daemon.config.guest_group.clone();
    let explain = move || preflight::explain(pid, &name, &relatives, guest_group.as_deref());
    let looked = tokio::task::spawn_blocking(explain).await;
    let what = format!("process {pid} could not be looked at");
    match looked {
        Ok(Ok(mut look)) => {
            let found = &mut look.explanation;
            // A shepherd that takes a checkpoint lets go before it begins a move.
            if daemon.lock().jobs.has_checkpoints_at(pid, &daemon.config.name) {
                found.blockers.retain(|one| !tree::tracer_in(&one.what).is_some_and(shepherds::is_of_a_home));
                found.next = preflight::advice(&found.blockers);
            }
            Ok(look)
        }
        Ok(Err(why)) => Err(error(ErrorKind::Failed, what, why.to_string(), "see `mosps`")),
        Err(why) => Err(error(ErrorKind::Failed, what, why.to_string(), "a bug: see the log of migd")),
    }
}

/// Starts a host shepherd for a session that has arrived. Only an announced session gets one.
pub fn session_arrived(daemon: &Arc<Daemon>, token: [u8; 16], stream: TcpStream) -> io::Result<()> {
    let announced = daemon.lock().announced.remove(&token);
    let announced = announced.filter(|announced| announced.at.elapsed() < SESSION_LIMIT);
    let announced = announced.ok_or(io::Error::other("a session that nobody has announced"))?;
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    shepherds::start_host(daemon, &hex(&token), &stream, announced)
}

/// Hands a further connection of a session to its shepherd, which asks for certificates as well.
pub async fn lane_arrived(daemon: &Arc<Daemon>, token: [u8; 16], stream: TcpStream) -> io::Result<()> {
    let path = page_streams::arrivals::path(&shepherds::host_socket(&daemon.config, &hex(&token)));
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    let handed_on = tokio::task::spawn_blocking(move || page_streams::arrivals::hand_on(&path, &stream));
    handed_on.await.map_err(io::Error::other)?
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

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

mod attempt;
pub mod flights;
mod history;
mod home_events;
pub mod home_shepherds;
pub mod homes;
mod limit;
pub mod prepare;
mod report;
pub mod rescue;
pub mod retreats;
mod talks;
mod vacancies;

pub use self::limit::{MOVE_LIMIT, limit_for};
pub use self::prepare::{look, unmet_by};

use self::attempt::attempts;
use self::report::with_figures;
use crate::Daemon;
use crate::jobs::batch;
use crate::node::unix_ms;
use api::move_options::Manner;
use api::{ApiError, ErrorKind, MigrationInfo, error};
use checkpoint::inspect::tree;
use migration::preflight::containers::behind_restorers;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The reason for a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Balancer,
    User,
    Retreat,
    Expel,
    Placement,
    /// The processes of a spread job come home for a checkpoint, or go back.
    Checkpoint,
}

impl Cause {
    /// Whether somebody waits for the move, which the balancer would just try again.
    fn is_asked_for(self) -> bool {
        matches!(self, Cause::User | Cause::Expel | Cause::Checkpoint)
    }

    fn as_str(self) -> &'static str {
        match self {
            Cause::Balancer => "balancer",
            Cause::User => "user",
            Cause::Retreat => "retreat",
            Cause::Expel => "expel",
            Cause::Placement => "placement",
            Cause::Checkpoint => "checkpoint",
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
    pub cause: Cause,
    /// Do everything but commit.
    pub dry_run: bool,
    /// How the process' memory is to be moved. The node's own settings replace `bytes_per_sec` and `keep_ms`.
    pub manner: Manner,
    /// The time limit of the whole move.
    pub limit: Duration,
}

impl Wish {
    /// A real move in the usual manner.
    pub fn new(pid: i32, to: String, cause: Cause, limit: Duration) -> Wish {
        Wish { pid, to, cause, dry_run: false, manner: Manner::default(), limit }
    }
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
        let starting = |pid: &i32| state.jobs.get(*pid).is_some_and(|process| process.is_starting());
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
    let Some(process) = state.jobs.standing_for(pid) else {
        return Err(error(ErrorKind::Failed, what, "it has ended", "nothing; see `mosps`"));
    };
    if process.is_starting() {
        let why = "its program is being started";
        return Err(error(ErrorKind::Failed, what, why, "try again"));
    }
    let first = state.jobs.checkpointed_with(process.kept.pid).filter(|_| process.place.root().is_none());
    if wish.cause == Cause::Balancer
        && first.is_some_and(|first| first != pid && behind_restorers(first) != pid)
    {
        return Err(error(
            ErrorKind::Refused,
            what,
            "its job has checkpoints, and moves as a whole",
            "nothing",
        ));
    }
    if wish.to != state.own.name && state.jobs.awaits_checkpoint(process.kept.pid) {
        let why = "its job has no checkpoint yet, from which it could go on";
        return Err(error(
            ErrorKind::Failed,
            what,
            why,
            "try again; `mosctl checkpoint PID` tells what is in the way",
        ));
    }
    let process = first.and_then(|first| state.jobs.get(first)).unwrap_or(process);
    let wish = Wish { pid: process.kept.pid, ..wish };
    let root = process.place.root().unwrap_or(wish.pid);
    if state.homes.is_rescuing(root) && process.place.node() != state.own.name {
        let next = "wait a few seconds; `mosps` then shows whether it runs on or is lost";
        return Err(error(ErrorKind::Failed, what, "its shepherd has died", next));
    }
    let family = state.jobs.moves_with(wish.pid);
    let is_apart = |pid: &i32| *pid != root && process.place.root().is_none() && family.contains(pid);
    if let Some(other) =
        state.jobs.checkpointed().into_iter().find(is_apart).filter(|_| process.place.node() != wish.to)
    {
        let why = format!("process {other} of its tree has checkpoints, and moves by itself");
        return Err(error(ErrorKind::Refused, what, why, format!("move that one: `migrate {other} NODE`")));
    }
    if let Some((who, other)) = state.jobs.moving_near(wish.pid, within) {
        let flight = state.moves.get(other);
        let to = flight.map_or("", |flight| flight.info().to.as_str());
        let who = if who == pid { "it".to_string() } else { format!("process {who} of its tree") };
        let why = match flight.is_some_and(|flight| flight.has_arrived()) {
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
        job: state.jobs.job(process.kept.job).map_or_else(String::new, |job| job.label()),
        from: process.place.node().into(),
        to: wish.to.clone(),
        phase: "preparing".into(),
        cause: wish.cause.as_str().into(),
        uid: process.kept.uid,
        ..MigrationInfo::default()
    };
    if process.place.node() == wish.to {
        info.phase = "done".into();
        info.ended_unix_ms = unix_ms();
        return Ok((0, tokio::spawn(std::future::ready(Ok(info)))));
    }
    let id = state.moves.begin(info, wish.dry_run);
    state.jobs.claim(wish.pid, id);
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
    // A process may have lost its parent while the memory was copied, and so have stayed.
    let has_left = daemon.lock().moves.get(id).is_some_and(|flight| flight.info().from == daemon.config.name);
    if has_left
        && result.as_ref().is_ok_and(|figures| figures.direct_folders.any_is_writable())
        && !attempt::is_whole_job(daemon, wish.pid)
    {
        retreats::retreat(daemon, wish.pid);
    }
    let mut state = daemon.lock();
    let state = &mut *state;
    let Some(flight) = state.moves.end(id) else {
        return Err(error(ErrorKind::Failed, "the migration is not known", "a bug", "see the log of migd"));
    };
    let mut info = MigrationInfo { ended_unix_ms: unix_ms(), ..flight.report() };
    match &result {
        Ok(figures) => {
            info = MigrationInfo { phase: "done".into(), ..with_figures(info, figures) };
            state.policy.move_succeeded(&info, &daemon.config.name);
        }
        Err(error) => {
            (info.phase, info.error) = ("failed".into(), Some(error.why.clone()));
            tracing::info!(id, pid = wish.pid, to = wish.to, why = error.why, "not moved");
            if matches!(wish.cause, Cause::Balancer | Cause::Placement) && info.to != daemon.config.name {
                state.policy.move_failed(&info, error, flight.elapsed());
            }
        }
    }
    let is_in_batch = state.jobs.get(wish.pid).is_some_and(|one| batch::has(&state.jobs, one));
    let is_sent = wish.cause == Cause::Balancer || wish.cause == Cause::Placement && is_in_batch;
    for process in state.jobs.all_mut() {
        if !process.place.release(id) {
            continue;
        }
        if result.is_ok() && !wish.dry_run {
            process.place.set_sent(is_sent || wish.cause == Cause::Checkpoint && process.place.is_sent());
        }
        match &result {
            // A blocker of the whole subtree need not block each of its processes.
            Err(error) if error.kind == ErrorKind::NotMigratable && process.kept.pid == wish.pid => {
                process.holds.set_blocker(Some(error.why.clone()));
            }
            Ok(_) if wish.cause != Cause::Retreat => process.holds.set_blocker(None),
            _ => {}
        }
    }
    if !wish.dry_run {
        state.record(info.clone());
    }
    daemon.policy_now.notify_one();
    result.map(|_| info)
}

/// Brings home the descendants that are on other nodes by themselves, because a subtree moves whole.
pub async fn gather(daemon: &Arc<Daemon>, id: u64, wish: &Wish) {
    let scattered = {
        let jobs = &daemon.lock().jobs;
        let is_here = jobs.has_at_home(wish.pid) && jobs.together(wish.pid).is_empty();
        if is_here { jobs.tops(&jobs.scattered(wish.pid)) } else { Vec::new() }
    };
    for pid in scattered {
        let to = daemon.config.name.clone();
        // A descendant that cannot come home blocks the others.
        let _ = move_within(daemon, id, Wish { pid, to, dry_run: false, ..wish.clone() }).await;
    }
}

/// Makes a move that is a part of the move or checkpoint `id`. An error is the reason of its failure.
pub async fn move_within(daemon: &Arc<Daemon>, id: u64, wish: Wish) -> Result<(), String> {
    settled_within(daemon, wish.pid, wish.limit, Some(id)).await;
    let (_, ends) = begin_within(daemon, wish, Some(id)).map_err(|error| error.why)?;
    ends.await.map_err(|error| error.to_string())?.map(drop).map_err(|error| error.why)
}

//! Carries out the requests of the API.

use super::api_server::Answers;
use super::moves::{self, Cause, Moving, Wish};
use super::names::{Caller, Destination, error};
use super::protocol::Question;
use super::{
    Daemon, accounts, checkpoints, cluster_view, doctor, events, eviction, load_gossip, page, policy,
    registry, relay, settings, signals, starting, switches, views,
};
use api::move_options::Manner;
use api::{ApiError, ErrorKind, Explanation, MigrateRequest, MigrationInfo, NodeSwitch, Request, Response};
use checkpoint::inspect::tree;
use migration::machine;
use migration::preflight;
use setup::config::SPEEDS;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The shortest period of a watch.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// How often progress is told.
const PROGRESS_EVERY: Duration = Duration::from_millis(200);

/// The most moves that one request has under way. A node lets only so many guests be on their way to it.
const MOVES_AT_ONCE: usize = 16;

type Answered = Result<Response, ApiError>;

/// Answers a request; `false`: the client has hung up.
pub async fn answer(daemon: &Arc<Daemon>, caller: Caller, request: Request, answers: &Answers) -> bool {
    let request = match relay::home_of_job(daemon, caller, &request).await {
        Ok(Some(home)) => request.at(&home),
        Ok(None) => request,
        Err(error) => return answers.send(Response::Error(error)).await,
    };
    let request = match request {
        Request::At { node, ask } => match relay::addressee(daemon, &node, &ask) {
            Ok(None) => *ask,
            Ok(Some(node)) => {
                let answered = relay::request(daemon, caller, &node, *ask).await;
                return answers.send(answered.unwrap_or_else(Response::Error)).await;
            }
            Err(error) => return answers.send(Response::Error(error)).await,
        },
        request => request,
    };
    let answered = match request {
        Request::Cluster { interval_ms: Some(interval_ms) } => {
            cluster_view::watch(daemon, caller, period(interval_ms), answers).await;
            return false;
        }
        Request::Cluster { interval_ms: None } => Ok(Response::Cluster(Arc::unwrap_or_clone(
            cluster_view::look(daemon, caller, Duration::ZERO).await,
        ))),
        Request::Signal { what, signal } => signals::send(daemon, caller, &what, signal).await,
        Request::Jobs { since_secs, all, job, last } => {
            let choice = accounts::Choice { since_ms: since(since_secs), all, job, last: last as usize };
            accounts::list(daemon, caller, choice).await
        }
        Request::Events { since_secs, follow } => {
            events::stream(daemon, caller, since_secs.map(|secs| since(Some(secs))), follow, answers).await
        }
        Request::WebLogin => page::login(daemon, caller).await,
        Request::Watch { interval_ms } => return watch(daemon, caller, interval_ms, answers).await,
        Request::Migrate(request) => migrate(daemon, caller, request, answers).await,
        // The client wants to know whether the daemon hangs. So the answer takes the lock of the state, which has
        // to be free.
        Request::Hello => Ok(Response::Hello {
            node: daemon.lock().own.name.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            pid: std::process::id() as i32,
        }),
        // The API server answers this request itself, so none gets here.
        Request::Register(spec) => starting::register(daemon, caller, *spec).await,
        Request::Checkpoint { what, folder, is_named } => {
            checkpoints::take(daemon, caller, &what, (&folder, is_named)).await
        }
        Request::Bequeath(will) => super::wills::bequeath(daemon, caller, will),
        Request::Snapshot => {
            load_gossip::refresh(daemon).await;
            Ok(Response::Snapshot(views::snapshot(daemon, caller)))
        }
        Request::Explain { what, to } => explain(daemon, caller, &what, &to).await,
        Request::Pin { what, node } => pin(daemon, caller, &what, node.as_deref()).await,
        Request::Unpin { what } => unpin(daemon, caller, &what).await,
        Request::Why { what } => why(daemon, caller, &what),
        Request::Doctor => run_doctor(daemon).await,
        Request::PolicyShow => Ok(settings::show(&daemon.lock())),
        Request::History { since_secs } => {
            let mut migrations = daemon.lock().history.since(since(since_secs));
            migrations.iter_mut().for_each(|migration| views::hide_reason(migration, caller));
            Ok(Response::History { migrations })
        }
        Request::Decisions { since_secs } => decisions(daemon, caller, since(since_secs), answers).await,
        roots => match caller.is_root() {
            true => node_wide(daemon, roots, answers).await,
            false => {
                let why = "it concerns the whole node, and you are not root";
                Err(error(
                    ErrorKind::Refused,
                    "this is root's to do",
                    why,
                    "be root, or ask the administrator",
                ))
            }
        },
    };
    answers.send(answered.unwrap_or_else(Response::Error)).await
}

/// Answers a request that has one last answer, for another node or the web page. Progress is left out.
pub async fn answer_once(daemon: &Arc<Daemon>, caller: Caller, request: Request) -> Response {
    let (answers, mut written) = Answers::channel();
    let answering = async move { answer(daemon, caller, request, &answers).await };
    let reading = async {
        let mut last = Response::Done;
        while let Some(response) = written.recv().await {
            last = response;
        }
        last
    };
    tokio::join!(answering, reading).1
}

fn period(interval_ms: u64) -> Duration {
    Duration::from_millis(interval_ms).clamp(MIN_INTERVAL, Duration::from_secs(3600))
}

/// The Unix time so many seconds ago, ms; 0 if no number is given.
fn since(secs: Option<u64>) -> u64 {
    secs.map_or(0, |secs| moves::unix_ms().saturating_sub(secs.saturating_mul(1000)))
}

/// Sends all guests home. Waits until they have left, or until the client has hung up.
async fn expel(daemon: &Arc<Daemon>, deadline: Option<Duration>, answers: &Answers) -> Result<(), ApiError> {
    let hung_up = async {
        while !answers.has_hung_up() {
            tokio::time::sleep(PROGRESS_EVERY).await;
        }
    };
    tokio::select! {
        done = eviction::expel(daemon, deadline) => done,
        () = hung_up => {
            let what = format!("{} guests are still here", daemon.lock().guests.len());
            let next = "who is on its way goes on; `mosctl noblock` lets guests come again";
            Err(error(ErrorKind::Failed, what, "it was called off", next))
        }
    }
}

async fn node_wide(daemon: &Arc<Daemon>, request: Request, answers: &Answers) -> Answered {
    match request {
        Request::NodeSwitch { switch } => {
            switches::order(daemon, move |switches| switches::turn(switches, switch)).await?;
        }
        Request::Expel { deadline_ms } => {
            let kept = switches::order(daemon, |switches| switches::turn(switches, NodeSwitch::Block)).await;
            expel(daemon, deadline_ms.map(Duration::from_millis), answers).await.and(kept)?;
        }
        Request::Drain { node, deadline_ms } => {
            let deadline = deadline_ms.map(Duration::from_millis);
            match another(daemon, &node)? {
                None => {
                    let kept = switches::order(daemon, |switches| switches.draining = true).await;
                    eviction::drain(daemon, deadline).await.and(kept)?;
                }
                Some(name) => {
                    eviction::elsewhere(daemon, &name, Question::Drain { deadline_ms }, deadline).await?;
                }
            }
        }
        Request::Undrain { node } => match another(daemon, &node)? {
            None => {
                eviction::undrain(daemon);
                switches::order(daemon, |switches| switches.draining = false).await?;
            }
            Some(name) => {
                let limit = Some(Duration::from_secs(10));
                eviction::elsewhere(daemon, &name, Question::Undrain, limit).await?;
            }
        },
        Request::Bring => {
            let kept = switches::order(daemon, |switches| switches::turn(switches, NodeSwitch::Lstay)).await;
            switches::bring(daemon).await.and(kept)?;
        }
        Request::SetSpeed { speed } => {
            if !SPEEDS.contains(&speed) {
                let why = "a speed is between 1 and 10000000; the standard node has 10000";
                return Err(error(ErrorKind::Usage, "the speed was not set", why, "name another"));
            }
            switches::claim_speed(daemon, speed).await?;
            machine::save_speed(&daemon.config.state_dir, speed);
        }
        Request::PolicySet { key, value } => settings::set(daemon, &key, &value).await?,
        Request::Reload => return settings::reload(daemon).await,
        _ => {
            let why = "this daemon does not know it";
            return Err(error(ErrorKind::Usage, "the request was not carried out", why, "update migd"));
        }
    }
    daemon.policy_now.notify_one();
    daemon.load_now.notify_one();
    Ok(Response::Done)
}

/// The name of the node that is meant, if it is not this one.
fn another(daemon: &Daemon, node: &str) -> Result<Option<String>, ApiError> {
    let found = daemon.lock().node(node)?;
    Ok((found.name != daemon.config.name).then_some(found.name))
}

/// Sends the balancer's records line by line: all of them at once would take much memory.
async fn decisions(daemon: &Daemon, caller: Caller, since_ms: u64, answers: &Answers) -> Answered {
    let own = views::own_processes(daemon, caller);
    let (folder, answers) = (daemon.config.state_dir.clone(), answers.clone());
    let sent = tokio::task::spawn_blocking(move || {
        let records = api::decisions::written(&folder).filter(|record| record.unix_ms >= since_ms);
        // The loop ends when the client has hung up.
        for mut record in records {
            if let Some(own) = &own {
                views::hide_holds(&mut record, own);
            }
            if !answers.send_blocking(Response::Decided(Box::new(record))) {
                return;
            }
        }
    });
    sent.await.map_err(|why| {
        error(ErrorKind::Failed, "the decisions could not be read", why.to_string(), "see the log of migd")
    })?;
    Ok(Response::Done)
}

async fn watch(daemon: &Arc<Daemon>, caller: Caller, interval_ms: u64, answers: &Answers) -> bool {
    let mut every = tokio::time::interval(period(interval_ms));
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        every.tick().await;
        load_gossip::refresh(daemon).await;
        let snapshot = views::snapshot(daemon, caller);
        if !answers.send(Response::Snapshot(snapshot)).await {
            return false;
        }
    }
}

/// The reasons why processes of a job were not moved.
#[derive(Default)]
struct Failed {
    first: Option<ApiError>,
    /// The reason for a process that has ended meanwhile. It is told only if there is nothing else to tell.
    end: Option<ApiError>,
}

impl Failed {
    fn add(&mut self, pid: i32, failure: ApiError) {
        if tree::lives(pid) {
            self.first.get_or_insert(failure);
            return;
        }
        let what = format!("process {pid} was not moved");
        self.end.get_or_insert_with(|| error(ErrorKind::Failed, what, "it has ended", "see `mosps`"));
    }
}

async fn migrate(
    daemon: &Arc<Daemon>,
    caller: Caller,
    request: MigrateRequest,
    answers: &Answers,
) -> Answered {
    let pids = daemon.find_processes(caller, &request.what)?;
    let pids = daemon.lock().jobs.tops(&pids);
    let destination = daemon.lock().destination(&request.to)?;
    // The moves share the link.
    let usual = || {
        pids.iter().map(|&pid| moves::limit_for(daemon, pid) - moves::MOVE_LIMIT).sum::<Duration>()
            + moves::MOVE_LIMIT
    };
    let limit = request.timeout_ms.map_or_else(usual, Duration::from_millis);
    let mut moving: Vec<(i32, u64, Moving)> = Vec::new();
    let mut failed = Failed::default();
    for pid in pids {
        let Some(to) = node_for(daemon, pid, &destination) else { continue };
        let wish =
            Wish { pid, to, cause: Cause::User, dry_run: request.dry_run, manner: request.manner, limit };
        if let Err(error) = daemon.lock().allows(pid, &wish.to) {
            failed.add(pid, error);
            continue;
        }
        moves::settled(daemon, pid, limit).await;
        while moving.iter().filter(|(_, _, ends)| !ends.is_finished()).count() >= MOVES_AT_ONCE {
            tokio::time::sleep(PROGRESS_EVERY / 10).await;
        }
        match moves::begin(daemon, wish) {
            Ok((id, ends)) => moving.push((pid, id, ends)),
            Err(error) => failed.add(pid, error),
        }
    }
    if request.no_wait {
        return match failed.first.or(failed.end) {
            Some(error) if moving.is_empty() => Err(error),
            _ => Ok(Response::Done),
        };
    }
    let mut reports: Vec<MigrationInfo> = Vec::new();
    for (pid, id, ends) in moving {
        match finish(daemon, id, ends, Some((answers, request.progress)), limit).await {
            // The move of an ancestor has taken the process along.
            Ok(report)
                if reports.iter().any(|earlier| (earlier.pid, &earlier.to) == (report.pid, &report.to)) => {}
            Ok(report) => {
                let was_pinned = daemon.lock().jobs.processes.get(&pid).is_some_and(|one| one.kept.locked);
                reports.push(MigrationInfo { was_pinned, ..report });
            }
            Err(error) => failed.add(pid, error),
        }
    }
    match failed.first.or(failed.end.filter(|_| reports.is_empty())) {
        // Some processes of the job could not move. The others have moved, and the client is told the reason.
        Some(error) => Err(error),
        None => Ok(Response::Migrated { reports }),
    }
}

fn node_for(daemon: &Daemon, pid: i32, destination: &Destination) -> Option<String> {
    match destination {
        Destination::Node(name) => Some(name.clone()),
        Destination::Best => policy::best(&daemon.lock(), pid, true),
        Destination::Balance => policy::wanted(&daemon.lock(), pid),
    }
}

/// Waits for the end of a move. If the time limit is over or the client has hung up, waits only until the process runs
/// at its target. It may still miss a part of its memory then, and there may be no end in sight for that.
async fn finish(
    daemon: &Daemon,
    id: u64,
    mut ends: Moving,
    client: Option<(&Answers, bool)>,
    limit: Duration,
) -> Result<MigrationInfo, ApiError> {
    let (begun, mut called_off) = (Instant::now(), false);
    loop {
        let ended = tokio::time::timeout(PROGRESS_EVERY, &mut ends).await;
        match ended {
            Ok(Ok(result)) => return result,
            Ok(Err(why)) => {
                let next = "see the log of migd";
                return Err(error(ErrorKind::Failed, "the migration broke off", why.to_string(), next));
            }
            Err(_) => {}
        }
        if client.is_some_and(|(answers, _)| answers.has_hung_up())
            && !std::mem::replace(&mut called_off, true)
        {
            moves::call_off(daemon, id);
        }
        let flight = daemon.lock().migrations.get(&id).map(|flight| {
            let total_ms = flight.started.elapsed().as_secs_f64() * 1000.0;
            (flight.arrived, MigrationInfo { total_ms, ..flight.info.clone() })
        });
        match (flight, client) {
            (Some((true, info)), _) if called_off || begun.elapsed() >= limit => return Ok(info),
            (Some((_, info)), Some((answers, true))) => {
                answers.send(Response::Progress(info)).await;
            }
            _ => {}
        }
    }
}

async fn explain(daemon: &Arc<Daemon>, caller: Caller, what: &str, to: &str) -> Answered {
    let pids = daemon.find_processes(caller, what)?;
    let destination = daemon.lock().destination(to)?;
    let Some(pid) = daemon.lock().jobs.tops(&pids).first().copied() else {
        return Err(error(ErrorKind::Failed, format!("there is no {what}"), "it has ended", "see `mosps`"));
    };
    let to = node_for(daemon, pid, &destination).unwrap_or_else(|| daemon.config.name.clone());
    let away = {
        let state = daemon.lock();
        let process = state.jobs.processes.get(&pid).filter(|p| p.node != daemon.config.name);
        process.map(|process| {
            let pids = state.jobs.together(process.with.unwrap_or(pid));
            let all = pids.iter().filter_map(|pid| state.jobs.processes.get(pid));
            (all.map(|process| process.own_bytes()).sum::<u64>(), pids)
        })
    };
    let at_home = away.is_none();
    // A guest was checked for blockers when it left home. What it has got since, it has got on its host.
    let mut explanation = match away {
        Some((bytes, pids)) => Explanation {
            pid,
            pids,
            to,
            blockers: Vec::new(),
            next: String::new(),
            predicted_bytes: bytes,
            predicted_ms: preflight::predicted_ms(bytes),
            predicted_freeze_ms: preflight::predicted_freeze_ms(bytes),
        },
        None => {
            let found = moves::look(daemon, pid, &to).await?.explanation;
            let bytes = daemon.lock().jobs.burden(pid).unwrap_or_default().once(found.predicted_bytes);
            Explanation { predicted_bytes: bytes, predicted_ms: preflight::predicted_ms(bytes), ..found }
        }
    };
    if let Some(process) = daemon.lock().jobs.processes.get_mut(&pid)
        && at_home
    {
        let words: Vec<&str> = explanation.blockers.iter().map(|blocker| blocker.what.as_str()).collect();
        process.cantmove = (!words.is_empty()).then(|| words.join("; "));
    }
    if explanation.blockers.is_empty()
        && let Some(unmet) = moves::unmet_by(daemon, pid, &explanation.to).await
    {
        (explanation.blockers, explanation.next) = (unmet.blockers, unmet.next);
    }
    Ok(Response::Explain(explanation))
}

async fn pin(daemon: &Arc<Daemon>, caller: Caller, what: &str, node: Option<&str>) -> Answered {
    let pids = daemon.find_processes(caller, what)?;
    let to = match node {
        None => None,
        Some(node) => Some(daemon.lock().destination(node)?),
    };
    let tops = daemon.lock().jobs.tops(&pids);
    // The pin comes first, so that the balancer does not take a process away in between.
    let changed = daemon.lock().jobs.set_pins(&pids, is_job(what), true);
    daemon.save_now.notify_one();
    let (mut failed, mut has_moved) = (Failed::default(), false);
    for pid in tops {
        let Some(to) = to.as_ref().and_then(|to| node_for(daemon, pid, to)) else { continue };
        let (manner, limit) = (Manner::default(), moves::limit_for(daemon, pid));
        moves::settled(daemon, pid, limit).await;
        let moved =
            match moves::begin(daemon, Wish { pid, to, cause: Cause::User, dry_run: false, manner, limit }) {
                Ok((id, ends)) => finish(daemon, id, ends, None, limit).await,
                Err(error) => Err(error),
            };
        match moved {
            Ok(_) => has_moved = true,
            Err(error) => failed.add(pid, error),
        }
        if failed.first.is_some() {
            break;
        }
    }
    let failure = failed.first.or(failed.end.filter(|_| !has_moved));
    if failure.is_some() {
        daemon.lock().jobs.take_pins_back(&pids, &changed);
    }
    save_jobs(daemon).await;
    failure.map_or(Ok(Response::Done), Err)
}

/// Whether a user has named a whole job.
fn is_job(what: &str) -> bool {
    what.starts_with("job:")
}

/// Saves the jobs at once, so that a confirmed pin outlives a daemon that is killed.
async fn save_jobs(daemon: &Arc<Daemon>) {
    let shared = Arc::clone(daemon);
    if let Err(error) = tokio::task::spawn_blocking(move || registry::save(&shared, false)).await {
        tracing::error!(%error, "saving the jobs has failed");
    }
}

async fn unpin(daemon: &Arc<Daemon>, caller: Caller, what: &str) -> Answered {
    let pids = daemon.find_processes(caller, what)?;
    daemon.lock().jobs.set_pins(&pids, is_job(what), false);
    save_jobs(daemon).await;
    daemon.policy_now.notify_one();
    Ok(Response::Done)
}

fn why(daemon: &Daemon, caller: Caller, what: &str) -> Answered {
    let pids = daemon.find_processes(caller, what)?;
    let state = daemon.lock();
    let Some(&pid) = pids.first().filter(|pid| state.jobs.processes.contains_key(pid)) else {
        return Err(error(ErrorKind::Failed, format!("there is no {what}"), "it has ended", "see `mosps`"));
    };
    let mut report = policy::why(&state, pid);
    drop(state);
    // The balancer knows of these only once it has tried a move.
    for blocker in migration::machine::confinement::blockers(&[pid], daemon.config.guest_group.as_deref()) {
        if !report.reason.contains(&blocker.what) {
            report.reason += &format!("; it cannot leave home: {}", blocker.what);
        }
    }
    Ok(Response::Why(report))
}

async fn run_doctor(daemon: &Arc<Daemon>) -> Answered {
    let shared = Arc::clone(daemon);
    let checks = tokio::task::spawn_blocking(move || doctor::examine(&shared)).await;
    let checks = checks.map_err(|why| {
        error(ErrorKind::Failed, "the examination broke off", why.to_string(), "see the log of migd")
    })?;
    Ok(Response::Doctor { checks })
}

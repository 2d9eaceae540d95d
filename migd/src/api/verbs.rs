//! Carries out the requests of the API.

use super::answers::{Answered, Answers};
use super::moving::{self, PROGRESS_EVERY};
use super::{cluster_view, doctor, events, forwarding, settings, signals, views};
use crate::balancer::{clearing, eviction};
use crate::checkpoints::{self, takeover};
use crate::cluster::protocol::Question;
use crate::cluster::{load_gossip, names};
use crate::jobs::accounts;
use crate::node::users::Caller;
use crate::node::{switches, unix_ms};
use crate::{Daemon, rehoming, start};
use api::{ApiError, ErrorKind, NodeSwitch, Request, Response, error};
use setup::config::SPEEDS;
use std::sync::Arc;
use std::time::Duration;

/// The shortest period of a watch.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Answers a request; `false`: the client has hung up.
pub async fn answer(daemon: &Arc<Daemon>, caller: Caller, request: Request, answers: &Answers) -> bool {
    let request = match forwarding::home_of_job(daemon, caller, &request).await {
        Ok(Some(home)) => request.at(&home),
        Ok(None) => request,
        Err(error) => return answers.send(Response::Error(error)).await,
    };
    let request = match request {
        Request::At { node, ask } => match forwarding::addressee(daemon, &node, &ask) {
            Ok(None) => *ask,
            Ok(Some(node)) => {
                let answered = forwarding::request(daemon, caller, &node, *ask).await;
                return answers.send(answered.unwrap_or_else(Response::Error)).await;
            }
            Err(error) => return answers.send(Response::Error(error)).await,
        },
        request => request,
    };
    let answered = match request {
        Request::Cluster { interval_ms: Some(interval_ms) } => {
            let period = period(interval_ms);
            return repeat(period, answers, || cluster(daemon, caller, period / 2)).await;
        }
        Request::Cluster { interval_ms: None } => Ok(cluster(daemon, caller, Duration::ZERO).await),
        Request::Signal { what, signal } => signals::send(daemon, caller, &what, signal).await,
        Request::Jobs { since_secs, all, job, last } => {
            let since_ms = (since_secs != Some(0)).then(|| since(since_secs));
            let choice = accounts::Choice { since_ms, all, job, last: last as usize };
            accounts::list(daemon, caller, choice).await
        }
        Request::Events { since_secs, follow } => {
            events::stream(daemon, caller, since_secs.map(|secs| since(Some(secs))), follow, answers).await
        }
        Request::WebLogin => web_login(daemon, caller).await,
        Request::Watch { interval_ms } => {
            return repeat(period(interval_ms), answers, || snapshot(daemon, caller)).await;
        }
        Request::Migrate(request) => moving::migrate(daemon, caller, request, answers).await,
        // The client wants to know whether the daemon hangs. So the answer takes the lock of the state, which has
        // to be free.
        Request::Hello => Ok(Response::Hello {
            node: daemon.lock().own.name.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            pid: std::process::id() as i32,
        }),
        // The API server answers this request itself, so none gets here.
        Request::Register(spec) => start::register(daemon, caller, *spec).await,
        Request::Checkpoint { what, folder, is_named } => {
            checkpoints::take(daemon, caller, &what, (&folder, is_named)).await
        }
        Request::Rehome { what, to } => rehoming::rehome(daemon, caller, &what, &to).await,
        Request::Evacuate if caller.is_root() => rehoming::evacuate(daemon).await,
        Request::AllowTakeover(will) => takeover::announce(daemon, caller, will),
        Request::Snapshot => Ok(snapshot(daemon, caller).await),
        Request::Explain { what, to } => moving::explain(daemon, caller, &what, &to).await,
        Request::Pin { what, node } => moving::pin(daemon, caller, &what, node.as_deref()).await,
        Request::Unpin { what } => moving::unpin(daemon, caller, &what).await,
        Request::Why { what } => moving::why(daemon, caller, &what),
        Request::Doctor => run_doctor(daemon).await,
        Request::PolicyShow => Ok(settings::show(&daemon.lock())),
        Request::History { since_secs } => {
            let mut migrations = daemon.lock().moves.history().since(since(since_secs));
            migrations.iter_mut().for_each(|migration| views::hide_reason(migration, caller));
            Ok(Response::History { migrations })
        }
        Request::Decisions { since_secs } => decisions(daemon, caller, since(since_secs), answers).await,
        request if caller.is_root() => node_wide(daemon, request, answers).await,
        _ => {
            let why = "it concerns the whole node, and you are not root";
            Err(error(ErrorKind::Refused, "this is root's to do", why, "be root, or ask the administrator"))
        }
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

async fn snapshot(daemon: &Arc<Daemon>, caller: Caller) -> Response {
    load_gossip::refresh(daemon).await;
    Response::Snapshot(views::snapshot(daemon, caller))
}

async fn cluster(daemon: &Arc<Daemon>, caller: Caller, max_age: Duration) -> Response {
    Response::Cluster(Arc::unwrap_or_clone(cluster_view::look(daemon, caller, max_age).await))
}

/// Answers again and again. Returns `false` when the client has hung up.
async fn repeat<F: Future<Output = Response>>(
    period: Duration,
    answers: &Answers,
    look: impl Fn() -> F,
) -> bool {
    let mut every = tokio::time::interval(period);
    every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        every.tick().await;
        if !answers.send(look().await).await {
            return false;
        }
    }
}

fn period(interval_ms: u64) -> Duration {
    Duration::from_millis(interval_ms).clamp(MIN_INTERVAL, Duration::from_hours(1))
}

/// The Unix time so many seconds ago, ms; 0 if no number is given.
fn since(secs: Option<u64>) -> u64 {
    secs.map_or(0, |secs| unix_ms().saturating_sub(secs.saturating_mul(1000)))
}

fn other_node(daemon: &Daemon, node: &str) -> Result<Option<String>, ApiError> {
    names::other_node(&daemon.lock(), node)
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
            let what = format!("{} guests are still here", daemon.lock().guests.all().len());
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
            match other_node(daemon, &node)? {
                None => eviction::drain(daemon, deadline).await?,
                Some(name) => {
                    eviction::elsewhere(daemon, &name, Question::Drain { deadline_ms }, deadline).await?;
                }
            }
        }
        Request::Undrain { node } => match other_node(daemon, &node)? {
            None => eviction::undrain(daemon).await?,
            Some(name) => {
                let limit = Some(Duration::from_secs(10));
                eviction::elsewhere(daemon, &name, Question::Undrain, limit).await?;
            }
        },
        Request::Bring => {
            let kept = switches::order(daemon, |switches| switches::turn(switches, NodeSwitch::Lstay)).await;
            clearing::bring(daemon).await.and(kept)?;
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

async fn run_doctor(daemon: &Arc<Daemon>) -> Answered {
    let shared = Arc::clone(daemon);
    let checks = tokio::task::spawn_blocking(move || doctor::examine(&shared)).await;
    let checks = checks.map_err(|why| {
        error(ErrorKind::Failed, "the examination broke off", why.to_string(), "see the log of migd")
    })?;
    Ok(Response::Doctor { checks })
}

/// Carries out [`Request::WebLogin`].
async fn web_login(daemon: &Daemon, caller: Caller) -> Result<Response, ApiError> {
    let site = daemon.api.site.get().ok_or_else(|| {
        let next =
            "as root, put `web = \"127.0.0.1:7780\"` at the top of /etc/migd/migd.toml, and restart migd";
        error(ErrorKind::Failed, "there is no link to the web page", "this node does not serve it", next)
    })?;
    let name = daemon.users.name(caller.uid).await.unwrap_or_else(|| caller.uid.to_string());
    let url = site.link(web::User { uid: caller.uid, name }, daemon.address.ip());
    Ok(Response::WebLogin { url, valid_secs: web::LIFETIMES.link.as_secs() })
}

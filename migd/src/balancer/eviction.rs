//! Empties a node of its guests by a deadline. [`loadsched::evict`] plans who goes where and in which order, and the
//! homes carry it out.
//!
//! Each round plans anew what the round before did not achieve, because a node refused or has filled up. A guest that
//! can reach no other node goes home, which always takes its own processes back.

use super::view::seen_nodes;
use crate::cluster::names;
use crate::cluster::protocol::{Answer, Question};
use crate::guests::guest::Guest;
use crate::moves::{self, Cause, Wish};
use crate::node::switches;
use crate::{Daemon, State};
use api::{ApiError, ErrorKind, error};
use linux::proc::status::Status;
use loadsched::evict::{self, Plan};
use loadsched::{Cluster, Process};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The time limit if nobody names a deadline.
const PATIENCE: Duration = Duration::from_mins(10);
/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(500);
/// How often the daemon looks during a pause whether the last guest has gone.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Time that a home may take to answer, beyond the move itself.
const GRACE: Duration = Duration::from_secs(5);

/// The nodes to which guests may go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Whereto {
    /// Guests go to the node that suits them best.
    Anywhere,
    /// Guests go to their homes only.
    Home,
}

/// A guest that is to go, with its destination and the time of its start.
struct Order {
    pid: i32,
    home: SocketAddr,
    to: String,
    bytes: u64,
    start: Duration,
}

/// Carries out `mosctl drain`: all guests leave, and none comes. The node takes no guests after the deadline either.
pub async fn drain(daemon: &Arc<Daemon>, deadline: Option<Duration>) -> Result<(), ApiError> {
    let saved = switches::order(daemon, |switches| switches.draining = true).await;
    tell_queue(daemon).await;
    empty(daemon, Whereto::Anywhere, deadline).await.and(saved)
}

/// Carries out `mosctl expel`: all guests go home, and none comes until `mosctl noblock`.
pub async fn expel(daemon: &Arc<Daemon>, deadline: Option<Duration>) -> Result<(), ApiError> {
    daemon.lock().own.switch(|switches| switches.block = true);
    daemon.load_now.notify_one();
    empty(daemon, Whereto::Home, deadline).await
}

/// Sends the largest guest home whenever all together have grown beyond `guest_mem`, or cannot be put into `guest_group`.
pub async fn keep_to_limit(daemon: Arc<Daemon>) {
    loop {
        tokio::time::sleep(PAUSE).await;
        let (most, guests) = {
            let state = daemon.lock();
            let is_unconfined = daemon.config.guest_group.is_some() && state.guests.misplaced().is_some();
            let Some(most) = is_unconfined.then_some(0).or(state.settings.limits.guest_mem_bytes) else {
                continue;
            };
            let guest = |guest: &Guest| {
                let (pid, to) = guest.at_home.clone()?;
                let home = state.nodes().into_iter().find(|node| node.name == to)?.address.parse().ok()?;
                let pids: Vec<i32> = guest.processes().map(|(pid, _)| pid).collect();
                Some((Order { pid, home, to, bytes: guest.rss_bytes(), start: Duration::ZERO }, pids))
            };
            (most, state.guests.all().filter_map(guest).collect::<Vec<_>>())
        };
        let whole =
            |(order, pids): (Order, Vec<i32>)| Order { bytes: order.bytes + unmapped_bytes(&pids), ..order };
        let orders = tokio::task::spawn_blocking(move || Vec::from_iter(guests.into_iter().map(whole))).await;
        let mut orders = orders.unwrap_or_default();
        orders.sort_by_key(|order| std::cmp::Reverse(order.bytes));
        let is_over = orders.iter().map(|order| order.bytes).sum::<u64>() > most;
        for order in orders.into_iter().filter(|_| is_over) {
            match carry_out(&daemon, order, PATIENCE).await {
                Ok(()) => break,
                Err(why) => {
                    tracing::info!(why, "guests are beyond their limits, and this one has not left")
                }
            }
        }
    }
}

/// The memory in the files of memfd_create(2) that these processes have open, as far as they have not mapped it.
pub fn unmapped_bytes(pids: &[i32]) -> u64 {
    let links = pids.iter().flat_map(|pid| std::fs::read_dir(format!("/proc/{pid}/fd"))).flatten().flatten();
    let is_memory = |link: &PathBuf| {
        std::fs::read_link(link).is_ok_and(|to| to.as_os_str().as_encoded_bytes().starts_with(b"/memfd:"))
    };
    let files = links.map(|link| link.path()).filter(is_memory).flat_map(std::fs::metadata);
    let files: HashMap<u64, u64> = files.map(|found| (found.ino(), found.blocks() * 512)).collect();
    let mapped = pids.iter().flat_map(|&pid| Status::read(pid)).flat_map(|status| status.numbers("RssShmem"));
    files.values().sum::<u64>().saturating_sub(mapped.map(|kib| u64::from(kib) << 10).sum())
}

/// Lets guests come again.
pub async fn undrain(daemon: &Arc<Daemon>) -> Result<(), ApiError> {
    let saved = switches::order(daemon, |switches| switches.draining = false).await;
    tell_queue(daemon).await;
    saved
}

/// Returns when the queue's server knows whether this node is drained, if there is a server.
async fn tell_queue(daemon: &Daemon) {
    if let Some(queue) = daemon.queue.get() {
        let _ = tokio::time::timeout(GRACE, queue.runs().list()).await;
    }
}

/// Asks another node to drain itself, or to undo that.
pub async fn elsewhere(
    daemon: &Arc<Daemon>,
    node: &str,
    question: Question,
    deadline: Option<Duration>,
) -> Result<(), ApiError> {
    let what = format!("node {node} was not told");
    let address = daemon.lock().members.address_of(node, &what)?;
    match daemon.peers.ask(address, question, deadline.unwrap_or(PATIENCE) + GRACE).await {
        Ok(Answer::Refused { reason, .. }) => {
            let next = "see `mosps` there; give it more time";
            Err(error(ErrorKind::Failed, format!("node {node} is not empty"), reason, next))
        }
        Ok(_) => Ok(()),
        Err(why) => Err(error(
            ErrorKind::NodeDown,
            what,
            why.to_string(),
            "see `mosctl nodes`; is it up and reachable?",
        )),
    }
}

/// Moves all guests away. Returns when the last has gone, or at the deadline.
async fn empty(daemon: &Arc<Daemon>, whereto: Whereto, deadline: Option<Duration>) -> Result<(), ApiError> {
    let until = Instant::now() + deadline.unwrap_or(PATIENCE);
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let (orders, stranded) = {
            let state = daemon.lock();
            if state.guests.is_empty() {
                return Ok(());
            }
            plan(&state, whereto, left)
        };
        if left.is_zero() {
            return Err(too_late(daemon, &stranded));
        }
        let mut going: JoinSet<Result<(), String>> = JoinSet::new();
        for order in orders {
            let daemon = Arc::clone(daemon);
            going.spawn(async move { carry_out(&daemon, order, left).await });
        }
        while let Some(gone) = going.join_next().await {
            if let Ok(Err(why)) = gone {
                tracing::info!(why, "a guest has not left yet");
            }
        }
        let next = until.min(Instant::now() + PAUSE);
        while Instant::now() < next && !daemon.lock().guests.is_empty() {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

async fn carry_out(daemon: &Arc<Daemon>, order: Order, left: Duration) -> Result<(), String> {
    tokio::time::sleep(order.start).await;
    let limit = left.saturating_sub(order.start);
    let question =
        Question::TakeAway { pid: order.pid, to: order.to.clone(), limit_ms: limit.as_millis() as u64 };
    let begun = Instant::now();
    match daemon.peers.ask(order.home, question, limit + GRACE).await {
        Ok(Answer::Refused { reason, .. }) => Err(format!("process {}: {reason}", order.pid)),
        Ok(_) => {
            // With this measurement, the next round estimates better what can be done in time.
            let took_ms = begun.elapsed().as_secs_f64() * 1000.0;
            daemon.lock().policy.experience.moved(&order.to, order.bytes, took_ms);
            Ok(())
        }
        Err(error) => Err(format!("the home of process {}: {error}", order.pid)),
    }
}

/// Plans which guests go now, and says why the others do not.
fn plan(state: &State, whereto: Whereto, left: Duration) -> (Vec<Order>, Vec<String>) {
    let nodes = state.nodes();
    let index = |name: &str| nodes.iter().position(|node| node.name == name);
    let own = index(&state.own.name).unwrap_or(usize::MAX);
    let guests = state.guests.all().filter_map(|guest| {
        let (pid, home) = guest.at_home.as_ref()?;
        let home = index(home)?;
        Some(Process {
            pid: *pid,
            node: own,
            home: Some(home),
            demand: guest.demand(),
            mem_bytes: guest.rss_bytes(),
            cpu_ms: state.guests.worked_ms(guest.at_home.as_ref()),
            allowed: if whereto == Whereto::Home { vec![home] } else { Vec::new() },
            ..Process::default()
        })
    });
    let cluster = Cluster {
        processes: guests.collect(),
        nodes: seen_nodes(state, &nodes),
        home: None,
        under_way: Vec::new(),
        dice: rand::random(),
    };
    let Plan { departures, left: stay } =
        evict::evict(&cluster, &state.settings.balancer, own, left.as_millis() as u64);
    let order = |process: usize, to: usize, start: Duration| {
        let process = cluster.processes.get(process)?;
        let home = nodes.get(process.home?)?.address.parse().ok()?;
        let to = nodes.get(to)?.name.clone();
        Some(Order { pid: process.pid, home, to, bytes: process.mem_bytes, start })
    };
    let mut orders: Vec<Order> = departures
        .iter()
        .filter_map(|one| order(one.process, one.to, Duration::from_millis(one.start_ms)))
        .collect();
    let mut stranded = Vec::new();
    for one in &stay {
        let home = cluster.processes.get(one.process).and_then(|process| process.home);
        // No node has room, so the guest goes home, which always takes its own processes back.
        let last = home.and_then(|home| order(one.process, home, Duration::ZERO));
        stranded.push(format!("process {} ({})", one.pid, one.reason));
        if orders.is_empty() {
            orders.extend(last);
        }
    }
    (orders, stranded)
}

fn too_late(daemon: &Daemon, stranded: &[String]) -> ApiError {
    let count = daemon.lock().guests.all().len();
    let what = format!("{count} guests are still here");
    let why = match stranded {
        [] => "the deadline has come".to_string(),
        some => format!("the deadline has come for {}", some.join(", ")),
    };
    error(ErrorKind::Failed, what, why, "give it more time; `mosps -a` there lists them")
}

/// Moves a process of this home away from the host `from`, which wants to be rid of it. It goes to the node that the
/// host names, or home if it may not go there.
pub async fn take_away(daemon: &Arc<Daemon>, from: &str, pid: i32, to: &str, limit: Duration) -> Answer {
    moves::settled(daemon, pid, limit).await;
    let to = {
        let state = daemon.lock();
        let Some(process) = state.jobs.get(pid) else { return Answer::Ok };
        if process.place.node() != from {
            // The process has left already.
            return Answer::Ok;
        }
        let spec = state.jobs.spec_of(pid);
        let may_go = spec.is_none_or(|spec| spec.any_of.is_empty() || names::is_named(&state, spec, to));
        if may_go { to.to_string() } else { daemon.config.name.clone() }
    };
    let wish = Wish::new(pid, to, Cause::Expel, limit.max(Duration::from_secs(1)));
    let moved = match moves::begin(daemon, wish) {
        Ok((_, ends)) => ends.await,
        Err(error) => Ok(Err(error)),
    };
    let why = moved.map_or_else(|error| Some(error.to_string()), |moved| Some(moved.err()?.why));
    why.map_or(Answer::Ok, |why| Answer::refused("policy", why))
}

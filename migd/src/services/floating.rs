//! The addresses of routes. The node that has one tells all others ten times a second, and after a silence they take it in the order of
//! their names. Any node can serve any route, so two holders on the sides of a cut do no harm; when they meet, the first by name stays.
//!
//! A node that is drained or stopped hands its addresses on. Connections cannot go along, so it first leaves new clients without an
//! answer, which makes them try again, and has its proxy close the others between two requests. Only for a
//! [transfer](queue::transfers) does a drained node keep the address longer, and take new clients meanwhile.

use super::Services;
use crate::Daemon;
use crate::cluster::protocol::PeerMessage;
use net::job_address::Floating;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// The pause between two looks. A holder speaks at every second one.
const STEP: Duration = Duration::from_millis(50);
/// The silence after which the first node takes an address, and how much longer each further one waits.
const SILENCE: Duration = Duration::from_millis(550);
const TURN: Duration = Duration::from_millis(120);
/// How long a daemon listens before it takes any: it has to meet the others first.
const WARM_UP: Duration = Duration::from_secs(4);
/// How often an address is renewed, and for how long it is announced with that when it is new here or another node has had it too.
const RENEW_EVERY: Duration = Duration::from_millis(500);
const ANNOUNCE_FOR: Duration = Duration::from_secs(3);
/// The pause before the network is asked again for an address that another machine has.
const PROBE_EVERY: Duration = Duration::from_secs(3);
/// How long clients may keep a node from handing an address on.
const HAND_OVER_LIMIT: Duration = Duration::from_secs(3);

/// What the other nodes have said.
#[derive(Debug, Default)]
pub struct Holders {
    /// The node that has each address, or has had it, and since when it counts as silent.
    heard: Mutex<BTreeMap<IpAddr, (String, Instant)>>,
    is_stopping: AtomicBool,
    /// An address stays for its transfers.
    has_transfers: AtomicBool,
}

struct Held {
    address: Floating,
    renewed: Instant,
    /// Since when it is handed on, with the sockets that hold new clients back.
    leaving: Option<(Instant, Vec<OwnedFd>)>,
    /// The transfers for which that waits, and since when it has waited for any.
    awaited: (BTreeSet<u64>, Option<Instant>),
    announced_until: Instant,
}

/// Takes in the words of the node `from`.
pub fn hear(daemon: &Daemon, from: &str, held: Vec<IpAddr>, released: Vec<IpAddr>) {
    let (services, now) = (daemon.services(), Instant::now());
    let all = held.into_iter().map(|ip| (ip, now + SILENCE)).chain(released.into_iter().map(|ip| (ip, now)));
    services.holders.heard.lock().extend(all.map(|(ip, silent_from)| (ip, (from.into(), silent_from))));
}

/// Waits until this drained node has handed its addresses on. Returns those that it keeps.
pub async fn await_release(daemon: &Daemon) -> BTreeSet<IpAddr> {
    let mut state = daemon.services().state.subscribe();
    let has_transfers = || daemon.services().holders.has_transfers.swap(false, Relaxed);
    while tokio::time::timeout(
        HAND_OVER_LIMIT + 10 * STEP,
        state.wait_for(|state| state.addresses.is_empty()),
    )
    .await
    .is_err()
        && has_transfers()
    {}
    state.borrow().addresses.clone()
}

/// Hands all addresses on, as the daemon stops.
pub async fn give_up(daemon: &Daemon) {
    daemon.services().holders.is_stopping.store(true, Relaxed);
    await_release(daemon).await;
}

/// The other nodes that could have an address, or `None` if this one should have none.
fn rivals(daemon: &Daemon, services: &Services) -> Option<Vec<String>> {
    let state = daemon.lock();
    let others = state.members.up().filter(|node| !state.loads.figures_of(node.address).draining);
    let others = Vec::from_iter(others.map(|node| node.name.clone()));
    let is_unfit = services.leases.standing(&state.members, &daemon.config.name)
        == loadsched::services::Standing::Minority
        || state.own.switches().draining && !others.is_empty()
        || services.holders.is_stopping.load(Relaxed)
        || services.state.borrow().trouble.is_some();
    (!is_unfit).then_some(others)
}

impl Held {
    /// Takes the next step in handing the address on. Returns whether it can go.
    fn leave(&mut self, ip: IpAddr, services: &Services, transfer_limit: Duration) -> bool {
        let (awaited, since) = &mut self.awaited;
        let may_wait = !services.holders.is_stopping.load(Relaxed)
            && since.is_none_or(|since| since.elapsed() < transfer_limit);
        let transfers =
            || if may_wait { queue::transfers::under_way(|at| at.ip() == ip) } else { BTreeSet::new() };
        if self.leaving.as_ref().is_some_and(|(since, _)| since.elapsed() > HAND_OVER_LIMIT) {
            *awaited = transfers();
            if awaited.is_empty() {
                return true;
            }
        } else if !awaited.is_empty() {
            *awaited = &*awaited & &transfers();
        }
        if !awaited.is_empty() {
            since.get_or_insert_with(Instant::now);
            self.leaving = None;
            services.holders.has_transfers.store(true, Relaxed);
            return false;
        }
        let (since, _) = self.leaving.get_or_insert_with(|| {
            let ports = BTreeSet::from_iter(services.table.borrow().routes.iter().map(|route| route.port));
            let gates = ports.into_iter().flat_map(|port| self.address.hold_back(port)).collect();
            services.shed_clients.notify_one();
            (Instant::now(), gates)
        });
        since.elapsed() >= STEP && !self.address.has_clients()
    }
}

/// `is_new`: no node is known to have had it, so a machine outside of the cluster may.
async fn take(daemon: &Daemon, ip: IpAddr, is_new: bool) -> Result<Held, String> {
    if !daemon.config.job_addresses.iter().any(|range| range.contains(&ip)) {
        return Err("it is in no range of the setting `job_addresses`".into());
    }
    if is_new {
        let is_taken =
            matches!(tokio::task::spawn_blocking(move || Floating::is_taken(ip)).await, Ok(Ok(true)));
        let services = daemon.services();
        let mut heard = services.holders.heard.lock();
        let is_of_node = heard.get(&ip).is_some_and(|(last, _)| !last.is_empty());
        services.change_state(|state| {
            _ = if is_taken && !is_of_node {
                state.foreign_addresses.insert(ip)
            } else {
                state.foreign_addresses.remove(&ip)
            }
        });
        if is_taken || is_of_node {
            heard.entry(ip).and_modify(|(_, silent_from)| *silent_from = Instant::now() + PROBE_EVERY);
            return Err("another machine has it".into());
        }
    }
    Ok(Held {
        address: Floating::take(ip).map_err(|error| error.to_string())?,
        renewed: Instant::now(),
        leaving: None,
        awaited: Default::default(),
        announced_until: Instant::now() + ANNOUNCE_FOR,
    })
}

pub async fn run(daemon: Arc<Daemon>) {
    let (services, own, warm) = (daemon.services(), &daemon.config.name, Instant::now() + WARM_UP);
    let (mut tables, mut held) = (services.table.subscribe(), BTreeMap::<IpAddr, Held>::new());
    let (mut refused, knew_routes) = (BTreeSet::new(), !tables.borrow().routes.is_empty());
    for speaks in [true, false].into_iter().cycle() {
        let wanted =
            BTreeSet::from_iter(tables.borrow_and_update().routes.iter().filter_map(|route| route.address));
        let (rivals, now, mut released) = (rivals(&daemon, &services), Instant::now(), Vec::new());
        held.retain(|ip, _| wanted.contains(ip));
        services
            .holders
            .heard
            .lock()
            .retain(|ip, (_, silent_from)| wanted.contains(ip) || now < *silent_from);
        for &ip in &wanted {
            let unheard =
                || (String::new(), if knew_routes { warm.max(now + SILENCE) } else { now + SILENCE });
            let (last, silent_from) = services.holders.heard.lock().entry(ip).or_insert_with(unheard).clone();
            if let Some(one) = held.get_mut(&ip) {
                if rivals.is_some() {
                    one.leaving = None;
                    one.awaited = Default::default();
                }
                if now < silent_from {
                    one.announced_until = now + ANNOUNCE_FOR;
                }
                if now < silent_from && last < *own {
                    held.remove(&ip);
                } else if rivals.is_none() && one.leave(ip, &services, daemon.config.queue.transfer_limit) {
                    released.extend(held.remove(&ip).map(|_| ip));
                    services.holders.heard.lock().remove(&ip);
                } else if one.renewed.elapsed() > RENEW_EVERY {
                    one.renewed = now;
                    let _ = one
                        .address
                        .renew()
                        .and_then(
                            |()| if now < one.announced_until { one.address.announce() } else { Ok(()) },
                        )
                        .inspect_err(|error| tracing::warn!(%ip, %error, "a route's address is not renewed"));
                }
            } else if let Some(rivals) = &rivals
                && now
                    >= silent_from
                        + TURN
                            * rivals.iter().filter(|name| *name < own && **name != last).count().min(8) as u32
            {
                match take(&daemon, ip, last.is_empty()).await {
                    Ok(one) => {
                        tracing::info!(%ip, "this node has a route's address");
                        held.insert(ip, one);
                    }
                    Err(why) if refused.insert(ip) => {
                        tracing::warn!(%ip, why, "this node cannot have a route's address")
                    }
                    Err(_) => {}
                }
            }
        }
        let addresses = BTreeSet::from_iter(held.keys().copied());
        if !released.is_empty()
            || !held.is_empty() && (speaks || addresses != services.state.borrow().addresses)
        {
            let (message, peers) = (
                PeerMessage::Floating { held: Vec::from_iter(addresses.clone()), released },
                daemon.lock().members.up_addresses(),
            );
            peers.into_iter().for_each(|peer| _ = daemon.peers.send(peer, message.clone()));
        }
        services.change_state(|state| {
            state.addresses = addresses;
            state.foreign_addresses.retain(|ip| wanted.contains(ip));
        });
        if wanted.is_empty() { _ = tables.changed().await } else { tokio::time::sleep(STEP).await }
    }
}

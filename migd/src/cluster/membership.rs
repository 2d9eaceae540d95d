//! Cluster membership: SWIM with suspicion, by the `foca` crate, over the daemons' own connections.
//!
//! `foca` does no I/O. This task feeds it packets and timers, sends its packets, and publishes its view. A node that
//! was wrongly declared down renews its identity and joins again by itself. So do the two sides of a healed
//! partition, because nodes announce themselves to members that are down.

use super::members::{Identity, Member};
use super::protocol::PeerMessage;
use crate::Daemon;
use crate::node::{self, unix_ms};
use foca::{AccumulatingRuntime, Foca, OwnedNotification, PeriodicParams, PostcardCodec, State, Timer};
use rand::rngs::StdRng;
use setup::config::MEMBERS_FILE;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// The cluster size that the protocol's times are made for.
const EXPECTED_NODES: NonZeroU32 = NonZeroU32::new(16).expect("not zero");
/// How often seeds and known members that are not up are called.
const SEED_EVERY: Duration = Duration::from_secs(3);
/// How soon they are called after a node has come back. When a cut has healed, either side has to hear from the other
/// that it counts as down, and then again under its new identity.
const SEED_SOON: Duration = Duration::from_millis(300);
/// The age at which we decide a suspicion ourselves. The node that raised it has got a new identity since, and `foca`
/// forgets all timers then.
const UNDECIDED: Duration = Duration::from_secs(6);
/// How long a member is only a suspect after a third node has surprised us with its end. A node that was cut off for some seconds
/// declares all others down, and each of them has to object.
const RUMOUR: Duration = Duration::from_secs(2);
/// How often the protocol's view is looked at, at most. Something happens each second as long as there are other nodes.
const LOOK_EVERY: Duration = Duration::from_millis(400);
/// The most timers that may wait. `foca` has a handful for each member.
const MAX_TIMERS: usize = 65_536;
/// The file with the largest number of ours that others may have heard of.
const START_FILE: &str = "birth.json";
/// If we are declared down again within this time, our number is too small by more than one.
const REJOINED_LATELY: Duration = Duration::from_secs(10);
/// The largest step by which the number grows then, ms. It is longer than a century.
const MAX_STEP: u64 = 1 << 42;
/// Pause between two lines in the log about the same node.
const SAY_EVERY: Duration = Duration::from_secs(30);
const MAX_MEMBERS: usize = 4096;
/// The most known members that are called at a time.
const MAX_CALLED: usize = 64;

/// A message to the membership task.
#[derive(Debug)]
pub enum Input {
    /// A packet from the peer with this name.
    Packet { from: String, packet: Vec<u8> },
    /// This node leaves the cluster. Answered when the others have been told.
    Leave(oneshot::Sender<()>),
    /// The saved members are to be read again: `mosctl cluster forget` may have removed one.
    Reload,
}

/// Settings for a local network: a dead node is suspected after a second or two, and down after a few.
fn settings() -> foca::Config {
    let every = |seconds, members: usize| {
        NonZeroUsize::new(members)
            .map(|num_members| PeriodicParams { frequency: Duration::from_secs(seconds), num_members })
    };
    foca::Config {
        suspect_to_down_after: Duration::from_secs(4),
        remove_down_after: Some(Duration::from_mins(10)),
        max_packet_size: NonZeroUsize::new(16 << 10).expect("not zero"),
        periodic_announce: every(10, 1),
        periodic_announce_to_down_members: every(3, 3),
        ..foca::Config::new_lan(EXPECTED_NODES)
    }
}

/// Chooses the number of this start. Other nodes take a smaller number than they know for an echo of the past. So it is
/// larger than the last one, even if the clock has gone back since.
pub fn start_number(state_dir: &Path) -> u64 {
    let last: Option<u64> = node::load(&state_dir.join(START_FILE));
    let start_number = unix_ms().max(last.map_or(0, |last| last.saturating_add(1)));
    node::store(&state_dir.join(START_FILE), &start_number);
    start_number
}

struct Driver {
    daemon: Arc<Daemon>,
    foca: Foca<Identity, PostcardCodec, StdRng, foca::NoCustomBroadcast>,
    runtime: AccumulatingRuntime<Identity>,
    timers: BinaryHeap<Reverse<(Instant, Timer<Identity>)>>,
    saved: Vec<Identity>,
    /// Another node has come back, or we have.
    is_healing: bool,
    /// This node declares itself down, as its daemon stops.
    is_leaving: bool,
    /// The members under suspicion, and since when.
    suspects: Vec<(foca::Member<Identity>, Instant)>,
    /// The members that are down by a rumour, and since when.
    rumours: Vec<(Identity, Instant)>,
    /// `foca`'s timer for telling changes, five times a second. It is kept here while there are none.
    resting: Option<Timer<Identity>>,
    published: Vec<Member>,
    looked: Instant,
    /// The time at which we last had to take a new identity, and by how much its number grew.
    rejoined: Option<(Instant, u64)>,
    /// The time at which the log last said that a node came back, by the node's address.
    said: HashMap<SocketAddr, Instant>,
}

/// Runs the membership protocol until this node leaves.
pub async fn run(daemon: Arc<Daemon>, start_number: u64, mut inputs: mpsc::Receiver<Input>) {
    let identity = Identity { address: daemon.address, bump: start_number, name: daemon.config.name.clone() };
    let saved = load_members(&daemon.config.state_dir);
    let mut driver = Driver {
        foca: Foca::new(identity, settings(), rand::make_rng(), PostcardCodec),
        daemon,
        runtime: AccumulatingRuntime::new(),
        timers: BinaryHeap::new(),
        saved,
        is_healing: false,
        is_leaving: false,
        suspects: Vec::new(),
        rumours: Vec::new(),
        resting: None,
        published: Vec::new(),
        looked: Instant::now(),
        rejoined: None,
        said: HashMap::new(),
    };
    driver.tell_names();
    let mut seeds = tokio::time::interval(SEED_EVERY);
    let mut next_call = Instant::now();
    loop {
        let next = driver.timers.peek().map(|Reverse((at, _))| *at);
        let timer = async {
            match next {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            input = inputs.recv() => match input {
                Some(Input::Packet { from, packet }) => {
                    let result = driver.foca.handle_data(&packet, &mut driver.runtime);
                    driver.settle_packet_of(Some(&from), result);
                }
                Some(Input::Leave(done)) => {
                    driver.is_leaving = true;
                    let result = driver.foca.leave_cluster(&mut driver.runtime);
                    driver.settle(result);
                    let _ = done.send(());
                    return;
                }
                Some(Input::Reload) => {
                    driver.saved = load_members(&driver.daemon.config.state_dir);
                    driver.tell_names();
                    let up = driver.published.iter().filter(|member| member.state != State::Down);
                    driver.remember(up.map(|member| member.identity.clone()).collect());
                }
                None => return,
            },
            () = timer => driver.timers_due(),
            _ = seeds.tick() => {
                next_call = Instant::now() + SEED_EVERY;
                driver.call_seeds();
            }
        }
        if driver.looked.elapsed() >= LOOK_EVERY {
            driver.looked = Instant::now();
            driver.decide_suspicions();
            driver.publish();
        }
        let soon = Instant::now() + SEED_SOON;
        if std::mem::take(&mut driver.is_healing) && soon < next_call {
            next_call = soon;
            seeds.reset_at(soon);
        }
    }
}

impl Driver {
    /// Whether the claim of `teller` that a member is down comes as a surprise. A node that leaves tells so itself.
    fn is_rumour(&self, teller: &str, member: &Identity) -> bool {
        let mut suspects = self.suspects.iter().filter(|(_, since)| since.elapsed() >= RUMOUR);
        teller != member.name && !suspects.any(|(suspect, _)| suspect.id() == member)
    }

    fn timers_due(&mut self) {
        let now = Instant::now();
        while let Some(Reverse((at, _))) = self.timers.peek() {
            if *at > now {
                return;
            }
            let Some(Reverse((_, timer))) = self.timers.pop() else { return };
            if matches!(timer, Timer::PeriodicGossip(_)) && self.foca.updates_backlog() == 0 {
                self.resting = Some(timer);
                continue;
            }
            let result = self.foca.handle_timer(timer, &mut self.runtime);
            self.settle(result);
        }
    }

    /// Carries out what `foca` wants: packets, timers and notifications.
    fn settle(&mut self, result: Result<(), foca::Error>) {
        self.settle_packet_of(None, result);
    }

    /// Like [`Driver::settle`]. `teller`: the node whose packet is the cause.
    fn settle_packet_of(&mut self, teller: Option<&str>, result: Result<(), foca::Error>) {
        if let Err(error) = result {
            tracing::debug!(%error, "membership");
        }
        while let Some((to, packet)) = self.runtime.to_send() {
            self.daemon.peers.send(to.address, PeerMessage::Gossip(packet.to_vec()));
        }
        let now = Instant::now();
        while let Some((delay, timer)) = self.runtime.to_schedule() {
            if self.timers.len() < MAX_TIMERS {
                self.timers.push(Reverse((now + delay, timer)));
            }
        }
        if self.foca.updates_backlog() > 0 {
            self.timers.extend(self.resting.take().map(|timer| Reverse((now, timer))));
        }
        let (mut changed, mut renewed) = (false, None);
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(_) => self.is_healing = true,
                OwnedNotification::MemberDown(id) => {
                    if teller.is_some_and(|teller| self.is_rumour(teller, &id)) {
                        self.rumours.push((id, now));
                    }
                }
                OwnedNotification::Rename(_, id) => {
                    let was_gone = self.rumours.iter().all(|(old, _)| old.address != id.address);
                    if was_gone && self.may_say(id.address) {
                        tracing::info!(node = id.name, address = %id.address, "came back");
                    }
                }
                OwnedNotification::Rejoin(id) => {
                    self.is_healing = true;
                    if self.may_say(id.address) {
                        tracing::info!("declared down by others; joining again");
                    }
                    renewed = Some(id);
                }
                OwnedNotification::Defunct if self.is_leaving => {}
                OwnedNotification::Defunct => tracing::warn!("declared down by others"),
                _ => continue,
            }
            changed = true;
        }
        if let Some(identity) = renewed {
            self.outbid(identity);
        }
        if changed {
            self.publish();
        }
    }

    /// Publishes the names of all saved members, so that nodes are known by name even if they are down for long.
    fn tell_names(&self) {
        self.daemon.lock().members.set_known_names(self.saved.iter().map(|id| id.name.clone()).collect());
    }

    /// Whether the log should say once more that this node came back.
    fn may_say(&mut self, address: SocketAddr) -> bool {
        let now = Instant::now();
        self.said.retain(|_, at| now.duration_since(*at) < SAY_EVERY);
        !self.said.contains_key(&address) && self.said.insert(address, now).is_none()
    }

    /// Raises the number of our new identity. We have one because others took the last one for dead. If they know a
    /// much larger number of ours (the clock was ahead, and the state directory is new), steps of one would take hours.
    /// So each step is longer than the one before.
    fn outbid(&mut self, identity: Identity) {
        let now = Instant::now();
        let lately = self.rejoined.filter(|(at, _)| now.duration_since(*at) < REJOINED_LATELY);
        let step = lately.map_or(1, |(_, step)| (step * 8).min(MAX_STEP));
        self.rejoined = Some((now, step));
        let bump = identity.bump.saturating_add(step);
        node::store(&self.daemon.config.state_dir.join(START_FILE), &bump);
        if lately.is_some() {
            let result = self.foca.change_identity(Identity { bump, ..identity }, &mut self.runtime);
            self.settle(result);
        }
    }

    /// Declares down the members that have been under the same suspicion for too long. A member that lives hears of
    /// that and comes back.
    fn decide_suspicions(&mut self) {
        let now = Instant::now();
        let since = |member: &foca::Member<Identity>| {
            self.suspects.iter().find(|(known, _)| known == member).map_or(now, |(_, since)| *since)
        };
        let suspected = self.foca.iter_membership_state().filter(|member| member.state() == State::Suspect);
        self.suspects = suspected.map(|member| (member.clone(), since(member))).collect();
        let down: Vec<foca::Member<Identity>> = self
            .suspects
            .iter()
            .filter(|(_, since)| since.elapsed() > UNDECIDED)
            .map(|(member, _)| foca::Member::new(member.id().clone(), member.incarnation(), State::Down))
            .collect();
        if !down.is_empty() {
            let result = self.foca.apply_many(down.into_iter(), true, &mut self.runtime);
            self.settle(result);
        }
    }

    fn publish(&mut self) {
        let own = self.foca.identity().address;
        let others =
            || self.foca.iter_membership_state().filter(|m| m.id().address != own && !m.id().name.is_empty());
        self.rumours.retain(|(_, since)| since.elapsed() < RUMOUR);
        let state =
            |member: &foca::Member<Identity>| match self.rumours.iter().any(|(id, _)| id == member.id()) {
                true => State::Suspect,
                false => member.state(),
            };
        let known = self.published.iter().map(|member| (&member.identity, member.state));
        if others().map(|member| (member.id(), state(member))).eq(known) {
            return;
        }
        let members: Vec<Member> =
            others().map(|m| Member { identity: m.id().clone(), state: state(m) }).collect();
        log_changes(&self.published, &members);
        self.published.clone_from(&members);
        let up: Vec<Identity> =
            members.iter().filter(|m| m.state != State::Down).map(|m| m.identity.clone()).collect();
        take_in(&self.daemon, members);
        self.remember(up);
    }

    /// Saves the addresses of the members that were up, for the next start. No member is forgotten by going down.
    fn remember(&mut self, up: Vec<Identity>) {
        let known =
            |id: &Identity| self.saved.iter().any(|old| old.address == id.address && old.name == id.name);
        if up.iter().all(known) {
            return;
        }
        self.saved.retain(|old| up.iter().all(|id| id.address != old.address && id.name != old.name));
        self.saved.extend(up);
        let excess = self.saved.len().saturating_sub(MAX_MEMBERS);
        self.saved.drain(..excess);
        self.tell_names();
        node::store(&self.daemon.config.state_dir.join(MEMBERS_FILE), &self.saved);
    }

    /// Announces this node to seeds and known members that are not up.
    fn call_seeds(&mut self) {
        // If there are many, other ones are called each time: some may have got other addresses and never come back.
        let mut addresses: Vec<SocketAddr> = self.saved.iter().map(|id| id.address).collect();
        let first = rand::random_range(0..=addresses.len());
        addresses.rotate_left(first);
        addresses.truncate(MAX_CALLED);
        {
            let members = &self.daemon.lock().members;
            addresses.extend(members.seeds().iter().flat_map(|seed| members.addresses_of_seed(seed)));
        }
        addresses.sort();
        addresses.dedup();
        // An address that is not called any more is no finding of `mosctl doctor`.
        self.daemon.peers.keep_unreachable(|address| {
            addresses.contains(address)
                || self.saved.iter().any(|id| id.address == *address)
                || self.foca.iter_members().any(|member| member.id().address == *address)
        });
        let own = self.foca.identity().address;
        let up: Vec<SocketAddr> = self.foca.iter_members().map(|member| member.id().address).collect();
        for address in addresses.into_iter().filter(|a| *a != own && !up.contains(a)) {
            let stranger = Identity { address, bump: 0, name: String::new() };
            let result = self.foca.announce(stranger, &mut self.runtime);
            self.settle(result);
        }
    }
}

/// Tells all parts of the daemon of a change of members.
fn take_in(daemon: &Daemon, members: Vec<Member>) {
    let state = &mut *daemon.lock();
    let before = state.members.up_names();
    let (down, has_grown) = state.members.update(members);
    if has_grown || !down.is_empty() {
        daemon.load_now.notify_one();
    }
    down.into_iter().for_each(|address| state.loads.lost(address));
    let after = state.members.up_names();
    state.events.members_changed(&before, &after);
    state.policy.keep_failures_of(&after);
}

fn log_changes(before: &[Member], now: &[Member]) {
    let was_up: HashSet<SocketAddr> =
        before.iter().filter(|one| one.state != State::Down).map(|one| one.identity.address).collect();
    for Member { identity: Identity { name, address, .. }, state } in now {
        match (was_up.contains(address), *state != State::Down) {
            (false, true) => tracing::info!(node = name, %address, "up"),
            (true, false) => tracing::warn!(node = name, %address, "down"),
            _ => {}
        }
    }
}

/// Reads the members that were up before, from [`MEMBERS_FILE`].
fn load_members(state_dir: &Path) -> Vec<Identity> {
    let mut members: Vec<Identity> = node::load(&state_dir.join(MEMBERS_FILE)).unwrap_or_default();
    members.truncate(MAX_MEMBERS);
    members
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn each_start_has_a_larger_number_whatever_the_clock_says() {
        let folder = tempfile::tempdir().expect("a folder");
        let first = start_number(folder.path());
        assert!(first >= unix_ms() - 60_000);
        // The clock was an hour ahead at the last start.
        let ahead = first + 3_600_000;
        node::store(&folder.path().join(START_FILE), &ahead);
        assert_eq!([start_number(folder.path()), start_number(folder.path())], [ahead + 1, ahead + 2]);
        fs::write(folder.path().join(START_FILE), "x").expect("written");
        assert!(start_number(folder.path()) < ahead);
    }
}

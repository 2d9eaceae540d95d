//! Admission of guests: what a node checks before it accepts another node's process.

pub mod accounts;
mod cpu;
pub mod needs;

use super::Daemon;
use super::protocol::{Answer, Coming};
use super::state::State;
use setup::limits::Present;
use std::collections::{HashMap, HashSet};
use std::time::Instant;

/// The most sessions that may be announced and not here yet.
const MAX_ANNOUNCED: usize = 64;
/// The part of its memory that a node keeps free for itself.
const KEEP_FREE: f64 = 0.05;

/// The kind of a refusal for the node's memory or its owner's limits. Home may then ask again with common pages counted once.
pub const LIMITED: &str = "limits";

/// A guest that may come in an announced session.
#[derive(Debug, Clone)]
pub struct Announced {
    /// The time at which the session was announced.
    pub at: Instant,
    /// Home node.
    pub home: String,
    /// PID at home.
    pub pid: i32,
    /// The guest's memory, bytes.
    pub bytes: u64,
}

/// What a home has told of a guest. See [`Coming`].
#[derive(Debug, Clone, Copy)]
pub struct Told {
    pub worked_ms: u64,
    declared: (u64, u64),
}

impl State {
    /// The guests that are here or announced, by their PID at home and the home's name.
    fn present(&self) -> HashSet<(i32, &str)> {
        let at_home =
            self.guests.values().flat_map(|guest| guest.processes()).filter_map(|(_, at_home)| at_home);
        let announced = self.announced.values().filter(|one| one.at.elapsed() < super::moves::SESSION_LIMIT);
        at_home
            .map(|(pid, home)| (*pid, home.as_str()))
            .chain(announced.map(|one| (one.pid, one.home.as_str())))
            .collect()
    }

    /// The memory that the jobs of guests have declared, by their homes and their numbers there, bytes.
    pub fn declared_by_guests(&self) -> HashMap<(&str, u64), u64> {
        let present = self.present();
        let told = self.told.iter().filter(|((pid, home), _)| present.contains(&(*pid, home.as_str())));
        told.map(|((_, home), Told { declared: (job, bytes), .. })| ((home.as_str(), *job), *bytes)).collect()
    }

    /// Why the node's room is promised to others than a guest, if it is: to jobs that have declared memory, or to the batch queue.
    fn is_promised(
        &self,
        home: &str,
        (job, declared): (u64, u64),
        bytes: u64,
        by_balancer: bool,
    ) -> Option<String> {
        let (cpus, reserved) = self.reserved;
        if by_balancer && cpus > 0 && f64::from(cpus) >= self.own.cpus.floor() {
            return Some("the batch queue has reserved its CPUs".into());
        }
        let own = self.declared_by_guests().get(&(home, job)).copied().unwrap_or(0);
        let promised = reserved + self.declared_here() - own;
        let room = (self.own.mem_total_bytes + self.own.swap_total_bytes).saturating_sub(promised);
        let needs = if by_balancer { bytes } else { declared };
        (promised > 0 && needs > room).then(|| {
            format!(
                "it needs {} MiB, and all but {} MiB are promised to other jobs there",
                needs >> 20,
                room >> 20
            )
        })
    }

    /// The memory that is retained for guests that have gone home, bytes.
    pub fn kept_bytes(&self) -> u64 {
        self.kept.values().map(|kept| kept.bytes).fold(0, u64::saturating_add)
    }
}

/// Answers another daemon that wants to send a guest.
pub async fn answer(daemon: &Daemon, from: &str, guest: Coming) -> Answer {
    let Coming { token, home, pid, bytes, declared, worked_ms, needs, is_named, by_balancer } = guest;
    if home != from {
        return refused("policy", format!("{from} asked in the name of {home}"));
    }
    let fits = needs.judge(daemon, from).await;
    if !matches!(fits, Answer::Fits { .. }) {
        return fits;
    }
    let mut state = daemon.lock();
    let doubled = state.doubled_names();
    if let Some((name, addresses)) = doubled.get_key_value(from).or(doubled.get_key_value(&state.own.name)) {
        let addresses = addresses.iter().cloned().collect::<Vec<_>>().join(" and ");
        return refused("policy", format!("two nodes are called {name} ({addresses}): name one otherwise"));
    }
    if state.switches.draining {
        return refused("policy", "it is being emptied (`mosctl undrain` ends that)".into());
    }
    if state.switches.block {
        return refused("policy", "it takes no guests (`mosctl noblock` there lets them in)".into());
    }
    state.announced.retain(|_, announced| announced.at.elapsed() < super::moves::SESSION_LIMIT);
    if state.announced.len() >= MAX_ANNOUNCED {
        return refused("policy", "too many guests are on their way to it already".into());
    }
    let coming: u64 = state.announced.values().map(|a| a.bytes).fold(0, u64::saturating_add);
    let present = Present {
        guests: (state.guests.len() + state.announced.len()) as u32,
        bytes: state.guests.values().map(|guest| guest.claimed_bytes()).fold(coming, u64::saturating_add),
    };
    if let Some(why) = state.limits.refuse(present, bytes, is_named) {
        return refused(LIMITED, why);
    }
    if let Some(why) = state.is_promised(&home, declared, bytes, by_balancer) {
        return refused(LIMITED, why);
    }
    let keep = (state.own.mem_total_bytes as f64 * KEEP_FREE) as u64;
    let awaited = state.guests.values().map(|guest| guest.awaited_bytes).fold(coming, u64::saturating_add);
    let free = state.own.mem_available_bytes.saturating_sub(awaited).saturating_sub(keep);
    // Before the first look at `/proc`, the node's memory is not known. It will be when the next guest asks.
    if state.own.mem_total_bytes > 0 && bytes > free {
        let why = format!("it needs {} MiB and {} MiB are free there", bytes >> 20, free >> 20);
        return refused(LIMITED, why);
    }
    // Memory retained for guests that have gone home counts as free, and is given back if a new guest needs it.
    if bytes > free.saturating_sub(state.kept_bytes()) {
        state.kept.drain().for_each(|(_, kept)| kept.give_back());
    }
    if by_balancer && !is_first(&mut state, from) {
        return refused("policy", SOMEBODY_FIRST.into());
    }
    remember(&mut state, (pid, home.clone()), Told { worked_ms, declared });
    state.announced.insert(token, Announced { at: Instant::now(), home, pid, bytes });
    fits
}

const SOMEBODY_FIRST: &str = "another home is changing its load just now";

/// Whether a home may change the load of this node now. Two homes may have the same idea at the same time, and the
/// second move would undo the gain of the first.
fn is_first(state: &mut State, home: &str) -> bool {
    let now_ms = state.clock_ms();
    state.policy.gate.ask(u64::from(crc32c::crc32c(home.as_bytes())), now_ms)
}

/// Answers whether the balancer of `home` may take a process away from this node.
pub fn pass_gate(daemon: &Daemon, home: &str) -> Answer {
    match is_first(&mut daemon.lock(), home) {
        true => Answer::Ok,
        false => refused("policy", SOMEBODY_FIRST.into()),
    }
}

/// Remembers what was told of a guest, and forgets that of guests that are gone.
fn remember(state: &mut State, who: (i32, String), told: Told) {
    let mut all = std::mem::take(&mut state.told);
    let present = state.present();
    all.retain(|(pid, home), _| present.contains(&(*pid, home.as_str())));
    all.insert(who, told);
    state.told = all;
}

fn refused(kind: &str, reason: String) -> Answer {
    Answer::Refused { kind: kind.into(), reason }
}

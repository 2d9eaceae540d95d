//! Admission of guests: what a node checks before it accepts another node's process.

mod cpu;
pub mod needs;
pub mod user_numbers;

use super::{Announced, Told};
use crate::cluster::protocol::{Answer, Coming, Declared};
use crate::{Daemon, State};
use setup::limits::Present;
use std::time::Instant;

/// The most sessions that may be announced and not here yet.
const MAX_ANNOUNCED: usize = 64;
/// The part of its memory that a node keeps free for itself.
const KEEP_FREE: f64 = 0.05;

/// The kind of a refusal for the node's memory or its owner's limits. Home may then ask again with common pages counted once.
pub const LIMITED: &str = "limits";

/// Why the node's room is promised to others than a guest, if it is: to jobs that have declared memory, or to the batch queue.
fn is_promised(
    state: &State,
    home: &str,
    Declared { job, bytes: declared, .. }: Declared,
    bytes: u64,
    by_balancer: bool,
) -> Option<String> {
    let (cpus, reserved) = state.own.queue_share();
    if by_balancer && cpus > 0 && f64::from(cpus) >= state.own.cpus.floor() {
        return Some("the batch queue has reserved its CPUs".into());
    }
    let own = state.guests.declared_bytes().get(&(home, job)).copied().unwrap_or(0);
    let promised = reserved + state.declared_here() - own;
    let room = (state.own.mem_total_bytes + state.own.swap_total_bytes).saturating_sub(promised);
    let needs = if by_balancer { bytes } else { declared };
    (promised > 0 && needs > room).then(|| {
        format!(
            "it needs {} MiB, and all but {} MiB are promised to other jobs there",
            needs >> 20,
            room >> 20
        )
    })
}

/// Answers another daemon that wants to send a guest.
pub async fn answer(daemon: &Daemon, from: &str, guest: Coming) -> Answer {
    let Coming { token, home, pid, bytes, declared, worked_ms, needs, is_named, by_balancer } = guest;
    if home != from {
        return Answer::refused("policy", format!("{from} asked in the name of {home}"));
    }
    let fits = needs::judge(&needs, daemon, from).await;
    if !matches!(fits, Answer::Fits { .. }) {
        return fits;
    }
    let mut state = daemon.lock();
    if let Some(refusal) = refusal(&mut state, from, declared, bytes, (is_named, by_balancer)) {
        return refusal;
    }
    if by_balancer && !is_first(&mut state, from) {
        return Answer::refused("policy", SOMEBODY_FIRST);
    }
    let told = Told { worked_ms, declared };
    state.guests.announce(token, Announced { at: Instant::now(), home, pid, bytes }, told);
    fits
}

/// Why this node does not take so many bytes of a job of `from` now, if it does not.
pub fn refusal(
    state: &mut State,
    from: &str,
    declared: Declared,
    bytes: u64,
    (is_named, by_balancer): (bool, bool),
) -> Option<Answer> {
    let doubled = state.members.doubled_names();
    if let Some((name, addresses)) = doubled.get_key_value(from).or(doubled.get_key_value(&state.own.name)) {
        let addresses = addresses.join(" and ");
        return Some(Answer::refused(
            "policy",
            format!("two nodes are called {name} ({addresses}): name one otherwise"),
        ));
    }
    if state.own.switches().draining {
        return Some(Answer::refused("policy", "it is being emptied (`mosctl undrain` ends that)"));
    }
    if state.own.switches().block {
        return Some(Answer::refused("policy", "it takes no guests (`mosctl noblock` there lets them in)"));
    }
    let announced = state.guests.count_announced();
    if announced >= MAX_ANNOUNCED {
        return Some(Answer::refused("policy", "too many guests are on their way to it already"));
    }
    let coming: u64 = state.guests.announced().map(|a| a.bytes).fold(0, u64::saturating_add);
    let present = Present {
        guests: (state.guests.all().len() + announced) as u32,
        bytes: state.guests.all().map(|guest| guest.claimed_bytes()).fold(coming, u64::saturating_add),
    };
    if let Some(why) = state.settings.limits.refuse(present, bytes, is_named) {
        return Some(Answer::refused(LIMITED, why));
    }
    if let Some(why) = is_promised(state, from, declared, bytes, by_balancer) {
        return Some(Answer::refused(LIMITED, why));
    }
    let keep = (state.own.mem_total_bytes as f64 * KEEP_FREE) as u64;
    let awaited = state.guests.all().map(|guest| guest.awaited_bytes).fold(coming, u64::saturating_add);
    let free = state.own.mem_available_bytes.saturating_sub(awaited).saturating_sub(keep);
    // Before the first look at `/proc`, the node's memory is not known. It will be when the next guest asks.
    if state.own.mem_total_bytes > 0 && bytes > free {
        let why = format!("it needs {} MiB and {} MiB are free there", bytes >> 20, free >> 20);
        return Some(Answer::refused(LIMITED, why));
    }
    // Memory retained for guests that have gone home counts as free, and is given back if a new guest needs it.
    if bytes > free.saturating_sub(state.guests.retained_bytes()) {
        state.guests.free_retained();
    }
    None
}

const SOMEBODY_FIRST: &str = "another home is changing its load just now";

fn is_first(state: &mut State, home: &str) -> bool {
    state.guests.is_turn_of(home, state.loads.clock_ms())
}

/// Answers whether the balancer of `home` may take a process away from this node.
pub fn may_change_load(daemon: &Daemon, home: &str) -> Answer {
    match is_first(&mut daemon.lock(), home) {
        true => Answer::Ok,
        false => Answer::refused("policy", SOMEBODY_FIRST),
    }
}

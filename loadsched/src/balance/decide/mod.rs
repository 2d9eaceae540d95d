//! Decides which processes move, and where to.

mod apart;
mod makespan;
mod pass;

use crate::balance::away;
use crate::balance::cost::{Load, Places};
use crate::balance::decision::{Action, Candidate, Decision, Numbers, Reason};
use crate::balance::move_cost::{ends_on_the_way, move_ms, residency_left};
use crate::balance::turns::take_turns;
use crate::balance::usher::usher;
use crate::{Cluster, Process, Settings};
use apart::{apart, had_better_part};
use makespan::Together;
use pass::{count_own, pass_on};
use std::cmp::Reverse;

/// A process is interactive if its terminal had input within this time, ms: a user who types wants an answer at once.
const TYPING_MS: u64 = 10_000;
/// A process that has moved in vain moves again at once only to a CPU of its own where it gets so many times as much,
/// on a node that has kept this part of its promises.
const SURE: (f64, f64) = (1.5, 0.9);

/// Decides on every process, the hungriest first. Each decision counts for those that follow.
pub fn decide(cluster: &Cluster, settings: &Settings) -> Vec<Decision> {
    let mut places = Places::new(cluster, settings);
    let known = |index: &usize| cluster.processes[*index].node < cluster.nodes.len();
    let key = |index: usize| {
        let process = &cluster.processes[index];
        (Reverse(rank(process.demand)), Reverse(process.cpu_ms), process.pid, index)
    };
    let mut keys: Vec<_> = (0..cluster.processes.len()).filter(known).map(key).collect();
    keys.sort_unstable();
    let order: Vec<usize> = keys.into_iter().map(|key| key.3).collect();
    let mut decisions = Vec::with_capacity(order.len());
    decisions.extend(usher(cluster, settings, &mut places, &order));
    let ushered = decisions.len();
    let mut together = Together::new(cluster, settings, &mut places);
    for index in order {
        if decisions[..ushered].iter().any(|decision| decision.process == index) {
            continue;
        }
        let mut decision = balance(cluster, settings, &mut places, index);
        if let Action::Move(to) = decision.action {
            match together.as_mut().is_none_or(|together| together.allows(&decision, to, &mut places)) {
                true => places.depart(&cluster.processes[index], to),
                false => (decision.action, decision.reason) = (Action::Stay, Reason::AllLater),
            }
        }
        decisions.push(decision);
    }
    match together {
        Some(together) => together.hasten(cluster, settings, &mut places, &mut decisions),
        None => {
            count_own(cluster, &mut places, &decisions);
            pass_on(cluster, settings, &mut places, &mut decisions);
            take_turns(cluster, settings, &mut places, &mut decisions);
        }
    }
    decisions
}

/// An integer that has the order of the number ([`f64::total_cmp`]), and is compared more quickly.
fn rank(number: f64) -> i64 {
    let bits = number.to_bits() as i64;
    bits ^ ((bits >> 63) as u64 >> 1) as i64
}

fn balance(cluster: &Cluster, settings: &Settings, places: &mut Places, index: usize) -> Decision {
    let process = &cluster.processes[index];
    let who = Load::of(process);
    let mut decision = Decision {
        pid: process.pid,
        process: index,
        action: Action::Stay,
        best: None,
        reason: Reason::NoPlace,
        numbers: Numbers {
            demand: who.demand,
            left_ms: who.left_ms,
            mem_bytes: who.bytes,
            load_here: places.get(process.node).load(),
            ..Numbers::default()
        },
    };
    if let Some(reason) = left_alone(cluster, settings, places, process) {
        decision.reason = reason;
        return decision;
    }
    let drained = is_drained(cluster, process);
    if !drained {
        // A process that the balancer sent away, and that loses by it, goes home before its least stay is over.
        if let Some((here, there, move_ms)) = away::homeward(cluster, settings, places, process, &who) {
            decision.numbers = with(decision.numbers, process, &here, &there, move_ms);
            decision.numbers.load_there = Some(places.get(there.node).load());
            (decision.action, decision.best, decision.reason) =
                (Action::Move(there.node), Some(there.node), Reason::ToItsFiles);
            return decision;
        }
        if let Some(reason) = not_now(settings, process, &who) {
            decision.reason = reason;
            return decision;
        }
        if let Some((home, here, there, move_ms)) = apart(cluster, settings, places, process, &who) {
            decision.numbers = with(decision.numbers, process, &here, &there, move_ms);
            (decision.numbers.cost_here_ms, decision.numbers.cost_there_ms) = (None, None);
            (decision.action, decision.best, decision.reason) =
                (Action::Move(home), Some(there.node), Reason::Parts(process.movers));
            return decision;
        }
    }
    let drained = cluster.nodes[process.node].draining;
    let is_misplaced = process.home.or(cluster.home) == Some(process.node)
        && !process.allowed.is_empty()
        && !process.allowed.contains(&process.node);
    let must_go = drained || is_misplaced;
    let in_vain = !must_go && process.resident_ms.is_some_and(|ms| ms < process.stay_ms);
    let patient = Reason::Resident { wanted_ms: process.stay_ms, took_ms: process.last_move_ms };
    if !must_go && places.has_the_best(process) {
        decision.reason = if in_vain { patient } else { Reason::Best };
        return decision;
    }
    let Some(there) = places.best(process, &who) else { return decision };
    let here = places.cost(process, &who, process.node, true, None);
    let move_ms = move_ms(settings, places, process, there.node);
    decision.best = Some(there.node);
    decision.numbers = with(decision.numbers, process, &here, &there, move_ms);
    decision.numbers.load_there = Some(places.get(there.node).load());
    let hysteresis = match places.has_room(there.node, &who) {
        true => settings.hysteresis.cbrt(),
        false => settings.hysteresis,
    };
    decision.reason = if drained {
        Reason::Drained
    } else if is_misplaced {
        Reason::Misplaced
    } else if away::is_slower(cluster, places, process, &here, &there) {
        Reason::SlowerAway
    } else if there.cost_ms >= here.cost_ms {
        Reason::Best
    } else if there.cost_ms > here.cost_ms * hysteresis {
        Reason::TooAlike
    } else if here.cost_ms - there.cost_ms <= move_ms * settings.gain_factor {
        Reason::TooDear
    } else if ends_on_the_way(places, process, here.rate, there.node) {
        Reason::TooFar
    } else if away::comes_back(settings, process, &here, &there, move_ms) {
        Reason::ComesBack
    } else if !lasts(settings, hysteresis, places, process, &who, there.node) {
        Reason::TooSoon
    } else if had_better_part(places, process, &here, &there) {
        Reason::MayPart
    } else if cluster.home == Some(there.node) && who.demand < settings.min_demand {
        Reason::ToItsFiles
    } else {
        Reason::Cheaper
    };
    let moves = must_go || matches!(decision.reason, Reason::ToItsFiles | Reason::Cheaper);
    if in_vain && !(moves && is_sure(places, &who, &here, &there)) {
        decision.reason = patient;
    } else if moves {
        decision.action = Action::Move(there.node);
    }
    decision
}

/// Adds to `numbers` what the two places would mean for the process.
fn with(numbers: Numbers, process: &Process, here: &Candidate, there: &Candidate, move_ms: f64) -> Numbers {
    let calls = process.home_calls_per_sec;
    Numbers {
        rate_here: Some(here.rate),
        cost_here_ms: Some(here.cost_ms),
        rate_there: Some(there.rate),
        cost_there_ms: Some(there.cost_ms),
        move_ms: Some(move_ms),
        waits_there: (there.waits > 1.0).then_some(there.waits),
        home_calls_per_sec: (calls > 0.0).then_some(calls),
        away_ms: process.away_ms.map(|ms| ms as f64),
        ..numbers
    }
}

/// Whether a place is so much better that even a process that has moved in vain need not wait.
fn is_sure(places: &mut Places, who: &Load, here: &Candidate, there: &Candidate) -> bool {
    let (gain, kept) = SURE;
    there.rate >= here.rate * gain
        && places.get(there.node).has_kept(kept)
        && places.has_room(there.node, who)
}

/// Whether a difference is too clear to be a fluctuation of the load, or has lasted for a while.
fn lasts(
    settings: &Settings,
    hysteresis: f64,
    places: &mut Places,
    process: &Process,
    who: &Load,
    to: usize,
) -> bool {
    let back = places.back(process, who);
    let (here, there) = (places.get(process.node).clone(), places.get(to).clone());
    let sways = settings.load_sways;
    let mut better = |here_runnable: f64, there_runnable: f64| {
        let here_ms = places.cost_if(process, who, here.node, true, None, here_runnable);
        let there_ms = places.cost_if(process, who, there.node, false, Some(back), there_runnable);
        there_ms <= here_ms * hysteresis
    };
    better(here.runnable * (1.0 - sways), there.runnable * (1.0 + sways)) || better(here.steady, there.steady)
}

/// Whether the process is a guest of a node that is being emptied.
fn is_drained(cluster: &Cluster, process: &Process) -> bool {
    cluster.nodes[process.node].draining && process.home.or(cluster.home) != Some(process.node)
}

/// The reason not to consider a process for a move at all, if there is one.
fn left_alone(
    cluster: &Cluster,
    settings: &Settings,
    places: &mut Places,
    process: &Process,
) -> Option<Reason> {
    if process.held.is_some() || process.settled.is_some() {
        return Some(Reason::Held);
    }
    let node = &cluster.nodes[process.node];
    let (reachable, leaving) = (places.get(process.node).reachable, places.get(process.node).leaving);
    if !reachable {
        return Some(Reason::NodeSilent);
    }
    if leaving >= settings.max_departures {
        return Some(Reason::Crowd(leaving));
    }
    if is_drained(cluster, process) {
        return None;
    }
    if node.stay {
        return Some(Reason::NodeStays);
    }
    if process.terminal_ms.is_some_and(|ms| ms < TYPING_MS) {
        return Some(Reason::Interactive);
    }
    let at_home = process.home.or(cluster.home) == Some(process.node);
    if process.io_bound && at_home {
        return Some(Reason::AtItsFiles);
    }
    (process.age_ms < settings.min_age_ms).then_some(Reason::Young(settings.min_age_ms))
}

/// The reason why a process should not move at this time, if there is one.
fn not_now(settings: &Settings, process: &Process, who: &Load) -> Option<Reason> {
    if let Some(wanted_ms) = residency_left(settings, process) {
        return Some(Reason::Resident { wanted_ms, took_ms: process.last_move_ms });
    }
    (who.demand < settings.min_demand).then_some(Reason::Idle)
}

#[cfg(test)]
mod tests;

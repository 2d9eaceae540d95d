//! Exchanges two processes of one home, so that equal jobs take turns.
//!
//! Five equal jobs on four CPUs: however they are spread, two share a CPU, and would end long after the others. A
//! single move improves nothing, but an exchange now and then does: all jobs get the same, and end together. On
//! unequal nodes it gives the fastest CPUs to the jobs that need them most (the level algorithm of Horvath, Lam,
//! Sethi, J. ACM 1977, with hysteresis). The differences that matter grow with the CPU time that two processes have
//! had, so exchanges become rare.

use crate::balance::away;
use crate::balance::cost::{Load, Places};
use crate::balance::decision::{Action, Decision, Reason};
use crate::balance::move_cost::move_ms;
use crate::{Cluster, Process, Settings};

/// Limit of exchanges in one call.
const MAX_EXCHANGES: usize = 2;
/// Number of processes that are considered, those that are worst off.
const MAX_WORST: usize = 8;

/// A place is better if a process gets at least so many times as much there.
const CLEARLY: f64 = 1.2;

/// Factor on the gain that is wanted where lengths are known: such a gain is less likely to turn out to be none.
const KNOWN: f64 = 0.5;

/// Two processes have begun together if their ages differ by at most one part in so many.
const TOGETHER: u64 = 5;

struct Place {
    decision: usize,
    process: usize,
    rate: f64,
    /// The process has a CPU of its own.
    alone: bool,
    speed: f64,
    /// The length of the process is known.
    known: bool,
    cpu_ms: u64,
    /// Time until the process' end, ms.
    late_ms: f64,
}

/// Exchanges some of the processes that were to stay.
pub(crate) fn take_turns(
    cluster: &Cluster,
    settings: &Settings,
    places: &mut Places,
    decisions: &mut [Decision],
) {
    let mut staying: Vec<Place> = Vec::new();
    for (index, decision) in decisions.iter().enumerate() {
        let settled = matches!(decision.reason, Reason::Best | Reason::TooAlike | Reason::TooDear);
        let process = &cluster.processes[decision.process];
        // A process that is drawn to its files stays near them.
        if !settled || away::bound(process) {
            continue;
        }
        let (rate, alone) = places.steady_rate(process.node);
        let speed = places.get(process.node).speed;
        let (known, cpu_ms) = (process.expected_cpu_ms.is_some(), process.cpu_ms);
        let late_ms = process.left_ms() / rate;
        let place =
            Place { decision: index, process: decision.process, rate, alone, speed, known, cpu_ms, late_ms };
        staying.push(place);
    }
    // Processes of known length come first, the latest end first. The others follow, the least CPU time first.
    let worst_first = |a: &Place, b: &Place| {
        b.known
            .cmp(&a.known)
            .then(match a.known {
                true => b.late_ms.total_cmp(&a.late_ms),
                false => a.cpu_ms.cmp(&b.cpu_ms),
            })
            .then(a.decision.cmp(&b.decision))
    };
    if staying.len() > MAX_WORST {
        staying.select_nth_unstable_by(MAX_WORST, worst_first);
    }
    let worst = staying.len().min(MAX_WORST);
    staying[..worst].sort_by(worst_first);
    let mut exchanges = 0;
    for at in 0..worst {
        let slow = &staying[at];
        let gain = |fast: &Place| {
            gain(&cluster.processes[slow.process], slow.rate, &cluster.processes[fast.process], fast.rate)
        };
        let free = |place: &&Place| decisions[place.decision].action == Action::Stay;
        // Processes that share CPUs of one speed need no exchange: it evens out when the first of them end.
        let to_give = |place: &&Place| (place.alone || place.speed > slow.speed * CLEARLY) && free(place);
        let gains = staying.iter().filter(to_give).map(|fast| (fast, gain(fast)));
        let Some((fast, (gain_ms, before_ms))) = gains.max_by(|(_, a), (_, b)| a.0.total_cmp(&b.0)) else {
            return;
        };
        let (a, b) = (&cluster.processes[slow.process], &cluster.processes[fast.process]);
        let wanted = settings.turn_gain * if slow.known && fast.known { KNOWN } else { 1.0 };
        if exchanges == MAX_EXCHANGES || !free(&slow) || gain_ms <= before_ms * wanted {
            continue;
        }
        let costs_ms = move_ms(settings, places, a, b.node) + move_ms(settings, places, b, a.node);
        if gain_ms <= costs_ms * settings.gain_factor || !places.exchangeable(a, b) {
            continue;
        }
        exchanges += 1;
        for (decision, process, to, rate_here, rate, other) in [
            (slow.decision, a, b.node, slow.rate, fast.rate, b.pid),
            (fast.decision, b, a.node, fast.rate, slow.rate, a.pid),
        ] {
            let decision = &mut decisions[decision];
            (decision.action, decision.best, decision.reason) =
                (Action::Move(to), Some(to), Reason::Turn(other));
            (decision.numbers.rate_there, decision.numbers.cost_there_ms) = (Some(rate), None);
            decision.numbers.rate_here = Some(rate_here);
            decision.numbers.move_ms = Some(costs_ms);
            places.depart(process, to);
        }
    }
}

/// Whether two processes belong together, as far as their ages tell. Only then can they be expected to need the same,
/// and no process to come or go before they end. Where jobs come all the time, some process ends soon, and the crowd
/// with it.
pub(crate) fn began_together(one_ms: u64, other_ms: u64) -> bool {
    one_ms.abs_diff(other_ms) <= one_ms.max(other_ms) / TOGETHER
}

/// Time by which the later of two processes would end sooner if they changed places, and the time of that end if they
/// do not, ms.
fn gain(slow: &Process, slow_rate: f64, fast: &Process, fast_rate: f64) -> (f64, f64) {
    if fast.node == slow.node || fast_rate <= slow_rate * CLEARLY {
        return (0.0, 1.0);
    }
    let (slow_left, fast_left) = match (slow.expected_cpu_ms, fast.expected_cpu_ms) {
        (None, None) if !began_together(slow.age_ms, fast.age_ms) => return (0.0, 1.0),
        // Unknown lengths count as equal, and the process that has had more as half through.
        (None, None) => {
            (fast.cpu_ms.saturating_mul(2).saturating_sub(slow.cpu_ms) as f64, fast.cpu_ms as f64)
        }
        _ => (slow.left_ms(), fast.left_ms()),
    };
    let before = (slow_left / slow_rate).max(fast_left / fast_rate);
    (before - (slow_left / fast_rate).max(fast_left / slow_rate), before)
}

impl Places<'_> {
    /// Whether each of two processes fits on the other's node.
    fn exchangeable(&mut self, a: &Process, b: &Process) -> bool {
        let (needs_a, needs_b) = (a.mem_bytes as f64, b.mem_bytes as f64);
        self.fits(a, &Load { bytes: needs_a - needs_b, ..Load::default() }, b.node)
            && self.fits(b, &Load { bytes: needs_b - needs_a, ..Load::default() }, a.node)
    }
}

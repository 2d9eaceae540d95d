//! Passes the shortage on: a move that does not remove it, but changes who has to share.
//!
//! Five equal jobs on four CPUs: two of them share one. If one of the two moves to another CPU, the other has its own
//! from then on, and a third job shares. So a single move changes which job is worst off, and on nodes with several
//! CPUs it does so for many jobs. An exchange ([`crate::balance::turns`]) takes two moves for two jobs.

use crate::balance::away;
use crate::balance::cost::{Load, Places};
use crate::balance::decision::{Action, Decision, Reason};
use crate::balance::move_cost::move_ms;
use crate::balance::turns::began_together;
use crate::{Cluster, Process, Settings};

/// Limit of such moves in one call.
const MAX_PASSED: usize = 2;
/// Number of nodes that are considered, those that are worst off.
const MAX_WORST: usize = 8;
/// A process moves only if it gets at least this part of its present rate at the target.
const AS_GOOD: f64 = 0.95;
/// A node is ours to share out if hardly any other threads run there: at most so many, plus this part of our own
/// threads, by which the node's average may be wrong.
pub(crate) const OTHERS: (f64, f64) = (0.3, 0.1);

/// Replaces the steady average of nodes where hardly anybody else runs by the demand of our own processes, which tells
/// better who shares the CPUs in the long run.
pub(crate) fn count_own(cluster: &Cluster, places: &mut Places, decisions: &[Decision]) {
    let node = |decision: &Decision| match decision.action {
        Action::Move(to) => to,
        Action::Stay => cluster.processes[decision.process].node,
    };
    let mut all: Vec<(usize, f64)> =
        decisions.iter().map(|decision| (node(decision), decision.numbers.demand)).collect();
    all.sort_unstable_by_key(|one| one.0);
    for group in all.chunk_by(|a, b| a.0 == b.0) {
        let size: f64 = group.iter().map(|one| one.1).sum();
        let place = places.get(group[0].0);
        if are_ours(place.steady, size) {
            place.steady = size;
        }
    }
}

/// Whether nearly all of `steady` runnable threads are ours, if ours are `size`.
fn are_ours(steady: f64, size: f64) -> bool {
    (steady - size).abs() <= OTHERS.0 + OTHERS.1 * size
}

/// The processes of this home on one node.
struct Crew {
    node: usize,
    /// Threads of the members that want to run.
    size: f64,
    cpus: f64,
    /// Speed of a CPU as the node reports it, which is the same for all nodes of its kind.
    speed: f64,
    /// Part of that speed that guests really got.
    kept: f64,
    members: Vec<Member>,
    /// Distance to the end of the member that is the furthest from it.
    last: Last,
}

#[derive(Clone, Copy)]
struct Member {
    process: usize,
    /// Index of the process' decision, if the process may move.
    decision: Option<usize>,
    last: Last,
}

/// How far a process, or the last of several processes, is from its end, ms of CPU time.
#[derive(Clone, Copy)]
struct Last {
    had_ms: f64,
    /// Time since the start of the process that has had `had_ms`.
    age_ms: u64,
    left_ms: f64,
    /// The length of at least one of the processes is known.
    known: bool,
}

impl Last {
    fn of(process: &Process) -> Last {
        let known = process.expected_cpu_ms.is_some();
        Last { had_ms: process.cpu_ms as f64, age_ms: process.age_ms, left_ms: process.left_ms(), known }
    }

    /// Whether this one is nearer to its end than the other.
    fn before(self, other: Last) -> bool {
        match self.known || other.known {
            true => self.left_ms < other.left_ms,
            false => self.had_ms > other.had_ms,
        }
    }

    fn of_all(all: impl Iterator<Item = Last>) -> Last {
        let none = Last { had_ms: f64::INFINITY, age_ms: 0, left_ms: 0.0, known: false };
        all.fold(none, |last, other| Last {
            had_ms: last.had_ms.min(other.had_ms),
            age_ms: if other.had_ms < last.had_ms { other.age_ms } else { last.age_ms },
            left_ms: last.left_ms.max(other.left_ms),
            known: last.known || other.known,
        })
    }
}

impl Crew {
    /// Part of a standard CPU that each member gets if so many more threads come, by the node's own figures.
    fn rate(&self, more: f64) -> f64 {
        self.speed / ((self.size + more) / self.cpus).max(1.0)
    }

    /// Distance to the end of the last member, without the one that leaves.
    fn last_without(&self, leaving: usize) -> Last {
        let rest = self.members.iter().enumerate().filter(|(index, _)| *index != leaving);
        Last::of_all(rest.map(|(_, member)| member.last))
    }
}

/// Moves a process from a node where all get less to one where all get more, if it is the turn of the processes there
/// to get less.
pub(crate) fn pass_on(
    cluster: &Cluster,
    settings: &Settings,
    places: &mut Places,
    decisions: &mut [Decision],
) {
    let mut crews = crews(cluster, places, decisions);
    for _ in 0..MAX_PASSED {
        let Some((from, to, member)) = best(cluster, settings, places, &crews) else { return };
        let (here, there) = (&crews[from], &crews[to]);
        let Member { process, decision: Some(decision), .. } = here.members[member] else { return };
        let (who, decision) = (&cluster.processes[process], &mut decisions[decision]);
        (decision.action, decision.best, decision.reason) =
            (Action::Move(there.node), Some(there.node), Reason::PassedOn);
        decision.numbers.move_ms = Some(move_ms(settings, places, who, there.node));
        decision.numbers.rate_here = Some(here.rate(0.0) * here.kept);
        decision.numbers.rate_there = Some(there.rate(1.0) * there.kept);
        decision.numbers.cost_there_ms = None;
        places.depart(who, there.node);
        // Both nodes have had their change for this call.
        crews.swap_remove(from.max(to));
        crews.swap_remove(from.min(to));
    }
}

/// The processes on each node that is ours to share out, unless any of them moves already.
fn crews(cluster: &Cluster, places: &mut Places, decisions: &[Decision]) -> Vec<Crew> {
    let node = |decision: &Decision| cluster.processes[decision.process].node;
    let mut order: Vec<(usize, usize)> = decisions.iter().map(node).zip(0..).collect();
    order.sort_unstable();
    let mut crews = Vec::new();
    for group in order.chunk_by(|a, b| a.0 == b.0) {
        let who = |index: &usize| &cluster.processes[decisions[*index].process];
        let stays = |index: &usize| decisions[*index].action == Action::Stay && !away::bound(who(index));
        let size: f64 = group.iter().map(|(_, index)| decisions[*index].numbers.demand).sum();
        let place = places.get(group[0].0);
        if !are_ours(place.steady, size)
            || !place.reachable
            || place.arriving + place.leaving > 0
            || !group.iter().all(|(_, index)| stays(index))
        {
            continue;
        }
        let member = |index: &usize| Member {
            process: decisions[*index].process,
            decision: settled(&decisions[*index]).then_some(*index),
            last: Last::of(who(index)),
        };
        let members: Vec<Member> = group.iter().map(|(_, index)| member(index)).collect();
        crews.push(Crew {
            node: place.node,
            size,
            cpus: place.cpus,
            speed: place.speed / place.kept,
            kept: place.kept,
            last: Last::of_all(members.iter().map(|member| member.last)),
            members,
        });
    }
    crews
}

/// Whether a process stays only because it is well off where it is, or not badly enough.
pub(crate) fn settled(decision: &Decision) -> bool {
    use Reason::{AllLater, Best, TooAlike, TooDear, TooSoon};
    matches!(decision.reason, Best | TooAlike | TooDear | TooSoon | AllLater)
}

/// The move that gains the most: indices of the crew that loses a member, of the crew that gets it, and of the member
/// in the first crew.
fn best(
    cluster: &Cluster,
    settings: &Settings,
    places: &mut Places,
    crews: &[Crew],
) -> Option<(usize, usize, usize)> {
    let mut worst: Vec<usize> =
        (0..crews.len()).filter(|at| crews[*at].size > crews[*at].cpus * 1.05).collect();
    worst.sort_by(|a, b| crews[*a].last.had_ms.total_cmp(&crews[*b].last.had_ms));
    let (mut most_ms, mut found) = (0.0, None);
    for from in worst.into_iter().take(MAX_WORST) {
        let here = &crews[from];
        for (to, there) in crews.iter().enumerate() {
            let as_good = there.rate(1.0) * there.kept >= here.rate(0.0) * here.kept * AS_GOOD;
            if from == to || !as_good || !there.last.before(here.last) {
                continue;
            }
            for (at, member) in
                here.members.iter().enumerate().filter(|(_, member)| member.decision.is_some())
            {
                let gain_ms = gain_ms(settings, here, there, here.last_without(at));
                let who = &cluster.processes[member.process];
                let won_ms = gain_ms - move_ms(settings, places, who, there.node) * settings.gain_factor;
                if won_ms > most_ms && places.fits(who, &Load::of(who), there.node) {
                    (most_ms, found) = (won_ms, Some((from, to, at)));
                }
            }
        }
    }
    found
}

/// Time by which the later of two ends comes sooner, ms: that of the last process that stays here, and that of the last
/// one there. 0: too little to matter.
fn gain_ms(settings: &Settings, here: &Crew, there: &Crew, stays: Last) -> f64 {
    let (here_left, there_left) = match stays.known || there.last.known {
        true => (stays.left_ms, there.last.left_ms),
        false if !began_together(stays.age_ms, there.last.age_ms) => return 0.0,
        // Unknown lengths count as equal, and the process that has had more as half through.
        false => (2.0 * there.last.had_ms - stays.had_ms, there.last.had_ms),
    };
    let before_ms = (here_left / here.rate(0.0)).max(there_left / there.rate(0.0));
    let after_ms = (here_left / here.rate(-1.0)).max(there_left / there.rate(1.0));
    let gain_ms = before_ms - after_ms;
    if gain_ms > before_ms * settings.turn_gain { gain_ms } else { 0.0 }
}

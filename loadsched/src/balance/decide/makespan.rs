//! Minimizes the common end of all processes, where their lengths are known.
//!
//! The remaining lengths give the earliest end that any schedule could still reach: the longest on the fastest CPUs,
//! for each number of them, and all on all (McNaughton 1959; Horvath, Lam, Sethi, J. ACM 1977). A process that gets
//! too little for too long delays that end, and so does an idle CPU. Each step is judged by that end a while later,
//! with the step and without it. The longest processes come to the fastest CPUs, the others make way for them, and no
//! process moves as long as nothing is lost.

use super::pass::{OTHERS, settled};
use crate::balance::away;
use crate::balance::cost::{Load, Places};
use crate::balance::decision::{Action, Decision, Reason};
use crate::balance::move_cost::move_ms;
use crate::{Cluster, Process, Settings};

/// Limit of processes: with more of them, the search would take too long.
const MOST: usize = 128;
/// Limit of empty nodes that are considered.
const MOST_EMPTY: usize = 32;
/// Limit of steps in one call. A step is a move or an exchange.
const MAX_STEPS: usize = 2;
/// Number of members that are considered, those that are worst off.
const MAX_WORST: usize = 6;
/// The look ahead covers this part of the time that is left, but at least and at most so many ms.
const AHEAD: (f64, f64, f64) = (0.3, 5_000.0, 20_000.0);
/// A step that gains less is not worth it, ms.
const LEAST_GAIN_MS: f64 = 500.0;

/// Processes of one home, all with one thread and of known length, and the nodes for them.
pub(crate) struct Together {
    members: Vec<Member>,
    sites: Vec<Site>,
    power: Power,
    /// Length of the look ahead, ms.
    ahead_ms: f64,
    /// Buffers: the CPU time that each member will have left, and the rate that members get at each site.
    left_ms: Vec<f64>,
    rates: Vec<f64>,
}

struct Member {
    process: usize,
    left_ms: f64,
    site: usize,
}

struct Site {
    node: usize,
    cpus: f64,
    speed: f64,
    /// Runnable threads that are not members.
    others: f64,
    members: f64,
}

impl Site {
    /// Part of a standard CPU that each member gets if so many more members come.
    fn rate(&self, more: f64) -> f64 {
        self.speed * (self.cpus / (self.members + self.others + more).max(1.0)).min(1.0)
    }
}

/// One member goes to another site.
#[derive(Clone, Copy)]
struct Step {
    member: usize,
    to: usize,
    /// Cost of the move.
    move_ms: f64,
}

impl Together {
    /// Absent if the length of any process is unknown, or if the processes are not all of this kind.
    pub fn new(cluster: &Cluster, settings: &Settings, places: &mut Places) -> Option<Together> {
        let there = |process: &&Process| process.node < cluster.nodes.len();
        let runs = |process: &Process| Load::of(process).demand >= settings.min_demand;
        let fits = |process: &Process| {
            process.expected_cpu_ms.is_some() && Load::of(process).demand < 1.5 && !away::bound(process)
        };
        let running =
            cluster.processes.iter().enumerate().filter(|(_, process)| there(process) && runs(process));
        if running.clone().take(MOST + 1).any(|(_, process)| !fits(process)) {
            return None;
        }
        let mut all = Together {
            members: Vec::new(),
            sites: Vec::new(),
            power: Power::new(Vec::new()),
            ahead_ms: 0.0,
            left_ms: Vec::new(),
            rates: Vec::new(),
        };
        for (index, process) in running {
            let site = all.site(process.node, places);
            all.members.push(Member { process: index, left_ms: process.left_ms(), site });
            all.sites[site].members += 1.0;
            if all.members.len() > MOST {
                return None;
            }
        }
        if all.members.len() < 2 {
            return None;
        }
        all.members.sort_by(|a, b| b.left_ms.total_cmp(&a.left_ms));
        for node in places.emptiest(MOST_EMPTY) {
            all.site(node, places);
        }
        let mut speeds = Vec::new();
        for site in &mut all.sites {
            let others = site.others - site.members;
            site.others = if others > OTHERS.0 + OTHERS.1 * site.members { others } else { 0.0 };
            // The CPUs that members get beside the other threads, if there are as many members as CPUs.
            let cpus = site.cpus * site.cpus / (site.cpus + site.others);
            // More CPUs than members are of no use.
            speeds.extend(std::iter::repeat_n(site.speed, (cpus as usize).min(all.members.len())));
            if cpus.fract() > 0.0 {
                speeds.push(cpus.fract() * site.speed);
            }
        }
        all.power = Power::new(speeds);
        let end_ms = all.end_ms(&[]);
        all.ahead_ms = (end_ms * AHEAD.0).clamp(AHEAD.1, AHEAD.2).min(end_ms / 2.0);
        Some(all)
    }

    fn site(&mut self, node: usize, places: &mut Places) -> usize {
        self.sites.iter().position(|site| site.node == node).unwrap_or_else(|| {
            let place = places.get(node);
            let (cpus, speed, others) = (place.cpus, place.speed, place.steady.min(place.runnable));
            self.sites.push(Site { node, cpus, speed, others, members: 0.0 });
            self.sites.len() - 1
        })
    }

    /// The earliest end that could still be reached after these steps and a run of [`Self::ahead_ms`], ms from then. It
    /// grows with each lower bound, and mostly with the greatest one, so that a step is of use even if another bound is
    /// as great.
    fn end_ms(&mut self, steps: &[Step]) -> f64 {
        self.rates.clear();
        self.rates.extend(self.sites.iter().map(|site| site.rate(0.0)));
        if let [step] = steps {
            // An exchange leaves as many members on each site as before, a move does not.
            let from = self.members[step.member].site;
            (self.rates[from], self.rates[step.to]) =
                (self.sites[from].rate(-1.0), self.sites[step.to].rate(1.0));
        }
        let left_ms = |member: &Member| (member.left_ms - self.ahead_ms * self.rates[member.site]).max(0.0);
        self.left_ms.clear();
        self.left_ms.extend(self.members.iter().map(left_ms));
        for step in steps {
            let runs_ms = (self.ahead_ms - step.move_ms).max(0.0);
            self.left_ms[step.member] =
                (self.members[step.member].left_ms - runs_ms * self.rates[step.to]).max(0.0);
        }
        // The times are nearly in order, so an insertion sort is quick.
        for at in 1..self.left_ms.len() {
            let left_ms = self.left_ms[at];
            let mut to = at;
            while to > 0 && self.left_ms[to - 1] < left_ms {
                self.left_ms[to] = self.left_ms[to - 1];
                to -= 1;
            }
            self.left_ms[to] = left_ms;
        }
        self.power.earliest_end(&self.left_ms)
    }

    /// Whether a process may go there. It may not if only the process itself would gain, and all would end later. A
    /// process that may go is counted there from then on.
    pub fn allows(&mut self, decision: &Decision, to: usize, places: &mut Places) -> bool {
        let Some(member) = self.members.iter().position(|member| member.process == decision.process) else {
            return true;
        };
        let move_ms = decision.numbers.move_ms.unwrap_or_default();
        let step = Step { member, to: self.site(to, places), move_ms };
        let allowed = decision.reason != Reason::Cheaper || self.end_ms(&[step]) <= self.end_ms(&[]);
        if allowed {
            self.take(step);
        }
        allowed
    }

    fn take(&mut self, step: Step) {
        let member = &mut self.members[step.member];
        self.sites[member.site].members -= 1.0;
        self.sites[step.to].members += 1.0;
        member.site = step.to;
    }

    /// Moves or exchanges some of the processes that were to stay, so that all end sooner.
    pub fn hasten(
        mut self,
        cluster: &Cluster,
        settings: &Settings,
        places: &mut Places,
        decisions: &mut [Decision],
    ) {
        // Indices of the decisions that may still change, by member.
        let mut free: Vec<Option<usize>> = vec![None; self.members.len()];
        for (index, decision) in decisions.iter().enumerate().filter(|(_, decision)| settled(decision)) {
            if let Some(member) = self.members.iter().position(|member| member.process == decision.process) {
                free[member] = Some(index);
            }
        }
        for _ in 0..MAX_STEPS {
            let Some(steps) = self.best(cluster, settings, places, &free) else { return };
            let pids: Vec<i32> =
                steps.iter().map(|step| cluster.processes[self.members[step.member].process].pid).collect();
            for (at, step) in steps.iter().enumerate() {
                let Some(index) = free[step.member].take() else { return };
                let process = &cluster.processes[self.members[step.member].process];
                let to = self.sites[step.to].node;
                let decision = &mut decisions[index];
                (decision.action, decision.best) = (Action::Move(to), Some(to));
                decision.reason = pids.get(1 - at).map_or(Reason::AllSooner, |pid| Reason::Turn(*pid));
                decision.numbers.rate_here = Some(places.steady_rate(process.node).0);
                decision.numbers.cost_there_ms = None;
                decision.numbers.move_ms = Some(step.move_ms);
                places.depart(process, to);
                decision.numbers.rate_there = Some(places.steady_rate(to).0);
                self.take(*step);
            }
        }
    }

    /// The move or exchange that gains the most.
    fn best(
        &mut self,
        cluster: &Cluster,
        settings: &Settings,
        places: &mut Places,
        free: &[Option<usize>],
    ) -> Option<Vec<Step>> {
        let stays_ms = self.end_ms(&[]);
        let late_ms = |member: &usize| {
            let member = &self.members[*member];
            member.left_ms / self.sites[member.site].rate(0.0)
        };
        let mut latest: Vec<usize> = (0..self.members.len()).filter(|at| free[*at].is_some()).collect();
        latest.sort_by(|a, b| late_ms(b).total_cmp(&late_ms(a)));
        let (mut most_ms, mut found) = (LEAST_GAIN_MS, None);
        for &one in latest.iter().take(MAX_WORST) {
            let here = self.members[one].site;
            let shorter = |other: &&usize| self.members[**other].left_ms < self.members[one].left_ms;
            let exchanges =
                latest.iter().filter(shorter).map(|other| (self.members[*other].site, Some(*other)));
            let moves = (0..self.sites.len()).map(|site| (site, None));
            let all: Vec<(usize, Option<usize>)> =
                moves.chain(exchanges).filter(|(to, _)| *to != here).collect();
            for (to, other) in all {
                let step = |member: usize, to: usize, all: &Together, places: &mut Places| {
                    let process = &cluster.processes[all.members[member].process];
                    Step { member, to, move_ms: move_ms(settings, places, process, all.sites[to].node) }
                };
                let mut steps = vec![step(one, to, self, places)];
                steps.extend(other.map(|other| step(other, here, self, places)));
                let costs_ms: f64 = steps.iter().map(|step| step.move_ms).sum();
                let gain_ms = stays_ms - self.end_ms(&steps) - costs_ms;
                if gain_ms > most_ms && self.fit(cluster, places, &steps) {
                    (most_ms, found) = (gain_ms, Some(steps));
                }
            }
        }
        found
    }

    /// Whether each process fits on the node to which its step leads.
    fn fit(&self, cluster: &Cluster, places: &mut Places, steps: &[Step]) -> bool {
        let process = |step: &Step| &cluster.processes[self.members[step.member].process];
        steps.iter().enumerate().all(|(at, step)| {
            let leaves = steps.get(1 - at).map_or(0.0, |other| process(other).mem_bytes as f64);
            let needs = Load { bytes: process(step).mem_bytes as f64 - leaves, ..Load::default() };
            places.fits(process(step), &needs, self.sites[step.to].node)
        })
    }
}

/// The speed that CPUs reach together.
struct Power {
    /// For each number of the fastest CPUs: 1 ÷ the sum of their speeds.
    of_fastest: Vec<f64>,
}

impl Power {
    fn new(mut speeds: Vec<f64>) -> Power {
        speeds.sort_unstable_by(|a, b| b.total_cmp(a));
        let sums = speeds.iter().scan(0.0, |sum, speed| {
            *sum += speed;
            Some(1.0 / *sum)
        });
        Power { of_fastest: sums.collect() }
    }

    /// The earliest possible end of processes that have so much CPU time left, the longest first; see
    /// [`Together::end_ms`].
    fn earliest_end(&self, left_ms: &[f64]) -> f64 {
        /// The greater this exponent, the less the bounds below the greatest one count.
        const SHARP: i32 = 30;
        let all = self.of_fastest.last().map_or(0.0, |of_all| left_ms.iter().sum::<f64>() * of_all);
        if all <= 0.0 {
            return 0.0;
        }
        let (mut work, mut sum) = (0.0, 1.0);
        for (left_ms, of_fastest) in left_ms.iter().zip(&self.of_fastest) {
            work += left_ms / all;
            sum += (work * of_fastest).powi(SHARP);
        }
        let bounds = left_ms.len().min(self.of_fastest.len()) + 1;
        all * (sum / bounds as f64).powf(1.0 / f64::from(SHARP))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_end_is_near_the_optimum() {
        for (left, speeds, optimum) in [
            (&[3.0, 3.0, 3.0][..], &[1.0, 1.0][..], 4.5),
            (&[9.0, 1.0, 1.0], &[1.0, 1.0], 9.0),
            (&[8.0, 1.0], &[2.0, 1.0], 4.0),
            (&[4.0, 4.0, 4.0], &[2.0, 1.0], 4.0),
            (&[4.0], &[0.5], 8.0),
        ] {
            let end = Power::new(speeds.to_vec()).earliest_end(left);
            assert!((0.9..=1.0).contains(&(end / optimum)), "{left:?} on {speeds:?}: {end}, not {optimum}");
        }
        assert_eq!(Power::new(vec![1.0]).earliest_end(&[0.0, 0.0]), 0.0, "all have ended");
    }
}

//! One pass over the waiting tasks.

use super::amount::cpus;
use super::ledger::Ledger;
use super::limits::{self, Limits};
use super::make_room::make_room;
use super::order::Order;
use super::place::{Demand, equal_runs};
use super::reservation::Reservation;
use super::{Amount, Plan, Share, View, Wait, Waiting};
use std::ops::Range;

/// One plan makes room for so many tasks at most. The next plan goes on.
const MOST_CLEARINGS: usize = 4;

/// Decides what happens now.
pub fn decide(view: &View<'_>) -> Plan {
    if view.waiting.is_empty() {
        return Plan::default();
    }
    let (mut order, mut pass) = (Order::new(view), Pass::new(view));
    let mut left: Vec<u64> = view.waiting.iter().map(|waiting| waiting.count).collect();
    while let Some(index) = order.first() {
        if left[index] == 0 {
            order.skip();
            continue;
        }
        let outcome = pass.serve(index);
        match &outcome {
            Ok(Served::Now(shares)) => order.start(shares),
            Ok(Served::Soon(shares)) => order.promise(shares),
            // Once there is a reservation, it is this task's or that of one before it.
            Err(Wait::Room(_) | Wait::Order) if pass.reservation.is_some() => order.stall(),
            Err(_) => order.skip(),
        }
        match outcome {
            Ok(_) => left[index] -= 1,
            Err(wait) => _ = pass.plan.waits[index].get_or_insert(wait),
        }
    }
    Plan { stalls: order.into_stalls(), ..pass.plan }
}

/// The shares that a task gets.
enum Served {
    Now(Vec<Share>),
    /// As soon as the tasks that leave are gone.
    Soon(Vec<Share>),
}

/// A plan in the making.
struct Pass<'a> {
    view: &'a View<'a>,
    ledger: Ledger<'a>,
    limits: Limits,
    runs: Vec<Range<usize>>,
    /// Present once a task could not be served: all further ones are backfill.
    reservation: Option<Reservation>,
    /// No more CPUs than these are free. It spares the search for most tasks on a full cluster.
    free_cpus: u64,
    clearings: usize,
    plan: Plan,
}

impl<'a> Pass<'a> {
    fn new(view: &'a View<'a>) -> Pass<'a> {
        let ledger = Ledger::new(view);
        let free_cpus = cpus(ledger.free());
        let plan = Plan { waits: vec![None; view.waiting.len()], ..Plan::default() };
        Pass {
            view,
            ledger,
            limits: Limits::new(view.limits),
            runs: equal_runs(view.nodes),
            reservation: None,
            free_cpus,
            clearings: 0,
            plan,
        }
    }

    /// Gives one task of a [`Waiting`] its shares, now or as soon as they are free.
    fn serve(&mut self, index: usize) -> Result<Served, Wait> {
        let waiting = &self.view.waiting[index];
        let demand = Demand::new(&waiting.shape, self.view.nodes, waiting.allowed);
        if let Some(shares) = self.start(waiting, &demand) {
            self.plan.starts.push((index, shares.clone()));
            return Ok(Served::Now(shares));
        }
        let demand = demand.narrowest();
        self.check(waiting, &demand)?;
        if self.reservation.is_some() {
            return Err(Wait::Order);
        }
        // Nobody knows when jobs outside of the queue end, so no room is kept for a task that waits for them.
        if !demand.fits(self.view.nodes.iter().map(|node| node.total - node.outside)) {
            return Err(Wait::Room(None));
        }
        let at_ms = if demand.fits(self.ledger.soon().iter().copied()) {
            self.view.now_ms
        } else {
            self.clear_or_reserve(waiting, &demand)?
        };
        let shares = fit(&demand, self.ledger.soon(), self.ledger.free(), |sum| {
            self.limits.allow(waiting.limits, sum)
        });
        let shares = shares.ok_or(Wait::Limit)?;
        self.ledger.promise(&shares, waiting.time_ms.map(|time_ms| at_ms.saturating_add(time_ms)));
        self.limits.charge(waiting.limits, limits::sum(&shares));
        self.plan.waits[index].get_or_insert(Wait::Room(Some(at_ms)));
        Ok(Served::Soon(shares))
    }

    /// Takes free room for a task, if there is some that the reservation does not need.
    fn start(&mut self, waiting: &Waiting<'_>, demand: &Demand<'_>) -> Option<Vec<Share>> {
        let ends_at_ms = waiting.time_ms.map(|time_ms| self.view.now_ms.saturating_add(time_ms));
        let outlasted = self.reservation.as_ref().filter(|reservation| reservation.is_outlasted(ends_at_ms));
        let is_allowed = |sum| {
            self.limits.allow(waiting.limits, sum)
                && outlasted.is_none_or(|reservation| reservation.limits.allow(waiting.limits, sum))
        };
        if demand.least().0 > self.free_cpus || !is_allowed(demand.least()) {
            return None;
        }
        if outlasted.is_some_and(|reservation| demand.least().0 > reservation.spare_cpus) {
            return None;
        }
        let room = outlasted.map_or(self.ledger.free(), |reservation| &reservation.spare);
        let shares = fit(demand, room, self.ledger.free(), is_allowed)?;
        let sum = limits::sum(&shares);
        self.free_cpus -= sum.0;
        self.ledger.take(&shares, ends_at_ms);
        self.limits.charge(waiting.limits, sum);
        if let Some(reservation) = &mut self.reservation {
            reservation.backfill(&shares, ends_at_ms, waiting.limits, self.ledger.free());
        }
        Some(shares)
    }

    /// Fails if more room would not let a task start.
    fn check(&self, waiting: &Waiting<'_>, demand: &Demand<'_>) -> Result<(), Wait> {
        if !demand.fits_empty(&self.runs) {
            return Err(Wait::Nodes);
        }
        let is_allowed = |sum| self.limits.allow(waiting.limits, sum);
        if !is_allowed(demand.least()) {
            return Err(Wait::Limit);
        }
        // A task's amount may depend on its nodes. That is worth a placement only before room is kept for it.
        if self.reservation.is_none() && !waiting.limits.is_empty() {
            let totals: Vec<Amount> = self.view.nodes.iter().map(|node| node.total).collect();
            fit(demand, &totals, &totals, is_allowed).ok_or(Wait::Limit)?;
        }
        Ok(())
    }

    /// Orders moves and parks for a task, and returns when they are over. If they do not help, or waiting is faster,
    /// the task gets the reservation.
    fn clear_or_reserve(&mut self, waiting: &Waiting<'_>, demand: &Demand<'_>) -> Result<u64, Wait> {
        let reservation = Reservation::new(self.view, &self.ledger, demand, &self.limits, waiting.limits);
        if self.clearings < MOST_CLEARINGS
            && let Some(clearing) = make_room(self.view, &self.ledger, demand, waiting.is_urgent)
            && let at_ms = self.view.now_ms.saturating_add(clearing.takes_ms)
            && reservation.at_ms.is_none_or(|reserved_ms| at_ms < reserved_ms)
        {
            let mut ledger = self.ledger.clone();
            clearing.steps.iter().for_each(|&(task, to)| ledger.displace(task, to));
            // Nobody gives way to a task that its limits would not let take that room.
            if fit(demand, ledger.soon(), ledger.free(), |sum| self.limits.allow(waiting.limits, sum))
                .is_some()
            {
                self.ledger = ledger;
                self.clearings += 1;
                for (task, to) in clearing.steps {
                    match to {
                        Some(node) => self.plan.moves.push((task, node)),
                        None => self.plan.parks.push(task),
                    }
                }
                return Ok(at_ms);
            }
        }
        Err(Wait::Room(self.reservation.insert(reservation).at_ms))
    }
}

/// Places a task so that its CPUs and memory in the sum are allowed: if need be on its least nodes.
fn fit(
    demand: &Demand<'_>,
    room: &[Amount],
    free: &[Amount],
    is_allowed: impl Fn((u64, u64)) -> bool,
) -> Option<Vec<Share>> {
    let is_allowed = |shares: &Vec<Share>| is_allowed(limits::sum(shares));
    Some(demand.place(room, free)?)
        .filter(is_allowed)
        .or_else(|| demand.narrowest().place(room, room).filter(is_allowed))
}

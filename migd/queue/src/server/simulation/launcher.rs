//! A model of a node's launcher: its runs, and what it does on the server's orders.

use crate::link::{
    Cause, CopyOrder, CopyState, Description, Duty, End, Held, Mark, Order, Part, Report, RunOrder,
    RunReport, Serial, Table, Work,
};
use queue_api::Exit;
use queue_api::services::Health;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::mpsc;

/// An end is on the node's disk when it is so old, ms.
const KEPT_AFTER_MS: u64 = 500;

pub struct Slot {
    pub held: Held,
    /// Absent: it has ended before the launcher's start.
    pub work: Option<Work>,
    pub duty: Option<Duty>,
    /// The end of its lease, and when it has last asked for one.
    pub lease_ms: u64,
    pub asked_ms: u64,
    /// When it has come here, or has ended.
    pub since_ms: u64,
    /// It is expected, and its processes are being rebuilt.
    pub is_arriving: bool,
}

impl Slot {
    pub fn lacks_lease(&self, now_ms: u64) -> bool {
        self.duty.as_ref().is_some_and(|duty| duty.claim.is_some()) && self.lease_ms <= now_ms
    }
}

pub struct Link {
    pub orders: mpsc::UnboundedReceiver<Order>,
    pub reports: VecDeque<Report>,
    /// When it has last carried anything.
    pub used_ms: u64,
}

/// The phase of a change at the old home. The later ones have the new home and the run's serial there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Asked,
    Named(usize, Serial),
    Offered(usize, Serial),
    /// The originals are still to be killed.
    Taken,
}

#[derive(Default)]
pub struct Launcher {
    pub now_ms: u64,
    pub runs: BTreeMap<Serial, Slot>,
    /// The run that is about to leave, with the orders that wait for it.
    pub leaving: Option<(Serial, Change, Vec<RunOrder>)>,
    pub link: Option<Link>,
    pub mark: Mark,
    pub table: Table,
    /// When it has last been sure that the server has not given it up.
    pub assured_ms: u64,
    /// The server has answered [`Report::Echo`].
    pub has_echo: bool,
    work: Option<Work>,
    duty: Option<Duty>,
}

impl Launcher {
    /// The runs whose processes are the job, whether or not they stand still.
    pub fn present(&self) -> impl Iterator<Item = &Slot> {
        let has_left = |run: &Slot| matches!(self.leaving, Some((serial, Change::Taken, _)) if serial == run.held.part.serial);
        self.runs
            .values()
            .filter(move |run| run.held.end.is_none() && !run.held.is_expected && !has_left(run))
    }

    pub fn must_pause(&self) -> bool {
        self.now_ms > self.assured_ms + super::NODE_TIMEOUT_MS / 2
    }

    /// Those that are neither paused nor frozen.
    pub fn running(&self) -> impl Iterator<Item = &Slot> {
        self.present()
            .filter(|run| !run.lacks_lease(self.now_ms) && (run.duty.is_some() || !self.must_pause()))
    }

    pub fn expects(&self, serial: Serial) -> bool {
        self.runs.get(&serial).is_some_and(|run| run.held.is_expected && run.held.end.is_none())
    }

    pub fn begin_link(&mut self, orders: mpsc::UnboundedReceiver<Order>) {
        (self.link, self.duty) =
            (Some(Link { orders, reports: VecDeque::new(), used_ms: self.now_ms }), None);
    }

    pub fn send(&mut self, report: Report) {
        if let Some(link) = &mut self.link {
            link.reports.push_back(report);
        }
    }

    pub fn report(&mut self, serial: Serial, report: RunReport) {
        self.send(Report::Run(serial, report));
    }

    pub fn report_health(&mut self) {
        let state = |run: &Slot| {
            let claim = &run.duty.as_ref()?.claim;
            let health = match (run.lacks_lease(self.now_ms), claim) {
                (false, _) => Health::Healthy,
                (true, Some(claim)) if claim.has_run => Health::Failing,
                (true, _) => return None,
            };
            Some((run.held.part.serial, CopyState { health, runnable: 0.0, has_claim: claim.is_some() }))
        };
        for (serial, state) in Vec::from_iter(self.present().filter_map(state)) {
            self.report(serial, RunReport::Health(state));
        }
    }

    fn add(&mut self, part: Part, is_expected: bool) {
        let run = Slot {
            held: Held { part, ran_ms: 0, is_expected, is_moving: false, end: None },
            work: self.work.clone(),
            duty: self.duty.take(),
            lease_ms: 0,
            asked_ms: 0,
            since_ms: self.now_ms,
            is_arriving: false,
        };
        let (serial, port) = (run.held.part.serial, run.duty.as_ref().map(|duty| duty.port));
        let has_port = |other: &Slot| {
            other.held.end.is_none() && other.duty.as_ref().is_some_and(|duty| Some(duty.port) == port)
        };
        let is_taken = self.runs.values().any(has_port);
        self.runs.insert(serial, run);
        if is_taken {
            self.end(serial, Cause::Unfit, None);
        }
    }

    pub fn obey(&mut self, order: Order) {
        match order {
            Order::Work(work) => self.work = Some(*work),
            Order::Duty(duty) => self.duty = Some(*duty),
            Order::Start(part) => self.add(*part, false),
            Order::Expect(part) => self.add(*part, true),
            Order::Run(serial, order) => self.obey_for(serial, order),
            Order::Forget(serial) => self.runs.retain(|own, run| *own != serial || run.held.end.is_none()),
            Order::Reserved(..) => self.assured_ms = self.now_ms,
            Order::Echo => self.has_echo = true,
            Order::Table(table) => self.table = table,
            Order::Mark(mark) => self.mark = mark,
            Order::Describe(serial) => {
                self.send(Report::Described(serial, self.describe(serial).map(Box::new)))
            }
            Order::Copy(serial, CopyOrder::Lease(claim)) => {
                if let Some(Slot { duty: Some(duty), lease_ms, .. }) = self.runs.get_mut(&serial)
                    && duty.claim.is_some() != claim.is_some()
                {
                    (duty.claim, *lease_ms) = (claim, self.now_ms + loadsched::services::LEASE_MS);
                }
            }
            Order::Copy(_, CopyOrder::Hurry) | Order::Discard(_) => {}
        }
    }

    fn describe(&self, serial: Serial) -> Option<Description> {
        let run = self.runs.get(&serial)?;
        let with_routes = |duty: &Duty| {
            let routes = self.table.routes.iter().filter(|route| route.service == duty.service.name);
            (duty.clone(), routes.cloned().collect())
        };
        Some(Description { work: run.work.clone()?, duty: run.duty.as_ref().map(with_routes) })
    }

    fn obey_for(&mut self, serial: Serial, order: RunOrder) {
        let is_stop = matches!(order, RunOrder::Stop { .. });
        if self.expects(serial) {
            if is_stop || !self.runs[&serial].is_arriving {
                self.end(serial, Cause::Unfit, None);
            }
            return;
        }
        let runs = self.present().any(|run| run.held.part.serial == serial);
        match (self.leaving.as_mut().filter(|(own, ..)| *own == serial), order) {
            (Some((_, change @ Change::Asked, _)), RunOrder::Rehome(Ok((name, next)))) => {
                *change = Change::Named(super::node_named(&name), next)
            }
            (Some((_, Change::Asked, _)), RunOrder::Rehome(Err(_))) => self.let_go(),
            (Some((_, change, later)), order) => {
                later.push(order);
                if is_stop && *change == Change::Asked {
                    self.let_go();
                }
            }
            (None, RunOrder::Stop { .. }) => self.end(serial, Cause::Stopped, None),
            (None, RunOrder::Rehome(Ok((_, next)))) if runs => self.report(serial, RunReport::Stayed(next)),
            (None, _) => {}
        }
    }

    /// Ends the hold of a run.
    pub fn let_go(&mut self) {
        let Some((serial, _, later)) = self.leaving.take() else { return };
        later.into_iter().for_each(|order| self.obey_for(serial, order));
    }

    pub fn end(&mut self, serial: Serial, cause: Cause, exit: Option<Exit>) {
        let Some(run) = self.runs.get_mut(&serial).filter(|run| run.held.end.is_none()) else { return };
        run.since_ms = self.now_ms;
        let end = run.held.end.insert(End { cause, exit, ..End::default() }).clone();
        self.report(serial, RunReport::Ended(end));
    }

    /// Loses all but what is on the disk. Returns the runs that are gone.
    pub fn lose_power(&mut self) -> Vec<Slot> {
        let now_ms = self.now_ms;
        let is_lost =
            |_: &Serial, run: &mut Slot| run.held.end.is_none() || now_ms < run.since_ms + KEPT_AFTER_MS;
        let lost = self.runs.extract_if(.., is_lost).map(|(_, run)| run).collect();
        self.runs.values_mut().for_each(|run| (run.work, run.duty) = (None, None));
        (self.link, self.leaving) = (None, None);
        lost
    }
}

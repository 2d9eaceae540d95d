//! Runs that change their homes, and nodes that leave in order.

use super::World;
use super::launcher::Change;
use crate::link::{Cause, Report, RunReport, Serial};
use queue_api::Exit;
use rand::RngExt;

impl World {
    /// Has a new home take its offer, or fail. Returns whether the job runs there.
    pub(super) fn decide(&mut self, to: usize, next: Serial) -> bool {
        let launcher = &mut self.launchers[to];
        if !launcher.expects(next) || self.random.random_ratio(1, 4) {
            launcher.end(next, Cause::Unfit, None);
            return false;
        }
        launcher.runs.entry(next).and_modify(|run| run.held.is_expected = false);
        launcher.report(next, RunReport::Arrived);
        self.counts.arrivals += 1;
        true
    }

    /// Takes the next step of a node's change of home, or begins one.
    pub(super) fn change_home(&mut self, node: usize, may_begin: bool) {
        let (launcher, gives_up) = (&mut self.launchers[node], self.random.random_ratio(1, 20));
        let Some((serial, change, _)) = launcher.leaving else {
            let part =
                launcher.running().map(|run| &run.held.part).find(|part| part.placement.shares.len() == 1);
            launcher.leaving =
                part.filter(|_| may_begin).map(|part| (part.serial, Change::Asked, Vec::new()));
            return;
        };
        let next_phase = match change {
            Change::Asked if gives_up => None,
            Change::Asked => return launcher.report(serial, RunReport::Leaves(Vec::new())),
            Change::Named(to, _) if !self.network.reaches(node, to) => None,
            Change::Named(to, next) if self.launchers[to].expects(next) => {
                self.launchers[to].runs.entry(next).and_modify(|run| run.is_arriving = true);
                Some(Change::Offered(to, next))
            }
            Change::Named(..) if gives_up => None,
            Change::Named(..) => return,
            Change::Offered(to, next) => self.decide(to, next).then_some(Change::Taken),
            Change::Taken => {
                self.launchers[node].end(serial, Cause::Exited, Some(Exit::Signal(9)));
                None
            }
        };
        let launcher = &mut self.launchers[node];
        match (next_phase, change) {
            (Some(phase), _) => {
                return launcher.leaving.iter_mut().for_each(|(_, change, _)| *change = phase);
            }
            // A daemon that is killed does not say that the run has stayed.
            (None, Change::Named(_, next) | Change::Offered(_, next)) if self.random.random_ratio(3, 4) => {
                launcher.report(serial, RunReport::Stayed(next))
            }
            (None, _) => {}
        }
        launcher.let_go();
    }

    /// Has a launcher stop waiting for the runs that nobody brings.
    pub(super) fn time_out(&mut self, node: usize) {
        let launcher = &mut self.launchers[node];
        let idle =
            launcher.runs.iter().filter(|(serial, run)| launcher.expects(**serial) && !run.is_arriving);
        for serial in Vec::from_iter(idle.map(|(serial, _)| *serial)) {
            launcher.end(serial, Cause::Unfit, None);
        }
    }

    /// Begins to evacuate a node.
    pub(super) fn drain(&mut self, node: usize) {
        self.draining[node] = true;
        let alive = Report::Alive(self.offer(node), Vec::new());
        let launcher = &mut self.launchers[node];
        launcher.has_echo = false;
        launcher.send(alive);
        launcher.send(Report::Echo);
    }

    /// Switches a node off if its evacuation is over.
    pub(super) fn depart(&mut self, node: usize) {
        let launcher = &self.launchers[node];
        let stays = |other: &usize| !self.draining[*other] && self.network.reaches(node, *other);
        if launcher.has_echo
            && launcher.runs.is_empty()
            && let Some(heir) = (0..self.launchers.len()).find(stays)
        {
            self.network.hand_on(node, heir);
            self.switch_off(node);
            self.counts.departures += 1;
        }
    }
}

//! Records when the balancer changes a decision, rather than the same "stay" every second.

use loadsched::{Action, Decision, Reason};
use std::collections::BTreeMap;

/// The last decision about each process.
#[derive(Debug, Default)]
pub struct DecisionChanges(BTreeMap<i32, Outline>);

/// A decision, as far as a change of it matters. Reasons that come and go with the load from one second to the next
/// count as one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outline {
    Move(usize),
    Held,
    NotYet,
    WellOff,
}

impl Outline {
    fn of(decision: &Decision) -> Outline {
        match (decision.action, decision.reason) {
            (Action::Move(to), _) => Outline::Move(to),
            (_, Reason::Held | Reason::NodeStays | Reason::NodeSilent) => Outline::Held,
            (_, Reason::Young(_) | Reason::Resident { .. } | Reason::Crowd(_) | Reason::Interactive) => {
                Outline::NotYet
            }
            _ => Outline::WellOff,
        }
    }
}

impl DecisionChanges {
    /// The processes whose decision differs from the last one. Processes that are not decided on any
    /// more are forgotten.
    pub fn changed(&mut self, decisions: &[Decision]) -> Vec<i32> {
        let now = decisions.iter().map(|one| (one.pid, Outline::of(one))).collect();
        let before = std::mem::replace(&mut self.0, now);
        self.0.keys().copied().filter(|pid| before.get(pid) != self.0.get(pid)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use loadsched::Numbers;

    #[test]
    fn the_same_again_is_no_news() {
        let decision = |pid, action, reason| Decision {
            pid,
            process: 0,
            action,
            best: None,
            reason,
            numbers: Numbers::default(),
        };
        let mut changes = DecisionChanges::default();
        let (young, best) =
            (decision(1, Action::Stay, Reason::Young(9)), decision(1, Action::Stay, Reason::Best));
        let leaves = decision(1, Action::Move(2), Reason::Cheaper);
        let other = decision(2, Action::Stay, Reason::Idle);
        assert_eq!(changes.changed(&[young, other]), [1, 2]);
        assert!(changes.changed(&[other, young]).is_empty());
        assert_eq!(changes.changed(&[best, other]), [1]);
        assert!(changes.changed(&[decision(1, Action::Stay, Reason::TooAlike), other]).is_empty());
        assert_eq!(changes.changed(&[leaves]), [1]);
        assert_eq!(changes.changed(&[leaves, other]), [2]);
    }
}

//! Decides recorded inputs again with other settings.

use crate::{Action, Cluster, Decision, Settings, decide};
use serde::Serialize;

/// A process on which two policies disagree.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Difference {
    /// Index of the recorded view, from 0.
    pub view: usize,
    /// PID at home.
    pub pid: i32,
    /// Decision of the first policy.
    pub before: Decision,
    /// Reason of the first policy, as a sentence.
    pub before_reason: String,
    /// Decision of the second policy.
    pub after: Decision,
    /// Reason of the second policy, as a sentence.
    pub after_reason: String,
}

/// Result of a replay.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Replay {
    /// Number of views that were decided on.
    pub views: usize,
    /// Number of decisions that each policy made.
    pub decisions: usize,
    /// Moves that the first policy wants.
    pub moves_before: usize,
    /// Moves that the second policy wants.
    pub moves_after: usize,
    /// Decisions on which the policies disagree.
    pub differences: Vec<Difference>,
}

/// Decides on every recorded view with both settings. Each view is what was really seen. How the second policy would
/// have changed the later views is for the simulator to tell.
pub fn replay<'a>(
    views: impl IntoIterator<Item = &'a Cluster>,
    before: &Settings,
    after: &Settings,
) -> Replay {
    let mut found = Replay::default();
    for (view, cluster) in views.into_iter().enumerate() {
        let (mut first, mut second) = (decide(cluster, before), decide(cluster, after));
        first.sort_by_key(|decision| decision.process);
        second.sort_by_key(|decision| decision.process);
        let moves = |decisions: &[Decision]| decisions.iter().filter(|d| d.action != Action::Stay).count();
        found.views += 1;
        found.decisions += first.len();
        found.moves_before += moves(&first);
        found.moves_after += moves(&second);
        let pairs = first.into_iter().zip(second).filter(|(first, second)| first.action != second.action);
        found.differences.extend(pairs.map(|(before, after)| Difference {
            view,
            pid: before.pid,
            before_reason: before.explain(cluster),
            after_reason: after.explain(cluster),
            before,
            after,
        }));
    }
    found
}

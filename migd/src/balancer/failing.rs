//! Avoids nodes to which moves keep failing. Such a node stays idle, and so would be chosen for every further move.
//!
//! The cause may lie in a job, so each user's moves count for that user alone.

use api::{ApiError, ErrorKind};
use std::time::{Duration, Instant};

/// The failures in a row from which on a node is avoided.
const IN_A_ROW: u32 = 3;
/// One failure is enough if it has taken so long: it has held up other moves.
const SLOW: Duration = Duration::from_secs(8);
/// How long a node is avoided. The time doubles with each further failure.
const PAUSE: Duration = Duration::from_secs(30);
const MAX_DOUBLINGS: u32 = 4;

/// The failures of a user's moves to one node, since the last success.
#[derive(Debug)]
struct Row {
    node: String,
    uid: u32,
    count: u32,
    until: Instant,
    why: String,
}

/// The rows of failures of all users and nodes.
#[derive(Debug, Default)]
pub struct Failing(Vec<Row>);

impl Failing {
    /// Counts a failed move, if its error names the node. A node that does not suit the user's processes is avoided at once.
    pub fn failed(&mut self, node: &str, uid: u32, error: &ApiError, took: Duration, now: Instant) {
        let is_named = error.why.split([' ', ':', ',']).any(|word| word == node);
        let is_unfit =
            error.kind == ErrorKind::NotMigratable && error.why.starts_with(&format!("node {node}: "));
        if !is_unfit && (!is_named || !matches!(error.kind, ErrorKind::Failed | ErrorKind::NodeDown)) {
            return;
        }
        let at = self.0.iter().position(|row| row.node == node && row.uid == uid).unwrap_or_else(|| {
            self.0.push(Row { node: node.into(), uid, count: 0, until: now, why: String::new() });
            self.0.len() - 1
        });
        let row = &mut self.0[at];
        // The move had begun before the node was avoided.
        if row.until > now {
            return;
        }
        row.count = (row.count + 1).max(if is_unfit || took >= SLOW { IN_A_ROW } else { 0 });
        if let Some(doublings) = row.count.checked_sub(IN_A_ROW) {
            let pause = PAUSE * (1 << doublings.min(MAX_DOUBLINGS));
            let failing = || format!("moves to {node} keep failing ({}), see its log", error.why);
            (row.until, row.why) = (now + pause, if is_unfit { error.why.clone() } else { failing() });
            tracing::warn!(node, uid, ?pause, why = error.why, "moves keep failing, so the node is avoided");
        }
    }

    /// Ends a user's row of failures on a node.
    pub fn succeeded(&mut self, node: &str, uid: u32) {
        self.0.retain(|row| row.node != node || row.uid != uid);
    }

    /// The nodes that a user's processes avoid, each with the reason.
    pub fn avoided(&self, uid: u32, now: Instant) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().filter(move |row| row.uid == uid && row.until > now).map(|row| (&*row.node, &*row.why))
    }

    /// Forgets nodes that are down: they may come back mended.
    pub fn keep_nodes(&mut self, is_up: impl Fn(&str) -> bool) {
        self.0.retain(|row| is_up(&row.node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::error;

    #[test]
    fn a_node_is_avoided_for_its_own_failures_and_by_their_user() {
        let (mut failing, now) = (Failing::default(), Instant::now());
        let mut avoided_after = |why: &str, at: Instant| {
            (0..5).for_each(|_| {
                failing.failed("n2", 7, &error(ErrorKind::Failed, "", why, ""), Duration::ZERO, at)
            });
            [(7, at), (8, at), (7, at + PAUSE)].map(|(uid, at)| failing.avoided(uid, at).count())
        };
        assert_eq!(avoided_after("on n21: it has ended", now), [0, 0, 0]);
        assert_eq!(avoided_after("on n2: no descriptors", now), [1, 0, 0]);
        assert_eq!(avoided_after("on n2: no descriptors", now + PAUSE), [1, 0, 1]);
        failing.succeeded("n2", 7);
        assert_eq!(failing.avoided(7, now).count(), 0);
        failing.failed("n2", 7, &error(ErrorKind::Failed, "", "no session with n2", ""), SLOW, now);
        assert_eq!(failing.avoided(7, now).count(), 1);
    }
}

//! Remembers what blocks moves for longer, so that the balancer does not ask about it every few seconds.
//!
//! A blocker is mostly a property of the program (a connection, shared memory), so processes of the same kind have it
//! too. Children of one parent that run the same command are asked about once. Something that a process shares with
//! its relatives does not block all of them together: they form a *group*, which the balancer moves as a whole. A
//! node whose CPU or kernel does not fit is no place for any process of this home until the node has been away.

use crate::jobs::Process;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// The pause after a first refusal, which doubles with each further one.
const PAUSE: Duration = Duration::from_secs(30);
const MAX_DOUBLINGS: u32 = 7;
/// The most blockers that are remembered.
const MAX_BLOCKED: usize = 1024;

/// Processes with the same blocker: children of this process that run this command.
pub type Siblings = (i32, String);

/// The blockers and refusals that are remembered, as the module describes them.
#[derive(Debug, Default)]
pub struct Refusals {
    blocked: HashMap<Siblings, Blocked>,
    /// The nodes that can take none of our processes, with the reasons.
    nodes: BTreeMap<String, String>,
    /// First processes of subtrees that move as a whole.
    groups: BTreeSet<i32>,
}

#[derive(Debug)]
struct Blocked {
    why: String,
    until: Instant,
    times: u32,
}

impl Refusals {
    /// Notes a blocker of these processes.
    pub fn blocked(&mut self, siblings: Siblings, why: &str, now: Instant) {
        if self.blocked.len() >= MAX_BLOCKED && !self.blocked.contains_key(&siblings) {
            self.blocked.retain(|_, blocked| blocked.until > now);
            if self.blocked.len() >= MAX_BLOCKED {
                return;
            }
        }
        let blocked =
            self.blocked.entry(siblings).or_insert(Blocked { why: String::new(), until: now, times: 0 });
        blocked.why = why.into();
        blocked.until = now + PAUSE * (1 << blocked.times.min(MAX_DOUBLINGS));
        blocked.times += 1;
    }

    /// Forgets the blockers of these processes.
    pub fn moved(&mut self, siblings: &Siblings) {
        self.blocked.remove(siblings);
    }

    /// The reason why such a process cannot move, unless it is time to ask again.
    pub fn why(&self, siblings: &Siblings, now: Instant) -> Option<String> {
        let blocked = self.blocked.get(siblings)?;
        let left = blocked.until.checked_duration_since(now).filter(|left| !left.is_zero())?;
        Some(format!("{}; it is looked at again in {} s", blocked.why, left.as_secs() + 1))
    }

    /// Notes that this node can take none of this home's processes.
    pub fn node_cannot(&mut self, node: &str, why: &str) {
        self.nodes.insert(node.into(), why.into());
    }

    /// The reason why this node can take none of our processes, if it cannot.
    pub fn cannot(&self, node: &str) -> Option<&str> {
        self.nodes.get(node).map(String::as_str)
    }

    /// All nodes that can take none of our processes, with the reasons.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &str)> {
        self.nodes.iter().map(|(node, why)| (node.as_str(), why.as_str()))
    }

    /// Forgets nodes that are down: they may come back with another kernel.
    pub fn keep_nodes(&mut self, is_up: impl Fn(&str) -> bool) {
        self.nodes.retain(|node, _| is_up(node));
    }

    /// Makes this process and all its descendants a group, which moves as a whole.
    pub fn group(&mut self, root: i32) {
        self.groups.insert(root);
    }

    /// The processes of this group move one by one again.
    pub fn ungroup(&mut self, root: i32) {
        self.groups.remove(&root);
    }

    /// Whether this process is the first one of a group.
    pub fn is_group(&self, root: i32) -> bool {
        self.groups.contains(&root)
    }

    /// Forgets all processes but those that live.
    pub fn keep(&mut self, lives: impl Fn(i32) -> bool) {
        self.groups.retain(|root| lives(*root));
        self.blocked.retain(|(parent, _), blocked| lives(*parent) || blocked.until > Instant::now());
    }
}

/// The key of the processes that have the same blockers as this one.
pub fn siblings_of(process: &Process) -> Siblings {
    (process.parent(), process.program.command().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stays_in_the_way_is_asked_about_ever_more_seldom() {
        let (mut refusals, start) = (Refusals::default(), Instant::now());
        let siblings = |command: &str| (7, command.to_string());
        let mut asked = 0;
        for second in 0..3600 {
            let now = start + Duration::from_secs(second);
            // Eight workers of a pool.
            for _ in 0..8 {
                if refusals.why(&siblings("python3 pool.py"), now).is_none() {
                    refusals.blocked(siblings("python3 pool.py"), "it shares memory", now);
                    asked += 1;
                }
            }
        }
        assert_eq!(asked, 7, "in an hour");
        let now = start + Duration::from_hours(1);
        assert!(
            refusals
                .why(&siblings("python3 pool.py"), now)
                .is_some_and(|why| why.starts_with("it shares memory; "))
        );
        assert_eq!(refusals.why(&siblings("xz"), now), None);
        refusals.moved(&siblings("python3 pool.py"));
        assert_eq!(refusals.why(&siblings("python3 pool.py"), now), None);
    }

    #[test]
    fn a_node_that_was_away_is_asked_again() {
        let mut refusals = Refusals::default();
        refusals.node_cannot("n2", "its CPU lacks avx2");
        refusals.node_cannot("n3", "its CPU lacks avx2");
        refusals.keep_nodes(|node| node != "n3");
        assert_eq!((refusals.cannot("n2"), refusals.cannot("n3")), (Some("its CPU lacks avx2"), None));
    }
}

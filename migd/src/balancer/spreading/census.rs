//! Counts the programs that were placed on each node.
//!
//! A node reports its load as an average of some seconds, in which many programs begin and end. So their part of the average
//! is taken out, and their present number is put in. The part of programs that are not placed yet is taken out too: they end or leave
//! in a moment, and would drive all others from home.

use loadsched::{Average, Cluster};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Age of the oldest report for which the count is known.
const REMEMBERED: Duration = Duration::from_secs(5);
/// The difference between a node's average and the counted one that tells of no other work.
const BLUR: f64 = 0.25;

/// Runnable threads of placed programs, by the names of their nodes.
pub type Counts = BTreeMap<String, f64>;

#[derive(Debug, Default)]
struct Count {
    now: f64,
    passing: f64,
    /// The average at each change, and the count from then on. The oldest comes first.
    averages: VecDeque<(Instant, Average, f64)>,
}

impl Count {
    fn average_before(&self, now: Instant, age: Duration) -> Option<f64> {
        let last = self.averages.iter().rfind(|(at, ..)| now - *at >= age);
        let &(at, mut average, count) = last.or(self.averages.front())?;
        average.see(count, (now - at).saturating_sub(age).as_secs_f64());
        Some(average.value())
    }
}

/// The counts, by the names of the nodes.
#[derive(Debug, Default)]
pub struct Census(BTreeMap<String, Count>);

impl Census {
    /// Takes in the counts from this moment on. `passing`: runnable programs that are not placed yet.
    pub fn see(&mut self, counts: &Counts, passing: &Counts, now: Instant) {
        // A batch is found when its runs are in the average already.
        for (node, &passing) in passing {
            self.0.entry(node.clone()).or_insert(Count { passing, ..Count::default() });
        }
        counts.keys().for_each(|node| _ = self.0.entry(node.clone()).or_default());
        for (node, count) in &mut self.0 {
            let (last, mut average, _) =
                count.averages.back().copied().unwrap_or((now, Average::default(), 0.0));
            average.see(count.now + count.passing, (now - last).as_secs_f64());
            count.now = counts.get(node).copied().unwrap_or(0.0);
            count.passing = passing.get(node).copied().unwrap_or(0.0);
            count.averages.push_back((now, average, count.now + count.passing));
            count.averages.drain(..count.averages.partition_point(|(at, ..)| *at + REMEMBERED < now));
        }
    }

    /// Puts the counts into the policy's input.
    pub fn correct(&self, cluster: &mut Cluster, now: Instant) {
        for (index, node) in cluster.nodes.iter_mut().enumerate() {
            let count = self.0.get(&node.name);
            let reported = count
                .and_then(|count| count.average_before(now, Duration::from_millis(node.age_ms)))
                .unwrap_or(0.0);
            let corrected =
                |all: f64| (all - reported - BLUR).max(0.0) + count.map_or(0.0, |count| count.now);
            let owners = node.runnable - node.guest_runnable;
            node.runnable = corrected(node.runnable);
            if cluster.home != Some(index) {
                node.guest_runnable = corrected(node.guest_runnable);
                // A guest that yields would get nothing of the blur.
                if node.guests_yield {
                    node.runnable = owners.max(0.0) + node.guest_runnable;
                }
            }
            (node.steady_runnable, node.work_left_ms, node.longest_left_ms) = (None, None, None);
        }
        // Only their memory is not counted yet.
        cluster.under_way.iter_mut().for_each(|moving| moving.demand = 0.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use loadsched::Node;

    #[test]
    fn programs_that_were_there_before_the_first_count_are_no_other_work() {
        let (mut census, now) = (Census::default(), Instant::now());
        census.see(&Counts::new(), &[("home".into(), 6.0)].into(), now);
        let home = Node { name: "home".into(), runnable: 7.0, age_ms: 500, ..Node::default() };
        let mut cluster = Cluster { nodes: vec![home], ..Cluster::default() };
        census.correct(&mut cluster, now);
        assert_eq!(cluster.nodes[0].runnable.round(), 1.0);
    }

    #[test]
    fn the_owner_counts_in_full_where_guests_yield() {
        let mut cluster = Cluster {
            nodes: vec![Node { runnable: 1.0, guests_yield: true, ..Node::default() }],
            ..Cluster::default()
        };
        Census::default().correct(&mut cluster, Instant::now());
        assert_eq!(cluster.nodes[0].runnable, 1.0);
    }

    #[test]
    fn programs_count_from_their_start_to_their_end_and_other_work_stays() {
        let (mut census, begun) = (Census::default(), Instant::now());
        let at = |seconds| begun + Duration::from_secs(seconds);
        let passing = [("home".into(), 2.0)].into();
        (0..20).for_each(|second| {
            census.see(&[("left".into(), 3.0), ("shared".into(), 1.0)].into(), &passing, at(second))
        });
        census.see(&[("new".into(), 2.0), ("shared".into(), 1.0)].into(), &passing, at(20));
        let node = |(name, runnable): (&str, f64)| Node {
            name: name.into(),
            runnable,
            age_ms: 500,
            ..Node::default()
        };
        let nodes =
            [("left", 3.0), ("new", 0.0), ("shared", 5.0), ("other", 1.0), ("home", 2.0)].map(node).into();
        let mut cluster = Cluster { nodes, ..Cluster::default() };
        census.correct(&mut cluster, at(20));
        assert_eq!(
            cluster.nodes.iter().map(|node| node.runnable.round()).collect::<Vec<_>>(),
            [0.0, 2.0, 5.0, 1.0, 0.0]
        );
    }
}

//! Shortens a record to the nodes that mattered: of thousands, a decision is about a few.

use super::Record;
use loadsched::{Action, Cluster, Decision};
use std::collections::BTreeSet;

/// Clusters of up to this many nodes are recorded whole.
const FEW: usize = 24;
/// How many of the emptiest nodes are kept of a larger cluster.
const EMPTIEST: usize = 8;

impl Record {
    /// Shortens the record to the nodes that mattered: those where the processes are and may go, the best candidates
    /// for processes whose decision has changed, the emptiest nodes, and the fastest.
    pub fn in_part(self) -> Record {
        let count = self.cluster.nodes.len();
        if count <= FEW {
            return self;
        }
        let kept: Vec<usize> = self.mattered().into_iter().filter(|node| *node < count).collect();
        // A node that is left out gets an index that no node has.
        let new = |node: usize| kept.binary_search(&node).unwrap_or(usize::MAX);
        let decisions = self.decisions.iter().map(|decision| Decision {
            action: match decision.action {
                Action::Move(to) => Action::Move(new(to)),
                Action::Stay => Action::Stay,
            },
            best: decision.best.map(new),
            ..*decision
        });
        let decisions = decisions.collect();
        let Cluster { mut nodes, home, mut processes, mut under_way, dice } = self.cluster;
        let mut at = 0..;
        nodes.retain(|_| at.next().is_some_and(|at| kept.binary_search(&at).is_ok()));
        for process in &mut processes {
            process.node = new(process.node);
            process.home = process.home.map(new);
            process.allowed.iter_mut().chain(&mut process.avoided).for_each(|node| *node = new(*node));
        }
        under_way.retain(|one| new(one.from) < kept.len() || new(one.to) < kept.len());
        for one in &mut under_way {
            (one.from, one.to) = (new(one.from), new(one.to));
        }
        let cluster = Cluster { nodes, home: home.map(new), processes, under_way, dice };
        Record { cluster, decisions, nodes_known: count, ..self }
    }

    fn mattered(&self) -> BTreeSet<usize> {
        let Cluster { nodes, home, processes, .. } = &self.cluster;
        let mut kept: BTreeSet<usize> = home.iter().copied().collect();
        for process in processes {
            kept.insert(process.node);
            kept.extend(process.home);
            kept.extend(process.allowed.iter().take(EMPTIEST));
        }
        kept.extend(self.decisions.iter().filter_map(|decision| decision.best));
        let changed = self.decisions.iter().filter(|decision| self.changed.contains(&decision.pid));
        let changed = changed.filter_map(|decision| processes.get(decision.process)).take(EMPTIEST);
        let placed = changed.filter_map(|process| loadsched::place(&self.cluster, &self.settings, process));
        kept.extend(placed.flat_map(|placement| placement.candidates).map(|candidate| candidate.node));
        let mut others: Vec<usize> = (0..nodes.len()).filter(|node| nodes[*node].up).collect();
        others.sort_by(|a, b| {
            let load = |node: usize| nodes[node].runnable / nodes[node].cpus.max(0.01);
            load(*a).total_cmp(&load(*b))
        });
        kept.extend(others.iter().take(EMPTIEST));
        kept.extend(others.into_iter().max_by(|a, b| nodes[*a].speed.total_cmp(&nodes[*b].speed)));
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::super::Simulation;
    use super::*;
    use loadsched::{Node, Process, Settings, UnderWay};

    #[test]
    fn what_was_decided_can_still_be_told_and_decided_again() {
        let node = |index: usize| Node {
            name: format!("n{index}"),
            runnable: if matches!(index, 200 | 300) { 0.0 } else { 3.0 },
            mem_total_bytes: 8 << 30,
            mem_available_bytes: 7 << 30,
            ..Node::default()
        };
        let process = |pid| Process {
            pid,
            node: 500,
            avoided: vec![200],
            demand: 1.0,
            cpu_ms: 60_000,
            age_ms: 60_000,
            ..Process::default()
        };
        let cluster = Cluster {
            nodes: (0..1000).map(node).collect(),
            home: Some(500),
            processes: (1..=3).map(process).collect(),
            under_way: vec![UnderWay { from: 3, to: 4, ..UnderWay::default() }],
            ..Cluster::default()
        };
        let settings = Settings::default();
        let decisions = loadsched::decide(&cluster, &settings);
        let whole = Record { changed: vec![1, 2, 3], settings, cluster, decisions, ..Record::default() };
        let part = whole.clone().in_part();
        assert!(part.cluster.nodes.len() < 30 && part.nodes_known == 1000, "{}", part.cluster.nodes.len());
        assert!(whole.sentences().eq(part.sentences()));
        assert!(part.sentences().any(|(_, sentence)| sentence.starts_with("move to n300")));
        assert_eq!(part.cluster.nodes[part.cluster.processes[0].avoided[0]].name, "n200");
        let mut again = Simulation::default();
        again.add(&part, &[]).expect("no change");
        assert_eq!((again.moments_in_part, again.moves_before), (1, 1), "{again:?}");
    }
}

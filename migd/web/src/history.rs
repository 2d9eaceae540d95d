//! The load and memory of each node in the last hour, so that the page's charts are not empty when it opens. The figures
//! are those that gossip brings anyway.

use api::NodeInfo;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

const STEP: Duration = Duration::from_secs(5);
const STEPS: usize = 720;
/// The most nodes that are followed.
const MAX_NODES: usize = 256;

/// The samples of each node, oldest first, one for each [`STEP`]: the load, and the used share of memory. A node that
/// was down has none.
#[derive(Debug, Default, Serialize)]
pub struct History(BTreeMap<String, VecDeque<Option<[f32; 2]>>>);

impl History {
    fn add(&mut self, nodes: &[NodeInfo]) {
        let mut fresh = BTreeMap::new();
        for node in nodes.iter().filter(|node| node.state != "down" && node.mem_total_bytes > 0) {
            let used = 1.0 - node.mem_available_bytes as f64 / node.mem_total_bytes as f64;
            fresh.insert(node.name.as_str(), [node.load as f32, (used * 1000.0).round() as f32 / 1000.0]);
            if self.0.len() < MAX_NODES {
                self.0.entry(node.name.clone()).or_default();
            }
        }
        self.0.retain(|name, samples| {
            if samples.len() == STEPS {
                samples.pop_front();
            }
            samples.push_back(fresh.get(name.as_str()).copied());
            samples.iter().any(Option::is_some)
        });
    }
}

/// Samples the nodes for ever.
pub async fn run(history: &Mutex<History>, nodes: impl Fn() -> Vec<NodeInfo>) {
    let mut every = tokio::time::interval(STEP);
    loop {
        every.tick().await;
        let nodes = nodes();
        history.lock().add(&nodes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_is_kept_and_a_node_that_is_gone_is_forgotten() {
        let node = |name: &str| NodeInfo {
            name: name.into(),
            load: 1.5,
            mem_total_bytes: 4,
            mem_available_bytes: 3,
            ..NodeInfo::default()
        };
        let mut history = History::default();
        history.add(&[node("a"), node("b")]);
        history.add(&[node("a")]);
        assert_eq!(history.0["b"], [Some([1.5, 0.25]), None]);
        (0..STEPS).for_each(|_| history.add(&[node("a")]));
        assert_eq!((history.0.len(), history.0["a"].len()), (1, STEPS));
    }
}

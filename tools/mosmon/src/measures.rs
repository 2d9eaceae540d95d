//! The quantities that are shown of nodes, and their values in the last minutes.

use api::NodeInfo;
use std::collections::{HashMap, VecDeque};

/// The most snapshots that are remembered. One comes each second.
const REMEMBERED: usize = 600;
const ALL: [Bars; 4] = [Bars::Load, Bars::Speed, Bars::Memory, Bars::Utilisation];

/// The quantity that the bars of the nodes show.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Bars {
    /// Load.
    #[default]
    Load,
    /// Speed.
    Speed,
    /// Memory in use.
    Memory,
    /// CPU use.
    Utilisation,
}

/// The value that the bar of a node shows.
pub fn measure(bars: Bars, node: &NodeInfo) -> f64 {
    let value = match bars {
        // The last figures of a node that is down are of no interest.
        _ if node.state == "down" => 0.0,
        Bars::Load => node.load,
        Bars::Speed => f64::from(node.speed),
        Bars::Memory => used(node) as f64 / node.mem_total_bytes.max(1) as f64,
        Bars::Utilisation => node.cpu_pct / 100.0,
    };
    if value.is_finite() { value.max(0.0) } else { 0.0 }
}

/// The value of a node's bar as text.
pub fn in_words(bars: Bars, node: &NodeInfo) -> String {
    match bars {
        _ if node.state == "down" => "-".into(),
        Bars::Load => format!("{:.2}", node.load),
        Bars::Speed => node.speed.to_string(),
        Bars::Memory | Bars::Utilisation => format!("{:.0}%", measure(bars, node) * 100.0),
    }
}

/// The memory in use on a node, bytes.
pub fn used(node: &NodeInfo) -> u64 {
    node.mem_total_bytes.saturating_sub(node.mem_available_bytes)
}

/// The values of each node in the last snapshots, newest first.
#[derive(Debug, Default)]
pub struct Past(HashMap<String, VecDeque<[f64; ALL.len()]>>);

impl Past {
    /// Takes in the nodes of a snapshot, and forgets those that it does not have.
    pub fn add(&mut self, nodes: &[NodeInfo]) {
        let mut before = std::mem::take(&mut self.0);
        for node in nodes {
            let mut values = before.remove(&node.name).unwrap_or_default();
            values.push_front(ALL.map(|bars| measure(bars, node)));
            values.truncate(REMEMBERED);
            self.0.insert(node.name.clone(), values);
        }
    }

    /// The points of a node's line: seconds from now, and the value.
    pub fn line(&self, node: &str, bars: Bars) -> Vec<(f64, f64)> {
        let values = self.0.get(node).into_iter().flatten().enumerate();
        values.map(|(age, values)| (-(age as f64), values[bars as usize])).collect()
    }
}

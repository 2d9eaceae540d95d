//! The order of the processes on the screen: sorted by a column, and as a tree.

use api::ProcessInfo;
use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};

/// A column to sort by, with its heading. Figures are sorted with the largest first.
type Key = (&'static str, fn(&ProcessInfo, &ProcessInfo) -> Ordering);

/// Without a heading, the order is the daemon's: by home and PID.
const KEYS: [Key; 9] = [
    ("", |_, _| Ordering::Equal),
    ("JOB", |a, b| a.job.cmp(&b.job)),
    ("USER", |a, b| a.user.cmp(&b.user)),
    ("NODE", |a, b| (a.node.len(), &a.node).cmp(&(b.node.len(), &b.node))),
    ("STATE", |a, b| a.state.cmp(&b.state)),
    ("CPU%", |a, b| b.cpu_pct.total_cmp(&a.cpu_pct)),
    ("RSS", |a, b| b.rss_bytes.cmp(&a.rss_bytes)),
    ("MOVES", |a, b| b.migrations.cmp(&a.migrations)),
    ("COMMAND", |a, b| a.command.cmp(&b.command)),
];
/// The most levels of a tree that are drawn.
const MAX_INDENT: usize = 16;

/// How the processes are arranged.
#[derive(Debug, Clone, Copy, Default)]
pub struct Order {
    key: usize,
    /// The last come first.
    pub reversed: bool,
    /// Each process stands below its parent; siblings are sorted.
    pub tree: bool,
}

/// A process in its row.
#[derive(Debug)]
pub struct Listed<'a> {
    /// The process.
    pub process: &'a ProcessInfo,
    /// The lines of the tree in front of its command.
    pub branch: String,
}

impl Order {
    /// The heading of the column that is sorted by; empty if there is none.
    pub fn heading(self) -> &'static str {
        KEYS[self.key].0
    }

    /// Sorts by the column so many further to the right.
    pub fn step(&mut self, by: isize) {
        self.key = (self.key as isize + by).rem_euclid(KEYS.len() as isize) as usize;
    }

    /// Arranges processes.
    pub fn arrange(self, mut processes: Vec<&ProcessInfo>) -> Vec<Listed<'_>> {
        processes.sort_by(|a, b| KEYS[self.key].1(a, b));
        if self.reversed {
            processes.reverse();
        }
        match self.tree {
            true => tree(&processes),
            false => processes.into_iter().map(|process| Listed { process, branch: String::new() }).collect(),
        }
    }
}

fn tree<'a>(processes: &[&'a ProcessInfo]) -> Vec<Listed<'a>> {
    let known: HashSet<(&str, i32)> = processes.iter().map(|one| (one.home.as_str(), one.pid)).collect();
    let mut children: HashMap<(&str, i32), Vec<&ProcessInfo>> = HashMap::new();
    // Each entry has a process, the lines in front of it, and those in front of its children.
    let mut open = Vec::new();
    for &process in processes.iter().rev() {
        let parent = (process.home.as_str(), process.ppid);
        match known.contains(&parent) {
            true => children.entry(parent).or_default().push(process),
            false => open.push((process, String::new(), String::new())),
        }
    }
    let mut rows = Vec::new();
    while let Some((process, branch, mut below)) = open.pop() {
        rows.push(Listed { process, branch });
        if below.chars().count() >= 3 * MAX_INDENT {
            below = below.chars().skip(3).collect();
        }
        let own = children.remove(&(process.home.as_str(), process.pid)).unwrap_or_default();
        for (from_last, child) in own.into_iter().enumerate() {
            let (twig, stem) = if from_last == 0 { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            open.push((child, format!("{below}{twig}"), format!("{below}{stem}")));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn siblings_are_sorted_below_their_parent_of_the_same_home() {
        let all =
            [("a", 1, 0, 0.0), ("a", 2, 1, 10.0), ("a", 3, 1, 90.0), ("a", 4, 3, 5.0), ("b", 5, 1, 50.0)];
        let all = all.map(|(home, pid, ppid, cpu_pct)| ProcessInfo {
            home: home.into(),
            pid,
            ppid,
            cpu_pct,
            ..ProcessInfo::default()
        });
        let shown = |order: Order| {
            let rows = order.arrange(all.iter().collect());
            rows.iter().map(|row| format!("{}{}", row.branch, row.process.pid)).collect::<Vec<_>>()
        };
        let mut order = Order::default();
        order.step(-4);
        assert_eq!((order.heading(), shown(order).concat()), ("CPU%", "35241".into()));
        assert_eq!(shown(Order { reversed: true, ..order }).concat(), "14253");
        assert_eq!(shown(Order { tree: true, ..order }), ["5", "1", "├─ 3", "│  └─ 4", "└─ 2"]);
    }
}

//! The demo's table, and the conditions for its success.

use super::jobs::{BY_HAND, Line, PINNED, TRAVELLER};
use super::watch::Seen;
use anyhow::Result;
use serde::Serialize;
use std::path::Path;

/// The row of one job.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    /// Name of the job.
    pub job: String,
    /// The nodes on which the job was, home first.
    pub nodes_visited: Vec<String>,
    /// Number of moves.
    pub migrations: usize,
    /// Memory that all moves together carried, bytes.
    pub bytes: u64,
    /// Time of all moves together, ms.
    pub total_ms: f64,
    /// Time for which the job was frozen in all moves together, ms.
    pub freeze_ms: f64,
    /// Whether the job's command line has ended well. Otherwise there is no complete output to compare.
    pub ended: bool,
    /// Whether the output of the command line equals that of an unmigrated run.
    pub output_identical: bool,
}

/// The result of the demo.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// One row for each job.
    pub jobs: Vec<Row>,
    /// Promises that were not kept; empty: all is well.
    pub failures: Vec<String>,
    /// Time that the demo took without its clean-up, seconds.
    pub seconds: f64,
}

/// The rows of the table, and the failures that they show. `ended` tells which lines have ended well; `dir` has the
/// folders `plain/` and `moved/`.
pub fn rows(seen: &Seen, lines: &[Line], ended: &[bool], dir: &Path) -> (Vec<Row>, Vec<String>) {
    let (mut rows, mut failures) = (Vec::new(), Vec::new());
    for (line, &ended) in lines.iter().zip(ended) {
        let identical = ended
            && same(&dir.join("plain").join(line.output), &dir.join("moved").join(line.output))
                .unwrap_or(false);
        if ended && !identical {
            failures.push(format!("{}: differs from the unmigrated run's", line.output));
        }
        for job in &line.jobs {
            let moves = seen.moves(job);
            if seen.job(job).is_none() {
                failures.push(format!("job {job} was never seen by node 1's daemon"));
            }
            rows.push(Row {
                job: (*job).to_string(),
                nodes_visited: seen.visited(job),
                migrations: moves.len(),
                bytes: moves.iter().map(|m| m.bytes).sum(),
                total_ms: moves.iter().fold(0.0, |sum, m| sum + m.total_ms),
                freeze_ms: moves.iter().fold(0.0, |sum, m| sum + m.freeze_ms),
                ended,
                output_identical: identical,
            });
        }
    }
    (rows, failures)
}

/// The promises about single jobs that were not kept. `pinned_on` is the node on which the pinned job had to stay.
pub fn promises(seen: &Seen, nodes: &[String], pinned_on: &str) -> Vec<String> {
    let mut failures = Vec::new();
    let (away, balanced) = (&nodes[1..], seen.balanced_to());
    for node in away.iter().filter(|node| !balanced.contains(*node)) {
        failures.push(format!("the balancer has sent nothing to {node}"));
    }
    if !seen.moved_by_hand(BY_HAND) {
        failures.push(format!("job {BY_HAND} was not moved by hand"));
    }
    if seen.visited(PINNED).last().map(String::as_str) != Some(pinned_on) {
        failures.push(format!("job {PINNED} was pinned on {pinned_on} and did not stay there"));
    }
    let visited = seen.visited(TRAVELLER);
    let everywhere = away.iter().all(|node| visited.contains(node));
    let came_home = visited.iter().skip(1).any(|node| Some(node) == nodes.first());
    if !everywhere || !came_home {
        failures
            .push(format!("job {TRAVELLER} has not visited every node and come home: {}", path(&visited)));
    }
    failures
}

/// Whether two files have the same bytes, and are not empty.
fn same(a: &Path, b: &Path) -> Result<bool> {
    let bytes = std::fs::read(a)?;
    Ok(!bytes.is_empty() && bytes == std::fs::read(b)?)
}

/// A path as text: `node1 > node2 > node1`.
fn path(nodes: &[String]) -> String {
    nodes.join(" > ")
}

/// The table as text.
pub fn table(rows: &[Row]) -> String {
    let visited = |row: &Row| path(&row.nodes_visited);
    let width = rows.iter().map(|row| visited(row).len()).max().unwrap_or(0).max(13);
    let mut text = format!(
        "{:9} {:width$} {:>10} {:>12} {:>9} {:>10}  output identical\n",
        "job", "nodes visited", "migrations", "bytes", "total ms", "freeze ms"
    );
    for row in rows {
        text.push_str(&format!(
            "{:9} {:width$} {:>10} {:>12} {:>9.0} {:>10.1}  {}\n",
            row.job,
            visited(row),
            row.migrations,
            row.bytes,
            row.total_ms,
            row.freeze_ms,
            match row.output_identical {
                true => "yes",
                false if row.ended => "NO",
                false => "not finished",
            }
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_compared_to_the_last_byte_and_empty_ones_prove_nothing() {
        let dir = tempfile::tempdir().expect("a folder");
        let file = |name: &str, bytes: &[u8]| {
            std::fs::write(dir.path().join(name), bytes).expect("written");
            dir.path().join(name)
        };
        let long = vec![7u8; 200_000];
        let mut other = long.clone();
        other[199_999] = 8;
        let (a, b, c) = (file("a", &long), file("b", &long), file("c", &other));
        assert!(same(&a, &b).expect("compared"));
        assert!(!same(&a, &c).expect("compared"));
        let (empty, none) = (file("d", b""), file("e", b""));
        assert!(!same(&empty, &none).expect("compared"));
    }
}

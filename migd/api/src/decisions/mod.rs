//! The balancer's decisions with what it knew at the time: one JSON object a line in the state directory, bounded.
//!
//! A record can be decided again with other settings (`mosctl policy simulate`). The daemon writes the records, and
//! the tools read them from the daemon or from a file.

mod part;

use crate::spelling;
use loadsched::{Action, Cluster, Decision, Settings, SettingsError};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};

const FILE: &str = "decisions.jsonl";
/// The older records: [`FILE`] is renamed to this when it has reached its limit.
const OLD_FILE: &str = "decisions.old.jsonl";
/// The limit of each of the two files, bytes.
const MAX_FILE: u64 = 8 << 20;
/// The limit of a line, bytes. A longer one is not read as a record.
const MAX_LINE: u64 = 4 << 20;

/// One moment at which the balancer changed a decision, with all that it knew.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The moment, Unix time.
    pub unix_ms: u64,
    /// The processes whose decision changed, by their PIDs at home.
    pub changed: Vec<i32>,
    /// The balancer's settings at that moment.
    pub settings: Settings,
    /// The balancer's view of the cluster.
    pub cluster: Cluster,
    /// The number of nodes that the balancer knew, if `cluster` has only those that mattered; else 0.
    pub nodes_known: usize,
    /// All decisions of that moment, unchanged ones among them.
    pub decisions: Vec<Decision>,
}

impl Record {
    /// One line for each changed decision: the PID, then the decision and its reason.
    pub fn sentences(&self) -> impl Iterator<Item = (i32, String)> {
        let changed = self.decisions.iter().filter(|decision| self.changed.contains(&decision.pid));
        changed.map(|decision| {
            (decision.pid, format!("{}: {}", self.verdict(decision.action), decision.explain(&self.cluster)))
        })
    }

    fn verdict(&self, action: Action) -> String {
        match action {
            Action::Stay => "stay".into(),
            Action::Move(to) => {
                let name = self.cluster.nodes.get(to).map_or("another node", |node| node.name.as_str());
                format!("move to {name}")
            }
        }
    }
}

/// The file of records that the daemon writes.
#[derive(Debug)]
pub struct Log {
    folder: PathBuf,
    bytes: u64,
}

impl Log {
    /// Continues the file in the state directory, if there is one.
    pub fn open(state_dir: &Path) -> Log {
        let bytes = fs::metadata(state_dir.join(FILE)).map_or(0, |file| file.len());
        Log { folder: state_dir.into(), bytes }
    }

    /// Adds a record. If the disk is full, only the history suffers.
    pub fn add(&mut self, record: &Record) {
        if let Err(error) = self.append(record) {
            tracing::warn!(%error, folder = %self.folder.display(), "a decision could not be written");
        }
    }

    fn append(&mut self, record: &Record) -> io::Result<()> {
        let path = self.folder.join(FILE);
        let mut line = serde_json::to_vec(record)?;
        line.push(b'\n');
        if self.bytes + line.len() as u64 > MAX_FILE && self.bytes > 0 {
            fs::rename(&path, self.folder.join(OLD_FILE))?;
            self.bytes = 0;
        }
        OpenOptions::new().create(true).append(true).open(&path)?.write_all(&line)?;
        self.bytes += line.len() as u64;
        Ok(())
    }
}

/// All records that a daemon has written and still has, oldest first.
pub fn written(state_dir: &Path) -> impl Iterator<Item = Record> + use<> {
    let files = [OLD_FILE, FILE].map(|name| File::open(state_dir.join(name)));
    files.into_iter().flatten().flat_map(records)
}

/// The records of a file. Lines that are not records (a write cut short) are skipped.
pub fn read(path: &Path) -> io::Result<impl Iterator<Item = Record> + use<>> {
    File::open(path).map(records)
}

fn records(file: File) -> impl Iterator<Item = Record> {
    let mut reader = BufReader::new(file);
    std::iter::from_fn(move || {
        loop {
            let mut line = Vec::new();
            let read = (&mut reader).take(MAX_LINE).read_until(b'\n', &mut line);
            if !matches!(read, Ok(bytes) if bytes > 0) {
                return None;
            }
            if let Ok(record) = serde_json::from_slice(&line) {
                return Some(record);
            }
        }
    })
}

/// The changes that other settings would have made to past decisions.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Simulation {
    /// Moments that were decided again.
    pub moments: usize,
    /// Moments of which only the nodes that mattered are known. With other settings, other nodes might matter.
    pub moments_in_part: usize,
    /// Decisions at these moments.
    pub decisions: usize,
    /// Moves that the balancer decided on.
    pub moves_before: usize,
    /// Moves that the other settings would have led to.
    pub moves_after: usize,
    /// The decisions that differ, one for each process and moment.
    pub differences: Vec<Difference>,
}

/// A decision that other settings would have changed.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Difference {
    /// The moment, Unix time.
    pub unix_ms: u64,
    /// The process, by its PID at home.
    pub pid: i32,
    /// The decision that was taken: `stay` or `move to NODE`.
    pub before: String,
    /// The reason for it.
    pub before_reason: String,
    /// The decision with the other settings.
    pub after: String,
    /// The reason for it.
    pub after_reason: String,
}

/// Checks that the balancer has settings of these names and accepts their values, even if there is no record to try
/// them on.
pub fn check(changes: &[(String, String)]) -> Result<(), String> {
    let mut settings = Settings::default();
    changes.iter().try_for_each(|(key, value)| {
        settings.set(key, value).map_err(|error| match &error {
            SettingsError::Unknown(_) => {
                let known = settings.show();
                format!("{error}{}", spelling::hint(key, known.keys().map(String::as_str)))
            }
            SettingsError::Value { .. } => format!("`{key}`: {error}"),
        })
    })
}

impl Simulation {
    /// Decides a recorded moment again with `changes` to its settings. Each moment is taken as it was really seen: how
    /// the other settings would have changed the later ones is not known.
    pub fn add(&mut self, record: &Record, changes: &[(String, String)]) -> Result<(), SettingsError> {
        let mut settings = record.settings.clone();
        changes.iter().try_for_each(|(key, value)| settings.set(key, value))?;
        let replay = loadsched::replay([&record.cluster], &record.settings, &settings);
        self.moments += replay.views;
        self.moments_in_part += usize::from(record.nodes_known > 0);
        self.decisions += replay.decisions;
        self.moves_before += replay.moves_before;
        self.moves_after += replay.moves_after;
        self.differences.extend(replay.differences.into_iter().map(|one| Difference {
            unix_ms: record.unix_ms,
            pid: one.pid,
            before: record.verdict(one.before.action),
            before_reason: one.before_reason,
            after: record.verdict(one.after.action),
            after_reason: one.after_reason,
        }));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use loadsched::{Node, Process};

    fn record(unix_ms: u64) -> Record {
        let node = |name: &str, runnable| Node {
            name: name.into(),
            runnable,
            mem_total_bytes: 8 << 30,
            mem_available_bytes: 7 << 30,
            ..Node::default()
        };
        let process =
            |pid| Process { pid, demand: 1.0, cpu_ms: 60_000, age_ms: 60_000, ..Process::default() };
        let cluster = Cluster {
            nodes: vec![node("n1", 4.0), node("n2", 0.0)],
            home: Some(0),
            processes: (1..=4).map(process).collect(),
            ..Cluster::default()
        };
        let settings = Settings::default();
        let decisions = loadsched::decide(&cluster, &settings);
        Record { unix_ms, changed: vec![1], settings, cluster, decisions, ..Record::default() }
    }

    #[test]
    fn they_are_kept_bounded_and_decided_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut log = Log::open(folder.path());
        let size = serde_json::to_vec(&record(1)).expect("encodes").len() as u64 + 1;
        let count = 3 * MAX_FILE / size;
        (0..count).for_each(|at| log.add(&record(at)));
        let files = [FILE, OLD_FILE].map(|name| fs::metadata(folder.path().join(name)).expect("there").len());
        assert!(files.iter().all(|bytes| *bytes <= MAX_FILE), "{files:?}");
        fs::write(folder.path().join("cut"), b"{\"unix_ms\": 3, \"chan").expect("written");
        assert_eq!(read(&folder.path().join("cut")).expect("opens").count(), 0);
        let last = written(folder.path()).last().expect("some");
        assert_eq!(last.unix_ms, count - 1);
        assert_eq!(last.decisions, record(0).decisions);

        let mut same = Simulation::default();
        same.add(&last, &[]).expect("no change");
        assert!(same.differences.is_empty() && same.moves_before > 0, "{same:?}");
        let mut other = Simulation::default();
        other.add(&last, &[("min_age_ms".into(), "100000".into())]).expect("a setting");
        assert_eq!(other.moves_after, 0);
        assert!(other.differences[0].before.starts_with("move to n2"), "{other:?}");
        assert!(other.add(&last, &[("nonsense".into(), "1".into())]).is_err());
    }
}

//! Observes the CPU time and the memory that a move takes on both nodes, every few milliseconds.
//!
//! The CPU time is that of all processes of both nodes. It includes the victim and its guest, as they do a part of the
//! move (a quiet victim itself uses next to nothing). The kernel counts it in ticks of 10 ms for each process.
//!
//! The memory is that of daemons, shepherds and guest-inits, anonymous and shared, without files. The victim, its
//! deputy and its guest do not count, and neither does the process that retains the guest's memory, as that is the same
//! memory. Memory that the kernel holds for sockets is in no process.

use super::cluster::Cluster;
use anyhow::{Context, Result, bail};
use linux::proc::status::{Stat, Status};
use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

const PERIOD: Duration = Duration::from_millis(3);
/// Length of a tick (USER_HZ), ms (proc_pid_stat(5)); the same on every x86-64.
const TICK_MS: f64 = 10.0;

/// The cost of a move.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cost {
    /// CPU time of both nodes, milliseconds.
    pub cpu_ms: f64,
    /// Memory on node 1 and 2 at most, less that before the move, bytes.
    pub extra_bytes: [u64; 2],
}

/// An observation that goes on until it is ended.
pub struct Watch {
    ended: Arc<AtomicBool>,
    looks: JoinHandle<Seen>,
}

impl Watch {
    /// Starts the observation. The memory of the victim, which has this PID in node 1, does not count.
    pub fn start(cluster: &Cluster, victim: i32) -> Watch {
        let folders = [cluster.proc_folder(1), cluster.proc_folder(2)];
        let ended = Arc::new(AtomicBool::new(false));
        let mut seen = Seen { victim, ..Seen::default() };
        // The first look is over when this function returns. It shows the state before the move.
        seen.look(&folders);
        let looks = std::thread::spawn({
            let ended = Arc::clone(&ended);
            move || {
                while !ended.load(Ordering::Relaxed) {
                    std::thread::sleep(PERIOD);
                    seen.look(&folders);
                }
                seen
            }
        });
        Watch { ended, looks }
    }

    /// Ends the observation.
    pub fn end(self) -> Result<Cost> {
        self.ended.store(true, Ordering::Relaxed);
        match self.looks.join() {
            Ok(seen) => seen.cost().context("no process of the nodes was seen"),
            Err(_) => bail!("the look at the nodes' processes has failed"),
        }
    }
}

/// The CPU time that the processes of node 1 have used, except for the victim, ms.
pub fn cpu_beside_ms(cluster: &Cluster, victim: i32) -> f64 {
    let others = processes(&cluster.proc_folder(1)).into_iter().filter(|(pid, _)| *pid != victim);
    others.filter_map(|(_, folder)| Process::read(&folder)).map(|one| one.ticks as f64 * TICK_MS).sum()
}

/// Identifies a process by its node, its PID there, and its start time.
type Key = (usize, i32, u64);

#[derive(Default)]
struct Seen {
    victim: i32,
    /// First and last CPU time of each process, ticks.
    ticks: HashMap<Key, (u64, u64)>,
    /// Memory on both nodes at each look, bytes.
    memory: Vec<[u64; 2]>,
}

impl Seen {
    fn look(&mut self, folders: &[PathBuf; 2]) {
        let first = self.memory.is_empty();
        let mut memory = [0; 2];
        for (node, folder) in folders.iter().enumerate() {
            for (pid, folder) in processes(folder) {
                // The process may end during the look.
                let Some(process) = Process::read(&folder) else { continue };
                // A new process has used all of its CPU time since the first look.
                let before = if first { process.ticks } else { 0 };
                let entry = self.ticks.entry((node, pid, process.started)).or_insert((before, 0));
                entry.1 = process.ticks;
                if (node, pid) != (0, self.victim) && !process.is_guest {
                    memory[node] += process.own_bytes;
                }
            }
        }
        self.memory.push(memory);
    }

    fn cost(&self) -> Option<Cost> {
        let before = self.memory.first()?;
        let most = |node: usize| self.memory.iter().map(|at| at[node]).max().unwrap_or(0);
        let ticks: u64 = self.ticks.values().map(|(first, last)| last.saturating_sub(*first)).sum();
        Some(Cost {
            cpu_ms: ticks as f64 * TICK_MS,
            extra_bytes: [0, 1].map(|node| most(node) - before[node].min(most(node))),
        })
    }
}

fn processes(folder: &Path) -> Vec<(i32, PathBuf)> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()))).collect()
}

#[derive(Debug, PartialEq, Eq)]
struct Process {
    /// The process is in a guest sandbox and is not its PID 1: it is the guest, or has the same memory.
    is_guest: bool,
    own_bytes: u64,
    ticks: u64,
    started: u64,
}

impl Process {
    fn read(folder: &Path) -> Option<Process> {
        let status = fs::read_to_string(folder.join("status")).ok()?;
        let stat = fs::read_to_string(folder.join("stat")).ok()?;
        Process::parse(&status, &stat)
    }

    fn parse(status: &str, stat: &str) -> Option<Process> {
        let (status, stat) = (Status::parse(status.as_bytes()), Stat::parse(stat));
        let kib = |name| status.line(name)?.trim().strip_suffix(" kB")?.parse::<u64>().ok();
        // The PIDs, from the node's PID namespace inwards.
        let numbers = status.numbers("NSpid");
        Some(Process {
            is_guest: numbers.len() > 1 && numbers.last() != Some(&1),
            own_bytes: (kib("RssAnon").unwrap_or(0) + kib("RssShmem").unwrap_or(0)) << 10,
            ticks: stat.number(14)? + stat.number(15)?,
            started: stat.number(22)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_read() {
        let status =
            "Name:\tmigd\nNSpid:\t77\t5\nRssAnon:\t    20 kB\nRssFile:\t 900 kB\nRssShmem:\t  4 kB\n";
        let rest: Vec<String> = (4..=24).map(|n| n.to_string()).collect();
        let stat = format!("77 (a ) b) S {}", rest.join(" "));
        let process = Process::parse(status, &stat).expect("whole");
        assert_eq!(process, Process { is_guest: true, own_bytes: 24 << 10, ticks: 29, started: 22 });
        assert_eq!(Process::parse(status, "77 (x) S 1"), None);
    }

    #[test]
    fn what_was_before_does_not_count() {
        let ticks = HashMap::from([((0, 1, 1), (100, 130)), ((1, 2, 2), (0, 7))]);
        let seen = Seen { victim: 5, ticks, memory: vec![[10, 50], [40, 20], [30, 30]] };
        let cost = seen.cost().expect("looks");
        assert_eq!((cost.cpu_ms, cost.extra_bytes), (370.0, [30, 0]));
    }
}

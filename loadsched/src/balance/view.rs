//! The policy's whole input, as one value that can be stored and decided again.
//!
//! Every field may be left out (`..Default::default()`, and likewise in JSON): an unknown value does not count.
//! Nothing here is trusted, and [`crate::balance::sane`] says what is believed.

use serde::{Deserialize, Serialize};

/// A node, as the policy sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    /// The node's name.
    pub name: String,
    /// The node can be reached.
    pub up: bool,
    /// The node takes no guests.
    pub blocked: bool,
    /// The balancer moves no process away from the node.
    pub stay: bool,
    /// The node is being emptied: it takes no guests, and its guests have to leave.
    pub draining: bool,
    /// The node takes only processes that name it in [`Process::allowed`].
    pub reserved: bool,
    /// Number of CPUs; a share of one counts as that share.
    pub cpus: f64,
    /// Speed of a CPU; the standard node has 1.
    pub speed: f64,
    /// Decayed number of runnable threads, including those of guests.
    pub runnable: f64,
    /// Runnable threads by a steady average ([`crate::Average::steady`]), in which small differences show only if they
    /// last. Absent: [`Node::runnable`] counts.
    pub steady_runnable: Option<f64>,
    /// Runnable threads of guests alone.
    pub guest_runnable: f64,
    /// CPU time that the runnable processes are expected to need still, in all, ms: as much as each has used so far.
    /// Absent: they count as long as the process that is decided on.
    pub work_left_ms: Option<f64>,
    /// CPU time that the longest of these processes is expected to need still, ms.
    pub longest_left_ms: Option<f64>,
    /// Guests get only the CPU time that the node's own processes leave.
    pub guests_yield: bool,
    /// Number of guests on the node.
    pub guests: u32,
    /// Limit of guests; absent: no limit.
    pub max_guests: Option<u32>,
    /// Memory of the guests, bytes.
    pub guest_mem_bytes: u64,
    /// Limit of memory for guests, bytes; absent: no limit.
    pub max_guest_mem_bytes: Option<u64>,
    /// Total memory, bytes.
    pub mem_total_bytes: u64,
    /// Memory that processes could still use, bytes.
    pub mem_available_bytes: u64,
    /// Speed at which the available memory falls, bytes a second.
    pub mem_falls_bytes_per_sec: u64,
    /// Swap space, bytes.
    pub swap_total_bytes: u64,
    /// Swap space in use, bytes.
    pub swap_used_bytes: u64,
    /// PSI `some avg10` of memory, per cent; absent: the kernel does not tell.
    pub psi_memory_pct: Option<f64>,
    /// PSI `some avg10` of I/O, per cent. It is for readers of the history, and no rule uses it.
    pub psi_io_pct: Option<f64>,
    /// Classes that the node belongs to.
    pub classes: Vec<String>,
    /// Bytes that a move to or from the node carries in a second, as measured; absent:
    /// [`crate::Settings::bytes_per_sec`].
    pub link_bytes_per_sec: Option<u64>,
    /// Round trip between the node and the home of the processes, µs; absent: some 100.
    pub rtt_us: Option<u32>,
    /// Time that a guest on the node waits for a call that its home makes, µs; absent: little more than the round trip.
    pub call_us: Option<u32>,
    /// Part of the promised CPU time that guests on the node really got; 1: all of it. Absent: unknown.
    pub kept_promise: Option<f64>,
    /// Age of these figures, ms.
    pub age_ms: u64,
}

impl Default for Node {
    /// A standard node with one CPU, idle, with unknown memory.
    fn default() -> Node {
        Node {
            name: String::new(),
            up: true,
            blocked: false,
            stay: false,
            draining: false,
            reserved: false,
            cpus: 1.0,
            speed: 1.0,
            runnable: 0.0,
            steady_runnable: None,
            guest_runnable: 0.0,
            work_left_ms: None,
            longest_left_ms: None,
            guests_yield: false,
            guests: 0,
            max_guests: None,
            guest_mem_bytes: 0,
            max_guest_mem_bytes: None,
            mem_total_bytes: 0,
            mem_available_bytes: 0,
            mem_falls_bytes_per_sec: 0,
            swap_total_bytes: 0,
            swap_used_bytes: 0,
            psi_memory_pct: None,
            psi_io_pct: None,
            classes: Vec::new(),
            link_bytes_per_sec: None,
            rtt_us: None,
            call_us: None,
            kept_promise: None,
            age_ms: 0,
        }
    }
}

/// A process whose home is the deciding node. For [`crate::evict`]: a guest of the deciding node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Process {
    /// PID at home.
    pub pid: i32,
    /// The node on which the process runs: an index into the nodes.
    pub node: usize,
    /// The process' home: an index into the nodes; absent: [`Cluster::home`].
    pub home: Option<usize>,
    /// Decayed number of the process' threads that want to run.
    pub demand: f64,
    /// Memory of the process, bytes.
    pub mem_bytes: u64,
    /// Memory that the process writes to, bytes a second; each page counts once.
    pub dirty_bytes_per_sec: u64,
    /// CPU time used so far on all nodes, ms of a standard CPU: on a node of speed 2, a second counts twice.
    pub cpu_ms: u64,
    /// CPU time that the process will need in all, ms, if earlier runs or its owner tell.
    pub expected_cpu_ms: Option<u64>,
    /// Time since the process' start, ms.
    pub age_ms: u64,
    /// Time since the process' last move, ms; absent: it has never moved.
    pub resident_ms: Option<u64>,
    /// Cost of that move, ms: the time for which the process stood still, and the CPU time of the copying; 0: it has
    /// never moved.
    pub last_move_ms: u64,
    /// Bytes that the process reads and writes for each second of CPU time: through its home while it is away, and in
    /// its home's files while it is there.
    pub home_io_bytes_per_sec: u64,
    /// System calls that home makes for the process, or would have to make, for each second of CPU time.
    pub home_calls_per_sec: f64,
    /// Part of a standard CPU that the process, or others of its like, got away from home, if that was less than at
    /// home.
    pub away_rate: Option<f64>,
    /// Part of a standard CPU that each thread of the process really gets at home, if it wants to run all the time.
    pub home_rate: Option<f64>,
    /// The balancer sent the process to its present node, away from home. If the process loses by that, it goes home at
    /// once.
    pub is_sent: bool,
    /// Time for which the process is expected to do without its home, ms. Then it makes a call for which it has to come
    /// back. Absent: for good.
    pub away_ms: Option<u64>,
    /// Time since the process' terminal last had input, ms; absent: it has no terminal, or never had input.
    pub terminal_ms: Option<u64>,
    /// The process stands for a family that is away from home. So many of its processes, or smaller families, would each
    /// move by themselves if they were at home; see [`crate::family::movers`].
    pub movers: u32,
    /// CPU time that each of them has used at least, ms.
    pub mover_ms: u64,
    /// These members end within seconds, and each one that follows would need a move of its own.
    pub has_batch: bool,
    /// The process stands for a family at home whose members have just begun to run side by side. They may soon move by themselves.
    pub may_part: bool,
    /// The growth of the process' memory, bytes a second.
    pub grows_bytes_per_sec: u64,
    /// The time for which that growth has lasted, ms.
    pub has_grown_ms: u64,
    /// The process stands for a family whose members may leave by themselves if memory is short. They go first: the whole
    /// family would take its growth along.
    pub is_divisible: bool,
    /// The owner says that the process computes: it counts as wanting a CPU, whatever it does at the moment.
    pub cpu_bound: bool,
    /// The owner says that the process mostly does I/O: once at home, it stays there.
    pub io_bound: bool,
    /// Least time that the process stays after that move, ms, because earlier moves brought it nothing.
    pub stay_ms: u64,
    /// The reason why the balancer must leave the process alone, if there is one.
    pub held: Option<String>,
    /// The reason why only lack of memory may move the process, if there is one.
    pub settled: Option<String>,
    /// Nodes that the process may use; empty: all.
    pub allowed: Vec<usize>,
    /// Nodes to which the process is not sent at present.
    pub avoided: Vec<usize>,
    /// Classes of nodes that the process may use; empty: all.
    pub classes: Vec<String>,
}

/// Every process is expected to need at least so much more CPU time, ms.
pub(crate) const LEAST_LEFT_MS: f64 = 1000.0;
/// A known length is not exact: a process counts as having at least this part of its used CPU time still to go.
const NEVER_NEARER: f64 = 0.03;

impl Process {
    /// CPU time that the process is expected to need still, ms. A process is expected to use as much again as it has
    /// used so far (Harchol-Balter, Downey, ACM TOCS 1997), unless its length is known. A process that has outlived its
    /// known length by some time is expected to run for that time once more.
    pub fn left_ms(&self) -> f64 {
        let used = self.cpu_ms as f64;
        let known = self.expected_cpu_ms.map(|all| (all as f64 - used).abs().max(used * NEVER_NEARER));
        known.unwrap_or(used).max(LEAST_LEFT_MS)
    }
}

/// A move under way, or so recent that the nodes' averages do not fully show it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnderWay {
    /// The node that the process leaves: an index; out of range: a node that is not in the list.
    pub from: usize,
    /// The node that the process goes to.
    pub to: usize,
    /// Threads of the process that want to run.
    pub demand: f64,
    /// CPU time that the process is expected to need still (as much as it has used so far), ms.
    pub left_ms: u64,
    /// Memory of the process, bytes.
    pub mem_bytes: u64,
    /// Time since the move's commit, ms; absent: the move is still under way.
    pub arrived_ms: Option<u64>,
}

/// Everything that the policy knows at one moment.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cluster {
    /// All nodes known.
    pub nodes: Vec<Node>,
    /// The home of the processes: an index into the nodes; absent: unknown, and locality does not count.
    pub home: Option<usize>,
    /// The processes to decide on.
    pub processes: Vec<Process>,
    /// Moves that the nodes' figures do not show yet.
    pub under_way: Vec<UnderWay>,
    /// A random number, which chooses among equal nodes.
    pub dice: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_known_of_a_length_is_not_exact() {
        let left =
            |cpu_ms, expected_cpu_ms| Process { cpu_ms, expected_cpu_ms, ..Process::default() }.left_ms();
        assert_eq!(left(60_000, None), 60_000.0, "as much again");
        assert_eq!(left(60_000, Some(100_000)), 40_000.0);
        assert_eq!(left(99_000, Some(100_000)), 2_970.0, "never quite at its end");
        assert_eq!(left(300_000, Some(100_000)), 200_000.0, "it has outlived what was known");
    }
}

//! The amount of work in a benchmark run.

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::Serialize;
use std::fs;

/// Size for measures that use one size only, MiB. If it is not among the sizes, the largest one below it is taken.
pub const ONE_SIZE_MIB: u64 = 1024;

/// What can be measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "snake_case")]
#[value(rename_all = "snake_case")]
pub enum Topic {
    /// The freeze that a victim sees, by size, dirty rate, threads and memory
    Freeze,
    /// The whole move
    Total,
    /// The whole move of python3 and sqlite3
    Heaps,
    /// The second visit to the same node
    Revisit,
    /// The freeze of a change of home, against that of a move
    Rehome,
    /// The freeze of a container's move, against its dump and restore
    Container,
    /// How much slower a job is while its memory is copied
    Slowdown,
    /// CPU time of both ends
    Cpu,
    /// Memory that moving takes at both ends
    Memory,
    /// The start of a job
    Start,
    /// The whole move over a slow link
    Link,
    /// Jobs on a busy home with idle nodes beside it, with the balancer on and off
    Balancer,
    /// Jobs on a busy home with idle nodes beside it: where they run
    Shares,
    /// Jobs of several processes, and with mapped files: starting programs, pipes, freezes
    Families,
    /// Reading and writing a large file of home's, against the link's rate
    Large,
    /// `cc -O2`, away against at home
    Cc,
    /// The start of python3, away against at home
    Python,
    /// `git status` and `find`, away against at home
    Walks,
    /// Other work on home's files, away against at home
    Files,
    /// Work in a shared folder, away against at home
    Shared,
    /// The build of `--package` with `--spread` on three nodes, against one node
    Make,
    /// A dozen jobs on three nodes, against one node
    Spread,
    /// The cost of checkpoints, and the time until a job goes on after a fault
    Faults,
    /// Servers and MPI ranks that are away: requests, pauses, round trips
    Network,
    /// MPI ranks on a trusted network
    Trusted,
    /// Routes against HAProxy configured by hand, beside a crowded node, and when a node dies
    Routes,
    /// `mosctl flows` of many connections, and what watching costs a server
    Flows,
    /// The batch queue against Slurm and `xargs`: rates, the start of a job, lists, a million tasks
    Queue,
}

impl Topic {
    /// The name of the topic in `--only`.
    pub fn word(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_string())
    }

    /// The lab in which the topic is measured.
    pub fn lab(self) -> Lab {
        match self {
            Topic::Link => Lab::SlowLink,
            Topic::Balancer | Topic::Faults | Topic::Network | Topic::Flows => Lab::Three,
            Topic::Routes => Lab::Services,
            Topic::Trusted => Lab::ThreeTrusted,
            Topic::Shares | Topic::Make | Topic::Spread => Lab::ThreeWithShares,
            Topic::Shared | Topic::Rehome => Lab::SharedFolder,
            Topic::Queue => Lab::Queue,
            _ => Lab::Two,
        }
    }
}

/// The labs of a benchmark, in the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lab {
    Two,
    SharedFolder,
    SlowLink,
    Three,
    /// With the setting `trusted_network`.
    ThreeTrusted,
    /// Each node has a share of the CPUs for itself.
    ThreeWithShares,
    /// The same with a shared folder, and a fourth node for clients.
    Services,
    Queue,
}

/// Sizes, rates and repetitions of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Number of runs of each measure.
    pub repeat: u32,
    /// `--short`: a little of everything.
    pub short: bool,
    /// Sizes of victims whose freeze is measured, MiB.
    pub sizes: Vec<u64>,
    /// Dirty rates of these victims, MB/s.
    pub rates: Vec<u64>,
    /// Size for measures that use one size only, MiB.
    pub size_mib: u64,
    /// Size of the heaps of real programs, MiB.
    pub heap_mib: u64,
    /// Size of the victim that moves over the slow link, MiB.
    pub link_mib: u64,
    /// The folder of a package that `make` builds.
    pub package: Option<std::path::PathBuf>,
    /// A folder for `PYTHONPATH` that has numpy.
    pub numpy: Option<std::path::PathBuf>,
    /// An environment of conda that has Python and numpy.
    pub conda: Option<std::path::PathBuf>,
    /// The rate of the links, if they have one.
    pub link_mbit_per_s: Option<f64>,
}

impl Plan {
    /// The plan for `--short`, or for a full run.
    pub fn new(short: bool, repeat: Option<u32>, sizes: Option<Vec<u64>>, rates: Option<Vec<u64>>) -> Plan {
        let (all_sizes, all_rates): (&[u64], &[u64]) =
            if short { (&[16, 64], &[0, 50]) } else { (&[64, 1024, 4096], &[0, 5, 50, 500]) };
        let (heap_mib, link_mib) = if short { (32, 4) } else { (256, 128) };
        let sizes = sizes.unwrap_or_else(|| all_sizes.to_vec());
        let up_to_one_gib = sizes.iter().copied().filter(|mib| *mib <= ONE_SIZE_MIB).max();
        let size_mib = up_to_one_gib.or(sizes.iter().copied().min()).unwrap_or(ONE_SIZE_MIB);
        Plan {
            repeat: repeat.unwrap_or(if short { 1 } else { 9 }),
            short,
            sizes,
            rates: rates.unwrap_or_else(|| all_rates.to_vec()),
            size_mib,
            heap_mib,
            link_mib,
            package: None,
            numpy: None,
            conda: None,
            link_mbit_per_s: None,
        }
    }
}

/// A rate as `tc` takes it, such as `1gbit`, in Mbit/s.
pub fn mbit_per_s(rate: &str) -> Option<f64> {
    let of =
        |(unit, mbit): (&str, f64)| Some(rate.to_lowercase().strip_suffix(unit)?.parse::<f64>().ok()? * mbit);
    [("gbit", 1e3), ("mbit", 1.0), ("kbit", 1e-3)].into_iter().find_map(of)
}

/// This machine in words.
pub fn machine() -> String {
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpuinfo.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let (cpus, (major, minor)) =
        (std::thread::available_parallelism().map_or(1, usize::from), linux::kernel::version());
    format!("{cpus} CPUs ({}) and Linux {major}.{minor}", model.map_or("unknown", |(_, name)| name))
}

/// The CPUs of a node that has its own: one, or as much as leaves a fourth share for the daemons and the links.
pub fn cpus_of_a_node() -> f64 {
    (std::thread::available_parallelism().map_or(1, usize::from) as f64 / 4.0).min(1.0)
}

/// The reason why the machine has too little memory for a victim of this size; `None`: it has enough.
pub fn lack_of_memory(size_mib: u64) -> Result<Option<String>> {
    let meminfo = fs::read_to_string("/proc/meminfo").context("/proc/meminfo cannot be read")?;
    Ok(lack(size_mib, available_mib(&meminfo).context("/proc/meminfo has no MemAvailable")?))
}

/// The memory that is needed covers the victim, its guest, the twin, the shepherds, and other users of the machine.
fn lack(size_mib: u64, available_mib: u64) -> Option<String> {
    let needed = size_mib * 9 / 4 + 1024;
    (available_mib < needed)
        .then(|| format!("it needs {needed} MiB of memory, {available_mib} are available"))
}

fn available_mib(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? / 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_run_takes_nine_and_what_is_asked_for_comes_first() {
        assert_eq!(Plan::new(false, None, None, None).repeat, 9);
        assert_eq!(Plan::new(true, None, None, None).repeat, 1);
        let plan = Plan::new(true, Some(3), Some(vec![7]), None);
        assert_eq!((plan.repeat, plan.size_mib, plan.sizes, plan.rates), (3, 7, vec![7], vec![0, 50]));
        let one_size = |sizes: &[u64]| Plan::new(false, None, Some(sizes.to_vec()), None).size_mib;
        assert_eq!((one_size(&[64, 1024, 4096]), one_size(&[256, 64]), one_size(&[4096])), (1024, 256, 4096));
    }

    #[test]
    fn what_does_not_fit_is_told() {
        assert_eq!(available_mib("MemTotal: 9 kB\nMemAvailable:   20480 kB\n"), Some(20));
        assert_eq!(lack(64, 4000), None);
        assert!(lack(4096, 8000).is_some_and(|why| why.contains("10240 MiB")));
    }
}

//! The machines of a simulation, as a TOML file describes them.

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::path::Path;

/// The nodes and the network between them.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Hardware {
    /// Bytes that a node's link carries in a second.
    pub link_bytes_per_sec: u64,
    /// Round trip between two nodes, µs.
    pub rtt_us: u32,
    /// Time for which a process stands still in a move, ms.
    pub freeze_ms: u64,
    /// CPU time that a move takes for each GiB, both ends together, ms.
    pub move_cpu_ms_per_gib: u64,
    /// Real CPUs that all nodes share, as virtual machines of one host do; absent: each node has the CPUs that it
    /// reports.
    pub real_cpus: Option<f64>,
    /// The nodes.
    #[serde(rename = "node")]
    pub nodes: Vec<Machine>,
}

/// One node, or several equal ones.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Machine {
    /// Name of the node; absent: `node1`, `node2`, …
    pub name: String,
    /// Number of such nodes.
    pub count: usize,
    /// CPUs; a share of one counts as that share.
    pub cpus: f64,
    /// Speed of a CPU; 1 is the standard node.
    pub speed: f64,
    /// Memory, bytes.
    pub mem_bytes: u64,
}

impl Default for Hardware {
    /// A gigabit network, and the measured cost of moves (`docs/figures.md`): the CPU time of 2.6 raw copies, each of
    /// which takes a second a GiB.
    fn default() -> Hardware {
        Hardware {
            link_bytes_per_sec: 117_000_000,
            rtt_us: 100,
            freeze_ms: 30,
            move_cpu_ms_per_gib: 2600,
            real_cpus: None,
            nodes: Vec::new(),
        }
    }
}

impl Default for Machine {
    fn default() -> Machine {
        Machine { name: String::new(), count: 1, cpus: 1.0, speed: 1.0, mem_bytes: 16 << 30 }
    }
}

impl Hardware {
    /// A cluster of `count` equal nodes.
    pub fn alike(count: usize, cpus: f64) -> Hardware {
        let machine = Machine { count, cpus, ..Machine::default() };
        Hardware { nodes: vec![machine], ..Hardware::default() }.spelled_out()
    }

    /// The most CPUs that a node has.
    pub fn most_cpus(&self) -> f64 {
        self.nodes.iter().map(|node| node.cpus).fold(0.01, f64::max)
    }

    /// Reads a cluster from a TOML file.
    pub fn read(path: &Path) -> Result<Hardware> {
        let text = api::files::read_text(path, api::files::TYPED)
            .with_context(|| format!("{} cannot be read", path.display()))?;
        let hardware: Hardware = toml::from_str(&text).map_err(|error| {
            let line = 1 + text[..error.span().map_or(0, |at| at.start)].matches('\n').count();
            anyhow::anyhow!(
                "{} does not describe a cluster: line {line}: {}",
                path.display(),
                error.message()
            )
        })?;
        let hardware = hardware.spelled_out();
        ensure!(!hardware.nodes.is_empty(), "{} has no [[node]]", path.display());
        for node in &hardware.nodes {
            ensure!(
                (0.01..=1024.0).contains(&node.cpus)
                    && (0.02..=64.0).contains(&node.speed)
                    && node.mem_bytes > 0,
                "{}: {} must have 0.01 to 1024 CPUs, a speed of 0.02 to 64, and memory",
                path.display(),
                node.name
            );
        }
        Ok(hardware)
    }

    /// The same nodes, each on its own and with a name.
    pub fn spelled_out(self) -> Hardware {
        let each =
            self.nodes.iter().flat_map(|machine| std::iter::repeat_n(machine, machine.count.min(100_000)));
        let named = each.enumerate().map(|(index, machine)| Machine {
            name: match machine.name.as_str() {
                "" => format!("node{}", index + 1),
                name if machine.count > 1 => format!("{name}{}", index + 1),
                name => name.to_string(),
            },
            count: 1,
            ..machine.clone()
        });
        Hardware { nodes: named.collect(), ..self }
    }
}

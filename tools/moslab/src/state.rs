//! The state of a lab, which its supervisor writes and every verb reads.

use super::identity::ProcessId;
use super::place::Place;
use anyhow::{Context, Result, bail};
use api::advice::advised;
use serde::{Deserialize, Serialize};
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

/// The state of a whole lab. The fields are those of `moslab status --json`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LabState {
    /// Name of the lab.
    pub name: String,
    /// `starting` or `up`.
    pub phase: String,
    /// The lab's supervisor.
    pub keeper: ProcessId,
    /// The ordinary user of the nodes.
    pub user: String,
    /// CPUs that the first node may use; absent: no limit. Each node has its own number.
    pub cpus_per_node: Option<f64>,
    /// Rate of each node's link as `tc` takes it; absent: no limit.
    pub bandwidth: Option<String>,
    /// Control groups that were made for the lab, one for each controller's hierarchy.
    pub cgroups: Vec<PathBuf>,
    /// Options that could not be honoured, in words.
    pub notes: Vec<String>,
    /// The nodes in order.
    pub nodes: Vec<NodeState>,
}

/// The state of one node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeState {
    /// `node1`, `node2`, …
    pub name: String,
    /// Number of the node, from 1.
    pub number: u32,
    /// CPUs that the node may use; absent: no limit.
    #[serde(default)]
    pub cpus: Option<f64>,
    /// The numbers of the CPUs that only this node runs on; absent: the nodes share all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_cpus: Vec<usize>,
    /// Address of the node on the lab's bridge.
    pub address: Ipv4Addr,
    /// The node's PID 1 as seen from outside; absent: the node is down.
    pub init: Option<ProcessId>,
    /// The side of a partition on which the node is; 0: the main one.
    pub island: u32,
}

impl LabState {
    /// The state of a lab, whether its supervisor still runs or not; `None`: there is no such lab.
    pub fn load(place: &Place) -> Result<Option<LabState>> {
        let path = place.state_file();
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map(Some).with_context(|| {
                format!("{} is damaged; `moslab down --name {}`", path.display(), place.name())
            }),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error).with_context(|| format!("{} cannot be read", path.display())),
        }
    }

    /// The state of a lab that is up; an error if it is not.
    pub fn of_running(place: &Place) -> Result<LabState> {
        match LabState::load(place)? {
            Some(state) if state.keeper.alive() => Ok(state),
            Some(_) => bail!(advised(
                format!("lab {:?} has died (its keeper is gone)", place.name()),
                format!("`moslab down --name {}` clears what is left", place.name())
            )),
            None => bail!(advised(
                format!("there is no lab {:?}", place.name()),
                format!("start it with `moslab up --name {}`{}", place.name(), others(place))
            )),
        }
    }

    /// Writes the state in one step, so that a reader never sees half of it.
    pub fn save(&self, place: &Place) -> Result<()> {
        let path = place.state_file();
        let new = path.with_extension("new");
        fs::write(&new, serde_json::to_vec_pretty(self)?)
            .and_then(|()| fs::rename(&new, &path))
            .with_context(|| format!("{} cannot be written", path.display()))
    }

    /// Finds a node by its name, number or address.
    pub fn node(&self, what: &str) -> Result<&NodeState> {
        self.nodes
            .iter()
            .find(|n| n.name == what || n.number.to_string() == what || n.address.to_string() == what)
            .ok_or_else(|| {
                let names: Vec<&str> = self.nodes.iter().map(|n| n.name.as_str()).collect();
                let why = format!("lab {:?} has no node {what:?}", self.name);
                advised(why, format!("name one of {}", names.join(", "))).into()
            })
    }

    /// Finds a running node, and its PID 1.
    pub fn running_node(&self, what: &str) -> Result<(&NodeState, ProcessId)> {
        let node = self.node(what)?;
        match node.init {
            Some(init) if init.alive() => Ok((node, init)),
            _ => bail!(advised(
                format!("{} is down", node.name),
                format!("`moslab restart {} --name {}` brings it up again", node.name, self.name)
            )),
        }
    }
}

fn others(place: &Place) -> String {
    let others: Vec<String> = super::place::existing().into_iter().filter(|n| n != place.name()).collect();
    if others.is_empty() { String::new() } else { format!(" (there is: {})", others.join(", ")) }
}

//! The nodes that have asked for each address of a job, as this node has heard. The list outlasts the daemon.

use machine::files;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Debug)]
pub struct Claims {
    path: PathBuf,
    all: Mutex<BTreeMap<IpAddr, BTreeSet<String>>>,
    /// Held while this node asks for an address or gives one up, so that the others hear of both in order.
    pub(super) turn: Arc<tokio::sync::Mutex<()>>,
}

impl Claims {
    pub fn load(state_dir: &Path) -> Claims {
        let path = state_dir.join("addresses.json");
        Claims {
            all: Mutex::new(crate::node::load(&path).unwrap_or_default()),
            path,
            turn: Default::default(),
        }
    }

    /// Writes a claim to the disk. Returns all nodes that claim the address.
    pub(super) fn note(&self, ip: IpAddr, node: &str) -> io::Result<BTreeSet<String>> {
        let mut all = self.all.lock();
        all.entry(ip).or_default().insert(node.into());
        files::write_json_for_good(&self.path, &*all).map(|()| all[&ip].clone())
    }

    pub fn release(&self, ip: IpAddr, node: &str) {
        let mut all = self.all.lock();
        if all.get_mut(&ip).is_some_and(|nodes| nodes.remove(node)) {
            all.retain(|_, nodes| !nodes.is_empty());
            crate::node::store(&self.path, &*all);
        }
    }

    /// The addresses that a node claims.
    pub(super) fn of(&self, node: &str) -> Vec<IpAddr> {
        self.all.lock().iter().filter(|(_, nodes)| nodes.contains(node)).map(|(ip, _)| *ip).collect()
    }
}

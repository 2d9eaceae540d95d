//! Delegations: installed files that a host may read from its own disk without asking (`client/local/passthrough.rs`).
//!
//! The host's kernel cannot be told later that such a file has changed. So home keeps it from changing, by an fcntl(2) lease, until
//! the host is disconnected. Package managers and `install` replace files, and do not notice that.

use linux::file_lock::ReadLease;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Most delegations to one host. Each takes two descriptors here, and one there.
const MOST: usize = 512;

pub struct Delegation {
    pub lease: ReadLease,
    /// Stands for the guests' mappings, which keep no file open. They come home by it if the file has lost its name.
    pub handle: u64,
}

/// The files that are delegated to one host, by their nodes. `None`: it gets no more.
pub struct Delegations(Mutex<Option<BTreeMap<u64, Delegation>>>);

impl Delegations {
    pub fn new() -> Delegations {
        Delegations(Mutex::new(Some(BTreeMap::new())))
    }

    /// Adds what `make` gives, unless the file is delegated already, or there is no room with so many descriptors `allowed`.
    pub fn add(
        &self,
        node: u64,
        allowed: usize,
        make: impl FnOnce() -> Option<(u64, Delegation)>,
    ) -> Option<u64> {
        let mut all = self.0.lock();
        let all =
            all.as_mut().filter(|all| all.len() < MOST.min(allowed / 64) && !all.contains_key(&node))?;
        let (node, delegation) = make()?;
        all.insert(node, delegation);
        Some(node)
    }

    /// Takes a delegation out; `None`: all of them, for good.
    pub fn take(&self, node: Option<u64>) -> BTreeMap<u64, Delegation> {
        match node {
            None => self.0.lock().take().unwrap_or_default(),
            Some(node) => self.0.lock().iter_mut().filter_map(|all| all.remove_entry(&node)).collect(),
        }
    }

    pub fn handles(&self) -> Vec<u64> {
        self.0.lock().iter().flatten().map(|(_, delegation)| delegation.handle).collect()
    }

    /// A delegated file that somebody wants to write.
    pub fn wanted(&self) -> Option<u64> {
        self.0.lock().iter().flatten().find_map(|(node, it)| it.lease.is_wanted().then_some(*node))
    }
}

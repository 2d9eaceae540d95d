//! Home's table of leases.

use super::{Lease, Object};
use std::collections::BTreeMap;

/// Something that has happened to a file at home.
#[derive(Debug, Clone, Copy)]
pub enum Change<'a> {
    /// A name in the folder has come, gone, or leads to another file.
    Name(&'a [u8]),
    /// The file's contents or times have changed, or may do so unseen from now on.
    Contents,
    /// The file has another length.
    Length,
    /// Anything may have changed, the right to look into a folder too.
    Everything,
}

/// The leases that hosts hold, or are about to get.
#[derive(Debug, Default)]
pub struct Grantor {
    generations: BTreeMap<Object, u64>,
    last: u64,
}

impl Grantor {
    /// The lease for what home finds next. Each later change of the object has to be reported to [`Grantor::changed`].
    pub fn begin(&mut self, object: Object) -> Lease {
        self.last += 1;
        Lease { object, generation: *self.generations.entry(object).or_insert(self.last) }
    }

    /// Whether no change has been reported since a lease began.
    pub fn holds(&self, lease: Lease) -> bool {
        self.generations.get(&lease.object) == Some(&lease.generation)
    }

    pub fn is_leased(&self, object: Object) -> bool {
        self.generations.contains_key(&object)
    }

    /// Whether any part of a node is leased.
    pub fn has_leases(&self, node: u64) -> bool {
        self.generations.range(Object::all_of(node)).next().is_some()
    }

    pub fn count(&self) -> usize {
        self.generations.len()
    }

    /// Ends the leases that a change breaks, and returns the objects to recall.
    pub fn changed(&mut self, node: u64, change: Change<'_>) -> Vec<Object> {
        let mut ended = match change {
            Change::Contents => vec![Object::attributes(node), Object::contents(node)],
            Change::Length => vec![Object::length(node)],
            Change::Name(name) if name.is_ascii() => vec![Object::attributes(node), Object::name(node, name)],
            Change::Name(_) | Change::Everything => {
                self.generations.range(Object::all_of(node)).map(|(object, _)| *object).collect()
            }
        };
        ended.retain(|object| self.generations.remove(object).is_some());
        ended
    }

    /// Ends all leases, and returns the objects to recall.
    pub fn end_all(&mut self) -> Vec<Object> {
        std::mem::take(&mut self.generations).into_keys().collect()
    }
}

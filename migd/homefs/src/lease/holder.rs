//! A host's table of leases.

use super::{Lease, Object};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The leases that a host holds, each with the facts `T` that it keeps under it.
#[derive(Debug, Default)]
pub struct Holder<T> {
    held: BTreeMap<Object, (u64, T)>,
    /// The number of writes to each node that guests take for done, and home has not confirmed.
    writes: BTreeMap<u64, usize>,
}

impl<T: Default> Holder<T> {
    /// Takes a lease that has come with a reply, and gives the place for its facts. Home recalls a lease before it grants the
    /// object's next one, so facts that are there already are still right.
    pub fn accept(&mut self, lease: Lease) -> &mut T {
        let (generation, facts) = self.held.entry(lease.object).or_default();
        *generation = lease.generation;
        facts
    }

    /// The facts from which the host may answer.
    pub fn get(&self, object: Object) -> Option<&T> {
        self.held.get(&object).filter(|_| !self.is_written(object.node)).map(|(_, facts)| facts)
    }

    /// [`Holder::get`], to add to them.
    pub fn get_mut(&mut self, object: Object) -> Option<&mut T> {
        (!self.is_written(object.node)).then(|| self.held.get_mut(&object).map(|(_, facts)| facts))?
    }

    /// Whether the host may answer under this very lease.
    pub fn holds(&self, lease: Lease) -> bool {
        self.get(lease.object).is_some() && self.held[&lease.object].0 == lease.generation
    }

    /// Ends a lease, and returns its facts.
    pub fn recall(&mut self, object: Object) -> Option<T> {
        self.held.remove(&object).map(|(_, facts)| facts)
    }

    /// The leased objects of a node.
    pub fn objects_of(&self, node: u64) -> Vec<Object> {
        self.held.range(Object::all_of(node)).map(|(object, _)| *object).collect()
    }

    /// Notes a write that is answered before home has made it. The node's leases count for nothing until home confirms the write,
    /// behind their recall. That holds for those too that are on their way.
    pub fn begin_write(&mut self, node: u64) {
        *self.writes.entry(node).or_default() += 1;
    }

    /// Notes home's reply to such a write.
    pub fn end_write(&mut self, node: u64) {
        match self.writes.entry(node) {
            Entry::Occupied(left) if *left.get() == 1 => _ = left.remove(),
            left => _ = left.and_modify(|left| *left -= 1),
        }
    }

    /// Whether home has yet to confirm a write to a node.
    pub fn is_written(&self, node: u64) -> bool {
        self.writes.contains_key(&node)
    }
}

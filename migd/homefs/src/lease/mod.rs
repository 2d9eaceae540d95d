//! Leases: the one rule by which a host may answer without asking home.
//!
//! A host keeps a fact only under a lease on its [`Object`]. Home recalls the lease when the object changes, and does so before it
//! says anything else. Whatever a guest can learn travels on the same link, in order. So a guest that knows of a change finds no
//! fact from before it.
//!
//! | step | [`Grantor`] (home) | [`Holder`] (host) |
//! |---|---|---|
//! | before home looks at an object | [`begin`](Grantor::begin) | |
//! | before each message of home's | [`changed`](Grantor::changed) for each event so far, and the recalls go first | [`recall`](Holder::recall) |
//! | with the reply | the lease goes along if it still [`holds`](Grantor::holds) | [`accept`](Holder::accept) |
//! | a write that is answered early | | [`begin_write`](Holder::begin_write), and [`end_write`](Holder::end_write) with home's reply |
//!
//! Both sides are state machines without I/O. `sim.rs` runs them against strangers at home, slow links and cuts.

mod grantor;
mod holder;
#[cfg(test)]
mod sim;

pub use grantor::{Change, Grantor};
pub use holder::Holder;

use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// What a lease is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Object {
    pub node: u64,
    pub part: Part,
}

/// The parts of a file that can be leased.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Part {
    /// The attributes and rights, a link's target, and a folder's list.
    Attributes,
    /// The contents of a regular file that nobody has open for writing.
    Contents,
    /// The length of a file that a guest writes through memory, whose own stores end the other leases.
    Length,
    /// The names in a folder that have this hash.
    Name(u64),
}

/// Home's promise to tell of the next change of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub object: Object,
    /// No other lease of the same grantor has this number.
    pub generation: u64,
}

impl Object {
    pub fn attributes(node: u64) -> Object {
        Object { node, part: Part::Attributes }
    }

    pub fn contents(node: u64) -> Object {
        Object { node, part: Part::Contents }
    }

    pub fn length(node: u64) -> Object {
        Object { node, part: Part::Length }
    }

    /// The object under which a name is leased. Some folders ignore case, so all spellings of a name share one. Outside of ASCII
    /// only the file system knows which these are: such a name ends with any change of its folder.
    pub fn name(folder: u64, name: &[u8]) -> Object {
        // FNV-1a, which is the same on every node. Names with one hash only share their recalls.
        let step = |hash: u64, byte: &u8| {
            (hash ^ u64::from(byte.to_ascii_lowercase())).wrapping_mul(0x100_0000_01b3)
        };
        let hash = || name.iter().fold(0xcbf2_9ce4_8422_2325, step);
        Object { node: folder, part: if name.is_ascii() { Part::Name(hash()) } else { Part::Attributes } }
    }

    /// All objects of a node.
    fn all_of(node: u64) -> RangeInclusive<Object> {
        Object::attributes(node)..=Object { node, part: Part::Name(u64::MAX) }
    }
}

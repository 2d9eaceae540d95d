//! The other nodes: who they are, the connections to them, and their load.

pub mod figures;
pub mod load_gossip;
pub mod members;
pub mod membership;
pub mod names;
pub mod peers;
pub mod protocol;
pub mod relay;
pub mod seeds;
pub mod troubles;

//! The connections between two shepherds.

pub mod chunks;
pub mod link;
pub mod page_streams;
pub mod shared_memory;

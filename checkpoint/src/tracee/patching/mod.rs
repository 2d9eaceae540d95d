//! Installs [`crate::patches`] in a frozen process.

pub mod cpu_clocks;
pub mod cpu_usage;
pub mod renumbering;
mod sites;
pub mod stat_cache;

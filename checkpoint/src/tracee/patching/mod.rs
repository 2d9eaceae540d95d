//! Installs [`crate::patches`] in a frozen process.

pub mod cpu_clocks;
pub mod cpu_usage;
pub mod stat_cache;

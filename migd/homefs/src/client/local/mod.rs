//! Contents of home's files that this host has on its own disk. None is used unless home's file is known to have the same hash.

pub mod copies;
pub mod disk_cache;
pub mod passthrough;

use std::sync::OnceLock;

#[derive(Default)]
pub struct Local {
    pub disk_cache: OnceLock<disk_cache::DiskCache>,
    pub passthrough: passthrough::Passthrough,
}

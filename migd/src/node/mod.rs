//! This machine: its processes, its users, its figures, its settings and its switches.

pub mod own;
pub mod processes;
pub mod service_manager;
pub mod settings;
pub mod switches;
pub mod users;

use machine::files;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// Unix time, milliseconds.
pub fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

/// Reads a file of the daemon's. One that is not readable is logged, and counts as missing.
pub fn load<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let read = files::read_json(path);
    read.unwrap_or_else(|error| {
        tracing::warn!(%error, path = %path.display(), "what was saved is not readable, and is not used");
        None
    })
}

/// Writes a file of the daemon's, or logs why that is not possible.
pub fn store<T: Serialize>(path: &Path, value: &T) {
    if let Err(error) = files::write_json(path, value) {
        tracing::warn!(%error, path = %path.display(), "it could not be saved, and is lost if the daemon restarts");
    }
}

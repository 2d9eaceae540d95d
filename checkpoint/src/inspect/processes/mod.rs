//! Looks at processes and threads: their relations, what they share, their limits and settings.

pub(super) mod aio;
pub mod family;
pub mod filters;
pub mod limits;
pub mod owners;
pub mod parallel;
pub mod process_settings;
pub mod relations;
pub mod shares;
pub mod tree;

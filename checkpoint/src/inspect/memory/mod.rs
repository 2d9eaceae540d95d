//! Looks at mappings, and at the files and segments behind them.

mod homed_segments;
pub mod mapped_files;
pub mod mappings;
pub mod objects;
mod segments;
pub mod semaphores;

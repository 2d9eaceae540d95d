//! The operations on home's files.
//!
//! Each works on one name below an `O_PATH` folder, and never follows a symbolic link. So the host's kernel resolves a path step by
//! step, within the served tree.

pub mod attributes;
pub mod create;
pub mod directories;
pub mod files;
pub mod lookups;
pub mod names;
pub mod token_dir;
pub mod transfers;

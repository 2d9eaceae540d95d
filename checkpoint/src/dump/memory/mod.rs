//! Reads the memory of frozen processes: private pages, shared memory, huge pages and objects.

pub(super) mod aio;
mod huge;
pub(super) mod loader;
pub mod objects;
pub(super) mod pages;
pub(crate) mod parents;
pub(crate) mod pkeys;
mod shared;
pub(super) mod write_back;

use super::DumpError;

/// Largest part that a callback gets at once, bytes.
const RUN: usize = 1 << 20;

fn unread(source: std::io::Error) -> DumpError {
    DumpError::Proc { what: "the contents of a file without a name", pid: 0, source }
}

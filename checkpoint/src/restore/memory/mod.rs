//! Rebuilds an address space: its layout, its mappings and their contents.

pub(super) mod aio;
pub(super) mod cow;
pub(super) mod huge;
pub(super) mod layout;
pub(super) mod mappings;
pub mod memory_holder;
pub mod missing;
pub mod objects;
pub(super) mod pkeys;
pub(super) mod vdso;

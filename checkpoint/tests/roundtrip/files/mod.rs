//! Open files, and the files that processes depend on.

mod changed_files;
mod descriptors;
mod gone_programs;
mod nameless;
pub(super) mod open_files;
mod pipes;
mod terminals;
mod urings;
mod watching;

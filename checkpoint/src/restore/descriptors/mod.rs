//! Makes the open files of an image, other than sockets, and gives them their numbers.

pub(super) mod files;
pub(super) mod inside;
pub(super) mod nameless;
pub mod numbers;
pub mod pipes;
pub(crate) mod signal_driven;
pub(super) mod terminals;
pub(super) mod urings;
pub(super) mod watches;

//! The node daemon as a library, so that tools and tests can use its types.
#![forbid(unsafe_code)]

pub mod cli;
pub mod daemon;

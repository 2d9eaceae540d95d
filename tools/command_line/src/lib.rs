//! What the commands have in common: their options, their errors, and how they write figures and moves.

#![forbid(unsafe_code)]

pub mod arguments;
pub mod call_off;
pub mod checkpoints;
pub mod cluster;
pub mod moves;
pub mod output;
pub mod processes;
pub mod progress;
pub mod services;
pub mod signal;
pub mod traffic;

pub use api::quantity;

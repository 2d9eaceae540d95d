//! Simulates the load-balancing policy.
//!
//! [`loadsched`] decides here as it does in a daemon, and hears of load by the same gossip. Only time, CPUs, memory and
//! links are simulated ([`world`]). `tools/loadsim/README.md` has the figures, and what the simulation leaves out.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod bench;
mod chart;
pub mod cli;
pub mod cluster;
mod daemon;
mod engine;
mod optimum;
mod queue;
mod rivals;
pub mod scale;
pub mod scenario;
pub mod single;
mod stats;
pub mod trace;
mod world;

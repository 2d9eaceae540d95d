//! Simulates the load-balancing policy.
//!
//! [`loadsched`] decides here as it does in a daemon, and hears of load by the same gossip. Only time, CPUs, memory and
//! links are simulated ([`engine`]). `tools/loadsim/README.md` has the figures, and what the simulation leaves out.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

pub mod at_home;
pub mod bench;
pub mod chart;
pub mod cli;
pub mod cluster;
pub mod daemon;
pub mod engine;
pub mod families;
pub mod ideal;
pub mod optimum;
pub mod queue;
pub mod relatives;
pub mod returning;
pub mod rivals;
pub mod scale;
pub mod single;
pub mod table;
pub mod trace;
pub mod trees;

//! The policy that decides which process runs where, as a pure function.
//!
//! A [`Cluster`] goes in, and [`Decision`]s with their reasons and numbers come out. This crate has no clock, no I/O
//! and no thread. Ages and random numbers are part of the input, so that the daemon and a simulator of ten thousand
//! nodes run the same code, and a decision can be repeated ([`replay`]).
//!
//! | | |
//! |---|---|
//! | [`decide`] | every second: which process moves where (balance, taking turns, memory) |
//! | [`place`] | the best place for a process that starts |
//! | [`evict`] | how a node is emptied by a deadline |
//! | [`family`] | which processes of a job move together |
//! | [`gossip`] | how nodes hear of each other's load |
//! | [`services`] | where the copies of a service run, and which of them may |
//! | [`Habits`] | the CPU time that a command needs, if its last runs agree |
//! | [`MoveOutcomes`] | whether moves help a process |
//! | [`Returns`] | how long a process can do without its home |
//! | [`Arbiter`] | only one home at a time changes the load of a node |
//!
//! `docs/internals/balancer.md` has the model and the rules. [`decide`] does not learn, and looks only at its input.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod balance;
pub mod queue;
pub mod services;

pub use balance::*;

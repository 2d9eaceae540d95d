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
//! | [`Habits`] | the CPU time that a command needs, if its last runs agree |
//! | [`MoveOutcomes`] | whether moves help a process |
//! | [`Returns`] | how long a process can do without its home |
//! | [`Arbiter`] | only one home at a time changes the load of a node |
//!
//! `docs/internals/balancer.md` has the model and the rules. [`decide`] does not learn, and looks only at its input.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod apart;
mod arbiter;
mod average;
mod away;
mod cost;
mod decide;
mod decision;
pub mod evict;
pub mod family;
pub mod gossip;
mod makespan;
mod memory;
mod move_cost;
mod move_outcomes;
mod pass;
mod place;
pub mod queue;
mod replay;
mod returns;
mod runtime_history;
mod sane;
mod settings;
mod turns;
mod usher;
mod view;

pub use arbiter::Arbiter;
pub use average::{Average, not_seen_after};
pub use away::waits_for;
pub use decide::decide;
pub use decision::{Action, Candidate, Decision, Numbers, Placement, Reason};
pub use move_outcomes::MoveOutcomes;
pub use place::place;
pub use replay::{Difference, Replay, replay};
pub use returns::Returns;
pub use runtime_history::{Expectation, Habits};
pub use sane::implausible;
pub use settings::{Settings, SettingsError};
pub use view::{Cluster, Node, Peer, Process, UnderWay};

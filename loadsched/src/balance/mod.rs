//! The balancer's policy. The crate's root has the table of its parts.

mod arbiter;
mod average;
mod away;
mod cost;
mod decide;
mod decision;
pub mod evict;
pub mod family;
pub mod gossip;
mod learning;
mod memory;
mod move_cost;
mod place;
mod replay;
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
pub use learning::move_outcomes::MoveOutcomes;
pub use learning::returns::Returns;
pub use learning::runtime_history::Habits;
pub use place::place;
pub use replay::{Difference, Replay, replay};
pub use sane::implausible;
pub use settings::{Settings, SettingsError};
pub use view::{Cluster, Node, Process, UnderWay};

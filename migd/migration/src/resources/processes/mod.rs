//! The processes of a job among others: their numbers, parents, groups, sessions, programs, priorities and use of the CPU.
//!
//! The tables of deputies and guests, on which all resources work, are in [`crate::job`] and [`crate::stay`].

pub mod cpu_time;
pub mod home;
mod host;
mod joined;
mod messages;
mod new_pids;
pub mod programs;
pub mod reports;
mod setting_call;
mod settings;

pub use home::AtHome;
pub use host::OnHost;
pub use messages::{IdentityQuestion, Question};

//! Locks and leases on home's files. Home's kernel decides about each one.

pub mod home;
mod host;
mod leases;
mod messages;
mod own;

pub use home::AtHome;
pub use host::{OnHost, is_about_locks, lock_by};
pub use messages::{LockRequest, Question};

//! Shared mappings of home's files, and memory or semaphores that other processes could have too.

mod guard;
mod home;
mod host;
mod messages;
mod outsiders;
mod semaphores;

pub use home::AtHome;
pub use host::OnHost;

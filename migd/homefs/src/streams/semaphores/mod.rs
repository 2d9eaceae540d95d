//! POSIX semaphores that have stayed at home (`docs/internals/semaphores.md`).

pub mod client;
mod instruction;
pub mod server;
mod sleep;

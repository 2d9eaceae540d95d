//! Moves a process with its descendants between nodes, and serves it while it is away.
//!
//! A *shepherd* is one small process for each job that is away, on either side. A module uses only those below it:
//!
//! | at home | on a host | |
//! |---|---|---|
//! | [`home`] | [`host`] | the shepherd's loop, and its part of each kind of move |
//! | [`resources`] | [`resources`] | files, locks, sockets and the like, each with its messages and both of its sides |
//! | [`job`] | [`stay`] | the processes: deputies here, guests there |
//! | | [`syscalls`], [`sandbox`] | the supervisor of the guests' calls, and their namespaces |
//! | [`transfer`] | [`transfer`] | the commit, and the two ends of the memory |

#![forbid(unsafe_code)]

mod error;
pub mod fork_server;
pub mod home;
pub mod host;
mod inbox;
mod job;
pub mod keeper;
pub mod preflight;
pub mod resources;
mod rights;
pub mod sandbox;
mod stay;
pub mod syscalls;
mod title;
pub mod transfer;
pub mod watcher;

pub use job::{notice, record, whole_job};
pub use resources::checkpoints::relay;
pub use resources::sockets::needs_home_socket;
pub use transfer::watchdog;

/// How much longer a step of a move may take for so many processes. Each one needs some 5 ms on an idle node.
fn time_for(processes: usize) -> std::time::Duration {
    std::time::Duration::from_millis(50) * processes as u32
}

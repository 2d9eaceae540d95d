//! Moves a process with its descendants between nodes, and serves it while it is away.
//!
//! A *shepherd* is one small process for each job that is away, on either side ([`home`], [`host`]).

#![forbid(unsafe_code)]

pub mod commit;
pub mod common_pages;
pub mod cpu_limit;
pub mod files;
pub mod fork_server;
pub mod home;
pub mod host;
pub mod inbox;
pub mod machine;
pub mod messages;
mod move_error;
pub mod preflight;
pub mod priority;
pub mod relay;
mod rights;
mod room;
pub mod sandbox;
pub mod source;
pub mod syscalls;
pub mod target;
pub mod terminal;
pub mod transport;
pub mod watchdog;
pub mod watcher;

/// How much longer a step of a move may take for so many processes. Each one needs some 5 ms on an idle node.
fn time_for(processes: usize) -> std::time::Duration {
    std::time::Duration::from_millis(50) * processes as u32
}

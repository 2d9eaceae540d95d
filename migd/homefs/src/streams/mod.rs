//! Pipes, FIFOs, sockets, terminals and semaphores of home's. Nothing of them is leased, and a request may wait for ever.
//!
//! The host's kernel takes a stream for a regular file, as it would otherwise open a pipe or terminal of its own.
//!
//! | side | modules |
//! |---|---|
//! | home | `server`, `poller`, `pipe_room`, `job_control` |
//! | host | `client`, `readiness` |
//! | both | `ends`, `terminal_tests`, `semaphores/` |

pub mod client;
mod ends;
mod job_control;
mod pipe_room;
mod poller;
pub mod readiness;
pub mod semaphores;
pub mod server;
pub mod terminal_tests;

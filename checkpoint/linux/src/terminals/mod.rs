//! Terminals and pseudo-terminals.

pub mod pty;
pub mod pty_queues;
pub mod terminal_ioctl;

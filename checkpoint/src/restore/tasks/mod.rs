//! Restores the attributes of a process and of its threads: credentials, signals, timers, registers.

pub mod clocks;
pub(crate) mod credentials;
pub(super) mod new_threads;
pub(super) mod process_settings;
pub(super) mod seccomp;
pub(super) mod signals;
pub(super) mod threads;
pub(super) mod timers;
pub(super) mod user_namespace;
pub(super) mod waits;
pub(super) mod xstate;

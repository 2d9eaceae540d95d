//! What every move has, wherever its source and its target are: the decision where the processes run, and the two ends of their memory.

pub mod commit;
pub mod handover;
pub(crate) mod source;
pub(crate) mod target;
pub mod watchdog;

//! The lessons of a process's past. They are input of [`crate::decide`], which does not learn.

pub mod move_outcomes;
pub mod returns;
pub mod runtime_history;

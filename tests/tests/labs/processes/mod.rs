//! Families, threads, signals and new programs.

mod group_signals;
mod job_control;
mod leaders;
mod local_children;
mod new_pids;
pub mod new_programs;
mod seen_at_home;
mod threaded_execs;
mod threads;
mod trees;
mod ways_home;

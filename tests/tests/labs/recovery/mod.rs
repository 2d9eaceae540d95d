//! Faults of processes, nodes and links, and the checkpoints that outlive them.

mod buckets;
mod casualties;
mod checkpoints;
mod cuts;
mod daily_commands;
mod fault_matrix;
mod faults;
mod file_numbers;
pub mod homes;
mod instalments;
mod rounds;
pub mod scratch;
pub mod spread;

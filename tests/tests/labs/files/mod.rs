//! Home's files as guests see them.

mod file_cache;
mod file_promises;
mod file_suites;
mod histories;
mod installed_files;
mod logs;
mod long_stays;
mod lookers;
mod new_files;
mod open_files;
mod overlays;
mod positions;
mod served_files;
mod shared_folders;
pub mod strangers;
mod subvolumes;
mod taken_names;
mod walkers;

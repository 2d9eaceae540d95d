//! The whole-system tests, with one module for each part of what a user sees. They are one program, because separate
//! programs would each be linked, and each would wait alone for its last test.
//!
//! ```sh
//! cargo test --release -p systest                                # all
//! cargo test --release -p systest owners:: -- --nocapture        # those of a module
//! ```

mod balance;
mod belongings;
mod bench;
mod checkpoints;
mod cpu_time;
mod crowd;
mod cuts;
mod daemon;
mod descriptors;
mod fault_matrix;
mod faults;
mod features;
mod file_cache;
mod file_promises;
mod file_suites;
mod group_signals;
mod guest_view;
mod home_sockets;
mod installed_files;
mod ipc;
mod job_control;
mod jobs;
mod lab;
mod late_pages;
mod lookers;
mod loopback;
mod machine_files;
mod mapped_files;
mod natives;
mod new_pids;
mod owners;
mod package;
mod page;
mod posix_locks;
mod precopy;
mod programs;
mod queues;
mod readme;
mod refusals;
mod revisits;
mod rights;
mod rounds;
mod sandboxes;
mod seen_at_home;
mod shared_memory;
mod shelves;
mod soak;
mod spreading;
mod staying;
mod steps;
mod storm;
mod terminal;
mod threads;
mod trees;
mod unix_sockets;
mod urings;
mod versions;
mod walkers;
mod watching;
mod ways_home;

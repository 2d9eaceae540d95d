//! The whole-system tests, with one folder for each topic. They are one program, because separate
//! programs would each be linked, and each would wait alone for its last test.
//!
//! ```sh
//! tests/run                                # all
//! tests/run owners:: --no-capture        # those of a module
//! ```

#[macro_use]
extern crate systest;

mod cluster;
mod features;
mod files;
mod gpus;
mod identity;
mod io;
mod memory;
mod page;
mod processes;
mod queue;
mod recovery;
mod services;
mod sockets;
mod steps;
mod stored;
mod systemd;
mod tooling;
mod workloads;

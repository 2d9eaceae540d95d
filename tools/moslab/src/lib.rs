//! A whole cluster on one machine, for trying it out, for tests and for benchmarks.
//!
//! Each node is a set of namespaces with a small init as PID 1 ([`node`]). It has its own network with an address on
//! the lab's bridge ([`net`]), its own host name, PIDs, `/proc`, `/run`, `/tmp`, `/home` and `/srv` ([`node::mounts`]), its
//! share of the CPUs ([`cgroup`]), and its own `migd`.
//!
//! One process for each lab, the [`supervisor`], owns all of it. The bridge lives in the supervisor's network
//! namespace, the nodes are its children, and orders (kill, partition, restart, down) reach it over a socket
//! ([`control`]). When the supervisor ends, for whatever reason, every node ends. Files and control groups that it
//! could not remove are removed by the next `up` or `down` of that name ([`sweep`]).
//!
//! Nothing is changed on the machine itself: no link, route, address, mount or account outside the namespaces, and no
//! file outside [`place`]. The nodes share the machine's other files as they are. A lab is not a sandbox: root in a
//! node is root of the machine.

#![forbid(unsafe_code)]

mod bench;
mod binaries;
mod cgroup;
pub mod cli;
mod control;
mod daemon;
mod demo;
mod exec;
mod identity;
mod lifecycle;
mod login;
mod net;
mod node;
mod place;
mod state;
mod supervisor;
mod sweep;
mod wait;

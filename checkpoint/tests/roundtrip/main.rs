//! Processes that are saved by `migckpt dump` and brought back by `migckpt restore`. The victims (examples/victim)
//! check themselves, real programs are compared with an undisturbed run, and a failure leaves nothing behind.

mod clocks;
#[path = "../common/mod.rs"]
mod common;
mod files;
mod harness;
mod hostile;
mod huge_pool;
mod memberships;
mod memory;
mod ordinary_user;
mod other_cpus;
mod programs;
mod refusals;
mod released;
mod scale;
mod sockets;
mod tight_limits;
mod traceless;
mod trees;
mod victims;
mod waits;

//! Tracking of running processes, judged by a copy that is made from the tracker's reports alone.
//!
//! `LIVE_ROUNDS` sets the number of rounds, and `LIVE_SEED` the random choices.

#[path = "../common/mod.rs"]
mod common;
#[path = "../roundtrip/harness.rs"]
#[allow(dead_code)]
mod harness;
#[path = "../roundtrip/huge_pool.rs"]
#[allow(dead_code)]
mod huge_pool;
mod model;
mod sending;
mod traces;
mod victims;

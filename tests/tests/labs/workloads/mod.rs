//! Whole programs, real and random, that are moved while they work.

mod actors;
mod mpi;
mod programs;
mod servers;
mod soak;
mod staying;
mod storm;
mod victims;

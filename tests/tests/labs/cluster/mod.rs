//! Daemons, the balancer, and the commands that start, move and show jobs.

mod balance;
mod crowd;
mod daemon;
mod jobs;
mod owners;
mod places;
mod refusals;
mod spreading;
mod upgrades;
mod watching;

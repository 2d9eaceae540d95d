//! Descriptors, pipes, terminals, locks and message queues.

mod descriptors;
mod epolls;
mod fd_paths;
mod interrupted;
mod ipc;
mod isatty;
mod leases;
mod order;
mod posix_locks;
mod queues;
mod read_buffers;
mod small_reads;
pub mod terminal;
mod transfers;
mod urings;

//! The threads that read and dispatch the requests of `/dev/fuse`.

pub mod init;
mod pinning;
pub mod readers;
mod requests;

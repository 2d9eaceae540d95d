//! Looks at open files of every kind but sockets.

pub(crate) mod file_names;
pub mod files;
pub mod locks;
pub mod marks;
pub mod nameless;
pub mod pipes;
mod plain_files;
pub mod proc_files;
pub mod route_sockets;
pub mod shared_epolls;
pub mod terminals;
pub mod timers;
pub mod urings;
pub mod watches;

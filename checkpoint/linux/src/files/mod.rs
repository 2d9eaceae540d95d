//! Files by name, file systems and mounts.

pub mod dirents;
pub mod file_handle;
pub mod file_identity;
pub mod file_lock;
pub mod file_system;
pub mod fuse_device;
pub mod in_root;
pub mod mounts;
pub mod path_call;
pub mod private_fds;
pub mod quota;
pub mod renumbering;
pub mod stat_cache;
pub mod stat_sites;
pub mod xattr;

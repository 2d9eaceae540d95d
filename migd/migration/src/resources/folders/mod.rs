//! Shared folders, which guests use on their host's own mounts (docs/internals/shared-folders.md).
//!
//! Home hears nothing of the calls in such a folder, except for locks. It opens a file of the folder only to lock it, or because a
//! guest that has it open is on its way elsewhere. That open file is the *twin* of the guest's.

pub mod caches;
pub mod home;
pub mod host;
mod messages;

pub use home::AtHome;
pub use host::OnHost;

/// The flags of an open file that a second open of it gets.
const REOPENED: i32 = libc::O_ACCMODE
    | libc::O_APPEND
    | libc::O_NONBLOCK
    | libc::O_SYNC
    | libc::O_DIRECT
    | libc::O_NOATIME
    | libc::O_PATH;

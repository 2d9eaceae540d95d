//! The home file system: home's files, directories, pipes and terminals as the root of a guest.
//!
//! ```mermaid
//! sequenceDiagram
//!     participant G as guest
//!     participant K as host's kernel
//!     participant V as HostView
//!     participant H as HomeView
//!     G->>K: open, read, write, stat …
//!     K->>V: FUSE request
//!     V->>H: the request, unless a lease has the answer
//!     H->>H: done under the caller's user and groups
//!     H->>V: recalls, facts with their leases, and the result
//!     V->>K: FUSE reply
//! ```
//!
//! | folder | what |
//! |---|---|
//! | `proto/` | FUSE's structures, and the messages between the two sides |
//! | `lease/` | the rule by which a host may answer without asking home, as a state machine |
//! | `devices/` | the file systems of a node, and how their times show changes |
//! | `client/` | a host's side, [`HostView`] |
//! | `server/` | home's side, [`HomeView`] |
//!
//! `docs/internals/home-files.md` has the guarantees and the reasons. Locks, and calls that are not about files, have no part here.
//! The crate starts no connection (see [`Wire`]), knows no node, and never unmounts: the mount belongs to its maker.

#![forbid(unsafe_code)]

pub mod client;
mod devices;
mod digests;
mod lease;
pub mod proto;
pub mod server;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::io;

pub use client::{
    Hold, HostHooks, HostView, InterruptReply, device_of, is_another_directory, is_another_file,
};
pub use digests::keep_digests_in;
pub use linux::fuse_device::handle_of;
pub use proto::paths::{directory_path, handle_at, inode_path, named_path, removed_path, token_path};
pub use proto::semaphore::semaphore_at;
pub use proto::streams::IS_TERMINAL;
pub use proto::{INODE_BITS, OF_NODE, Wire};
pub use server::{HandleHold, HandleKind, HomeView, StandIns, socket_root};

/// Raises this process' limit of open descriptors to the hard limit, since the views hold a descriptor for each file
/// that they know. Returns the limit.
fn allow_descriptors() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let raised = soft < hard && setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok();
    Ok(if raised { hard } else { soft })
}

/// Makes this process' table of descriptors long enough for `count`. Call this while the process has one thread: afterwards, each
/// doubling of the table waits for all CPUs, which takes some 10 ms (`expand_fdtable`, fs/file.c).
pub fn reserve_descriptors(count: u64) {
    let last = allow_descriptors().map_or(0, |allowed| allowed.min(count).saturating_sub(1));
    // Without room, the table grows when it has to.
    let _ = fcntl(io::stderr(), FcntlArg::F_DUPFD_CLOEXEC(last as i32)).map(linux::fd::own);
}

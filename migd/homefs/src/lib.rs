//! The home file system: home's files, directories, pipes and terminals as the root of a guest.
//!
//! ```mermaid
//! sequenceDiagram
//!     participant G as guest
//!     participant K as host's kernel
//!     participant V as HostView
//!     participant H as HomeView
//!     G->>K: open, read, write, stat …
//!     K->>V: FUSE request (read of /dev/fuse)
//!     V->>H: the same bytes (Wire)
//!     H->>H: done under the caller's user and groups
//!     H->>V: FUSE reply
//!     V->>K: the same bytes (write to /dev/fuse)
//! ```
//!
//! The host's side ([`HostView`]) reads requests from `/dev/fuse` and sends them as they are. Home ([`HomeView`])
//! parses and executes them, and its reply goes to the kernel as it is. INIT, DESTROY and one private ioctl
//! ([`handle_of`]) are answered on the host, and so is what home has told before and still holds. So home alone decides,
//! and the host never does. Where the host has a copy of a file, home only confirms that the bytes are the same
//! (`host/local_copies.rs`).
//!
//! Deliberate choices:
//! * **The guest's next call sees what anybody does at home.** The host's kernel keeps names and lengths only as long
//!   as home watches them. Answers that the host uses again end before home's next word (`home/leases.rs`).
//! * **Home checks permissions, the mount does not** (no `default_permissions`): each path component that the kernel does
//!   not remember is looked up at home under the caller's ids, with home's ACLs, which the host's kernel could only guess
//!   at. It may remember a name only if all who could use it may look it up.
//! * **Pipes and terminals** are regular files to the host's kernel (it would otherwise open a pipe
//!   or terminal of its own), opened with direct I/O and as streams; data is read at home only when
//!   the guest reads.
//! * **Device and inode numbers** are home's: the host corrects what the kernel says of them (`host/stat.rs`).
//! * **Locks, and calls that are not about files,** have no part here: they are made at home.
//!
//! The crate starts no connection (see [`Wire`]), knows no node and no guest, and never unmounts: the mount belongs to
//! its maker.

#![forbid(unsafe_code)]

pub mod abi;
mod appends;
mod automounts;
mod digests;
mod foresight;
mod glimpse;
pub mod home;
mod home_stat;
pub mod host;
mod leased_files;
mod positions;
mod same_file;
mod semaphore;
mod terminal;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::io;

pub use digests::keep_digests_in;
pub use home::{
    HandleHold, HandleKind, HomeView, OF_NODE, StandIns, directory_path, handle_at, inode_path,
    keep_trails_in, named_path, removed_path, socket_root, token_path,
};
pub use home_stat::INODE_BITS;
pub use host::{Hold, HostHooks, HostView, InterruptReply, device_of};
pub use linux::fuse_device::handle_of;
pub use same_file::{is_another_directory, is_another_file};
pub use semaphore::{WITH_SEMAPHORES, semaphore_at};
pub use terminal::{IS_TERMINAL, WITH_TERMINAL_TESTS};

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

/// One direction of a connection between the two views: frames given to [`Wire::send`] come out, in
/// order, at the other side's `deliver`.
pub trait Wire: Send + Sync {
    /// Sends one frame; may block for back-pressure. An error means that the connection is lost.
    fn send(&self, frame: &[u8]) -> io::Result<()>;

    /// Sends a frame for which nobody waits. It may stay here for a moment, to go with the next ones.
    fn send_soon(&self, frame: &[u8]) -> io::Result<()> {
        self.send(frame)
    }

    /// Appends bytes to the last frame, if that is still here and `prepare` has changed it to suit them.
    fn append(&self, _more: &[u8], _prepare: &dyn Fn(&mut [u8]) -> bool) -> bool {
        false
    }

    /// The newest version of the shepherds' protocol that both sides speak.
    fn version(&self) -> u32 {
        u32::MAX
    }
}

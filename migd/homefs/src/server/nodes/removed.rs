//! Frees the room of files that were removed, and that a host only remembers.
//!
//! A host's kernel keeps a node until a guest looks for its name again, and the node's descriptor keeps the file on the disk. A job
//! that writes one large file after the other would fill the disk, whatever others remove.

use super::Body;
use crate::proto::fuse::{Answer, ROOT_ID};
use crate::server::Shared;
use parking_lot::Mutex;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use linux::statx::statx_fd;
use nix::errno::Errno;

/// Smaller files stay, bytes. A guest may have one open by `O_PATH`, of which home is not told.
const SMALLEST: u64 = 64 << 10;
/// About so many nodes are looked at in each turn.
const AT_ONCE: usize = 1024;
/// The time in which a host gives up a file that its guest has removed.
const GIVEN_UP_WITHIN: Duration = Duration::from_millis(200);

/// Closes the descriptors of some of these files. To be called once a second, with a count of the calls.
pub(in crate::server) fn free(shared: &Shared, turn: u64) {
    // A move opens descriptors outside of requests.
    shared.nodes.close_brief(ROOT_ID);
    let turns = (shared.nodes.fd_cache.open() / AT_ONCE + 1).next_power_of_two() as u64;
    let mut found = Vec::new();
    let due = shared.nodes.fd_cache.nodes().into_iter().filter(|id| id % turns == turn % turns);
    let nodes: Vec<_> = due.flat_map(|id| shared.nodes.get(id)).collect();
    for node in nodes.iter().filter(|node| node.kind == libc::S_IFREG) {
        let Body::File(kept) = &node.body else { continue };
        let Some(file) = kept.if_open().and_then(|file| removed(&file, SMALLEST)) else { continue };
        found.push((file, kept));
    }
    if !found.is_empty() {
        // A file that a guest closes meanwhile must not stay open: its locks end with it.
        let handles: Vec<_> = shared.handles.regular().iter().map(Arc::downgrade).collect();
        let open: Vec<_> = handles.iter().filter_map(|handle| removed(&handle.upgrade()?.file, 0)).collect();
        found.iter().filter(|(file, _)| !open.contains(file)).for_each(|(_, kept)| kept.give_up());
    }
}

/// The time at which a guest has last removed or replaced a file.
#[derive(Default)]
pub struct LastRemoval(Mutex<Option<Instant>>);

impl LastRemoval {
    pub fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Repeats a change while it finds the disk full just after such a removal. The host gives the file up in the background.
    pub fn outwait<T>(&self, mut change: impl FnMut() -> Answer<T>) -> Answer<T> {
        let removal = *self.0.lock();
        loop {
            let done = change();
            let is_full = matches!(done, Err(Errno::ENOSPC | Errno::EDQUOT));
            if !is_full || removal.is_none_or(|at| at.elapsed() > GIVEN_UP_WITHIN) {
                return done;
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// The device and inode numbers of a file without a name that takes at least so many bytes. No server is asked.
fn removed(file: &OwnedFd, least: u64) -> Option<(u32, u32, u64)> {
    let found = statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC).ok()?;
    (found.stx_nlink == 0 && found.stx_blocks * 512 >= least).then_some((
        found.stx_dev_major,
        found.stx_dev_minor,
        found.stx_ino,
    ))
}

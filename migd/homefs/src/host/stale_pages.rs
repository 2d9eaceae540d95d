//! Has the kernel drop its pages of a file that has changed at home (`home/changed.rs`).
//!
//! FUSE has a notification for that. But the kernel then discards the attributes that a guest is asking for at that moment
//! (`attr_version` in fs/fuse/inode.c), and the guest's read(2) ends at the file's old length. An open drops the pages too
//! (`fuse_open`), and leaves the attributes alone. So the host opens the file, and answers that open by itself.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, Once, PoisonError};
use std::time::{Duration, Instant};

use linux::{file_handle, statx};

use super::HostView;
use super::answers::AsksHome;
use super::places::handle_of_node;
use crate::abi::{self, InHeader, Reader, fopen, op};

/// The handle of such an open. Home gives out no such number.
const HANDLE: u64 = u64::MAX;
/// A length that no file has.
const UNKNOWN: u64 = u64::MAX;
const LENGTHENS_WITHIN: Duration = Duration::from_secs(5);

/// The files whose pages are dropped.
#[derive(Default)]
pub struct StalePages {
    /// The threads that open files in this way, and the flags that they want.
    openers: Mutex<Vec<(u32, u32)>>,
    /// The nodes that home has named. The kernel may still have their old lengths.
    changed: Mutex<BTreeSet<u64>>,
}

impl StalePages {
    fn openers(&self) -> MutexGuard<'_, Vec<(u32, u32)>> {
        self.openers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn changed(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets a file that the kernel has forgotten.
    pub fn forget(&self, node: u64) {
        self.changed().remove(&node);
    }

    /// Opens a file without a word to home, with these flags of [`fopen`]. `ESTALE`: the kernel does not know the file.
    pub fn open(&self, root: &Path, node: u64, flags: u32) -> io::Result<File> {
        let thread = nix::unistd::gettid().as_raw() as u32;
        let handle = handle_of_node(node).ok_or(io::ErrorKind::InvalidInput)?;
        self.openers().push((thread, flags));
        let opened =
            File::open(root).and_then(|root| file_handle::open(root.as_fd(), &handle, libc::O_RDONLY));
        self.openers().retain(|(other, _)| *other != thread);
        opened.map(File::from)
    }

    /// Answers a request, if it belongs to such an open.
    pub fn answer(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        let bare = |error| Some(abi::bare_reply(header.unique, error).to_vec());
        let wanted =
            || self.openers().iter().find(|(thread, _)| *thread == header.pid).map(|(_, flags)| *flags);
        let is_ours = || wanted().is_some();
        let flags = match header.opcode {
            op::RELEASE | op::RELEASEDIR if Reader(body).u64() == Ok(HANDLE) => return bare(0),
            // The kernel has forgotten the file.
            op::LOOKUP if is_ours() => return bare(-libc::ESTALE),
            op::OPENDIR if is_ours() => fopen::KEEP_CACHE,
            op::OPEN => wanted()? | fopen::NOFLUSH,
            _ => return None,
        };
        // The header, and `struct fuse_open_out`.
        let mut reply = [0, 0, HANDLE, flags.into()].map(u64::to_le_bytes).concat();
        abi::put_header(&mut reply, header.unique, 0);
        Some(reply)
    }
}

/// Has the kernel take a file's present length, unless it has this one. It may discard each answer for another thread's write.
fn renew_size(file: BorrowedFd<'_>, mut size: u64) -> io::Result<()> {
    const ATTEMPTS: usize = 32;
    for _ in 0..ATTEMPTS {
        if statx::statx_fd(file, libc::AT_STATX_DONT_SYNC)?.stx_size == size {
            return Ok(());
        }
        size = nix::sys::stat::fstat(file)?.st_size as u64;
    }
    Err(io::Error::other("the file changes all the time"))
}

/// Whether an error says that the file, the house or home is gone.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ESTALE | libc::ENOENT | libc::ENOTCONN | libc::ECONNABORTED))
}

impl HostView {
    /// Drops the pages of a file, and corrects its length if that is not `size`. This waits for answers of home's.
    /// Returns whether it was done. The log tells of the first failure.
    pub(super) fn renew_pages(&self, node: u64, size: Option<u64>) -> bool {
        static WARNED: Once = Once::new();
        let Some(root) = self.names.root() else { return false };
        let renew = || {
            let file = self.stale_pages.open(root, node, 0)?;
            size.map_or(Ok(()), |size| renew_size(file.as_fd(), size))
        };
        let Err(error) = AsksHome::ask(renew).and_then(|renewed| renewed) else { return true };
        if !is_gone(&error) {
            WARNED.call_once(|| {
                tracing::warn!(%error, "a guest may see the old length or old bytes of a file: see `mosctl doctor`")
            });
        }
        false
    }

    /// Has the kernel learn that a file has grown to this length, unless it was cut since. It discards each answer until a write
    /// that was refused has ended, whose thread may have to wait for a CPU.
    pub(super) fn lengthen(&self, node: u64, length: u64) {
        static WARNED: Once = Once::new();
        let Some(root) = self.names.root() else { return };
        let lengthen = || {
            let file = self.stale_pages.open(root, node, fopen::KEEP_CACHE)?;
            let begun = Instant::now();
            while begun.elapsed() < LENGTHENS_WITHIN {
                let told = nix::sys::stat::fstat(&file)?.st_size as u64;
                if statx::statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC)?.stx_size >= told.min(length) {
                    return Ok(());
                }
                std::thread::sleep(begun.elapsed() / 4);
            }
            Err(io::ErrorKind::TimedOut.into())
        };
        if let Err(error) = AsksHome::ask(lengthen).and_then(|done| done)
            && !is_gone(&error)
        {
            WARNED.call_once(|| {
                tracing::warn!(%error, "a guest that appends to a file may be told too low a position: see `mosctl doctor`")
            });
        }
    }

    /// Forgets which files have changed so far, and what pipes had. The guests of a new move look all of theirs up.
    pub fn forget_changed_files(&self) {
        self.stale_pages.changed().clear();
        self.previews.forget(None);
    }

    /// Gives the kernel the lengths of the files that have changed during a move, and drops their pages. It does not ask before an
    /// access to a mapping, and one behind the old length would get `SIGBUS`.
    pub fn renew_changed_files(&self) {
        let changed = std::mem::take(&mut *self.stale_pages.changed());
        for node in changed {
            self.renew_pages(node, Some(UNKNOWN));
        }
    }

    /// Renews the pages and the length of a file. If it cannot be opened, home's `notice` drops the pages. Another thread does it:
    /// the kernel may wait for a page that comes behind the notice.
    pub(super) fn drop_pages_soon(&self, node: u64, notice: Vec<u8>) -> io::Result<()> {
        let Some(view) = self.weak.upgrade() else { return Ok(()) };
        self.stale_pages.changed().insert(node);
        let drop_pages = move || match view.renew_pages(node, Some(UNKNOWN)) {
            true => Ok(()),
            false => view.write(&notice),
        };
        linux::threads::spawn("drop-pages", drop_pages).map(drop)
    }
}

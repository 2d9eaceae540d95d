//! This process' own ways into the mount that it serves, by which it makes the kernel learn of changes.
//!
//! When the kernel finds a folder that it knows at another place, it moves the folder there (`d_splice_alias`). So looking up a new
//! name, or one that is gone, is enough.
//!
//! An open drops a file's pages (`fuse_open`), and the host answers such an open by itself. FUSE has a notice for that too. But that
//! leaves the file's length as it is, and makes the kernel discard the attributes that a guest is asking for (`attr_version`).

use super::worker::Worker;

use crate::proto::{OF_NODE, paths};
use linux::statx::statx_fd;
use linux::{file_handle, private_fds};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, OnceLock};
use std::time::Duration;

/// The handle of an open that the host answers by itself. Home gives out no such number.
pub const OWN_HANDLE: u64 = u64::MAX;
/// Most tries to look up a name while other files are moved.
const TRIES: usize = 8;
/// Most tries if a guest's call fails without the look, which succeeds only between two renames of other guests.
const TRIES_FOR_A_CALL: usize = 2000;

/// Least time between two renewals of a file that no guest asks about.
const RENEWS_EVERY: Duration = Duration::from_millis(50);

/// The threads of this process whose questions all go home.
static ASK_HOME: Mutex<Vec<i32>> = Mutex::new(Vec::new());

pub struct AsksHome;

impl AsksHome {
    /// Asks a question that is meant for home, [apart] and in a new thread: home leads a thread that has looked a link up.
    pub fn ask<T: Send>(question: impl FnOnce() -> T + Send) -> io::Result<T> {
        linux::threads::aside("question", || {
            private_fds::enter();
            as_member(&ASK_HOME, question)
        })
    }

    pub fn does(thread: i32) -> bool {
        ASK_HOME.lock().contains(&thread)
    }
}

/// Has the calling thread on a list while it does something.
fn as_member<T>(threads: &Mutex<Vec<i32>>, work: impl FnOnce() -> T) -> T {
    let thread = nix::unistd::gettid().as_raw();
    threads.lock().push(thread);
    let done = work();
    threads.lock().retain(|other| *other != thread);
    done
}

#[derive(Default)]
pub struct Tree {
    /// The root of a process in the mount, and the token of home's view.
    root: OnceLock<(PathBuf, [u8; 16])>,
    /// The threads that are in [`Tree::open`].
    openers: Mutex<Vec<i32>>,
    /// The threads that are in [`Tree::renew`].
    renewers: Mutex<Vec<i32>>,
    /// The files that are to be renewed soon.
    stale: Mutex<BTreeSet<u64>>,
    worker: Worker,
    renewals: Worker,
}

impl Tree {
    pub fn set_root(&self, root: PathBuf, token: [u8; 16]) {
        self.root.get_or_init(|| (root, token));
    }

    pub fn root(&self) -> Option<&Path> {
        self.root.get().map(|(root, _)| root.as_path())
    }

    /// Has another thread do something that waits for home.
    pub fn soon(self: &Arc<Self>, task: impl FnOnce(&Tree) + Send + 'static) {
        let tree = Arc::clone(self);
        self.worker.soon(move || task(&tree));
    }

    pub fn look(&self, path: &[u8]) {
        self.root().inspect(|root| look(root, path));
    }

    /// Looks a folder up at its present place.
    pub fn look_for(&self, folder: u64) {
        if let Some((root, token)) = self.root.get() {
            look_up_to(
                root,
                paths::token_path(token, folder | OF_NODE).as_os_str().as_bytes(),
                TRIES_FOR_A_CALL,
            );
        }
    }

    /// Opens a node without asking home, which drops a file's pages. `ESTALE`: the kernel does not know the node.
    pub fn open(&self, node: u64) -> io::Result<File> {
        self.open_with(node, libc::O_RDONLY)
    }

    fn open_with(&self, node: u64, flags: i32) -> io::Result<File> {
        let (root, handle) = self.root().zip(handle_of_node(node)).ok_or(Errno::ESTALE)?;
        as_member(&self.openers, || Ok(file_handle::open(File::open(root)?.as_fd(), &handle, flags)?.into()))
    }

    /// Drops the pages of a file, and corrects its length unless that is `size`. This waits for home. Returns whether it was done.
    pub fn renew(&self, node: u64, size: Option<u64>) -> bool {
        self.renew_by(libc::O_RDONLY, node, size)
    }

    /// Corrects the length of a file unless that is `size`, and leaves its pages. This waits for home.
    pub fn renew_length(&self, node: u64, size: u64) {
        self.renew_by(libc::O_PATH, node, Some(size));
    }

    fn renew_by(&self, flags: i32, node: u64, size: Option<u64>) -> bool {
        static WARNED: Once = Once::new();
        let renew = || as_member(&self.renewers, || renew_size(self.open_with(node, flags)?.as_fd(), size));
        let Err(error) = AsksHome::ask(renew).and_then(|renewed| renewed) else { return true };
        // These errors say that the file, the mount or home is gone.
        if !matches!(
            error.raw_os_error(),
            Some(libc::ESTALE | libc::ENOENT | libc::ENOTCONN | libc::ECONNABORTED)
        ) {
            WARNED.call_once(|| tracing::warn!(%error, "a guest may see the old length or old bytes of a file: see `mosctl doctor`"));
        }
        false
    }

    /// Has another thread renew a file. The kernel asks nobody before it gives `SIGBUS` to an access behind the length that it knows.
    pub fn renew_soon(self: &Arc<Self>, node: u64) {
        let (mut stale, tree) = (self.stale.lock(), Arc::clone(self));
        if stale.insert(node) && stale.len() == 1 {
            self.renewals.soon(move || {
                let stale = std::mem::take(&mut *tree.stale.lock());
                stale.into_iter().for_each(|node| _ = tree.renew(node, None));
                std::thread::sleep(RENEWS_EVERY);
            });
        }
    }

    pub fn is_renewed_by(&self, thread: i32) -> bool {
        self.renewers.lock().contains(&thread)
    }

    /// Whether a thread is in [`Tree::open`].
    pub fn is_opened_by(&self, thread: i32) -> bool {
        self.openers.lock().contains(&thread)
    }

    /// Has the kernel forget all nodes that no guest uses. By itself, it does that only when this node is short of memory.
    pub fn drop_unused_names(&self) {
        let open = |root| nix::fcntl::open(root, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty());
        let drop_names =
            |root| private_fds::ask(|| linux::fuse_device::drop_unused_names(open(root)?.as_fd()));
        if let Some(Err(errno)) = self.root().map(drop_names) {
            tracing::warn!(%errno, "a guest that touches very many files may be refused further ones");
        }
    }
}

/// Has the kernel take a file's present length, unless it has this one. It may discard each answer for another thread's write.
fn renew_size(file: BorrowedFd<'_>, mut size: Option<u64>) -> io::Result<()> {
    const ATTEMPTS: usize = 32;
    for _ in 0..ATTEMPTS {
        if Some(statx_fd(file, libc::AT_STATX_DONT_SYNC)?.stx_size) == size {
            return Ok(());
        }
        size = Some(nix::sys::stat::fstat(file)?.st_size as u64);
    }
    Err(io::Error::other("the file changes all the time"))
}

/// Looks up a path below `root` as a process with that root would, through links, and nothing outside of it.
pub fn look(root: &Path, path: &[u8]) {
    look_up_to(root, path, TRIES);
}

fn look_up_to(root: &Path, path: &[u8], tries: usize) {
    let path = OsStr::from_bytes(path);
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let asked = AsksHome::ask(|| {
        let Ok(root) = nix::fcntl::open(root, flags, Mode::empty()) else { return };
        for _ in 0..tries {
            // This error means that something was moved at the same time.
            if linux::in_root::find(root.as_fd(), path.as_ref(), flags).err() != Some(Errno::ESTALE) {
                return;
            }
        }
    });
    if let Err(error) = asked {
        tracing::warn!(%error, "a guest may not notice that its directory has another name");
    }
}

/// `FILEID_INO64_GEN` (include/linux/exportfs.h): the node's number, its upper half first, and its generation.
pub(super) const NODE: i32 = 0x81;

/// The handle by which the kernel finds a node that it knows. Home gives all nodes the generation 0.
pub(super) fn handle_of_node(node: u64) -> Option<file_handle::FileHandle> {
    file_handle::FileHandle::of_parts(
        NODE,
        &[(node >> 32) as u32, node as u32, 0].map(u32::to_ne_bytes).concat(),
    )
}

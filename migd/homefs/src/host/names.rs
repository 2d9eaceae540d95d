//! Names that change at home while this host's kernel remembers the old ones.
//!
//! The kernel asks for a name only when it is used. When it finds a directory that it knows at another place, it moves
//! the directory there (`d_splice_alias`). So looking up the new name, or one that is gone, is enough to make the
//! kernel learn of a change.

use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use super::HostView;
use super::answers::AsksHome;
use crate::Wire;
use crate::abi::{InHeader, op};

/// Longest wait until the kernel asks again for names that have changed.
const SETTLED_WITHIN: Duration = Duration::from_millis(100);
/// Most tries to look up a name while other files are moved.
const TRIES: usize = 8;
/// Most tries if a guest's call fails without the look, which succeeds only between two renames of other guests.
const TRIES_FOR_A_CALL: usize = 2000;

/// Looks up names that home has told, on a thread of its own that ends with this.
#[derive(Default)]
pub struct Names {
    root: OnceLock<PathBuf>,
    token: OnceLock<[u8; 16]>,
    paths: Mutex<Option<Sender<Vec<u8>>>>,
}

impl Names {
    /// Sets the root below which names are looked up.
    pub fn follow(&self, root: PathBuf, token: [u8; 16]) {
        let _ = self.token.set(token);
        let _ = self.root.set(root);
    }

    /// That root, once it is set.
    pub fn root(&self) -> Option<&Path> {
        self.root.get().map(PathBuf::as_path)
    }

    /// Looks a folder up at its present place.
    pub fn look_for(&self, folder: u64) {
        if let (Some(root), Some(token)) = (self.root(), self.token.get()) {
            let path = crate::token_path(token, folder | crate::OF_NODE);
            look_up_to(root, path.as_os_str().as_bytes(), TRIES_FOR_A_CALL);
        }
    }

    /// Looks up a path, and tells home when that is done. Another thread does it: the caller has read home's word from
    /// the link, and must not wait for an answer that comes by the same link.
    pub fn look_soon(&self, path: &[u8], view: &Weak<HostView>, home: &Arc<dyn Wire>) {
        let looked = InHeader::word(op::LOOKED, 0, 0).to_bytes();
        let mut paths = self.paths.lock().unwrap_or_else(PoisonError::into_inner);
        let paths = paths.get_or_insert_with(|| {
            let (give, take) = channel::<Vec<u8>>();
            let (root, view, home) = (self.root.get().cloned(), Weak::clone(view), Arc::clone(home));
            let look_at_all = move || {
                for path in take {
                    // The kernel must not find the old name in its memory.
                    view.upgrade().inspect(|view| _ = view.remembered.settle(SETTLED_WITHIN));
                    root.as_ref().into_iter().for_each(|root| look(root, &path));
                    // If home is lost, so is the guest.
                    let _ = home.send(&looked);
                }
            };
            if let Err(error) = linux::threads::spawn("names", look_at_all) {
                tracing::warn!(%error, "a guest may not notice that its directory has another name");
            }
            give
        });
        let _ = paths.send(path.to_vec());
    }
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

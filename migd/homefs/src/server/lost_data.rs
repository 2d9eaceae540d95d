//! What follows when a write fails that a guest takes for done: a write-behind, or the write-back of a mapped page.
//!
//! Home allows write-behind only where it expects no failure. But others may fill the disk, and a disk may break. From then on:
//!
//! - Each write, fsync(2) and close(2) of the file gets the error.
//! - Home makes no further change for the job, and passes on none of its output. So no rename replaces a good copy, and no input is
//!   removed. The job may still write to its standard error or a terminal, and remove the damaged file.
//! - [`HomeView::has_lost_data`] tells the shepherd that the job must neither end with status 0, nor go on anywhere else.

use super::call::Call;
use super::{HomeView, Shared};
use crate::proto::Purpose;
use crate::proto::fuse::{Answer, OpenIn, Request, op};
use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::stat::{FileStat, fstat, fstatat};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::OnceLock;

type Listener = Box<dyn Fn(&Path, Errno) + Send + Sync>;
/// Device and inode number.
type FileId = (u64, u64);

#[derive(Default)]
pub struct LostData {
    /// The job's standard error, and who is told of each file.
    listener: OnceLock<(Option<FileId>, Listener)>,
    /// The error of the first loss.
    errno: OnceLock<Errno>,
    damaged: Mutex<BTreeSet<FileId>>,
}

fn id_of(found: FileStat) -> FileId {
    (found.st_dev, found.st_ino)
}

impl HomeView {
    /// Has `listener` called once for each file that has lost data. `stderr`: device and inode number of the job's standard error.
    pub fn set_on_lost_data(
        &self,
        stderr: Option<(u64, u64)>,
        listener: impl Fn(&Path, Errno) + Send + Sync + 'static,
    ) {
        self.shared.lost_data.listener.get_or_init(|| (stderr, Box::new(listener)));
    }

    /// Whether a write has failed that a guest takes for done. The answer covers all frames that [`HomeView::take`] has had.
    pub fn has_lost_data(&self) -> bool {
        self.shared.lost_data.errno.get().is_some()
    }
}

/// Notes the failure of such a write.
pub fn note(shared: &Shared, write: Request<'_>, errno: Errno) {
    // A pipe loses its last bytes with its reader at home too. A handle ends early only with the guests' stay.
    let Some(handle) = write.handle().and_then(|id| shared.handles.get(id).ok()).filter(|it| !it.is_stream())
    else {
        return;
    };
    let lost = &shared.lost_data;
    lost.errno.get_or_init(|| errno);
    if fstat(&handle.file).is_ok_and(|found| lost.damaged.lock().insert(id_of(found)))
        && let Some((_, listener)) = lost.listener.get()
    {
        listener(&shared.path_of(&handle.file).unwrap_or_default(), errno);
    }
}

/// Refuses a request that must not follow a loss.
pub fn admit(call: &Call<'_>, request: Request<'_>) -> Answer<()> {
    let lost = &call.shared.lost_data;
    let Some(&errno) = lost.errno.get() else { return Ok(()) };
    let handle = request.handle().and_then(|id| call.shared.handles.get(id).ok());
    let file = handle.as_ref().and_then(|handle| fstat(&handle.file).ok()).map(id_of);
    let is_damaged = |file: Option<FileId>| file.is_some_and(|file| lost.damaged.lock().contains(&file));
    let is_admitted = match request.header.opcode {
        op::WRITE => {
            let is_terminal = handle.as_ref().and_then(|handle| handle.stream()?.terminal).is_some();
            let is_stderr = file.is_some() && file == lost.listener.get().and_then(|(stderr, _)| *stderr);
            (is_terminal || is_stderr) && !is_damaged(file)
        }
        op::FLUSH | op::FSYNC => !is_damaged(file),
        op::UNLINK => {
            let found = fstatat(call.node()?.fd()?, request.names()?[0].1, AtFlags::AT_SYMLINK_NOFOLLOW);
            is_damaged(found.ok().map(id_of))
        }
        op::OPEN => !request.arguments::<OpenIn>()?.writes() || call.node()?.kind == libc::S_IFCHR,
        op::READ => !matches!(call.hints.purpose, Purpose::Semaphore(_)),
        op::LOOKUP
        | op::GETATTR
        | op::STATX
        | op::STATFS
        | op::ACCESS
        | op::READLINK
        | op::GETXATTR
        | op::LISTXATTR => true,
        op::OPENDIR | op::READDIR | op::RELEASE | op::LSEEK | op::POLL | op::IOCTL => true,
        _ => false,
    };
    if is_admitted { Ok(()) } else { Err(errno) }
}

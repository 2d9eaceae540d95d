//! Working directories of processes that come home. The host names each by the directory itself
//! ([`homefs::HomeView::take_directory`]) and not by its path, which may lead elsewhere by now, or nowhere, or
//! through directories that are closed to the user.

use crate::error::MoveError;
use crate::job::{self, Job};
use checkpoint::deputy;
use checkpoint::image::ProcessImage;
use checkpoint::tracee::{Call, Tracee};
use linux::file_handle;
use linux::statx::statx_fd;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

/// Puts a deputy into the working directory of its guest, and takes the path out of the image.
pub fn enter_directory(job: &Job, tracee: &mut Tracee, image: &mut ProcessImage) -> Result<(), MoveError> {
    let view = job.view.clone().ok_or_else(job::no_view)?;
    // A directory that is not home's, such as `/proc` or `/dev`, is found by its name.
    let Some(directory) = view.take_directory(image.pid) else { return Ok(()) };
    let pid = tracee.pid();
    if !is_in(pid, &directory) {
        let inside = deputy::pass_one(tracee, directory.as_fd())? as u64;
        let args = [inside, 0, 0, 0, 0, 0];
        let calls = [
            Call::must("entering the working directory", libc::SYS_fchdir, args),
            Call::must("closing a directory", libc::SYS_close, args),
        ];
        tracee.must_all(0, &calls)?;
    }
    image.fs.cwd.clear();
    image.fs.cwd_deleted = false;
    Ok(())
}

/// Whether the working directory of a process is this very directory, by the same mount.
fn is_in(pid: i32, directory: &OwnedFd) -> bool {
    let own = File::options().read(true).custom_flags(libc::O_PATH).open(format!("/proc/{pid}/cwd"));
    let Ok(own) = own else { return false };
    let identity = |file: &dyn AsFd| {
        let found = statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC).ok()?;
        Some((found.stx_mnt_id, found.stx_dev_major, found.stx_dev_minor, found.stx_ino))
    };
    // A file server may give two directories one number.
    file_handle::of(own.as_fd()).ok() == file_handle::of(directory.as_fd()).ok()
        && identity(&own).is_some_and(|own| Some(own) == identity(directory))
}

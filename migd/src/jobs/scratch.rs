//! Removes the `$TMPDIR` of a detached job ([`api::jobs::scratch`]).

use api::jobs::{DETACHED, JobInfo, scratch};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

/// Removes the scratch of a user's job with all that is in it.
pub async fn remove(number: u64, uid: u32) {
    let _ = tokio::task::spawn_blocking(move || remove_now(number, uid)).await;
}

fn remove_now(number: u64, uid: u32) {
    let folder = scratch(number);
    if folder.symlink_metadata().is_ok_and(|found| found.uid() == uid) {
        let removed = Command::new("rm").args(["-rf", "--one-file-system"]).arg(&folder).status();
        if !removed.is_ok_and(|status| status.success()) {
            tracing::warn!(?folder, "temporary files stay");
        }
    }
}

/// Clears up after a job that has ended. One that has not succeeded keeps its files, since it may go on from an image.
pub fn close(number: u64, job: &JobInfo) {
    let is_its = || scratch(number).symlink_metadata().is_ok_and(|found| found.uid() == job.uid);
    if DETACHED.contains(&number)
        && is_its()
        && std::fs::remove_dir(scratch(number)).is_err()
        && job.status == Some(0)
    {
        let uid = job.uid;
        let _ = linux::threads::spawn("scratch", move || remove_now(number, uid));
    }
}

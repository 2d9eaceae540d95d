//! Puts a guest into a user namespace with the maps that it has at home.
//!
//! An image has the ids that the source's root sees, some of which may have no number inside. So the task takes them before it
//! enters. Only a task with one thread can enter, and it may choose no TIDs afterwards.

use super::credentials;
use crate::image::ProcessImage;
use crate::restore::RestoreError;
use crate::tracee::fds::pass_one;
use crate::tracee::{Call, Tracee};
use std::os::fd::BorrowedFd;

/// Has a task of root's take the ids of an image, and enter the namespace. It has all capabilities there.
pub fn enter(
    tracee: &mut Tracee,
    image: &ProcessImage,
    namespace: BorrowedFd<'_>,
) -> Result<(), RestoreError> {
    let args = [pass_one(tracee, namespace)? as u64, libc::CLONE_NEWUSER as u64, 0, 0, 0, 0];
    let mut calls = credentials::of_ids(&image.creds)?;
    calls.extend([
        credentials::take_up_admin(),
        Call::must("entering its user namespace", libc::SYS_setns, args),
        Call::must("closing a namespace", libc::SYS_close, args),
    ]);
    Ok(tracee.must_all(0, &calls).map(drop)?)
}

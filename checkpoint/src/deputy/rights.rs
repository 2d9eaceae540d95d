//! Keeps a deputy from having more rights than its guest, whose code it will run.
//!
//! The deputy makes these calls itself, so the kernel refuses whatever would give it more.

use crate::image::CredsImage;
use crate::restore::{RestoreError, credentials};
use crate::tracee::{Call, Tracee, TraceeError};

/// Gives a new deputy, which another user's has made, its own credentials. It keeps none of its maker's files.
pub fn change_user(tracee: &mut Tracee, creds: &CredsImage) -> Result<(), RestoreError> {
    let mut calls =
        vec![Call::must("closing files", libc::SYS_close_range, [0, u32::MAX.into(), 0, 0, 0, 0])];
    calls.extend(credentials::calls(creds, u64::MAX)?);
    Ok(tracee.must_all(0, &calls).map(drop)?)
}

/// Sets `no_new_privs`, which a deputy lacks if a relative without it has made it.
pub fn forbid_new(tracee: &mut Tracee) -> Result<(), TraceeError> {
    let args = [libc::PR_SET_NO_NEW_PRIVS as u64, 1, 0, 0, 0, 0];
    tracee.must(0, "PR_SET_NO_NEW_PRIVS", libc::SYS_prctl, args).map(drop)
}

/// The present credentials of a deputy, without its secure bits.
pub fn of(pid: i32) -> Result<CredsImage, TraceeError> {
    credentials::of(pid, pid, 0).ok_or(TraceeError::Died { tid: pid })
}

/// Takes back what a set-user-ID program, or one with capabilities, has given a deputy that executed it. Under a tracer that is
/// root, the kernel grants these.
pub fn take_back(tracee: &mut Tracee, before: &CredsImage) -> Result<(), TraceeError> {
    const PERMITTED: usize = 1;
    let now = of(tracee.pid())?;
    // Any program gives root its capabilities back.
    let has_more = before.owner().0 != 0 && now.caps[PERMITTED] & !before.caps[PERMITTED] != 0;
    if (now.uids, now.gids) == (before.uids, before.gids) && !has_more {
        return Ok(());
    }
    tracee.must_all(0, &credentials::calls_back(&now, before)).map(drop)
}

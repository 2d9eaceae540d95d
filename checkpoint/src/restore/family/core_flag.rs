//! Lets a process end with the core flag in its status, without a core file that anybody sees.
//!
//! Only a dump sets the flag. But the process is empty, and the guest has written the real core under the same name.

use crate::tracee::{Call, Tracee, TraceeError};
use std::os::fd::AsFd;

/// The smallest limit under which the kernel begins a dump, bytes.
const LEAST: u64 = 4096;

/// Prepares a frozen process for an end by a signal, with or without the flag.
pub(crate) fn prepare(tracee: &mut Tracee, has_flag: bool) -> Result<(), TraceeError> {
    // Only a plain name follows the working directory. A program or a socket gets a dump whatever the limit is.
    let is_name = |pattern: String| !pattern.starts_with(['|', '@']) && !pattern.contains('/');
    let is_plain = || std::fs::read_to_string("/proc/sys/kernel/core_pattern").is_ok_and(is_name);
    let folder = (has_flag && is_plain()).then(linux::mounts::scratch_folder).and_then(Result::ok);
    let mut limit = 0;
    if let Some(folder) = folder {
        let fd = crate::tracee::fds::pass_one(tracee, folder.as_fd())?;
        tracee.must(0, "entering a scratch folder", libc::SYS_fchdir, [fd as u64, 0, 0, 0, 0, 0])?;
        limit = LEAST;
    }
    let set = Call::may("setting a limit", libc::SYS_prlimit64, [0, libc::RLIMIT_CORE as u64, 0, 0, 0, 0]);
    tracee.must_all(0, &[set.input(2, &[limit, limit].map(u64::to_le_bytes).concat())]).map(drop)
}

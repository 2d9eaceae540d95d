//! Calls that name an open file by its descriptor's link, such as `/proc/self/fd/3`.

use crate::syscalls::Outcome;
use crate::syscalls::paths::descriptor_in;
use linux::path_call::{path_at, string_at};
use linux::seccomp::Call;
use machine::process::info_of;

/// Decides about linkat(2). This kernel gives a name to a file of `O_TMPFILE` only if it has made the file. Other files that were
/// open before a move may seem to lie on another mount.
pub fn link(call: &Call) -> Outcome {
    let flags = source_of(call).and_then(|fd| Some(info_of(call.tid, fd)?.flags));
    match flags.is_some_and(|flags| flags as i32 & libc::O_TMPFILE != libc::O_TMPFILE) {
        true => Outcome::Retreat("a new name for an open file".into()),
        false => Outcome::NATIVE,
    }
}

/// The descriptor that linkat(2) may have been given in place of a name.
fn source_of(call: &Call) -> Option<i32> {
    let folder = call.args[0] as i32;
    if string_at(call.tid, call.args[1])?.is_empty() {
        return Some(folder);
    }
    let path = path_at(call.tid, Some(folder), call.args[1])?;
    let is_of_proc = path.starts_with("/proc") && path.parent()?.ends_with("fd");
    descriptor_in(&path).or_else(|| path.file_name().filter(|_| is_of_proc)?.to_str()?.parse().ok())
}

//! Paths in the arguments of calls.

use std::path::Path;

/// Whether a path leads elsewhere here than at home.
pub fn is_of_host(path: &Path) -> bool {
    path.starts_with("/proc") || path.starts_with("/dev") && !path.starts_with("/dev/shm")
}

/// The caller's own descriptor that a path names.
pub fn descriptor_in(path: &Path) -> Option<i32> {
    if let Some(fd) =
        ["/dev/stdin", "/dev/stdout", "/dev/stderr"].iter().position(|name| path == Path::new(name))
    {
        return Some(fd as i32);
    }
    let number = ["/dev/fd", "/proc/self/fd", "/proc/thread-self/fd"]
        .iter()
        .find_map(|all| path.strip_prefix(all).ok())?;
    number.to_str()?.parse().ok()
}

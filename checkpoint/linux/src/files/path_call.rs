//! The path that a thread of another process has named in the system call in which it waits.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use crate::{proc, process_vm};

/// The kernel's limit of a path (`PATH_MAX`).
const MAX_PATH: usize = 4096;
/// Bytes of a string that are read at once. Pages end at multiples of this.
const PART: u64 = 256;

/// The purpose for which a call names its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The call asks whether the file is there, or for its attributes.
    Look,
    /// The call asks about the file system.
    Measure,
    /// The call opens the file for reading, or enters the folder.
    Read,
    /// The call opens the file for writing, or changes or removes it.
    Change,
    /// The call makes the file if it is missing.
    Make,
}

/// A call with one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathCall {
    /// The path, from the root of the thread.
    pub path: PathBuf,
    /// The purpose for which the call names the path.
    pub purpose: Purpose,
}

/// The places of a call's folder and path among its arguments, and its purpose. `None` as the purpose: flags follow the
/// path.
fn form(number: libc::c_long) -> Option<(Option<usize>, usize, Option<Purpose>)> {
    use Purpose::*;
    Some(match number {
        libc::SYS_open => (None, 0, None),
        libc::SYS_openat | libc::SYS_openat2 => (Some(0), 1, None),
        libc::SYS_stat | libc::SYS_lstat | libc::SYS_access | libc::SYS_readlink => (None, 0, Some(Look)),
        libc::SYS_newfstatat | libc::SYS_statx | libc::SYS_readlinkat => (Some(0), 1, Some(Look)),
        libc::SYS_faccessat | libc::SYS_faccessat2 => (Some(0), 1, Some(Look)),
        libc::SYS_statfs => (None, 0, Some(Measure)),
        libc::SYS_chdir => (None, 0, Some(Read)),
        libc::SYS_unlink | libc::SYS_rmdir | libc::SYS_chmod | libc::SYS_chown => (None, 0, Some(Change)),
        libc::SYS_truncate => (None, 0, Some(Change)),
        libc::SYS_unlinkat | libc::SYS_fchmodat | libc::SYS_fchownat => (Some(0), 1, Some(Change)),
        libc::SYS_creat | libc::SYS_mkdir | libc::SYS_mknod => (None, 0, Some(Make)),
        libc::SYS_mkdirat | libc::SYS_mknodat => (Some(0), 1, Some(Make)),
        libc::SYS_symlink => (None, 1, Some(Make)),
        libc::SYS_symlinkat => (Some(1), 2, Some(Make)),
        _ => return None,
    })
}

impl PathCall {
    /// Whether [`PathCall::of`] knows the call with this number. Such a call has done nothing if its path has failed.
    pub fn knows(number: libc::c_long) -> bool {
        form(number).is_some()
    }

    /// Whether a thread that waits for the caller opens a file in order to read it.
    pub fn opens_for_reading(tid: i32) -> bool {
        let others = libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC | libc::O_PATH | libc::O_DIRECTORY;
        matches!(proc::call_of_asker(tid), Some((libc::SYS_open, [_, flags, ..]) | (libc::SYS_openat, [_, _, flags, ..])) if flags as i32 & others == 0)
    }

    /// The call in which a thread waits for the caller. `None`: the thread is in a call of another kind, or is gone.
    pub fn of(tid: i32) -> Option<PathCall> {
        let (number, arguments) = proc::call_of_asker(tid)?;
        let (folder, path, purpose) = form(number)?;
        let by_flags = || {
            let mut flags = arguments[path + 1].to_ne_bytes();
            if number == libc::SYS_openat2 {
                // `struct open_how` begins with the flags.
                process_vm::read(tid, arguments[path + 1], &mut flags).ok()?;
            }
            Some(match u64::from_ne_bytes(flags) as i32 {
                flags if flags & libc::O_CREAT != 0 => Purpose::Make,
                flags if flags & libc::O_ACCMODE != libc::O_RDONLY => Purpose::Change,
                _ => Purpose::Read,
            })
        };
        let purpose = purpose.or_else(by_flags)?;
        Some(PathCall {
            path: path_at(tid, folder.map(|at| arguments[at] as i32), arguments[path])?,
            purpose,
        })
    }
}

/// The paths of the call in which a thread waits for the caller, as the program has written them.
pub fn named_paths(tid: i32) -> Vec<Vec<u8>> {
    let Some((number, arguments)) = proc::call_of_asker(tid) else { return Vec::new() };
    let places: &[usize] = match number {
        libc::SYS_rename | libc::SYS_link => &[0, 1],
        libc::SYS_renameat | libc::SYS_renameat2 | libc::SYS_linkat => &[1, 3],
        libc::SYS_execve | libc::SYS_lchown | libc::SYS_setxattr | libc::SYS_lsetxattr => &[0],
        libc::SYS_getxattr | libc::SYS_lgetxattr | libc::SYS_listxattr | libc::SYS_llistxattr => &[0],
        libc::SYS_execveat | libc::SYS_utimensat => &[1],
        _ => match form(number) {
            Some((_, place, _)) => &[place],
            None => &[],
        },
    };
    places.iter().filter_map(|place| string_at(tid, arguments[*place])).collect()
}

/// The path at an address in a thread's memory, from the thread's root. A relative path begins at the `directory` that
/// is open under this number, or at the working directory.
pub fn path_at(tid: i32, directory: Option<i32>, at: u64) -> Option<PathBuf> {
    let name = string_at(tid, at).filter(|name| !name.is_empty() || directory.is_some())?;
    let directory = directory.filter(|&fd| fd != libc::AT_FDCWD);
    let from = match directory {
        _ if name.first() == Some(&b'/') => return Some(PathBuf::from(OsString::from_vec(name))),
        Some(fd) => proc::link(tid, &format!("fd/{fd}")).ok()?,
        None => proc::link(tid, "cwd").ok()?,
    };
    let from = PathBuf::from(OsString::from_vec(from));
    Some(if name.is_empty() { from } else { from.join(OsStr::from_bytes(&name)) })
}

/// Reads a string in parts, as the page behind it may not be there.
pub fn string_at(tid: i32, mut at: u64) -> Option<Vec<u8>> {
    let (mut text, mut room) = (Vec::new(), [0; PART as usize]);
    while text.len() < MAX_PATH {
        let part = &mut room[..(PART - at % PART) as usize];
        process_vm::read(tid, at, part).ok()?;
        at += part.len() as u64;
        let end = part.iter().position(|&byte| byte == 0);
        text.extend_from_slice(&part[..end.unwrap_or(part.len())]);
        if end.is_some() {
            return Some(text);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;
    use std::time::Duration;

    #[test]
    fn a_waiting_open_tells_its_path_and_purpose() {
        let folder = std::env::temp_dir().join(format!("path-call-{}", std::process::id()));
        std::fs::create_dir(&folder).expect("made");
        let name = "n".repeat(250);
        let path = folder.canonicalize().expect("there").join(&name);
        nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).expect("made");
        for (arrow, purpose) in [("<", Purpose::Read), (">", Purpose::Make)] {
            let script = format!(": {arrow} {name}");
            let mut shell =
                Command::new("sh").args(["-c", &script]).current_dir(&folder).spawn().expect("sh");
            let found = (0..10_000).find_map(|_| {
                std::thread::sleep(Duration::from_millis(1));
                PathCall::of(shell.id() as i32).filter(|call| call.path == path)
            });
            shell.kill().and_then(|()| shell.wait()).expect("ended");
            assert_eq!(found.map(|call| call.purpose), Some(purpose));
        }
        std::fs::remove_dir_all(folder).expect("removed");
    }
}

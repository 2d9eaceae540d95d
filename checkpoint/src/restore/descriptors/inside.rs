//! Opens, places and closes files inside a task, by injected calls.

use crate::image::{FilesImage, MappedFile};
use crate::restore::RestoreError;
use crate::tracee::{Call, Tracee};
use linux::rlimit::Lifted;
use std::collections::BTreeMap;

/// The path by which a task finds a descriptor of this program.
pub fn path_to_own(fd: i32) -> Vec<u8> {
    format!("/proc/{}/fd/{fd}", std::process::id()).into_bytes()
}

/// Opens a file by path inside the task. Gives its number there.
pub fn open_inside(tracee: &mut Tracee, path: &[u8], writable: bool) -> Result<i32, RestoreError> {
    open_all_inside(tracee, &[(path, writable)]).map(|fds| fds[0])
}

/// Opens mapped files by their paths inside the task, each with whether it is to be writable. Gives their numbers
/// there.
pub fn open_by_path(tracee: &mut Tracee, files: &[(&MappedFile, bool)]) -> Result<Vec<i32>, RestoreError> {
    let paths: Vec<(&[u8], bool)> =
        files.iter().map(|(file, writable)| (file.path.as_slice(), *writable)).collect();
    open_all_inside(tracee, &paths)
}

/// Closes descriptors inside the task, as the name of a mapped file has led to another file. Gives the error for that.
pub fn give_up_replaced(tracee: &mut Tracee, file: &MappedFile, fds: &[i32]) -> RestoreError {
    let name = String::from_utf8_lossy(&file.path);
    let closed = fds.iter().try_for_each(|&fd| close_inside(tracee, fd));
    closed.err().unwrap_or_else(|| {
        RestoreError::Unfit(format!("the mapped file {name} was replaced during the move"))
    })
}

/// Opens several files by path inside the task, each with whether it is to be writable.
///
/// A directory that many of them are in is looked up once: on a file system across a network each component of a path
/// is a request, and a program may have hundreds of libraries mapped.
fn open_all_inside(tracee: &mut Tracee, files: &[(&[u8], bool)]) -> Result<Vec<i32>, RestoreError> {
    // The task may have as many descriptors as its limit allows.
    let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_NOFILE]);
    let directories = open_directories(tracee, files)?;
    let open = |&(path, writable): &(&[u8], bool)| {
        let access = if writable { libc::O_RDWR } else { libc::O_RDONLY };
        let flags = (access | libc::O_CLOEXEC | libc::O_NOCTTY) as u64;
        let (directory, name) = split(path);
        let (from, name) = match directories.get(directory) {
            Some(&directory) => (directory, name),
            None => (libc::AT_FDCWD, path),
        };
        Call::must("opening a file", libc::SYS_openat, [from as u64, 0, flags, 0, 0, 0]).string(1, name)
    };
    let mut calls: Vec<Call> = files.iter().map(open).collect();
    let close = |&fd: &i32| Call::must("closing a directory", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0]);
    calls.extend(directories.values().map(close));
    let replies = tracee.batch(0, &calls)?;
    for ((path, _), reply) in files.iter().zip(&replies) {
        if let Some(errno) = reply.errno() {
            return Err(RestoreError::file(format!("opening {}", String::from_utf8_lossy(path)), errno));
        }
    }
    Ok(replies.iter().take(files.len()).map(|reply| reply.value as i32).collect())
}

/// Opens the directories that several of the files are in, as places only. A directory that cannot be opened is left
/// out: opening its files tells why.
fn open_directories<'a>(
    tracee: &mut Tracee,
    files: &[(&'a [u8], bool)],
) -> Result<BTreeMap<&'a [u8], i32>, RestoreError> {
    let mut files_in: BTreeMap<&[u8], usize> = BTreeMap::new();
    for (path, _) in files {
        *files_in.entry(split(path).0).or_default() += 1;
    }
    let shared: Vec<&[u8]> = files_in
        .into_iter()
        .filter(|(path, files)| !path.is_empty() && *files > 1)
        .map(|(path, _)| path)
        .collect();
    let open = |path: &&[u8]| {
        let flags = (libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC) as u64;
        let args = [libc::AT_FDCWD as u64, 0, flags, 0, 0, 0];
        Call::may("opening a directory", libc::SYS_openat, args).string(1, path)
    };
    let replies = tracee.batch(0, &shared.iter().map(open).collect::<Vec<Call>>())?;
    let opened = shared.into_iter().zip(&replies).filter(|(_, reply)| reply.errno().is_none());
    Ok(opened.map(|(path, reply)| (path, reply.value as i32)).collect())
}

/// Splits a path into the directory and the name in it. The directory is empty for a file in the root directory, or
/// without a directory.
fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|&byte| byte == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (&[], path),
    }
}

pub(super) fn close_inside(tracee: &mut Tracee, fd: i32) -> Result<(), RestoreError> {
    tracee.must(0, "closing a file", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])?;
    Ok(())
}

/// Gives a file that was made inside the task its numbers.
pub(super) fn place_inside(
    tracee: &mut Tracee,
    files: &FilesImage,
    index: usize,
    made: i64,
) -> Result<(), RestoreError> {
    let mut placed = false;
    for fd in files.fds.iter().filter(|fd| fd.file as usize == index) {
        if i64::from(fd.fd) == made {
            placed = true;
            let flag = if fd.cloexec { libc::FD_CLOEXEC as u64 } else { 0 };
            let args = [made as u64, libc::F_SETFD as u64, flag, 0, 0, 0];
            tracee.must(0, "setting close-on-exec", libc::SYS_fcntl, args)?;
        } else {
            let flags = if fd.cloexec { libc::O_CLOEXEC as u64 } else { 0 };
            let args = [made as u64, fd.fd as u64, flags, 0, 0, 0];
            tracee.must(0, "placing a file", libc::SYS_dup3, args)?;
        }
    }
    if !placed {
        close_inside(tracee, made as i32)?;
    }
    Ok(())
}

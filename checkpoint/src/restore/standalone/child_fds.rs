//! Fills the descriptor table of a process that its parent has made. The child inherits a descriptor where both have
//! the same open file at a number. This program opens the others, and injected calls take them from it (pidfd_getfd(2)).

use crate::image::streams::{is_stream, source};
use crate::image::{FdImage, FilesImage};
use crate::restore::RestoreError;
use crate::restore::table::{Opened, is_late};
use crate::tracee::{Call, Tracee};
use std::collections::BTreeSet;

/// Numbers of the descriptors that a child has from its parent.
pub fn inherited(child: &FilesImage, parent: &FilesImage) -> BTreeSet<i32> {
    let same = |mine: &&FdImage| {
        let number = mine.fd;
        let theirs = parent.fds.binary_search_by_key(&number, |fd| fd.fd).ok();
        let theirs = theirs.and_then(|at| parent.files.get(parent.fds[at].file as usize));
        let (Some(mine), Some(theirs)) = (child.files.get(mine.file as usize), theirs) else { return false };
        let streams = is_stream(mine)
            && is_stream(theirs)
            && (&mine.kind, source(mine, number)) == (&theirs.kind, source(theirs, number));
        !is_late(mine) && (mine.shared != 0 && mine.shared == theirs.shared || streams)
    };
    child.fds.iter().filter(same).map(|fd| fd.fd).collect()
}

/// Gives `child` the descriptor table of its image. `kept`: descriptors that the child has already. The others are
/// taken from `opened`.
pub fn take(
    child: &mut Tracee,
    files: &FilesImage,
    kept: &BTreeSet<i32>,
    opened: Option<&Opened>,
) -> Result<(), RestoreError> {
    let mut calls = close_all_but(kept);
    for fd in files.fds.iter().filter(|fd| kept.contains(&fd.fd)) {
        let flag = if fd.cloexec { libc::FD_CLOEXEC } else { 0 };
        let args = [fd.fd as u64, libc::F_SETFD as u64, flag as u64, 0, 0, 0];
        calls.push(Call::must("setting close-on-exec", libc::SYS_fcntl, args));
    }
    child.must_all(0, &calls)?;
    let Some(Opened { sources, .. }) = opened else { return Ok(()) };
    let args = [std::process::id().into(), 0, 0, 0, 0, 0];
    let opened = child.must(0, "pidfd_open", libc::SYS_pidfd_open, args)? as u64;
    let door = crate::restore::descriptors::numbers::unused(files)
        .find(|&number| number as u64 != opened)
        .unwrap_or(i32::MAX) as u64;
    let args = [opened, door, libc::O_CLOEXEC as u64, 0, 0, 0];
    child.must(0, "moving a pidfd", libc::SYS_dup3, args)?;
    let mut calls = vec![close(opened)];
    let mut expected = vec![None];
    let (mut taken, mut lowest) = (kept.clone(), 0);
    taken.insert(door as i32);
    for fd in files.fds.iter().filter(|fd| !kept.contains(&fd.fd)) {
        let Some(&source) = sources.get(&fd.fd) else { continue };
        // The kernel gives the lowest number that is free.
        while taken.contains(&lowest) {
            lowest += 1;
        }
        let args = [door, source as u64, 0, 0, 0, 0];
        calls.push(Call::must("taking a descriptor", libc::SYS_pidfd_getfd, args));
        expected.push(Some(lowest));
        if lowest != fd.fd {
            let flags = if fd.cloexec { libc::O_CLOEXEC } else { 0 };
            let args = [lowest as u64, fd.fd as u64, flags as u64, 0, 0, 0];
            calls.push(Call::must("placing a descriptor", libc::SYS_dup3, args));
            calls.push(close(lowest as u64));
            expected.extend([None, None]);
        } else if !fd.cloexec {
            // A descriptor from pidfd_getfd(2) has the close-on-exec flag.
            let args = [lowest as u64, libc::F_SETFD as u64, 0, 0, 0, 0];
            calls.push(Call::must("setting close-on-exec", libc::SYS_fcntl, args));
            expected.push(None);
        }
        taken.insert(fd.fd);
    }
    calls.push(close(door));
    let replies = child.must_all(0, &calls)?;
    let wrong = |(reply, expected): (&crate::tracee::Reply, &Option<i32>)| {
        expected.is_some_and(|number| i64::from(number) != reply.value)
    };
    if replies.iter().zip(&expected).any(wrong) {
        return Err(RestoreError::Unfit("a descriptor came to another number than the lowest".into()));
    }
    Ok(())
}

fn close(fd: u64) -> Call {
    Call::must("closing a descriptor", libc::SYS_close, [fd, 0, 0, 0, 0, 0])
}

fn close_all_but(kept: &BTreeSet<i32>) -> Vec<Call> {
    let range =
        |from: u64, to: u64| Call::must("closing descriptors", libc::SYS_close_range, [from, to, 0, 0, 0, 0]);
    let mut calls = Vec::new();
    let mut from = 0;
    for &fd in kept {
        if fd as u64 > from {
            calls.push(range(from, fd as u64 - 1));
        }
        from = fd as u64 + 1;
    }
    calls.push(range(from, u32::MAX.into()));
    calls
}

//! Pipes and FIFOs whose ends all belong to the family.

use crate::image::{FileKind, FilesImage, OpenFile};
use crate::inspect::processes::family::Family;
use linux::fd;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::BTreeMap;
use std::os::fd::AsFd;

/// Device and inode number of the pipe or FIFO that an open file is an end of.
pub fn identity(file: &OpenFile) -> (u64, u64) {
    (file.stat.0, file.stat.1)
}

/// Marks the pipes that are internal: no process outside the family has either end. One end may be gone altogether.
pub fn mark_internal(pid: i32, family: &Family, image: &mut FilesImage) {
    let mut ends: BTreeMap<(u64, u64), (bool, bool)> = BTreeMap::new();
    let is_pipe = |file: &&OpenFile| matches!(file.kind, FileKind::Pipe { .. });
    for file in image.files.iter().filter(is_pipe) {
        let access = file.flags as i32 & libc::O_ACCMODE;
        let (reads, writes) = ends.entry(identity(file)).or_default();
        *reads |= access != libc::O_WRONLY;
        *writes |= access != libc::O_RDONLY;
    }
    let has_sockets = image.files.iter().any(|file| matches!(file.kind, FileKind::Socket { .. }));
    for (file, fd) in image.files.iter().zip(image.first_fds()).filter(|(file, _)| is_pipe(file)) {
        let Some(fd) = fd else { continue };
        let named = file.link.first() == Some(&b'/');
        // A missing end may be a relative's, or in flight in a socket. A FIFO may be waiting for its first writer.
        if !has_sockets
            && !named
            && !family.owns_pipes()
            && ends.get(&identity(file)).is_some_and(|&(reads, writes)| !(reads && writes))
            && (family.len() <= 1 || !family.may_have_both_ends(identity(file).1))
            && !other_end_is_gone(pid, fd)
        {
            ends.remove(&identity(file));
        }
    }
    if ends.is_empty() {
        // In the usual case, no other process' descriptor table needs a look.
        return;
    }
    for file in &mut image.files {
        if !is_pipe(&&*file) {
            continue;
        }
        // Other processes' tables are read only if the answer depends on them.
        let alone = ends.contains_key(&identity(file))
            && match file.link.first() {
                Some(b'/') => !family.is_fifo_outside(identity(file)),
                _ => family.owns_pipes() || !family.is_pipe_outside(file.stat.1),
            };
        if let FileKind::Pipe { internal } = &mut file.kind {
            *internal = alone;
        }
    }
}

/// Whether no process has the other end of a pipe; also `true` if that cannot be asked.
fn other_end_is_gone(pid: i32, fd: i32) -> bool {
    let copy = fd::copy_of(pid, fd);
    let Ok(copy) = copy else { return true };
    let mut asked = [PollFd::new(copy.as_fd(), PollFlags::empty())];
    // POLLHUP and POLLERR are reported without being asked for.
    let polled = poll(&mut asked, PollTimeout::ZERO);
    let told = asked[0].revents().unwrap_or(PollFlags::empty());
    polled.is_err() || told.intersects(PollFlags::POLLHUP | PollFlags::POLLERR)
}

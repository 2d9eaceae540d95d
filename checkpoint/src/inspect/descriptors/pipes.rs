//! Pipes and FIFOs whose ends all belong to the family.

use crate::image::{FileKind, FilesImage, OpenFile};
use crate::inspect::processes::family::Family;
use linux::fd;
use std::collections::BTreeMap;
use std::os::fd::AsFd;

/// Device and inode number of the pipe or FIFO that an open file is an end of.
pub fn identity(file: &OpenFile) -> (u64, u64) {
    (file.stat.0, file.stat.1)
}

/// Marks the pipes that are internal: no process outside the family has either end. One end may be gone altogether.
pub fn mark_internal(pid: i32, family: &Family, image: &mut FilesImage) {
    let mut ends: BTreeMap<(u64, u64), (bool, bool)> = BTreeMap::new();
    let is_pipe = |file: &OpenFile| matches!(file.kind, FileKind::Pipe { .. });
    for file in image.files.iter().filter(|file| is_pipe(file)) {
        let access = file.flags as i32 & libc::O_ACCMODE;
        let (reads, writes) = ends.entry(identity(file)).or_default();
        *reads |= access != libc::O_WRONLY;
        *writes |= access != libc::O_RDONLY;
    }
    let has_sockets = image.files.iter().any(|file| matches!(file.kind, FileKind::Socket { .. }));
    for (fd, file) in image.numbered().filter(|(_, file)| is_pipe(file)) {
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
    for file in image.files.iter_mut().filter(|file| is_pipe(file)) {
        // Other processes' tables are read only if the answer depends on them.
        let alone = ends.contains_key(&identity(file))
            && !crate::container::descriptors::leads_outside(identity(file))
            && match file.link.first() {
                Some(b'/') => !family.is_fifo_outside(identity(file)),
                _ => family.owns_pipes() || !family.is_pipe_outside(file.stat.1),
            };
        file.kind = FileKind::Pipe { internal: alone };
    }
}

/// Whether no process has the other end of a pipe; also `true` if that cannot be asked.
fn other_end_is_gone(pid: i32, fd: i32) -> bool {
    // POLLHUP and POLLERR are reported without being asked for.
    let told = fd::copy_of(pid, fd).and_then(|copy| fd::events_now(copy.as_fd(), 0));
    told.ok().is_none_or(|told| told & (libc::POLLHUP | libc::POLLERR) as u16 != 0)
}

//! Open files of `/proc` in a move. Home can open each of them again, so a guest may take them home. No host can, as
//! its `/proc` shows only the job.

use super::Blocker;
use crate::image::{FileKind, FilesImage, OpenFile};

/// The files that keep a process from moving to a host.
pub fn blockers(files: &FilesImage) -> Vec<Blocker> {
    named(files, |_| true)
}

/// The files that keep a process from moving at all. Many programs read their mappings when they start, and the lines
/// of these have other lengths on another node.
pub(super) fn half_read(files: &FilesImage) -> Vec<Blocker> {
    named(files, |file| file.pos > 0 && file.link.ends_with(b"maps"))
}

fn named(files: &FilesImage, blocks: fn(&OpenFile) -> bool) -> Vec<Blocker> {
    let open = files.files.iter().zip(files.first_fds());
    let blocking = open.filter(|(file, _)| matches!(file.kind, FileKind::Proc { .. }) && blocks(file));
    let name = |(file, fd): (&OpenFile, Option<i32>)| {
        let what =
            format!("fd {}: a file of the process file system, {}", fd?, String::from_utf8_lossy(&file.link));
        Some(Blocker { kind: "fd", what })
    };
    blocking.filter_map(name).collect()
}

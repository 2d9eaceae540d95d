//! Open files whose name is gone, as far as an image can hold them.

use crate::image::{FileKind, FilesImage, LockKind, OpenFile};
use crate::inspect::processes::family::Family;
use crate::inspect::{Blocker, Rules};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::Path;

/// Whether an open file is a regular file without a name, or a memfd, which never has one.
pub fn is_nameless(file: &OpenFile) -> bool {
    file.kind.is_memfd() || matches!(file.kind, FileKind::Regular { deleted: true })
}

/// The reason why the contents of a nameless file cannot be carried, if it can be seen.
pub fn why_not(file: &OpenFile, meta: &fs::Metadata) -> Option<String> {
    if file.kind.is_memfd() || crate::container::descriptors::is_named_outside(file) {
        return None;
    }
    let name = String::from_utf8_lossy(&file.link);
    if !file.link.ends_with(b" (deleted)") {
        return Some(format!("a file to which its name {name} does not lead"));
    }
    // A file opened with O_TMPFILE has no name at first, and may be given one.
    if meta.nlink() > 0 {
        // The dump looks the other name up again. A file that stays at home does not need it.
        return match other_name(&file.link, (file.stat.0, file.stat.1)) {
            Some(_) => None,
            None => Some(format!("a deleted file, {name}, which has another name that was not found")),
        };
    }
    // Opening it to read would break the lease.
    let leased = file.locks.iter().any(|lock| lock.kind == LockKind::Lease);
    leased.then(|| format!("a deleted file with a lease, {name}"))
}

/// Most directory entries that are searched for another name of a file.
const MAX_LOOKS: usize = 20_000;

/// Finds another name of a file that has lost the name by which it was opened. It looks into the directory of the old
/// name, the one above, and the directories beside it (`tmp/` and `new/` of a mailbox).
///
/// `old` is the lost name, with or without the kernel's suffix ` (deleted)`. `id` is the file's device and inode
/// number.
pub fn other_name(old: &[u8], id: (u64, u64)) -> Option<Vec<u8>> {
    let old = old.strip_suffix(b" (deleted)").unwrap_or(old);
    let directory = Path::new(OsStr::from_bytes(old)).parent()?;
    let above = directory.parent();
    let beside = above.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let beside =
        beside.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|dir| dir.path());
    let all = std::iter::once(directory.to_path_buf()).chain(above.map(Path::to_path_buf)).chain(beside);
    let mut entries = all.flat_map(fs::read_dir).flatten().flatten().take(MAX_LOOKS);
    let is_it = |found: &fs::Metadata| (found.dev(), found.ino()) == id;
    // A directory entry tells the inode number, so few files need a closer look.
    let entry =
        entries.find(|entry| entry.ino() == id.1 && entry.metadata().is_ok_and(|found| is_it(&found)));
    entry.map(|entry| entry.path().into_os_string().into_vec())
}

/// Names open files of a live process that cannot be carried without a name. Deleted files stay open at home, where
/// there is one.
pub fn blockers(pid: i32, family: &Family, files: &FilesImage, rules: Rules, blockers: &mut Vec<Blocker>) {
    let concerned = |file: &OpenFile| match rules {
        Rules::Standalone => is_nameless(file),
        Rules::Homed => file.kind.is_memfd(),
    };
    for (fd, file) in files.numbered().filter(|(_, file)| concerned(file)) {
        let Ok(meta) = fs::metadata(format!("/proc/{pid}/fd/{fd}")) else { continue };
        let why = why_not(file, &meta).or_else(|| {
            if meta.nlink() > 0 && !file.kind.is_memfd() {
                // The file stays one file, whoever has it open.
                return None;
            }
            let other = holder_outside(family, (file.stat.0, file.stat.1))?;
            let name = String::from_utf8_lossy(&file.link);
            let what = if file.kind.is_memfd() { "a memfd" } else { "a deleted file" };
            Some(format!("{what}, {name}, which process {other} has open as well"))
        });
        if let Some(why) = why {
            blockers.push(Blocker { kind: "fd", what: format!("fd {fd}: {why}") });
        }
    }
}

/// A process outside the family that has the file open. It would not see what the family writes to a copy.
pub(crate) fn holder_outside(family: &Family, id: (u64, u64)) -> Option<i32> {
    family.openers_outside(id).next().map(|(pid, _)| pid)
}

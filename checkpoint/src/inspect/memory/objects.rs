//! Contents without a name: memfds, deleted files, shared memory. An image holds each of them once, for all its
//! processes. Contents that a process outside of the image uses as well would become two copies.

use super::segments::maps_one_of;
pub use super::segments::{Segment, segment_of, segments};
use crate::image::objects::{ObjectKey, SYSV};
use crate::image::{Backing, FileKind, MappedFile, OpenFile, Vma};
use crate::inspect::descriptors::nameless::{self, is_nameless};
use crate::inspect::processes::family::Family;
use crate::inspect::{Blocker, Rules};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;

/// Whether an image holds an open file's contents as an object.
pub fn is_object(file: &OpenFile) -> bool {
    match file.flags & libc::O_PATH as u32 {
        0 => is_nameless(file),
        // An O_PATH descriptor can still open a file without a name (`/proc/self/fd/N`).
        _ => file.kind == (FileKind::Path { deleted: true }) && file.stat.2 & libc::S_IFMT == libc::S_IFREG,
    }
}

/// Whether a file was opened with `O_TMPFILE`. Such a file never had a name, and may be given one (linkat(2)).
pub fn is_temporary(file: &OpenFile) -> bool {
    file.flags as i32 & libc::O_TMPFILE & !libc::O_DIRECTORY != 0
}

/// The identity of a mapped file without a name, as `maps` shows it: device, inode number, former name.
fn without_name(vma: &Vma) -> Option<(u64, u64, &[u8])> {
    match &vma.backing {
        // A segment may have other users, as a named file may.
        Backing::File(file) if file.deleted && segment_of(file).is_none() => {
            Some((file.dev, file.ino, &file.path))
        }
        _ => None,
    }
}

/// Whether a path is the kernel's name for a memfd or a System V segment.
pub fn is_of_memory(path: &[u8]) -> bool {
    path.starts_with(b"/memfd:") || path.starts_with(b"/SYSV")
}

/// Whether writes to a mapping go to a deleted file. Where files stay at home, only such a deleted file may be an
/// object.
pub fn writes_to_deleted(vma: &Vma) -> bool {
    let writes = |file: &MappedFile| file.deleted && file.may_write && !is_of_memory(&file.path);
    vma.shared && matches!(&vma.backing, Backing::File(file) if writes(file))
}

/// Names mappings that cannot become objects, and mappings that processes outside the family share. Open files are the
/// subject of [`crate::inspect::descriptors::nameless`].
pub fn blockers(pid: i32, family: &Family, vmas: &[Vma], rules: Rules, blockers: &mut Vec<Blocker>) {
    anonymous_outside(family, vmas, blockers);
    // Private mappings of deleted files are mostly programs and libraries that were replaced while many processes run
    // them. These files are only read, so a private mapping sees nothing of what others do with them.
    let common = vmas.iter().filter(|vma| vma.shared || rules == Rules::Homed);
    let mut mapped: BTreeSet<(u64, u64, &[u8])> = common.filter_map(without_name).collect();
    match rules {
        Rules::Standalone => segments_in_parts(vmas, blockers),
        Rules::Homed => {
            super::homed_segments::blockers(pid, family, vmas, blockers);
            let written = vmas.iter().filter(|vma| writes_to_deleted(vma));
            blockers.extend(written.clone().filter_map(|vma| why_not_deleted(pid, family, vma)));
            let written: BTreeSet<(u64, u64, &[u8])> = written.filter_map(without_name).collect();
            mapped.retain(|known| known.2.starts_with(b"/memfd:") || written.contains(known));
        }
    }
    if mapped.is_empty() {
        // In the usual case, no other process needs a look.
        return;
    }
    let other = family.outsiders().find(|&other| maps_one_of(other, &mapped));
    if let Some(other) = other {
        let what = format!("it shares a mapped file without a name with process {other}");
        blockers.push(Blocker { kind: "mapping", what });
    }
}

/// The blocker of a deleted file that is written through memory and would become two files.
fn why_not_deleted(pid: i32, family: &Family, vma: &Vma) -> Option<Blocker> {
    let Backing::File(file) = &vma.backing else { return None };
    let meta = fs::metadata(format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end)).ok()?;
    let why = match meta.nlink() {
        0 => {
            let other = nameless::holder_outside(family, (meta.dev(), meta.ino()))?;
            format!("a deleted file, mapped shared, which process {other} has open as well")
        }
        // The file has another name, as each semaphore of sem_open(3) has, and stays at home.
        _ => {
            let use_of_it = super::mapped_files::used_outside(pid, family, vma, file)?;
            format!("a file mapped shared and writable, which {use_of_it}")
        }
    };
    Some(super::mapped_files::blocker(vma, &file.path, &why))
}

/// Names shared anonymous memory that a process outside the family maps as well.
fn anonymous_outside(family: &Family, vmas: &[Vma], blockers: &mut Vec<Blocker>) {
    let ids: BTreeSet<u64> = vmas.iter().filter_map(Vma::anonymous_id).collect();
    if ids.is_empty() {
        return;
    }
    let all = family.anonymous_memory();
    let others = ids.iter().filter_map(|id| all.get(id)).flatten().filter(|&&other| !family.has(other));
    let others: BTreeSet<i32> = others.copied().filter(|&other| !family.is_newcomer(other)).collect();
    if let Some(other) = others.first() {
        let more = match others.len() {
            1 => String::new(),
            n => format!(" and {} more", n - 1),
        };
        let what = format!("it shares anonymous memory with process {other}{more}");
        blockers.push(Blocker { kind: "mapping", what });
    }
}

/// Names segments that are mapped only in part: shmat(2) attaches a segment whole.
fn segments_in_parts(vmas: &[Vma], blockers: &mut Vec<Blocker>) {
    let mut all: Option<Vec<Segment>> = None;
    for vma in vmas {
        let Backing::File(file) = &vma.backing else { continue };
        let Some(id) = segment_of(file) else { continue };
        let known = all.get_or_insert_with(segments).iter().find(|segment| segment.id == id);
        let length = known.map(|segment| segment.size.next_multiple_of(1 << vma.page_shift));
        if file.offset != 0 || length != Some(vma.end - vma.start) {
            let what = format!(
                "mapping {:x}-{:x}: a part of System V segment {id} (what was attached has been unmapped or \
                 protected in parts)",
                vma.start, vma.end
            );
            blockers.push(Blocker { kind: "mapping", what });
        }
    }
}

/// The key of a System V segment as an object.
pub fn segment_key(id: i32) -> ObjectKey {
    (SYSV, id as u64)
}

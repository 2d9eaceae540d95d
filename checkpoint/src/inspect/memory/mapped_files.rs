//! Files that a process maps shared. While the process is away, their pages are in its host's memory. So no process
//! elsewhere may be able to write such a file, and none may use it at all if the mapping can be written.

use super::segments::segment_of;
use crate::image::{Backing, MappedFile, Vma};
use crate::inspect::Blocker;
use crate::inspect::processes::family::Family;

use linux::{as_user, file_identity, file_lock};
use std::collections::BTreeSet;
use std::fs::File;
use std::os::fd::AsFd;

/// The named file that writes to a mapping go to, if there is one.
pub fn named_and_written(vma: &Vma) -> Option<&MappedFile> {
    match &vma.backing {
        Backing::File(file) if vma.shared && file.may_write && !file.deleted => Some(file),
        _ => None,
    }
}

/// The file of a shared mapping that can never be written.
pub fn shared_and_read(vma: &Vma) -> Option<&MappedFile> {
    match &vma.backing {
        Backing::File(file) if vma.shared && !file.may_write && segment_of(file).is_none() => Some(file),
        _ => None,
    }
}

/// Names mapped files that a process outside the family uses in a way that needs both on one node.
pub fn blockers(pid: i32, family: &Family, vmas: &[Vma], blockers: &mut Vec<Blocker>) {
    let mut looked_at = BTreeSet::new();
    for vma in vmas {
        let Some(file) = named_and_written(vma).or_else(|| shared_and_read(vma)) else { continue };
        if !looked_at.insert((file.dev, file.ino, file.may_write, &file.path)) {
            continue;
        }
        if let Some(use_of_it) = used_outside(pid, family, vma, file) {
            let how = if file.may_write { "shared and writable" } else { "shared" };
            blockers.push(blocker(vma, &file.path, &format!("a file mapped {how}, which {use_of_it}")));
        }
    }
}

/// The blocker of a mapping of the file with this path.
pub fn blocker(vma: &Vma, path: &[u8], why: &str) -> Blocker {
    let name = String::from_utf8_lossy(path);
    Blocker { kind: "mapping", what: format!("mapping {:x}-{:x} of {name}: {why}", vma.start, vma.end) }
}

/// Like [`rival`], for a mapping of a process.
pub(super) fn used_outside(pid: i32, family: &Family, vma: &Vma, file: &MappedFile) -> Option<String> {
    let found = file_identity::of_mapped(pid, (vma.start, vma.end)).ok();
    // Most programs map a cache of the C library. A lease tells faster than a look at all processes that nobody writes it.
    let has_no_writer = || {
        let link = format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end);
        let opened = as_user::open(link.as_ref(), File::options().read(true));
        opened.is_ok_and(|opened| file_lock::nobody_writes(opened.as_fd()))
    };
    if !file.may_write && (found.is_some_and(|found| !found.is(libc::S_IFREG)) || has_no_writer()) {
        return None;
    }
    rival(family, found.map_or((file.dev, file.ino), |found| (found.dev, found.ino)), file.may_write)
}

/// The use by a process outside the family that is in the way of a shared mapping on another node, in words. `file`: device
/// and inode number as stat(2) tells them.
pub fn rival(family: &Family, file: (u64, u64), is_writable: bool) -> Option<String> {
    let opener = |(pid, writes)| match writes {
        true => Some(format!("process {pid} has open to be written")),
        false => is_writable.then(|| format!("process {pid} has open")),
    };
    // Descriptors come first, as a process may map a file and close it between the two looks.
    let open = family.openers_outside(file).find_map(opener);
    let mapped = match is_writable {
        true => family.mappers_outside(file).next().map(|pid| format!("process {pid} maps as well")),
        false => family
            .writing_mappers_outside(file)
            .next()
            .map(|pid| format!("process {pid} writes through memory")),
    };
    mapped.or(open)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::VmaFlags;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn only_what_is_written_into_a_file_with_a_name() {
        let vma = |shared, may_write, deleted| {
            let path = b"/a/file".to_vec();
            let file = MappedFile { path, deleted, dev: 1, ino: 1, offset: 0, may_write };
            let (backing, flags) = (Backing::File(file), VmaFlags::empty());
            Vma { start: 0, end: 4096, prot: 3, backing, shared, flags, name: None, pkey: 0, page_shift: 12 }
        };
        assert!(named_and_written(&vma(true, true, false)).is_some());
        for other in [vma(false, true, false), vma(true, false, false), vma(true, true, true)] {
            assert!(named_and_written(&other).is_none());
        }
    }

    #[test]
    fn a_reader_is_a_rival_only_of_a_writable_mapping() {
        let us = std::process::id() as i32;
        let file = tempfile::NamedTempFile::new().expect("a file");
        let meta = file.as_file().metadata().expect("its identity");
        let rivals = |pids: &[i32]| {
            [false, true]
                .map(|writes| rival(&Family::of(pids.to_vec()), (meta.dev(), meta.ino()), writes).is_some())
        };
        for writes in [false, true] {
            let opened = File::options().read(true).write(writes).open(file.path()).expect("opened");
            let mut sleeper =
                std::process::Command::new("sleep").arg("60").stdin(opened).spawn().expect("sleep runs");
            let found = || (rivals(&[us]), rivals(&[us, sleeper.id() as i32]));
            // A child that another test is just starting has the file until its execve(2).
            let is_right = patience::comes_true(|| found() == ([writes, true], [false, false]));
            let _ = sleeper.kill();
            let _ = sleeper.wait();
            assert!(is_right, "writes: {writes}");
        }
    }
}

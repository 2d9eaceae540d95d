//! Fits the open and mapped files of a container's processes to the container.

use super::mounts::locate;
use super::{outside, refuse};
use crate::image::container::{ContainerImage, Source};
use crate::image::{Backing, FileKind, OpenFile, ProcessImage};
use crate::inspect::{self, Rules, family::Family, nameless};
use linux::proc::{self, fdinfo::FdInfo, mountinfo::Mount};
use linux::renumbering::{Renumbered, Stamp};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// Finds what a process and its descendants have in common with processes that cannot be seen from inside. Returns the pipes. Anything
/// else is an error.
pub(super) fn shared_with_others(root: i32) -> io::Result<BTreeSet<(u64, u64)>> {
    let found = inspect::inspect_tree(root, Rules::Standalone, &[]).map_err(io::Error::other)?;
    let family = Family::of_tree(found.iter().map(|(pid, _)| *pid).collect());
    let (sockets, mut pipes, mut blockers) =
        (LazyCell::new(|| inspect::sockets::holders_outside(&family)), BTreeSet::new(), Vec::new());
    for (pid, one) in &found {
        inspect::objects::blockers(*pid, &family, &one.vmas, Rules::Standalone, &mut blockers);
        inspect::locks::of_others(*pid, &family, &one.files, &mut blockers);
        for (fd, file) in one.files.numbered() {
            let id = (file.stat.0, file.stat.1);
            let is_removed = || fs::metadata(format!("/proc/{pid}/fd/{fd}")).is_ok_and(|it| it.nlink() == 0);
            let other = match file.kind {
                FileKind::Socket { .. } if fd > 2 => sockets.get(&id.1).copied(),
                _ if nameless::is_nameless(file) && is_removed() => nameless::holder_outside(&family, id),
                _ => None,
            };
            if let Some(other) = other.filter(|&other| !family.is_newcomer(other)) {
                return refuse(format!(
                    "fd {fd}: {}, which process {other} has open as well",
                    path_of(&file.link).display()
                ));
            }
            pipes.extend((file.kind == FileKind::Pipe { internal: false }).then_some(id));
        }
    }
    blockers.pop().map_or(Ok(pipes), |blocker| refuse(blocker.what))
}

/// Whether this process works inside a container, and a process outside has an end of this pipe.
pub fn leads_outside(pipe: (u64, u64)) -> bool {
    super::ENTERED.get().is_some_and(|pipes| pipes.contains(&pipe))
}

/// Whether this process works inside a container, and the name of an open file leads to it outside.
pub fn is_named_outside(file: &OpenFile) -> bool {
    let found = || fs::symlink_metadata(outside(path_of(&file.link)));
    super::ENTERED.get().is_some()
        && found().is_ok_and(|it| (it.dev(), it.ino()) == (file.stat.0, file.stat.1))
}

/// Gives files that were opened outside, such as a log at the standard output, their paths there. The caller works inside.
pub(super) fn name(
    images: &mut [ProcessImage],
    table: &[Mount],
    container: &ContainerImage,
) -> io::Result<()> {
    for image in images {
        for (fd, file) in image.files.first_fds().into_iter().zip(&mut image.files.files) {
            let is_named =
                matches!(file.kind, FileKind::Regular { .. } | FileKind::Directory | FileKind::Path { .. });
            let Some(fd) = fd.filter(|_| is_named) else { continue };
            let info = FdInfo::parse(&proc::read(image.pid, &format!("fdinfo/{fd}"))?);
            let mount = info.and_then(|info| info.number("mnt_id", 10));
            let name = path_of(&file.link);
            if table.iter().any(|it| Some(it.id) == mount) {
                let source = locate(&container.mounts, name).and_then(|(mount, _)| mount.source);
                let is_copied = source
                    .is_some_and(|index| matches!(container.sources[index as usize], Source::Copy { .. }));
                // The position in a folder of a tmpfs is this number behind its last entry.
                if is_copied && file.kind == FileKind::Directory && (1..i32::MAX as u64).contains(&file.pos) {
                    return refuse(format!(
                        "it is listing the folder {}, whose copy has another order",
                        name.display()
                    ));
                }
            } else if is_named_outside(file) {
                file.link = outside(name).into_os_string().into_vec();
                if let FileKind::Regular { deleted } | FileKind::Path { deleted } = &mut file.kind {
                    *deleted = false;
                }
            } else if file.kind == (FileKind::Regular { deleted: true })
                && fs::metadata(format!("/proc/{}/fd/{fd}", image.pid))?.nlink() > 0
            {
                return refuse(format!(
                    "it has {} open, to which that name leads neither inside nor outside",
                    name.display()
                ));
            }
        }
    }
    Ok(())
}

/// Fails if a symbolic link has taken the place of a file outside. The caller is outside.
pub fn check_outside(images: &[ProcessImage]) -> io::Result<()> {
    let files = images.iter().flat_map(|image| &image.files.files);
    for path in files.filter_map(|file| file.link.strip_prefix(b".")).map(path_of) {
        if path.ancestors().any(Path::is_symlink) {
            return refuse(format!("a symbolic link has taken the place of {}", path.display()));
        }
    }
    Ok(())
}

/// Gives the images the ids that files have in the file systems which the restore has made. `outer`: the mounts outside.
/// Returns the old and new ids of the files that are in use.
pub fn renumber(images: &mut [ProcessImage], outer: &[Mount]) -> Vec<Renumbered> {
    let new_id = |path: &[u8]| {
        let found = fs::metadata(path_of(path))
            .ok()
            .filter(|found| outer.iter().all(|it| it.device != found.dev()))?;
        let kind = statfs(path).ok()?.filesystem_type();
        [TMPFS_MAGIC, OVERLAYFS_SUPER_MAGIC].contains(&kind).then(|| (found.dev(), found.ino()))
    };
    let mut changed = Vec::new();
    for image in images {
        let marks = image.supplement.marks.iter_mut().map(|mark| (&mark.path, &mut mark.id));
        let places = image.supplement.places.iter_mut().map(|place| (&place.path, &mut place.id));
        // The first file decides about its device, and only the folders of an overlay all have the same one.
        for (new, id) in places.chain(marks).filter_map(|(path, id)| Some((new_id(path)?, id))) {
            changed.push(Renumbered {
                here: Stamp::timeless(new),
                was: Stamp::timeless(std::mem::replace(id, new)),
            });
        }
        for vma in &mut image.mm.vmas {
            if let Backing::File(file) = &mut vma.backing {
                (file.dev, file.ino) = new_id(&file.path).unwrap_or((file.dev, file.ino));
            }
        }
    }
    changed
}

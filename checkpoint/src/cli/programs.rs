//! Keeps the programs and libraries of a saved process when package managers or compilers replace them.
//!
//! Such a tool puts another file in the place of the old one, which the process needs when it is restored. A second
//! name in the image's directory keeps the old file, if both are on one file system. Nothing is copied. On other file
//! systems, and for files that are overwritten in place, `dump --with-programs` puts the contents into the image.

use crate::image::marks::FileMark;
use crate::image::{Backing, ProcessImage};
use crate::inspect::marks::{Change, compare};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Directory of the second names, beside the image.
const FOLDER: &str = "programs";

/// Gives the programs and libraries of these processes second names in `directory`, as far as that is possible.
pub fn keep(directory: &Path, images: &[ProcessImage]) {
    let folder = directory.join(FOLDER);
    forget(directory);
    if fs::DirBuilder::new().mode(0o700).recursive(true).create(&folder).is_err() {
        return;
    }
    for mark in mapped(images) {
        let path = Path::new(OsStr::from_bytes(&mark.path));
        let may = fs::metadata(path).is_ok_and(|found| {
            // A program with set-user-ID or set-group-ID must disappear when its package replaces it.
            (found.dev(), found.ino()) == mark.id && found.mode() & (libc::S_ISUID | libc::S_ISGID) == 0
        });
        // On an overlay, a second name would make a copy, which is another file.
        let is_layered =
            || statfs(path).is_ok_and(|system| system.filesystem_type() == OVERLAYFS_SUPER_MAGIC);
        if may && !is_layered() {
            let _ = fs::hard_link(path, name_of(&folder, mark));
        }
    }
    // The folder is empty if no file was on the same file system.
    let _ = fs::remove_dir(&folder);
}

/// Removes the names that belong to an image which is gone.
pub fn forget(directory: &Path) {
    if !has_other_images(directory) {
        let _ = fs::remove_dir_all(directory.join(FOLDER));
    }
}

/// Finds the programs and libraries that have been replaced since the dump, and makes the images use the old files.
/// Returns a line for each. `directory`: the image's directory, if it has one.
pub fn find(directory: Option<&Path>, images: &mut [ProcessImage]) -> Vec<String> {
    let replaced: Vec<FileMark> = mapped(images).filter(|mark| is_replaced(mark)).cloned().collect();
    let mut notes = Vec::new();
    for mark in replaced {
        let kept = directory.map(|directory| {
            let path = name_of(&directory.join(FOLDER), &mark).into_os_string().into_encoded_bytes();
            FileMark { path, ..mark.clone() }
        });
        let is_same =
            |mark: &FileMark| compare(mark) == Change::None && (mark.is_known || !is_replaced(mark));
        // An equal file that was installed again does as well.
        let Some(found) = std::iter::once(&mark).chain(&kept).find(|mark| is_same(mark)) else { continue };
        let Ok(meta) = fs::metadata(OsStr::from_bytes(&found.path)) else { continue };
        if found.path != mark.path {
            let name = String::from_utf8_lossy(&mark.path);
            notes.push(format!("the mapped file {name} has been replaced; the one that was saved is used"));
        }
        use_instead(images, &mark, &found.path, (meta.dev(), meta.ino()));
    }
    notes
}

/// Whether the directory has images of other processes, with programs of their own.
fn has_other_images(directory: &Path) -> bool {
    let names = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.filter(|name| name.as_bytes().ends_with(b".img")).count() > 1
}

/// Whether the path leads to another file than the recorded one, or nowhere.
fn is_replaced(mark: &FileMark) -> bool {
    !fs::metadata(OsStr::from_bytes(&mark.path)).is_ok_and(|found| (found.dev(), found.ino()) == mark.id)
}

fn use_instead(images: &mut [ProcessImage], mark: &FileMark, path: &[u8], id: (u64, u64)) {
    for image in images.iter_mut() {
        for vma in &mut image.mm.vmas {
            if let Backing::File(file) = &mut vma.backing
                && file.path == mark.path
                && !(vma.shared && file.may_write)
            {
                (file.path, file.dev, file.ino) = (path.to_vec(), id.0, id.1);
            }
        }
        if image.mm.exe == mark.path {
            image.mm.exe = path.to_vec();
        }
    }
}

/// Marks of the files that are mapped, and cannot be written through the mapping: the C library maps some of its tables shared.
fn mapped(images: &[ProcessImage]) -> impl Iterator<Item = &FileMark> {
    let vmas = images.iter().flat_map(|image| &image.mm.vmas);
    let files = vmas.filter_map(|vma| match &vma.backing {
        Backing::File(file) if !(file.deleted || vma.shared && file.may_write) => Some(&file.path),
        _ => None,
    });
    let wanted: BTreeSet<&Vec<u8>> = files.collect();
    let marks = images.first().into_iter().flat_map(|first| &first.supplement.marks);
    marks.filter(move |mark| wanted.contains(&mark.path))
}

fn name_of(folder: &Path, mark: &FileMark) -> PathBuf {
    folder.join(format!("{:x}-{:x}", mark.id.0, mark.id.1))
}

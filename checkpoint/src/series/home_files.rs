//! The files of a guest as they are at its home. Its image names them by handles, which end with the job. With these names
//! the image can be restored on its own.

use crate::image::marks::FileMark;
use crate::image::objects::{ObjectImage, ObjectKind};
use crate::image::terminals::TerminalImage;
use crate::image::{Backing, FileKind, FilesImage, OpenFile, PipeImage, ProcessImage};
use crate::inspect::objects::is_temporary;
use crate::inspect::pipes::identity;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeFiles {
    /// Open files, by their handles.
    pub open: BTreeMap<u64, OpenAtHome>,
    /// Mapped files, by their paths in the image.
    pub mapped: BTreeMap<Vec<u8>, MappedAtHome>,
    /// Working directories, by PID.
    pub directories: BTreeMap<i32, Vec<u8>>,
    /// The state of the files that have a name.
    pub marks: Vec<FileMark>,
    /// Pipes that have stayed at home although no other process needs them, such as one of a process to itself.
    #[serde(skip)]
    pub pipes: Vec<PipeImage>,
    /// Open files that have no name, and so end with home.
    #[serde(skip)]
    pub nameless: Vec<Nameless>,
    /// Pseudo-terminals whose masters the guests have.
    #[serde(skip)]
    pub terminals: Vec<TerminalImage>,
}

/// A file without a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nameless {
    /// The file as an object of an image.
    pub image: ObjectImage,
    /// The file's contents, with zeros up to the end of a page.
    #[serde(with = "serde_bytes")]
    pub contents: Vec<u8>,
}

/// An open file. The fields are those of [`crate::image::OpenFile`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct OpenAtHome {
    pub link: Vec<u8>,
    pub stat: (u64, u64, u32, u64),
    pub kind: FileKind,
    /// The position, if only home knows it.
    pub pos: Option<u64>,
}

/// A mapped file. The fields are those of [`crate::image::MappedFile`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct MappedAtHome {
    pub path: Vec<u8>,
    pub deleted: bool,
    pub dev: u64,
    pub ino: u64,
}

impl HomeFiles {
    /// Makes the images of guests like those of processes at home. Returns the files that the images need as objects.
    pub(super) fn name_in(mut self, images: &mut [ProcessImage]) -> Vec<Nameless> {
        for image in images.iter_mut() {
            for file in &mut image.files.files {
                match file.kind {
                    FileKind::Foreign { handle } => {
                        let Some(known) = self.open.get(&handle).cloned() else { continue };
                        (file.link, file.stat, file.kind) = (known.link, known.stat, known.kind);
                        file.pos = known.pos.unwrap_or(file.pos);
                    }
                    FileKind::MovingSocket => file.kind = FileKind::Socket { what: "a socket".into() },
                    _ => {}
                }
            }
            unwatch_plain_files(&mut image.files);
            for vma in &mut image.mm.vmas {
                if let Backing::File(file) = &mut vma.backing
                    && let Some(known) = self.mapped.get(&file.path).cloned()
                {
                    (file.path, file.deleted) = (known.path, known.deleted);
                    (file.dev, file.ino) = (known.dev, known.ino);
                }
            }
            if let Some(directory) = self.directories.get(&image.pid) {
                image.fs.cwd.clone_from(directory);
            }
        }
        for pipe in &self.pipes {
            let is_end =
                |file: &OpenFile| matches!(file.kind, FileKind::Pipe { .. }) && identity(file) == pipe.id;
            let ends = images.iter_mut().flat_map(|image| &mut image.files.files).filter(|file| is_end(file));
            ends.for_each(|file| file.kind = FileKind::Pipe { internal: true });
            let holder = images.iter_mut().find(|image| image.files.files.iter().any(is_end));
            holder.into_iter().for_each(|image| image.files.pipes.push(pipe.clone()));
        }
        if let Some(first) = images.first_mut() {
            first.supplement.marks.clone_from(&self.marks);
            first.files.terminals.append(&mut self.terminals);
        }
        for Nameless { image: ObjectImage { key, kind, .. }, .. } in &mut self.nameless {
            let mut files = images.iter().flat_map(|image| &image.files.files);
            let first = files.find(|file| is_temporary(file) && (file.stat.0, file.stat.1) == *key);
            if let ObjectKind::Deleted { temporary, .. } = kind {
                *temporary = first.map(|file| file.flags & libc::O_ACCMODE as u32);
            }
        }
        self.nameless
    }
}

/// Takes regular files out of the epolls. A host's kernel lets them in, as FUSE can be polled, and programs in Go try that with
/// each file. A file system on a disk refuses it.
fn unwatch_plain_files(files: &mut FilesImage) {
    let is_plain = |file: u32| {
        files.files.get(file as usize).is_some_and(|it| matches!(it.kind, FileKind::Regular { .. }))
    };
    let plain: BTreeSet<i32> = files.fds.iter().filter(|fd| is_plain(fd.file)).map(|fd| fd.fd).collect();
    for file in &mut files.files {
        if let FileKind::Epoll { targets } = &mut file.kind {
            targets.retain(|target| !plain.contains(&target.fd));
        }
    }
}

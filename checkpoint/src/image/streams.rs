//! Tells which standard stream of a job a pipe or a terminal is, at whichever descriptor a process has it.
//!
//! A restore replaces these by its own streams. The descriptor's number is a poor guide: a shell that runs `echo > file`
//! keeps its output at 10 meanwhile, and `tool >&2` has the standard error at 1. So the [`OpenFile::link`] of such a file is
//! replaced by a name such as `standard:[12]`, with the numbers of all streams that were this file when the job began.

use super::{FileKind, FilesImage, OpenFile, ProcessImage};
use serde::{Deserialize, Serialize};

const PREFIX: &[u8] = b"standard:[";

/// Device and inode numbers of a job's standard input, output and error.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Streams(pub [Option<(u64, u64)>; 3]);

/// How far a job has read a pipe at its standard input, whose writer is in no image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Input {
    /// The job has read nothing, or its input is no pipe. The same input can be given again.
    #[default]
    Untouched,
    /// The job has read some, and more was to come.
    Begun,
    /// The job has read all, and the writer has ended.
    Ended,
}

impl Input {
    #[allow(missing_docs)]
    pub fn is_untouched(&self) -> bool {
        *self == Input::Untouched
    }
}

impl Streams {
    /// The streams that a process has at this moment.
    pub fn of_table(files: &FilesImage) -> Streams {
        Streams([0, 1, 2].map(|number| {
            let fd = files.fds.iter().find(|fd| fd.fd == number)?;
            files.files.get(fd.file as usize).map(|file| (file.stat.0, file.stat.1))
        }))
    }

    /// Replaces the link of a file if that is one of the streams, and its other end is outside the job.
    pub fn name(&self, kind: &FileKind, id: (u64, u64), link: &mut Vec<u8>) {
        let numbers = self.0.iter().zip(b"012").filter(|(stream, _)| **stream == Some(id));
        let numbers: Vec<u8> = numbers.map(|(_, number)| *number).collect();
        if is_replaced(kind, link) && !numbers.is_empty() {
            *link = [PREFIX, &numbers, b"]"].concat();
        }
    }

    /// Names the streams in all of these images, unless they have names already.
    pub fn name_in(&self, images: &mut [ProcessImage]) {
        if images.iter().flat_map(|image| &image.files.files).any(|file| file.link.starts_with(PREFIX)) {
            return;
        }
        for file in images.iter_mut().flat_map(|image| &mut image.files.files) {
            self.name(&file.kind, (file.stat.0, file.stat.1), &mut file.link);
        }
    }
}

/// Whether the other end of a file is not in the image. A pseudo-terminal whose other side is gone has none.
fn is_replaced(kind: &FileKind, link: &[u8]) -> bool {
    match kind {
        FileKind::Tty => !link.ends_with(b" (deleted)"),
        kind => matches!(kind, FileKind::Pipe { internal: false }),
    }
}

/// Whether a stream of the restoring program takes the place of a file.
pub fn is_stream(file: &OpenFile) -> bool {
    is_replaced(&file.kind, &file.link)
}

/// The stream of the restoring program that takes the place of a file at the descriptor `fd`.
pub fn source(file: &OpenFile, fd: i32) -> Option<usize> {
    let own = usize::try_from(fd).ok().filter(|&fd| fd <= 2);
    let found = match file.link.strip_prefix(PREFIX) {
        Some(numbers) => own.into_iter().chain([1, 2, 0]).find(|&stream| numbers.contains(&b"012"[stream])),
        None => own,
    };
    found.filter(|_| is_stream(file))
}

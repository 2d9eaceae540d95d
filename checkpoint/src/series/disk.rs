//! Makes and opens the files of a folder of checkpoints.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

/// Makes a file in the place of one that a killed writer has left.
pub(super) fn create(path: &Path) -> io::Result<File> {
    let _ = fs::remove_file(path);
    File::options().read(true).write(true).create_new(true).mode(0o600).open(path)
}

pub(super) fn make_folder(folder: &Path) -> io::Result<()> {
    // A checkpoint holds everything that its processes know, passwords too.
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Opens a file without waiting, whatever somebody has put in its place.
pub(super) fn open_plain(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)
}

/// A place in a file.
#[derive(Clone)]
pub(super) struct Place {
    pub file: Arc<File>,
    pub at: u64,
}

impl Read for Place {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(out, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Place {
    pub fn buffered(self) -> BufReader<Place> {
        BufReader::with_capacity(1 << 16, self)
    }
}

pub(super) const ENDING: &str = ".journal";

/// The writer and the mark of a generation, by its name.
pub fn parse_name(name: &str) -> Option<(&str, u64)> {
    let (writer, mark) = name.strip_suffix(ENDING)?.split_once('-')?;
    let is_writer = writer.len() == 16 && writer.bytes().all(|digit| digit.is_ascii_hexdigit());
    Some((writer, mark.parse().ok().filter(|_| is_writer)?))
}

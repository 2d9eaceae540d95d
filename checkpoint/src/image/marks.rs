//! The state of named files when a process was saved. A restore compares it, so that no program goes on with another
//! input, library or log than it had.

use linux::file_identity;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// A named file that processes of the image have open or mapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMark {
    /// Its path.
    pub path: Vec<u8>,
    /// `st_dev` and `st_ino`.
    pub id: (u64, u64),
    /// Its length, bytes.
    pub size: u64,
    /// `st_mtim`: seconds and nanoseconds.
    pub written: (i64, i64),
    /// Checksums of parts of the file.
    pub samples: Vec<Sample>,
    /// Equal samples mean equal contents: the samples cover the whole file, or contain the build ID of a program.
    pub is_known: bool,
}

/// A directory that a process of the image has open, or has as its working directory or root.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PlaceMark {
    /// Its path.
    pub path: Vec<u8>,
    /// `st_dev` and `st_ino`.
    pub id: (u64, u64),
}

impl PlaceMark {
    /// Whether the path leads to another directory than the recorded one.
    pub fn is_another(&self) -> bool {
        let found = file_identity::of(Path::new(OsStr::from_bytes(&self.path)));
        found.is_ok_and(|found| (found.dev, found.ino) != self.id)
    }
}

/// A part of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// Offset, bytes.
    pub offset: u64,
    /// Its length, bytes.
    pub length: u32,
    /// CRC32C of the part.
    pub crc: u32,
}

/// A copy of a small file that a process writes through memory. A clean-up may remove the file while the process is
/// only an image (`/tmp/hsperfdata_USER/PID` of a Java program).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpareFile {
    /// Its path.
    pub path: Vec<u8>,
    /// Permission bits.
    pub mode: u32,
    /// User id, group id.
    pub owner: (u32, u32),
    /// Permission bits, user id and group id of its directory.
    pub directory: (u32, u32, u32),
    /// Contents of the file.
    #[serde(with = "serde_bytes")]
    pub contents: Vec<u8>,
}

/// An entry in the folder for temporary files. A batch system or a restart of the machine clears that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Temporary {
    /// Its path.
    pub path: Vec<u8>,
    /// Permission bits, user id and group id, if it is an empty folder.
    pub empty_folder: Option<(u32, u32, u32)>,
}

//! Objects: contents that several mappings or open files of a tree may refer to. An image has each of them once.
//!
//! Objects are files without a name (memfds, deleted files), and memory that processes share (anonymous, System V).
//! An [`ObjectKey`] identifies each of them. In the stream, an object's contents follow its description, by offsets.

pub use linux::mapping::ObjectKey;
use linux::mapping::PAGE_SHIFT;
use serde::{Deserialize, Serialize};

/// Bound on the objects of one image.
pub const MAX_OBJECTS: usize = 65_536;

/// Stands in place of `st_dev` for System V segments. The kernel numbers segments by themselves, so the inode numbers
/// of their files may equal those of other files.
pub const SYSV: u64 = u64::MAX;

/// An object's description, without its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectImage {
    /// The key by which mappings and open files refer to the object.
    pub key: ObjectKey,
    /// The kind of object.
    pub kind: ObjectKind,
    /// Its length, bytes.
    pub size: u64,
    /// Permission bits of its mode.
    pub mode: u32,
    /// Owner: user id, group id.
    pub owner: (u32, u32),
    /// Times of the last read and the last write: seconds and nanoseconds each.
    pub times: [(i64, i64); 2],
    /// Its pages have 2 to the power of this many bytes: [`PAGE_SHIFT`], or what its huge pages have (hugetlb).
    pub page_shift: u8,
}

/// The kind of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectKind {
    /// `MAP_SHARED|MAP_ANONYMOUS` memory that several processes map.
    SharedAnon,
    /// `memfd_create`.
    Memfd {
        /// The name given to memfd_create(2).
        name: Vec<u8>,
        /// `F_GET_SEALS`.
        seals: u32,
    },
    /// A file that has lost its last name.
    Deleted {
        /// The file's last name.
        path: Vec<u8>,
        /// Access mode of the description that created the file with `O_TMPFILE`, if that description is still open.
        /// The file may yet be given a name. `None`: there is no such description.
        temporary: Option<u32>,
    },
    /// A System V shared memory segment.
    SysV {
        /// `key_t`; 0: private.
        key: i32,
        /// The segment is removed with its last user (`IPC_RMID`). If a segment still exists at the restore, the
        /// contents there count, not the image's.
        removed: bool,
    },
    /// The contents of all files that the image holds of a container ([`super::container::FileImage`]).
    ContainerFiles,
}

impl ObjectImage {
    /// Whether the object has explicit huge pages (hugetlb).
    pub fn is_huge(&self) -> bool {
        self.page_shift != PAGE_SHIFT
    }

    /// The object's length rounded up to a whole huge page, bytes.
    pub fn room(&self) -> u64 {
        match self.is_huge() {
            true => self.size.checked_next_multiple_of(1 << self.page_shift).unwrap_or(self.size),
            false => self.size,
        }
    }

    /// The object's name for messages.
    pub fn name(&self) -> String {
        match &self.kind {
            ObjectKind::SharedAnon => format!("shared memory {}", self.key.1),
            ObjectKind::Memfd { name, .. } => format!("the memfd {}", String::from_utf8_lossy(name)),
            ObjectKind::Deleted { path, .. } => format!("the deleted file {}", String::from_utf8_lossy(path)),
            ObjectKind::ContainerFiles => "the files of its container".into(),
            ObjectKind::SysV { .. } => format!("System V segment {}", self.key.1),
        }
    }
}

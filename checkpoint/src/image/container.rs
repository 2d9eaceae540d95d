//! The part of an image that describes the container around its processes ([`crate::container`]).

use linux::control_groups::Limits;
use linux::namespaces::UserMaps;
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::path::PathBuf;

/// A container. The ids in its image are those of its own user namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerImage {
    /// The user who has saved it, and who alone restores it.
    pub owner: u32,
    pub users: Option<UserMaps>,
    /// `CLONE_NEW*` of the namespaces that it has of its own.
    pub namespaces: i32,
    /// Its session was begun inside, so it cannot reach the terminal of the session outside.
    pub has_own_session: bool,
    /// Host name and NIS domain name.
    pub names: [Vec<u8>; 2],
    pub is_loopback_up: bool,
    /// The kernel's settings for its namespaces: paths below `/proc/sys`, and values.
    pub settings: Vec<(String, String)>,
    pub limits: Limits,
    /// Its control group has rules for devices.
    pub restricts_devices: bool,
    pub sources: Vec<Source>,
    /// The mounts that its processes can reach. Each comes after those on which it lies.
    pub mounts: Vec<MountImage>,
}

impl ContainerImage {
    pub fn has_own(&self, namespace: i32) -> bool {
        self.namespaces & namespace != 0
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountImage {
    pub point: OsString,
    /// Index into [`ContainerImage::sources`]. `None`: it comes with the mount above it.
    pub source: Option<u32>,
    /// The mounted file or folder within the source, as a relative path.
    pub root: OsString,
    pub is_folder: bool,
    /// `MOUNT_ATTR_*`.
    pub attributes: u64,
    /// The mounts below its source come with it, and have at least these attributes.
    pub below: Option<u64>,
}

/// Where the files of mounts come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// A file or folder outside. `spare` stands in if that is gone, as a runtime removes what it has made for a container.
    Outside { path: OsString, inode: u64, spare: Option<Box<Spare>> },
    /// A new tmpfs with these options and files.
    Copy { options: String, files: Vec<FileImage> },
    /// A new file system whose files the kernel makes.
    Kernel { kind: String, options: String },
    /// The terminal from which the container runs.
    Terminal,
    /// The container's control group in the hierarchy of this controller.
    Group(String),
}

/// The copy of a small file, of a tmpfs, or of an overlay's upper layer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spare {
    /// The options of the tmpfs or the overlay, without its layers.
    pub options: String,
    /// An overlay's lower layers, the top one first.
    pub lower: Vec<OsString>,
    /// An overlay's upper layer, its inode number, and its work folder.
    pub upper: Option<(OsString, u64, OsString)>,
    pub files: Vec<FileImage>,
}

/// A file of any type in a file system that the image holds. A folder comes before its entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileImage {
    /// Its path within the file system. That of the root is empty.
    pub path: OsString,
    /// `st_dev` and `st_ino`.
    pub id: (u64, u64),
    /// Its inode number is one that a new tmpfs can give it again.
    pub is_of_tmpfs: bool,
    pub mode: u32,
    pub owner: (u32, u32),
    pub device: u64,
    /// Times of the last read and the last write: seconds and nanoseconds each.
    pub times: [(i64, i64); 2],
    /// The target of a symbolic link.
    pub target: OsString,
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
    /// Start and length of a regular file's contents in the object [`super::objects::ObjectKind::ContainerFiles`].
    pub contents: (u64, u64),
    /// The path by which a dump reads the contents. A further name of a file has none.
    #[serde(skip)]
    pub origin: Option<PathBuf>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::stream::StreamReader;

    /// The sample is of `bwrap --unshare-all --hostname box --ro-bind /usr /usr --tmpfs /tmp …`, with `kept` in `/tmp/kept`.
    #[test]
    fn the_first_image_of_a_container_opens() {
        let sample =
            zstd::decode_all(&include_bytes!("../../tests/checkpoints/container.img.zst")[..]).expect("zstd");
        let mut images =
            StreamReader::new(&sample[..]).and_then(|mut stream| stream.states()).expect("it opens");
        let container = images[0].supplement.container.take().expect("a container");
        assert_eq!((&container.names[0][..], container.is_loopback_up), (&b"box"[..], true));
        let source = |point: &str| {
            let mount = container.mounts.iter().find(|mount| mount.point == point).expect("a mount");
            (
                mount.attributes & libc::MOUNT_ATTR_RDONLY,
                &container.sources[mount.source.expect("a source") as usize],
            )
        };
        std::assert_matches!(source("/usr"), (1, Source::Outside { path, .. }) if path == "/usr");
        std::assert_matches!(source("/tmp"), (0, Source::Copy { files, .. }) if files[1].path == "kept" && files[1].contents.1 == 5);
    }
}

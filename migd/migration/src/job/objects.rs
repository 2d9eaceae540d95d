//! Contents without a name while their users are away ([`checkpoint::image::objects`]): memory that processes of the
//! subtree share, memfds, and deleted files that are written through memory.
//!
//! The host makes them anew, once for the whole subtree. No other process at home has them, as the inventory has
//! checked. The kernel's own objects stay open here, emptied, so that the contents return to the same file.

use crate::error::MoveError;
use checkpoint::dump::objects::Object;
use checkpoint::image::objects::{ObjectImage, ObjectKey, ObjectKind};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, SealFlag, fallocate, fcntl};
use nix::unistd::ftruncate;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::mem::discriminant;
use std::os::fd::AsRawFd;

/// The objects of a subtree that is away, open at home.
#[derive(Debug, Default)]
pub struct KeptObjects(BTreeMap<ObjectKey, (ObjectKind, File)>);

impl KeptObjects {
    /// Keeps the objects open, so that they can be written when their contents come home.
    pub fn of(objects: &[Object]) -> Result<KeptObjects, MoveError> {
        let keep = |object: &Object| {
            let path = format!("/proc/self/fd/{}", object.file().as_raw_fd());
            let file = OpenOptions::new().read(true).write(true).open(path)?;
            Ok((object.image.key, (object.image.kind.clone(), file)))
        };
        let kept: io::Result<_> = objects.iter().map(keep).collect();
        kept.map(KeptObjects).map_err(|error| {
            MoveError::Failed(format!("a file without a name cannot be kept open to be written: {error}"))
        })
    }

    /// Gives back the memory of the objects, whose contents are elsewhere.
    pub fn empty(&self) {
        for (kind, file) in self.0.values() {
            if let Err(error) = punch(file) {
                // A sealed object keeps its memory, and nobody looks at it.
                tracing::debug!(?kind, %error, "an object keeps its memory");
            }
        }
    }

    /// The emptied file that is to take the contents of an object that comes home. `None`: the object was
    /// made on a host, or cannot be written.
    pub fn give(&self, image: &ObjectImage) -> io::Result<Option<File>> {
        match self.0.get(&image.key) {
            Some((kind, _)) if discriminant(kind) == discriminant(&image.kind) => self.emptied(image.key),
            _ => Ok(None),
        }
    }

    /// Like [`KeptObjects::give`], for an object of which only the name is known yet.
    pub fn emptied(&self, key: ObjectKey) -> io::Result<Option<File>> {
        let Some((kind, file)) = self.0.get(&key) else { return Ok(None) };
        if matches!(kind, ObjectKind::Memfd { .. }) {
            let seals = SealFlag::from_bits_retain(fcntl(file, FcntlArg::F_GET_SEALS)?);
            if !seals.is_empty() {
                // The seals fix the contents or the length.
                return Ok(None);
            }
        }
        match punch(file) {
            Ok(()) => {}
            // The file system has no holes.
            Err(Errno::EOPNOTSUPP) => ftruncate(file, 0)?,
            Err(errno) => return Err(errno.into()),
        }
        file.try_clone().map(Some)
    }
}

fn punch(file: &File) -> nix::Result<()> {
    let size = file.metadata().map_or(0, |meta| meta.len());
    if size == 0 {
        return Ok(());
    }
    let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
    fallocate(file, flags, 0, i64::try_from(size).map_err(|_| Errno::EFBIG)?)
}

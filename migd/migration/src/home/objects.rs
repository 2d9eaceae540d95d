//! Contents without a name while their users are away ([`checkpoint::image::objects`]): memory that processes of the
//! subtree share, memfds, and deleted files that are written through memory.
//!
//! The host makes them anew, once for the whole subtree. No other process at home has them, as the inventory has
//! checked. The kernel's own objects stay open here, emptied, so that the contents return to the same file.

use super::MoveError;
use checkpoint::deputy;
use checkpoint::dump::objects::Object;
use checkpoint::image::objects::{ObjectImage, ObjectKey, ObjectKind};
use checkpoint::image::{MappedFile, OpenFile};
use checkpoint::restore::objects::{Objects, Source};
use checkpoint::restore::{self, FileSource, RestoreError};
use checkpoint::tracee::Tracee;
use homefs::HomeView;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, SealFlag, fallocate, fcntl};
use nix::sys::stat::{fstat, stat};
use nix::unistd::{Whence, ftruncate, lseek};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::mem::discriminant;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// The objects of a subtree that is away, open at home.
#[derive(Debug, Default)]
pub(super) struct Kept(BTreeMap<ObjectKey, (ObjectKind, File)>);

impl Kept {
    /// Keeps the objects open, so that they can be written when their contents come home.
    pub fn of(objects: &[Object]) -> Result<Kept, MoveError> {
        let keep = |object: &Object| {
            let path = format!("/proc/self/fd/{}", object.file().as_raw_fd());
            let file = OpenOptions::new().read(true).write(true).open(path)?;
            Ok((object.image.key, (object.image.kind.clone(), file)))
        };
        let kept: io::Result<_> = objects.iter().map(keep).collect();
        kept.map(Kept).map_err(|error| {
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

    /// Like [`Kept::give`], for an object of which only the name is known yet.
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

/// Opens an object that comes home, with a file description of its own.
pub(super) fn open(objects: &Objects, file: &OpenFile) -> Result<OwnedFd, MoveError> {
    const STATUS: i32 =
        libc::O_ACCMODE | libc::O_APPEND | libc::O_NONBLOCK | libc::O_DIRECT | libc::O_NOATIME;
    let opened = objects.open(file, file.flags as i32 & STATUS).map_err(MoveError::failed)?;
    lseek(&opened, file.pos as i64, Whence::SeekSet).map_err(MoveError::failed)?;
    Ok(opened)
}

/// Files for the mappings of deputies. A file with a path is opened inside the deputy, with the deputy's
/// rights. Objects, and files that are open at home, are passed in from here.
pub(super) struct AtHome<'a> {
    pub objects: &'a Objects,
    pub view: &'a HomeView,
    pub locks: &'a deputy::Locks,
}

fn open_by_name(tracee: &mut Tracee, file: &MappedFile, writable: bool) -> Result<i32, RestoreError> {
    let fd = restore::open_inside(tracee, &file.path, writable)?;
    check_mapped(tracee, file, fd)
}

fn check_mapped(tracee: &mut Tracee, file: &MappedFile, fd: i32) -> Result<i32, RestoreError> {
    match homefs::is_another_file(tracee.pid(), fd, file) {
        true => Err(restore::give_up_replaced(tracee, file, &[fd])),
        false => Ok(fd),
    }
}

impl FileSource for AtHome<'_> {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        let is_confined = crate::preflight::is_confined(tracee.pid());
        let open = |&(file, writable): &(&MappedFile, bool)| {
            let ours = self.view.file_at(&file.path);
            if !self.locks.is_empty()
                && let Ok(found) = ours.as_ref().map_or_else(|| stat(file.path.as_slice()), fstat)
                && let Some(fd) = self.locks.to_map(&found, writable)
                && !homefs::is_another_file(tracee.pid(), fd, file)
            {
                return Ok(fd);
            }
            match ours {
                Some(ours) => Ok(deputy::pass_one(tracee, ours.as_fd())?),
                None if is_confined && !writable => {
                    let what = format!("opening {}", String::from_utf8_lossy(&file.path));
                    let ours = super::descriptors::open_for_confined(&file.path, tracee.pid());
                    let ours = ours.map_err(|source| RestoreError::File { what, source })?;
                    let fd = deputy::pass_one(tracee, ours.as_fd())?;
                    check_mapped(tracee, file, fd)
                }
                // The guest has had the file open all along, which may have lost its name, or be closed to the user.
                None => open_by_name(tracee, file, writable).or_else(|error| {
                    let ours = self.view.file_for_reading(file.ino).filter(|_| !writable).ok_or(error)?;
                    Ok(deputy::pass_one(tracee, ours.as_fd())?)
                }),
            }
        };
        files.iter().map(open).collect()
    }

    fn is_lent(&self, fd: i32) -> bool {
        self.locks.are_through(fd)
    }

    fn object(&mut self, key: ObjectKey) -> Result<Source, RestoreError> {
        self.objects.source(key)
    }

    fn take_in(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        let known = self.objects.files().find(|(_, file)| file.as_raw_fd() == ours);
        let lost = || RestoreError::Unfit("an object that is not open here".into());
        // The deputy may have no right to open our file through `/proc`.
        Ok(deputy::pass_one(tracee, known.ok_or_else(lost)?.1.as_fd())?)
    }
}

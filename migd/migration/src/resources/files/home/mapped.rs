//! The files that the deputies of guests that come home map, and the objects that they open.

use super::descriptors;
use crate::error::MoveError;
use checkpoint::deputy;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::{MappedFile, OpenFile};
use checkpoint::restore::objects::{Objects, Source};
use checkpoint::restore::{self, FileSource, RestoreError};
use checkpoint::tracee::Tracee;
use homefs::HomeView;
use machine::process;
use nix::sys::stat::{fstat, stat};
use nix::unistd::{Whence, lseek};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// Opens an object that comes home, with a file description of its own.
pub fn open(objects: &Objects, file: &OpenFile) -> Result<OwnedFd, MoveError> {
    const STATUS: i32 =
        libc::O_ACCMODE | libc::O_APPEND | libc::O_NONBLOCK | libc::O_DIRECT | libc::O_NOATIME;
    let opened = objects.open(file, file.flags as i32 & STATUS).map_err(MoveError::failed)?;
    lseek(&opened, file.pos as i64, Whence::SeekSet).map_err(MoveError::failed)?;
    Ok(opened)
}

/// Files for the mappings of deputies. A file with a path is opened inside the deputy, with the deputy's
/// rights. Objects, and files that are open at home, are passed in from here.
pub struct DeputyFiles<'a> {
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

impl FileSource for DeputyFiles<'_> {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        let is_confined = process::is_confined(tracee.pid());
        let open = |&(file, writable): &(&MappedFile, bool)| {
            let ours = self.view.file_at(&file.path);
            if !self.locks.is_empty()
                && let path = [format!("/proc/{}/root", tracee.pid()).as_bytes(), &file.path].concat()
                && let Ok(found) = ours.as_ref().map_or_else(|| stat(path.as_slice()), fstat)
                && let Some(fd) = self.locks.to_map(&found, writable)
                && !homefs::is_another_file(tracee.pid(), fd, file)
            {
                return Ok(fd);
            }
            match ours {
                Some(ours) => Ok(deputy::pass_one(tracee, ours.as_fd())?),
                None if is_confined && !writable => {
                    let what = format!("opening {}", String::from_utf8_lossy(&file.path));
                    let ours = descriptors::open_for_confined(&file.path, tracee.pid());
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

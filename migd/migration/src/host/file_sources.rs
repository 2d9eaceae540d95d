//! The sources from which a task gets the files that its guest has mapped.

use super::files::Opened;
use checkpoint::image::MappedFile;
use checkpoint::image::objects::ObjectKey;
use checkpoint::restore::objects::{Objects, Source};
use checkpoint::restore::{self, FileSource, RestoreError};
use checkpoint::tracee::Tracee;
use homefs::HostView;
use std::collections::HashMap;
use std::sync::Arc;

/// Opens files inside the guest, whose root is this view of home's files.
#[derive(Clone)]
pub(super) struct ByPath(pub Arc<HostView>);

impl FileSource for ByPath {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        let paths = files.iter().filter(|(_, writable)| !writable).map(|(file, _)| &file.path[..]);
        let fds = self.0.with_libraries(tracee.pid(), paths, || restore::open_by_path(tracee, files))?;
        let is_replaced = |((file, _), fd): &(&(&MappedFile, bool), &i32)| {
            homefs::is_another_file(tracee.pid(), **fd, file)
        };
        match files.iter().zip(&fds).find(is_replaced) {
            Some(((file, _), _)) => Err(restore::give_up_replaced(tracee, file, &fds)),
            None => Ok(fds),
        }
    }
}

/// Opens files like [`ByPath`]. The task keeps the one that is its program: a second open would have to ask home.
pub(super) struct WithProgram<'a> {
    pub by_path: ByPath,
    pub program: Vec<u8>,
    pub opened: &'a mut Opened,
}

impl FileSource for WithProgram<'_> {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        let fds = self.by_path.open_all_mapped(tracee, files)?;
        if let Some((_, &fd)) = files.iter().zip(&fds).find(|((file, _), _)| file.path == self.program) {
            self.opened.keep_program(tracee, fd, self.program.clone())?;
        }
        Ok(fds)
    }
}

/// The files that guests map. Files are opened inside the guest, whose root is home's file system. Objects
/// belong to the house.
pub(super) struct InHouse<'a> {
    pub by_path: ByPath,
    pub objects: &'a Objects,
    /// Descriptors of the house's PID 1, by those of this shepherd.
    pub numbers: HashMap<i32, i32>,
}

impl FileSource for InHouse<'_> {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        self.by_path.open_all_mapped(tracee, files)
    }

    fn object(&mut self, key: ObjectKey) -> Result<Source, RestoreError> {
        self.objects.source(key)
    }

    fn take_in(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        let lost = || RestoreError::Unfit("an object that the house does not have".into());
        let path = format!("/proc/1/fd/{}", self.numbers.get(&ours).ok_or_else(lost)?);
        restore::open_inside(tracee, path.as_bytes(), true)
    }
}

//! Shared memory of a family at the target. It is made and filled while the processes run at their source, and takes
//! the place of an object of the image.

use super::Tasks;
use super::arrivals::MemoryChange;
use crate::error::MoveError;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::{Backing, MappedFile, Vma};
use checkpoint::restore::objects::{Source, memfd};
use checkpoint::restore::{FileSource, RestoreError};
use checkpoint::tracee::Tracee;
use checkpoint::tracee::fds::pass_one;
use std::os::fd::AsFd;
use std::sync::Arc;
use wire::shared_memory::{Memory, SharedAhead};

/// Applies a change of shared memory. Returns the memory if its pages may come from here on.
pub fn place(
    ahead: &SharedAhead,
    tasks: &dyn Tasks,
    number: i32,
    told: MemoryChange,
) -> Result<Option<Arc<Memory>>, MoveError> {
    if let MemoryChange::Mappings(vmas) = told {
        let memory = match (&vmas[..], ahead.get(number)) {
            ([Vma { start: 0, end, backing: Backing::Object { key, .. }, .. }], _) => {
                ahead.make(number, *end, *key)
            }
            ([Vma { backing: Backing::File(_), .. }], Some(memory)) => Ok(memory),
            ([Vma { start: 0, end, backing: Backing::File(file), .. }], None) => {
                let new = || memfd(file.path.strip_prefix(b"/memfd:").unwrap_or(&file.path));
                let kept = tasks.kept_file((file.dev, file.ino));
                kept.and_then(|kept| ahead.add_file(number, *end, kept.map_or_else(new, Ok)?))
            }
            _ => return Err(MoveError::Failed("shared memory of unknown length".into())),
        };
        return memory.map(Some).map_err(MoveError::failed);
    }
    let memory = ahead.get(number);
    let memory = memory.ok_or(MoveError::Failed("pages of shared memory that was not announced".into()))?;
    let placed = match told {
        MemoryChange::Data(offset, bytes) => memory.write(offset, &bytes),
        MemoryChange::Zero(offset, length) => memory.zero(offset, length),
        MemoryChange::Gone(ranges) => {
            ranges.into_iter().try_for_each(|(offset, length)| memory.zero(offset, length))
        }
        MemoryChange::End(head) => {
            ahead.end_of_round(number, head.last);
            Ok(())
        }
        MemoryChange::Anew | MemoryChange::Mappings(_) | MemoryChange::Shared(_) => Ok(()),
    };
    placed.map(|()| None).map_err(MoveError::failed)
}

/// Files for the mappings of a process, with shared memory that has come ahead in place of objects of the image.
pub struct WithShared<'a> {
    pub files: &'a mut dyn FileSource,
    pub ahead: &'a SharedAhead,
}

impl FileSource for WithShared<'_> {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        self.files.open_all_mapped(tracee, files)
    }

    fn is_lent(&self, fd: i32) -> bool {
        self.files.is_lent(fd)
    }

    fn object(&mut self, key: ObjectKey) -> Result<Source, RestoreError> {
        match self.ahead.object(key) {
            Some(memory) => Ok(Source::File(memory.descriptor())),
            None => self.files.object(key),
        }
    }

    fn take_in(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        match self.ahead.of_descriptor(ours) {
            Some(memory) => Ok(pass_one(tracee, memory.as_fd())?),
            None => self.files.take_in(tracee, ours),
        }
    }

    fn take_in_to_read(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        match self.ahead.of_descriptor(ours) {
            Some(memory) => Ok(pass_one(tracee, memory.as_fd())?),
            None => self.files.take_in_to_read(tracee, ours),
        }
    }
}

//! Leaves POSIX semaphores at home that a subtree shares with others (`docs/internals/semaphores.md`).

use crate::error::MoveError;
use crate::job::Job;
use api::Blocker;
use checkpoint::image::{Backing, ProcessImage};
use checkpoint::inspect::semaphores::{file_of, open};
use std::os::unix::ffi::OsStringExt;

/// Refuses the move of a job with checkpoints that shares a semaphore.
pub fn check_semaphores(job: &Job) -> Result<(), MoveError> {
    if !job.has_checkpoints() {
        return Ok(());
    }
    let what =
        "it shares a POSIX semaphore with another process, which a job with checkpoints cannot use away"
            .into();
    Err(MoveError::Blocked(vec![Blocker { kind: "mapping".into(), what }]))
}

/// Makes the images name the semaphores with these device and inode numbers by handles.
pub fn leave_semaphores(
    job: &Job,
    staying: &[(u64, u64)],
    images: &mut [ProcessImage],
) -> Result<(), MoveError> {
    let Some(view) = job.view.as_ref().filter(|_| !staying.is_empty()) else { return Ok(()) };
    check_semaphores(job)?;
    let mut paths = vec![Vec::new(); staying.len()];
    for image in images {
        for vma in &mut image.mm.vmas {
            let place =
                file_of(vma).and_then(|file| staying.iter().position(|&it| it == (file.dev, file.ino)));
            let Some(path) = place.map(|place| &mut paths[place]) else { continue };
            if path.is_empty() {
                let added = open(image.pid, vma, true).and_then(|file| view.add_semaphore(file.into()));
                let added = added.map_err(|error| MoveError::while_("keeping a semaphore at home", error))?;
                *path = added.into_os_string().into_vec();
            }
            if let Backing::File(file) = &mut vma.backing {
                (file.path, file.deleted) = (path.clone(), false);
            }
        }
    }
    Ok(())
}

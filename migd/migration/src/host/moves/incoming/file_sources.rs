//! The sources from which a task gets the files that its guest has mapped.

use super::files::Opened;
use crate::sandbox::Sandbox;
use checkpoint::image::MappedFile;
use checkpoint::image::objects::ObjectKey;
use checkpoint::restore::objects::{Objects, Source};
use checkpoint::restore::{self, FileSource, RestoreError};
use checkpoint::tracee::{Call, Tracee};
use homefs::HostView;
use linux::file_identity;
use linux::proc::status::Status;
use linux::rlimit::Lifted;
use std::collections::HashMap;
use std::sync::Arc;

/// Opens files inside the guest, whose root is this view of home's files.
#[derive(Clone)]
pub struct ByPath(pub Arc<HostView>);

impl FileSource for ByPath {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        let paths = files.iter().filter(|(_, writable)| !writable).map(|(file, _)| &file.path[..]);
        let fds = self.0.with_libraries(tracee.pid(), paths, || restore::open_by_path(tracee, files))?;
        let is_replaced = |((file, _), fd): &(&(&MappedFile, bool), &i32)| {
            homefs::is_another_file(tracee.pid(), **fd, file) || is_led_astray(tracee.pid(), **fd, file)
        };
        match files.iter().zip(&fds).find(is_replaced) {
            Some(((file, _), _)) => Err(restore::give_up_replaced(tracee, file, &fds)),
            None => Ok(fds),
        }
    }
}

/// Whether a link has led a task to a file of a shared folder. The task has root's capabilities there, and two file systems may have the
/// same inode number.
fn is_led_astray(pid: i32, fd: i32, file: &MappedFile) -> bool {
    let found = |link: &str| file_identity::of(format!("/proc/{pid}/{link}").as_ref()).ok();
    let link = format!("fd/{fd}");
    found(&link)
        .zip(found("root"))
        .is_some_and(|(opened, root)| opened.is(libc::S_IFREG) && opened.dev != root.dev)
        && linux::proc::link(pid, &link)
            .is_ok_and(|name| name != file.path && !file.path.starts_with(b"/proc/"))
}

/// Opens files like [`ByPath`]. The task keeps the one that is its program: a second open would have to ask home.
pub struct WithProgram<'a> {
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
/// belong to the sandbox.
pub struct InSandbox<'a> {
    pub by_path: ByPath,
    pub objects: &'a Objects,
    /// Descriptors of the sandbox's PID 1, by those of this shepherd.
    pub numbers: HashMap<i32, i32>,
    /// See [`Sandbox::helper`].
    pub helper: i32,
    /// Only a large job has this.
    pub common: Option<CommonFiles<'a>>,
}

/// Files that the processes of a large job map for reading. They share one open file of each, as after fork(2). Otherwise each
/// process would cost home a request and a descriptor for each library.
pub struct CommonFiles<'a> {
    sandbox: &'a mut Sandbox,
    /// Descriptors of the sandbox's PID 1, by path, device and inode number.
    kept: HashMap<(Vec<u8>, u64, u64), i32>,
}

impl<'a> CommonFiles<'a> {
    /// `None`: so few processes would gain nothing.
    pub fn of(sandbox: &'a mut Sandbox, processes: usize) -> Option<CommonFiles<'a>> {
        const MANY: usize = 16;
        (processes >= MANY).then(|| CommonFiles { sandbox, kept: HashMap::new() })
    }

    fn open_all(
        &mut self,
        by_path: &mut ByPath,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        /// Most files that PID 1 keeps.
        const MOST: usize = 2048;
        let key = |file: &MappedFile| (file.path.clone(), file.dev, file.ino);
        let kept = |&(file, writable): &(&MappedFile, bool)| {
            self.kept.get(&key(file)).filter(|_| !writable).copied()
        };
        let kept: Vec<Option<i32>> = files.iter().map(kept).collect();
        let new: Vec<_> =
            files.iter().zip(&kept).filter(|(_, kept)| kept.is_none()).map(|(file, _)| *file).collect();
        let opened = if new.is_empty() { Vec::new() } else { by_path.open_all_mapped(tracee, &new)? };
        let to_keep = new.iter().zip(&opened).filter(|((_, writable), _)| !writable);
        let (keys, fds): (Vec<_>, Vec<i32>) =
            to_keep.map(|((file, _), fd)| (key(file), *fd)).take(MOST - self.kept.len()).unzip();
        if !fds.is_empty() {
            let inside = Status::read(tracee.pid()).ok().and_then(|status| status.inner_id()).unwrap_or(0);
            let numbers =
                self.sandbox.keep(inside, fds).map_err(|error| RestoreError::Unfit(error.to_string()))?;
            self.kept.extend(keys.into_iter().zip(numbers));
        }
        let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_NOFILE]);
        let init = tracee.must(
            0,
            "finding PID 1",
            libc::SYS_pidfd_open,
            [self.sandbox.helper() as u64, 0, 0, 0, 0, 0],
        )? as u64;
        let take =
            |&fd: &i32| Call::must("taking a file", libc::SYS_pidfd_getfd, [init, fd as u64, 0, 0, 0, 0]);
        let close = Call::must("closing a file", libc::SYS_close, [init, 0, 0, 0, 0, 0]);
        let taken =
            tracee.must_all(0, &kept.iter().flatten().map(take).chain([close]).collect::<Vec<_>>())?;
        let (mut opened, mut taken) = (opened.into_iter(), taken.iter().map(|reply| reply.value as i32));
        Ok(kept.iter().filter_map(|kept| if kept.is_some() { taken.next() } else { opened.next() }).collect())
    }
}

impl FileSource for InSandbox<'_> {
    fn open_all_mapped(
        &mut self,
        tracee: &mut Tracee,
        files: &[(&MappedFile, bool)],
    ) -> Result<Vec<i32>, RestoreError> {
        match &mut self.common {
            Some(common) => common.open_all(&mut self.by_path, tracee, files),
            None => self.by_path.open_all_mapped(tracee, files),
        }
    }

    fn object(&mut self, key: ObjectKey) -> Result<Source, RestoreError> {
        self.objects.source(key)
    }

    fn take_in(&mut self, tracee: &mut Tracee, ours: i32) -> Result<i32, RestoreError> {
        let lost = || RestoreError::Unfit("an object that the sandbox does not have".into());
        let path = format!("/proc/{}/fd/{}", self.helper, self.numbers.get(&ours).ok_or_else(lost)?);
        restore::open_inside(tracee, path.as_bytes(), true)
    }
}

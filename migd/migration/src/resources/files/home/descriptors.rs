//! Gives a deputy the descriptors of its guest, which comes home.

use super::shared::AtHome;
use crate::error::MoveError;
use crate::job::deputies::Carried;
use crate::job::{Job, no_view};
use checkpoint::deputy::{self, Locks};
use checkpoint::image::{FileKind, OpenFile, ProcessImage};
use checkpoint::inspect::tree;
use checkpoint::tracee::Tracee;
use linux::namespaces::{Namespaces, PidNamespace, in_root_of};
use linux::proc::status::Status;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, FcntlArg, OFlag, OpenHow, ResolveFlag, fcntl, openat2};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

impl AtHome {
    /// Makes the deputy's descriptor table that of the guest, and notes that in `carried`, as the move may still fail.
    /// Returns the locks that the deputy has to keep.
    pub fn place_files(
        &self,
        job: &Job,
        tracee: &mut Tracee,
        image: &ProcessImage,
        carried: &mut Carried,
        make: &mut dyn FnMut(&OpenFile) -> Result<OwnedFd, MoveError>,
    ) -> Result<Locks, MoveError> {
        let view = job.view.clone().ok_or_else(no_view)?;
        let mut opened: BTreeMap<u32, OwnedFd> = BTreeMap::new();
        let mut keep = BTreeSet::new();
        let mut is_settled = vec![false; image.files.files.len()];
        for fd in &image.files.fds {
            let index = fd.file as usize;
            let (Some(file), Some(is_settled)) = (image.files.files.get(index), is_settled.get_mut(index))
            else {
                return Err(MoveError::Failed("the image's descriptor table is inconsistent".into()));
            };
            let closed = || {
                let what = format!("descriptor {} stands for a file that is closed at home", fd.fd);
                MoveError::Failed(what)
            };
            if let FileKind::Foreign { handle } = file.kind {
                if !std::mem::replace(is_settled, true) {
                    view.returns_at(handle, file.pos);
                    let moved = !carried.shared.contains(&handle) && !view.is_left_at(handle, file.pos);
                    let changed = if self.has(handle) { 0 } else { !0 };
                    view.with_file(handle, |ours| settle(ours, file, moved, changed)).ok_or_else(closed)?;
                }
                if carried.fds.get(&fd.fd) == Some(&handle) {
                    keep.insert(fd.fd);
                    continue;
                }
            }
            // The rebuild makes these.
            if opened.contains_key(&fd.file) || file.kind.is_made_inside() {
                continue;
            }
            let ours = match &file.kind {
                FileKind::Foreign { handle } => view
                    .with_file(*handle, |ours| ours.try_clone_to_owned())
                    .ok_or_else(closed)?
                    .map_err(|error| {
                        MoveError::while_("taking its open files (is migd's `ulimit -Hn` too low?)", error)
                    })?,
                _ => make(file)?,
            };
            opened.insert(fd.file, ours);
        }
        let (mut table, mut stay) = (Vec::new(), Vec::new());
        for fd in &image.files.fds {
            if keep.contains(&fd.fd) {
                stay.push((fd.fd, fd.cloexec));
            } else if let Some(ours) = opened.get(&fd.file) {
                table.push((fd.fd, ours.as_fd(), fd.cloexec));
            }
        }
        deputy::set_cloexec(tracee, &stay)?;
        let mut locks = Locks::of(tracee.pid(), &(&carried.locked & &keep));
        locks.keep_those_of(tracee, &image.files)?;
        let (locked, others): (Vec<_>, Vec<_>) =
            table.into_iter().partition(|(_, file, _)| locks.are_on(*file));
        carried.fds.retain(|fd, _| keep.contains(fd));
        carried.locked.retain(|fd| keep.contains(fd));
        deputy::install_fds(tracee, &keep, &others)?;
        locked.into_iter().try_for_each(|entry| deputy::pass_directly(tracee, entry))?;
        for fd in &image.files.fds {
            if let FileKind::Foreign { handle } = image.files.files[fd.file as usize].kind {
                carried.fds.insert(fd.fd, handle);
            }
        }
        Ok(locks)
    }

    /// The open file of a handle that is in flight in a socket. `is_shared`: processes at home have its position too.
    pub fn file_in_flight(
        &self,
        job: &Job,
        handle: u64,
        file: &OpenFile,
        is_shared: bool,
    ) -> Result<OwnedFd, MoveError> {
        let view = job.view.as_ref().ok_or_else(no_view)?;
        let ours = view.handle_file(handle).ok_or_else(|| MoveError::failed("its file is closed at home"))?;
        view.returns_at(handle, file.pos);
        let changed = if self.has(handle) { 0 } else { !0 };
        settle(ours.as_fd(), file, !is_shared && !view.is_left_at(handle, file.pos), changed);
        Ok(ours)
    }
}

/// Opens a file of `/proc` that a guest had open on its host, with the rights of its deputy. A host may name any file,
/// so the path must follow no link, and not lead to this process, whose threads may see all of it.
pub fn open_of_proc(file: &OpenFile, deputy: i32) -> Result<OwnedFd, MoveError> {
    let path = Path::new(OsStr::from_bytes(&file.link));
    let numbers = PidNamespace::of(deputy);
    let open = || {
        let below = Path::new(".").join(path.strip_prefix("/proc").map_err(io::Error::other)?);
        let is_ours = |name: &OsStr| numbers.is_ours() && Path::new("/proc/self/task").join(name).exists();
        if below.iter().any(|name| name == "..") || below.iter().nth(1).is_some_and(is_ours) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let flags = file.flags as i32 & (libc::O_ACCMODE | libc::O_NONBLOCK) | libc::O_CLOEXEC;
        let how = OpenHow::new().flags(OFlag::from_bits_retain(flags));
        let how = how.resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let place =
            OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
        Ok(as_deputy(deputy, || openat2(openat2(AT_FDCWD, "/proc", place)?, &below, how))??)
    };
    let opened = open().or_else(|error: io::Error| match file.kind {
        FileKind::Proc { pid: pid @ 1.. }
            if error.kind() == io::ErrorKind::NotFound || !numbers.outer(pid).is_some_and(tree::lives) =>
        {
            of_an_ended_process(file)
        }
        _ => Err(error),
    });
    let opened = opened.map_err(|error| MoveError::while_(&format!("opening {}", path.display()), error))?;
    settle(opened.as_fd(), file, file.pos > 0, !0);
    Ok(opened)
}

/// Opens a program or library for a deputy whose Landlock domain forbids it to. A host may name any file, so the path must follow
/// no link and not lead into `/proc`.
pub fn open_for_confined(path: &[u8], deputy: i32) -> io::Result<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC);
    let opened = as_deputy(deputy, || {
        let file = openat2(AT_FDCWD, path, how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS))?;
        if fstatfs(&file)?.filesystem_type() == PROC_SUPER_MAGIC { Err(Errno::EACCES) } else { Ok(file) }
    });
    Ok(opened??)
}

/// Opens a folder or a place that was not home's on the host, such as one in `/dev`, by its path and with the deputy's rights.
pub fn open_by_path(file: &OpenFile, deputy: i32) -> Result<OwnedFd, MoveError> {
    let opened = as_deputy(deputy, || checkpoint::restore::make_local(file));
    opened.map_err(MoveError::failed)?.map_err(MoveError::failed)
}

/// Does `work` with the rights of a deputy, and among its mounts.
fn as_deputy<T: Send>(deputy: i32, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let creds = Status::read(deputy)?.credentials(0).ok_or(io::ErrorKind::InvalidData)?;
    let namespaces = Namespaces::of(deputy);
    let rights = crate::rights::at_home(&creds, namespaces.has_own("user"));
    if namespaces.has_own("mnt") { in_root_of(deputy, || rights.act(work))? } else { rights.act(work) }
}

/// Stands in for a file of a process that is gone. Such files only answer with errors, so that of any ended task will do.
fn of_an_ended_process(file: &OpenFile) -> io::Result<OwnedFd> {
    let name = if file.stat.2 & libc::S_IFMT == libc::S_IFDIR { "" } else { "stat" };
    let child = linux::fork::ended_child()?;
    let opened = File::open(format!("/proc/{child}/{name}"));
    linux::wait::child(child)?;
    Ok(opened?.into())
}

/// Applies the position and the status flags that the guest has changed on the host. `changed`: a mask of these flags.
fn settle(ours: BorrowedFd<'_>, file: &OpenFile, moved: bool, changed: i32) {
    const SETTABLE: i32 = libc::O_APPEND | libc::O_NONBLOCK | libc::O_DIRECT | libc::O_NOATIME;
    if moved {
        // A stream answers ESPIPE, which is right.
        let _ = nix::unistd::lseek(ours, file.pos as i64, nix::unistd::Whence::SeekSet);
    }
    let Ok(now) = fcntl(ours, FcntlArg::F_GETFL) else { return };
    let wanted = now ^ ((now ^ file.flags as i32) & SETTABLE & changed);
    if wanted != now {
        let _ = fcntl(ours, FcntlArg::F_SETFL(OFlag::from_bits_retain(wanted)));
    }
}

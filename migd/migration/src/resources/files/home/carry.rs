//! The open files of a process that is away. They stay open at home, under handles of the home view.

use super::shared::{AtHome, is_output, shared_outside};
use crate::error::MoveError;
use crate::job::deputies::Carried;
use crate::job::{Job, no_view};
use crate::resources::files::messages::{Part, SharedFile};
use crate::resources::folders::home::goes_along;
use checkpoint::dump::objects::Object;
use checkpoint::image::{Backing, FdImage, FileKind, FilesImage, OpenFile, ProcessImage};
use checkpoint::inspect;
use checkpoint::inspect::family::Family;
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::inspect::pipes::identity;
use homefs::{HandleKind, HomeView};
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::{as_user, file_identity, kcmp};
use nix::fcntl::{FcntlArg, fcntl};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::Arc;
use wire::folders::Folders;

/// Handles of the files that a process had open while it still ran, by the first descriptor of each.
pub type Ahead = BTreeMap<i32, (u64, HandleKind, Likeness)>;

/// Device, inode number and flags: an empty handle takes any open file that has the same.
type Likeness = (u64, u64, u32);

/// The open files of the process that the target can open while the process still runs. Their handles are empty
/// until the freeze, as the process may close a file meanwhile: a program that it has written must run then, a lock must be
/// free, and a pipe must end.
pub fn files_ahead(job: &Job) -> Option<(FilesImage, Ahead)> {
    let (pid, view) = (job.top.pid, job.view.as_ref()?);
    let mut files = inspect::files::read(pid, &Family::of(vec![pid])).ok()?;
    let by_file = files.by_file();
    let may_stay = |(index, file): (usize, &OpenFile)| match file.kind {
        // The target opens the files of a shared folder by itself, which is quick.
        FileKind::Regular { .. } | FileKind::Directory => {
            file.locks.is_empty() && job.folders.of(&file.link).is_none()
        }
        FileKind::Tty | FileKind::LocalDevice | FileKind::SignalFd { .. } => true,
        FileKind::Pipe { internal } => {
            !file.is_signal_driven()
                && (!internal || by_file[index].iter().any(|fd| fd.fd <= libc::STDERR_FILENO))
        }
        _ => false,
    };
    let mut stays: Vec<bool> = files.files.iter().enumerate().map(may_stay).collect();
    files.fds.retain(|fd| stays.get(fd.file as usize) == Some(&true));
    let pidfd = pidfd_open(pid).ok()?;
    let outside = shared_outside(&[(pid, &files)], &job.folders);
    let mut ahead = Ahead::new();
    for (index, file) in files.files.iter_mut().enumerate() {
        // These are made anew on the host.
        if !stays[index] || matches!(file.kind, FileKind::LocalDevice | FileKind::SignalFd { .. }) {
            continue;
        }
        let fds = numbers_of(&by_file[index]);
        let kind =
            handle_kind(file, outside.contains(&(0, index as u32)) || is_output(file, &fds, &job.folders))?;
        // The process may have given the descriptor to another file, and may give it back to this one before the freeze.
        let copy = pidfd_getfd(pidfd.as_fd(), *fds.first()?).ok();
        let Some(copy) = copy.filter(|copy| likeness_of(copy) == Some(likeness(file))) else {
            stays[index] = false;
            continue;
        };
        let handle = match file.kind {
            // Terminals of one name may be different ones.
            FileKind::Tty => view.add_handle(copy, kind).ok()?,
            _ => view.add_empty_handle(copy, kind).ok()?,
        };
        ahead.insert(fds[0], (handle, kind, likeness(file)));
        file.kind = FileKind::Foreign { handle };
    }
    files.fds.retain(|fd| stays[fd.file as usize]);
    Some((files, ahead))
}

impl AtHome {
    /// Registers every file that stays open at home, and writes the handles into the images. A file that
    /// several processes share has one handle, and a file that was registered `ahead` keeps its handle.
    /// Objects are left out: they move with the processes. `mirrored`: the inode numbers of sockets that get mirrors.
    pub fn carry_out(
        &mut self,
        job: &Job,
        images: &mut [ProcessImage],
        objects: &[Object],
        ahead: &Ahead,
        mirrored: &BTreeSet<u64>,
    ) -> Result<Vec<Carried>, MoveError> {
        let moves =
            |file: &OpenFile| objects.iter().any(|object| object.image.key == (file.stat.0, file.stat.1));
        let view = job.view.clone().ok_or_else(no_view)?;

        let family: Vec<(i32, &FilesImage)> = images.iter().map(|image| (image.pid, &image.files)).collect();
        let outside = shared_outside(&family, &job.folders);
        let is_alone = images.len() == 1;
        // A deputy would lose its POSIX locks with any descriptor of their file.
        let files = images.iter().flat_map(|image| &image.files.files);
        let locked: BTreeSet<_> =
            files.filter(|file| !file.locks.is_empty()).map(|file| (file.stat.0, file.stat.1)).collect();
        // Handles of files that several processes share, by the numbers that the images give to such files.
        let mut known: BTreeMap<u32, u64> = BTreeMap::new();
        let mut positions: BTreeMap<u64, u64> = BTreeMap::new();
        let mut mapped = Mapped::new();
        let mut all = Vec::with_capacity(images.len());
        for (who, image) in images.iter_mut().enumerate() {
            let pid = image.pid;
            let pidfd = pidfd_open(pid).map_err(MoveError::failed)?;
            let mut carried = Carried::default();
            let by_file = image.files.by_file();
            for (index, file) in image.files.files.iter_mut().enumerate() {
                if moves(file) || file.kind == (FileKind::Pipe { internal: true }) {
                    continue;
                }
                let fds = numbers_of(&by_file[index]);
                let shared = outside.contains(&(who, index as u32)) || is_output(file, &fds, &job.folders);
                let Some(kind) = handle_kind(file, shared) else { continue };
                let Some(&first) = fds.first() else { continue };
                let copy = || pidfd_getfd(pidfd.as_fd(), first).map_err(MoveError::failed);
                let had =
                    ahead.get(&first).filter(|had| is_alone && (had.1, had.2) == (kind, likeness(file)));
                let had = had.map(|had| had.0).filter(|&handle| match file.kind {
                    FileKind::Tty => is_still(&view, handle, pid, first),
                    _ => copy().is_ok_and(|copy| view.fill_handle(handle, copy.as_fd()).is_ok()),
                });
                let handle = match known.get(&file.shared).copied().filter(|_| file.shared != 0).or(had) {
                    Some(handle) => handle,
                    None => view.add_handle(copy()?, kind).map_err(MoveError::failed)?,
                };
                if file.shared != 0 {
                    known.insert(file.shared, handle);
                }
                if kind == (HandleKind::Regular { shared_position: true }) {
                    carried.shared.insert(handle);
                    // The others go on meanwhile, so each process may have been found at another position.
                    file.pos = *positions.entry(handle).or_insert(file.pos);
                    view.leaves_at(handle, file.pos);
                }
                let part = match kind {
                    HandleKind::Stream
                        if file.stat.2 & libc::S_IFMT == libc::S_IFSOCK
                            && mirrored.contains(&file.stat.1) =>
                    {
                        None
                    }
                    HandleKind::Stream => Some(Part::Flags),
                    HandleKind::Regular { .. } if shared => Some(Part::Position),
                    HandleKind::Directory if shared => Some(Part::Listing),
                    _ => None,
                };
                let inode = || view.with_file(handle, |file| view.shown_inode(file)).flatten();
                if let Some((part, inode)) = part.and_then(|part| Some((part, inode()?))) {
                    carried.shared.extend((part == Part::Listing).then_some(handle));
                    let has_holder = outside.contains(&(who, index as u32));
                    self.add(SharedFile { handle, inode, part }, has_holder)?;
                    view.shares_flags(handle);
                }
                if !file.locks.is_empty() {
                    carried.locked.extend(&fds);
                }
                carried.fds.extend(fds.into_iter().map(|fd| (fd, handle)));
                let is_deleted = matches!(
                    file.kind,
                    FileKind::Regular { deleted: true } | FileKind::Path { deleted: true }
                );
                file.kind = match !shared && goes_along(&job.folders, &file.link, is_deleted) {
                    true => {
                        FileKind::Twin { handle, is_locked: locked.contains(&(file.stat.0, file.stat.1)) }
                    }
                    false => FileKind::Foreign { handle },
                };
            }
            carry_mapped(&view, &job.folders, image, &mut mapped)?;
            all.push(carried);
        }
        Ok(all)
    }
}

fn likeness(file: &OpenFile) -> Likeness {
    (file.stat.0, file.stat.1, file.flags)
}

fn likeness_of(file: &OwnedFd) -> Option<Likeness> {
    let found = file_identity::of(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref()).ok()?;
    Some((found.dev, found.ino, fcntl(file, FcntlArg::F_GETFL).ok()? as u32))
}

/// Leaves only those pipes internal that go along: those that may lead from one thread of the subtree to another. A single
/// end may lead to a process that cannot be seen from here, and anybody may open a FIFO. A pipe of a lone thread to itself
/// carries little, and keeps its inode by staying, unless it sends signals.
pub fn choose_pipes(images: &mut [ProcessImage]) {
    const INTERNAL: FileKind = FileKind::Pipe { internal: true };
    let mut pipes = BTreeMap::<_, (BTreeSet<i32>, BTreeSet<i32>)>::new();
    for image in images.iter() {
        for file in
            image.files.files.iter().filter(|file| file.kind == INTERNAL && !file.link.starts_with(b"/"))
        {
            let (holders, ends) = pipes.entry(identity(file)).or_default();
            holders.extend(image.threads.iter().take(2).map(|thread| thread.tid));
            ends.insert(file.flags as i32 & libc::O_ACCMODE);
        }
    }
    let files = images.iter().flat_map(|image| &image.files.files);
    let signalling: BTreeSet<_> = files.filter(|file| file.is_signal_driven()).map(identity).collect();
    pipes.retain(|pipe, (holders, ends)| {
        (holders.len() > 1 || signalling.contains(pipe))
            && ends.contains(&libc::O_RDONLY)
            && ends.contains(&libc::O_WRONLY)
    });
    for file in
        images.iter_mut().flat_map(|image| &mut image.files.files).filter(|file| file.kind == INTERNAL)
    {
        file.kind = FileKind::Pipe { internal: pipes.contains_key(&identity(file)) };
    }
}

/// Paths of the handles of mapped files, by device and inode number (as of stat(2)), by whether the file is
/// written through memory, and by name: a file server may give two files one number.
type Mapped = BTreeMap<(u64, u64, bool, Vec<u8>), Vec<u8>>;

/// Has a mapped file opened by a handle if its name is gone, or if it is written through memory: such writes
/// must reach this very file, whatever becomes of its name meanwhile.
fn carry_mapped(
    view: &Arc<HomeView>,
    folders: &Folders,
    image: &mut ProcessImage,
    known: &mut Mapped,
) -> Result<(), MoveError> {
    let pid = image.pid;
    for vma in &mut image.mm.vmas {
        let writes = is_written(vma);
        let (start, end) = (vma.start, vma.end);
        let Backing::File(file) = &mut vma.backing else { continue };
        let is_plain = !file.deleted && !writes && folders.of(&file.path).is_none();
        if is_plain
            || goes_along(folders, &file.path, file.deleted)
            || homefs::semaphore_at(&file.path).is_some()
        {
            continue;
        }
        let failed = |error| {
            let name = String::from_utf8_lossy(&file.path);
            MoveError::Failed(format!("the mapped file {name} cannot be opened for the guest: {error}"))
        };
        let found = linux::file_identity::of_mapped(pid, (start, end)).map_err(failed)?;
        let key = (found.dev, found.ino, writes, file.path.clone());
        let path = match known.get(&key) {
            Some(path) => path.clone(),
            None => {
                let link = format!("/proc/{pid}/map_files/{start:x}-{end:x}");
                let options = fs::OpenOptions::new().read(true).write(writes).clone();
                let opened =
                    as_user::open_mapped(Path::new(&link), &options).map(OwnedFd::from).map_err(failed)?;
                let path = view.add_mapped(opened).map_err(MoveError::failed)?;
                let path = path.into_os_string().into_vec();

                known.insert(key, path.clone());
                path
            }
        };
        file.path = path;
        file.deleted = false;
    }
    Ok(())
}

fn handle_kind(file: &OpenFile, shared: bool) -> Option<HandleKind> {
    match &file.kind {
        _ if file.is_inotify() || file.is_queue() => Some(HandleKind::Stream),
        FileKind::Regular { .. } => Some(HandleKind::Regular { shared_position: shared }),
        FileKind::Directory => Some(HandleKind::Directory),
        FileKind::Path { .. } => Some(HandleKind::Place),
        FileKind::Tty | FileKind::PtyMaster { .. } | FileKind::Pipe { .. } => Some(HandleKind::Stream),
        _ => None,
    }
}

fn numbers_of(fds: &[FdImage]) -> Vec<i32> {
    fds.iter().map(|fd| fd.fd).collect()
}

/// Whether a process' descriptor still refers to the open file description that has this handle.
fn is_still(view: &HomeView, handle: u64, pid: i32, fd: i32) -> bool {
    let us = std::process::id() as i32;
    let same = view.with_file(handle, |file| kcmp::same_file(us, file.as_raw_fd(), pid, fd));
    same == Some(Ok(true))
}

/// Whether a file may be written through this mapping.
pub fn is_written(vma: &checkpoint::image::Vma) -> bool {
    let is_segment = matches!(&vma.backing, Backing::File(file) if file.may_write && inspect::objects::segment_of(file).is_some());
    is_segment || named_and_written(vma).is_some() || inspect::objects::writes_to_deleted(vma)
}

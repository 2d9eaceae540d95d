//! Objects of a frozen family. They are found among its mappings and open files, which then refer to them. Their
//! contents are read from the files behind them (`/proc/PID/map_files`, `/proc/PID/fd`; proc(5)).

use super::{RUN, huge, unread};
use crate::dump::DumpError;
use crate::image::objects::{MAX_OBJECTS, ObjectImage, ObjectKey, ObjectKind};
use crate::image::{Backing, FileKind, FilesImage, MappedFile, ProcessImage, Vma};
use crate::inspect::file_names::named_lately;
use crate::inspect::objects::{
    is_object, is_of_memory, is_temporary, segment_key, segment_of, segments, writes_to_deleted,
};
use crate::inspect::{Blocker, Rules, nameless};
use crate::tracee::TraceeError;
use linux::process_vm;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{Whence, lseek};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};

/// An object, and the file from which its contents are read.
pub struct Object {
    /// The description.
    pub image: ObjectImage,
    file: File,
}

/// Selects the files and memory that become objects.
struct Selection {
    /// Shared anonymous memory that several of the processes map.
    several: BTreeSet<u64>,
    /// Files that were created without a name, with the access mode of their first description.
    temporary: BTreeMap<ObjectKey, u32>,
    /// Deleted files that become objects. The others stay open at home. `None`: all deleted files become objects.
    deleted: Option<BTreeSet<ObjectKey>>,
    /// Files that are mapped private, such as programs and libraries, become objects although they have a name.
    programs: bool,
    /// System V segments become objects. Otherwise they stay at home.
    segments: bool,
}

impl Selection {
    fn has_deleted(&self, key: ObjectKey) -> bool {
        self.deleted.as_ref().is_none_or(|deleted| deleted.contains(&key))
    }
}

/// Finds the objects of the family, and makes its images refer to them. `memories`: inode numbers of shared anonymous
/// memory that becomes an object even if only one process maps it.
pub fn collect(
    pids: &[i32],
    images: &mut [ProcessImage],
    rules: Rules,
    memories: &BTreeSet<u64>,
) -> Result<Vec<Object>, DumpError> {
    find(pids, images, rules, false, memories)
}

/// Like [`collect`]. With `programs`, the files of programs and libraries are objects too, so that a restore needs
/// none of these files.
pub fn collect_with(
    pids: &[i32],
    images: &mut [ProcessImage],
    rules: Rules,
    programs: bool,
) -> Result<Vec<Object>, DumpError> {
    find(pids, images, rules, programs, &BTreeSet::new())
}

fn find(
    pids: &[i32],
    images: &mut [ProcessImage],
    rules: Rules,
    programs: bool,
    memories: &BTreeSet<u64>,
) -> Result<Vec<Object>, DumpError> {
    let mut found: BTreeMap<ObjectKey, Object> = BTreeMap::new();
    let deleted = match rules {
        Rules::Standalone => None,
        Rules::Homed => Some(written_through_memory(pids, images)?),
    };
    let mut copies = Copies::default();
    let mut several = shared_by_several(images);
    several.extend(memories);
    let which = Selection {
        several,
        temporary: temporary_files(images),
        deleted,
        programs,
        segments: rules == Rules::Standalone,
    };
    if rules == Rules::Standalone {
        for (image, &pid) in images.iter_mut().zip(pids) {
            find_other_names(pid, &mut image.files);
        }
    }
    for (image, &pid) in images.iter_mut().zip(pids) {
        for vma in &mut image.mm.vmas {
            if let Some(backing) = of_mapping(pid, vma, &image.files, &which, &mut found, &mut copies)? {
                vma.backing = backing;
            }
        }
        for (index, file) in image.files.files.iter().enumerate().filter(|(_, file)| is_object(file)) {
            let key = (file.stat.0, file.stat.1);
            if !file.kind.is_memfd() && !which.has_deleted(key) {
                continue;
            }
            let fd = image.files.fds.iter().find(|fd| fd.file as usize == index);
            if let (Some(fd), false) = (fd, found.contains_key(&key)) {
                let opened = open(pid, format!("fd/{}", fd.fd))?;
                let kind = match file.kind {
                    FileKind::Memfd | FileKind::HugeMemfd => memfd(pid, &opened, &file.link)?,
                    _ => {
                        let path = without_suffix(&file.link).to_vec();
                        ObjectKind::Deleted { path, temporary: which.temporary.get(&key).copied() }
                    }
                };
                found.insert(key, Object::new(pid, key, kind, opened)?);
            }
        }
        if rules == Rules::Standalone {
            image.supplement.program = program(pid, &image.mm.exe, &which, &mut found)?;
        }
        if found.len() > MAX_OBJECTS {
            return Err(DumpError::Strange { what: "the number of files without a name", pid });
        }
    }
    Ok(found.into_values().collect())
}

/// Finds files that have lost the name by which they were opened, but have another name. The image records that name.
fn find_other_names(pid: i32, files: &mut FilesImage) {
    for (index, file) in files.files.iter_mut().enumerate() {
        let named = match file.kind {
            FileKind::Regular { deleted: true } => FileKind::Regular { deleted: false },
            FileKind::Path { deleted: true } if is_object(file) => FileKind::Path { deleted: false },
            _ => continue,
        };
        let Some(fd) = files.fds.iter().find(|fd| fd.file as usize == index) else { continue };
        let names = fs::metadata(format!("/proc/{pid}/fd/{}", fd.fd)).map_or(0, |found| found.nlink());
        if names > 0
            && let Some(path) = nameless::other_name(&file.link, (file.stat.0, file.stat.1))
        {
            (file.link, file.kind) = (path, named);
        }
    }
}

/// The program of a process as an object, if no name leads to it (deleted, replaced, or in a memfd), or if all
/// programs become objects.
fn program(
    pid: i32,
    path: &[u8],
    which: &Selection,
    found: &mut BTreeMap<ObjectKey, Object>,
) -> Result<Option<ObjectKey>, DumpError> {
    let meta = fs::metadata(format!("/proc/{pid}/exe")).map_err(|source| failed(pid, source))?;
    let is_named = named_lately(pid, path, meta.dev(), meta.ino());
    if is_named && !which.programs {
        return Ok(None);
    }
    let key = (meta.dev(), meta.ino());
    if let Entry::Vacant(place) = found.entry(key) {
        // A process may have unmapped its own program, so the program is opened apart from the mappings.
        let opened = open(pid, "exe".into())?;
        let kind = match path.starts_with(b"/memfd:") {
            true => memfd(pid, &opened, path)?,
            false if is_named => in_memory(path),
            false => ObjectKind::Deleted { path: path.to_vec(), temporary: None },
        };
        place.insert(Object::new(pid, key, kind, opened)?);
    }
    Ok(Some(key))
}

/// The kind of an object made from a named file: a memfd with that name.
fn in_memory(path: &[u8]) -> ObjectKind {
    ObjectKind::Memfd { name: path.to_vec(), seals: 0 }
}

/// Adds the memfds that are only in flight inside a socket. `flight` has this program's copies.
pub fn add_in_flight(flight: &FilesImage, objects: &mut Vec<Object>) -> Result<(), DumpError> {
    let us = std::process::id() as i32;
    for (file, fd) in flight.files.iter().zip(&flight.fds) {
        let key = (file.stat.0, file.stat.1);
        if file.kind == FileKind::Memfd && objects.iter().all(|object| object.image.key != key) {
            let opened = open(us, format!("fd/{}", fd.fd))?;
            objects.push(Object::new(us, key, memfd(us, &opened, &file.link)?, opened)?);
        }
    }
    Ok(())
}

/// Files in flight inside a socket whose contents cannot be read, because no process has them open.
pub fn unreachable(images: &[ProcessImage], objects: &[Object]) -> Vec<Blocker> {
    let in_flight = images.iter().flat_map(|image| &image.files.in_flight);
    let lost = in_flight.filter(|file| {
        let key = (file.stat.0, file.stat.1);
        is_object(file) && !objects.iter().any(|object| object.image.key == key)
    });
    lost.map(|file| {
        let name = String::from_utf8_lossy(&file.link);
        Blocker { kind: "fd", what: format!("{name} is in flight inside a socket, and nobody has it open") }
    })
    .collect()
}

/// Shared anonymous memory that several processes map, or that has a private mapping too. A private mapping shows
/// this memory behind its own copies of pages, and can only be made from a file.
fn shared_by_several(images: &[ProcessImage]) -> BTreeSet<u64> {
    let mut users: BTreeMap<u64, usize> = BTreeMap::new();
    for image in images {
        let ids: BTreeSet<u64> = image.mm.vmas.iter().filter_map(Vma::anonymous_id).collect();
        ids.into_iter().for_each(|id| *users.entry(id).or_default() += 1);
    }
    let private = images.iter().flat_map(|image| &image.mm.vmas).filter(|vma| !vma.shared);
    let private = private.filter_map(Vma::anonymous_id);
    users.into_iter().filter(|&(_, users)| users > 1).map(|(id, _)| id).chain(private).collect()
}

/// Files without any name that processes write through memory. Nobody else can open them, so they go along as memory.
/// One that is locked, or may yet be given a name, stays at home like a named file.
fn written_through_memory(pids: &[i32], images: &[ProcessImage]) -> Result<BTreeSet<ObjectKey>, DumpError> {
    let mut keys = BTreeSet::new();
    for (image, &pid) in images.iter().zip(pids) {
        for vma in image.mm.vmas.iter().filter(|vma| writes_to_deleted(vma)) {
            let opened = open(pid, format!("map_files/{:x}-{:x}", vma.start, vma.end))?;
            let meta = opened.metadata().map_err(|source| failed(pid, source))?;
            if meta.nlink() == 0 {
                keys.insert((meta.dev(), meta.ino()));
            }
        }
    }
    for file in images.iter().flat_map(|image| &image.files.files) {
        if is_temporary(file) || !file.locks.is_empty() {
            keys.remove(&(file.stat.0, file.stat.1));
        }
    }
    Ok(keys)
}

/// Files whose first description, by `O_TMPFILE`, is still open, with its access mode.
fn temporary_files(images: &[ProcessImage]) -> BTreeMap<ObjectKey, u32> {
    let files = images.iter().flat_map(|image| &image.files.files);
    let temporary = files.filter(|file| is_object(file) && is_temporary(file));
    temporary.map(|file| ((file.stat.0, file.stat.1), file.flags & libc::O_ACCMODE as u32)).collect()
}

/// The new backing of a mapping: an object, or a deleted file under another name that it has. `None`: the backing
/// stays.
fn of_mapping(
    pid: i32,
    vma: &Vma,
    files: &FilesImage,
    which: &Selection,
    found: &mut BTreeMap<ObjectKey, Object>,
    copies: &mut Copies,
) -> Result<Option<Backing>, DumpError> {
    let (offset, may_write) = match &vma.backing {
        // Huge pages are always mapped from a file, because mremap(2) makes no second mapping of them.
        Backing::SharedAnon { id, offset } if which.several.contains(id) || vma.is_huge() => (*offset, true),
        Backing::File(file) if segment_of(file).is_some() && !which.segments => return Ok(None),
        Backing::File(file) if file.deleted || which.programs && !vma.shared => (file.offset, file.may_write),
        _ => return Ok(None),
    };
    let plain = matches!(&vma.backing, Backing::File(file) if !is_of_memory(&file.path));
    if plain && which.deleted.as_ref().is_some_and(BTreeSet::is_empty) {
        return Ok(None);
    }
    let (opened, copied) = open_mapped(pid, vma, files, copies)?;
    let meta = opened.metadata().map_err(|source| failed(pid, source))?;
    let segment = match &vma.backing {
        Backing::File(file) => segment_of(file),
        _ => None,
    };
    let key = copied.unwrap_or((meta.dev(), meta.ino()));
    let key = segment.map_or(key, segment_key);
    if plain && !which.has_deleted(key) {
        return Ok(None);
    }
    if let Backing::File(file) = &vma.backing
        && (plain && vma.shared && file.deleted && which.deleted.is_none())
        // A copy does not tell how many names the file has. sem_open(3) maps a file under a name that it then removes.
        && (meta.nlink() > 0 || copied.is_some())
    {
        // The file under the other name gets the data that the process writes.
        if let Some(path) = nameless::other_name(&file.path, key) {
            return Ok(Some(Backing::File(MappedFile { path, deleted: false, ..file.clone() })));
        }
        if copied.is_none() {
            let what = "it writes through memory to a deleted file whose other name was not found";
            return Err(TraceeError::Unfit { pid, what }.into());
        }
    }
    if let (Some(_), Some(known)) = (copied, found.get_mut(&key)) {
        // The copy may have grown by the range that this mapping shows.
        known.image.size = known.image.size.max(meta.len());
    }
    if let Entry::Vacant(place) = found.entry(key) {
        let kind = match (&vma.backing, segment) {
            (_, Some(id)) => sysv(pid, id)?,
            (Backing::File(file), _) if file.path.starts_with(b"/memfd:") => memfd(pid, &opened, &file.path)?,
            (Backing::File(file), _) if !file.deleted => in_memory(&file.path),
            (Backing::File(file), _) => {
                ObjectKind::Deleted { path: file.path.clone(), temporary: which.temporary.get(&key).copied() }
            }
            _ => ObjectKind::SharedAnon,
        };
        place.insert(Object::new(pid, key, kind, opened)?);
    }
    Ok(Some(Backing::Object { key, offset, may_write }))
}

fn sysv(pid: i32, id: i32) -> Result<ObjectKind, DumpError> {
    let known = segments().into_iter().find(|segment| segment.id == id);
    let segment = known.ok_or(DumpError::Strange { what: "sysvipc/shm", pid })?;
    Ok(ObjectKind::SysV { key: segment.key, removed: segment.removed })
}

fn memfd(pid: i32, file: &File, link: &[u8]) -> Result<ObjectKind, DumpError> {
    let name = without_suffix(link).strip_prefix(b"/memfd:").unwrap_or_default().to_vec();
    let seals = fcntl(file, FcntlArg::F_GET_SEALS).map_err(|errno| failed(pid, errno.into()))?;
    Ok(ObjectKind::Memfd { name, seals: seals as u32 })
}

fn without_suffix(link: &[u8]) -> &[u8] {
    link.strip_suffix(b" (deleted)").unwrap_or(link)
}

fn open(pid: i32, name: String) -> Result<File, DumpError> {
    let path = format!("/proc/{pid}/{name}");
    // `O_NOATIME` leaves the file's access time alone. For files of other users, not all kernels allow it.
    let quietly = OpenOptions::new().read(true).custom_flags(libc::O_NOATIME).open(&path);
    quietly.or_else(|_| File::open(&path)).map_err(|source| failed(pid, source))
}

/// Opens the file behind a mapping. Ordinary users may not follow the links in `map_files`. They may open the
/// process' open files and its program, and copy the memory of a shared mapping. The key is that of the copied file;
/// `None`: the opened file has its own key.
fn open_mapped(
    pid: i32,
    vma: &Vma,
    files: &FilesImage,
    copies: &mut Copies,
) -> Result<(File, Option<ObjectKey>), DumpError> {
    let error = match open(pid, format!("map_files/{:x}-{:x}", vma.start, vma.end)) {
        Err(error) if error.is_forbidden() && !vma.is_huge() => error,
        opened => return opened.map(|file| (file, None)),
    };
    let (key, offset, path) = match &vma.backing {
        Backing::SharedAnon { id, offset } => ((0, *id), *offset, None),
        Backing::File(file) => ((file.dev, file.ino), file.offset, Some(&file.path[..])),
        _ => return Err(error),
    };
    // On subvolumes and overlays, `maps` names another device than stat(2).
    let is_same =
        |id: ObjectKey, link: &[u8]| id == key || id.1 == key.1 && Some(without_suffix(link)) == path;
    let open_it = |name: String| {
        let (link, file) = (linux::proc::link(pid, &name).unwrap_or_default(), open(pid, name).ok()?);
        file.metadata().is_ok_and(|found| is_same((found.dev(), found.ino()), &link)).then_some(file)
    };
    let known = files.files.iter().position(|file| is_same((file.stat.0, file.stat.1), &file.link));
    let fd = files.fds.iter().find(|fd| Some(fd.file as usize) == known).map(|fd| format!("fd/{}", fd.fd));
    if let Some(opened) = fd.into_iter().chain(["exe".to_string()]).find_map(open_it) {
        return Ok((opened, None));
    }
    match vma.shared && vma.prot & libc::PROT_READ as u32 != 0 {
        true => copies.add(pid, vma, key, offset).map(|copy| (copy, Some(key))),
        false => Err(error),
    }
}

/// Copies of shared memory whose files may not be opened.
#[derive(Default)]
struct Copies(BTreeMap<ObjectKey, File>);

impl Copies {
    /// Copies the range that a mapping shows. Ranges that no process of the family maps are not needed.
    fn add(&mut self, pid: i32, vma: &Vma, key: ObjectKey, offset: u64) -> Result<File, DumpError> {
        let failed = |source| failed(pid, source);
        let copy = match self.0.entry(key) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let made = memfd_create(c"copy", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING);
                place.insert(made.map_err(|errno| failed(errno.into()))?.into())
            }
        };
        let end = offset + (vma.end - vma.start);
        if copy.metadata().map_err(failed)?.len() < end {
            copy.set_len(end).map_err(failed)?;
        }
        let mut buffer = vec![0; RUN];
        let mut at = vma.start;
        while at < vma.end {
            let part = &mut buffer[..(vma.end - at).min(RUN as u64) as usize];
            process_vm::read(pid, at, part).map_err(|errno| DumpError::Memory { pid, addr: at, errno })?;
            let pages = part.chunks(4096).zip(0..).filter(|(page, _)| page.iter().any(|&byte| byte != 0));
            for (page, n) in pages {
                copy.write_all_at(page, offset + (at - vma.start) + n * 4096).map_err(failed)?;
            }
            at += part.len() as u64;
        }
        copy.try_clone().map_err(failed)
    }
}

fn failed(pid: i32, source: std::io::Error) -> DumpError {
    DumpError::Proc { what: "a file without a name (CAP_CHECKPOINT_RESTORE)", pid, source }
}

impl Object {
    fn new(pid: i32, key: ObjectKey, kind: ObjectKind, file: File) -> Result<Object, DumpError> {
        let meta = file.metadata().map_err(|source| failed(pid, source))?;
        let (mut size, mut mode, mut owner) = (meta.len(), meta.mode() & 0o7777, (meta.uid(), meta.gid()));
        if let ObjectKind::SysV { .. } = kind
            && let Some(segment) = segments().into_iter().find(|segment| segment_key(segment.id) == key)
        {
            (size, mode, owner) = (segment.size, segment.mode, segment.owner);
        }
        let page_shift = huge::page_shift(&file).map_err(|source| failed(pid, source))?;
        let times = [(meta.atime(), meta.atime_nsec()), (meta.mtime(), meta.mtime_nsec())];
        Ok(Object { image: ObjectImage { key, kind, size, mode, owner, times, page_shift }, file })
    }

    /// The file from which the contents are read.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Calls `each` with offset and contents (whole pages) of everything but holes.
    pub fn for_each_run<E: From<DumpError>>(
        &self,
        mut each: impl FnMut(u64, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        if self.image.is_huge() {
            return huge::for_each_run(&self.file, self.image.page_shift, each);
        }
        let mut buffer = vec![0; RUN];
        let size = self.image.size;
        let mut at = 0;
        while at < size {
            let start = match lseek(&self.file, at as i64, Whence::SeekData) {
                Ok(start) => (start as u64) & !4095,
                // ENXIO: a hole to the end.
                Err(Errno::ENXIO) => break,
                Err(errno) => return Err(unread(errno.into()).into()),
            };
            let end =
                lseek(&self.file, start as i64, Whence::SeekHole).map_err(|errno| unread(errno.into()))?;
            let end = (end as u64).next_multiple_of(4096).min(size.next_multiple_of(4096));
            let mut from = start;
            while from < end {
                let whole = (end - from).min(RUN as u64) as usize;
                let part = &mut buffer[..whole];
                let inside = size.saturating_sub(from).min(whole as u64) as usize;
                // The rest of the last page, behind the end of the file, is zero.
                part[inside..].fill(0);
                self.file.read_exact_at(&mut part[..inside], from).map_err(unread)?;
                each(from, part)?;
                from += whole as u64;
            }
            at = end.max(at + 1);
        }
        Ok(())
    }
}

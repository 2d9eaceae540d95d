//! Makes and fills the objects of an image, before the processes that use them.

use super::huge;
use crate::image::objects::{ObjectImage, ObjectKey, ObjectKind};
use crate::image::stream::{Item, StreamReader};
use crate::image::{Backing, OpenFile, PAGE_SHIFT, ProcessImage};
use crate::inspect::objects::{is_temporary, segments};
use crate::restore::RestoreError;
use crate::restore::cleanup::{Cleanup, Created};
use crate::restore::descriptors::nameless;
use linux::huge_pages;
use linux::shared_memory::{self, Attached};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, SealFlag, fcntl, open};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::{Mode, fchmod, futimens};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, fchown, ftruncate};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

/// Longest name of a memfd (memfd_create(2)).
const MAX_NAME: usize = 249;

/// The objects of an image that have been made.
#[derive(Debug, Default)]
pub struct Objects {
    made: BTreeMap<ObjectKey, Made>,
    /// Segments that were made, and are to stay.
    staying: Cleanup,
    /// Segments that were made, and had been removed: they go away with their last user.
    going: Cleanup,
}

/// One object.
#[derive(Debug)]
struct Made {
    image: ObjectImage,
    what: Storage,
    /// The description by which a memfd was made has been given to a process. Any other description that can write
    /// would keep the file from being run (execve(2): ETXTBSY).
    is_given: Cell<bool>,
}

/// Gives the caller's file for an object that is no System V segment: open to read and write, and with no contents but the
/// object's. `None`: the object is made here.
pub type FileProvider<'a> = dyn FnMut(&ObjectImage) -> std::io::Result<Option<File>> + 'a;

#[derive(Debug)]
enum Storage {
    File(File),
    /// A System V segment, attached here until it is filled and used. `None`: the segment existed already, and has its
    /// contents.
    Segment(Option<Attached>),
}

/// How a mapping of an object is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// From this descriptor of the program that restores.
    File(i32),
    /// By attaching the System V segment with this id.
    Segment(i32),
}

impl Objects {
    /// Makes the objects that come next in the stream, up to the memory of the first process.
    pub fn receive<R: Read>(stream: &mut StreamReader<R>) -> Result<Objects, RestoreError> {
        let mut objects = Objects::receive_all(stream, &|_| Ok(()), &mut |_| Ok(None))?;
        objects.made.values_mut().try_for_each(Made::end_writing)?;
        Ok(objects)
    }

    /// Makes the objects with the files that the caller has for them. Objects of huge pages are refused, as such
    /// pages are the node's.
    /// `take` is asked before so many bytes are written.
    pub fn receive_with<R: Read>(
        stream: &mut StreamReader<R>,
        take: &dyn Fn(u64) -> std::io::Result<()>,
        give: &mut FileProvider<'_>,
    ) -> Result<Objects, RestoreError> {
        Objects::receive_all(stream, take, &mut |image| match image.is_huge() {
            true => Err(Errno::EOPNOTSUPP.into()),
            false => give(image),
        })
    }

    fn receive_all<R: Read>(
        stream: &mut StreamReader<R>,
        take: &dyn Fn(u64) -> std::io::Result<()>,
        give: &mut FileProvider<'_>,
    ) -> Result<Objects, RestoreError> {
        let mut objects = Objects::default();
        if !stream.next_is_object()? {
            return Ok(objects);
        }
        let mut current: Option<Made> = None;
        loop {
            match stream.next()? {
                Item::Object(image) => {
                    objects.keep(current.take())?;
                    if objects.made.contains_key(&image.key) {
                        return Err(RestoreError::inconsistent("two objects have one name"));
                    }
                    let made = Made::of(*image, give)?;
                    if let (ObjectKind::SysV { removed, .. }, Storage::Segment(Some(_))) =
                        (&made.image.kind, &made.what)
                    {
                        let which = if *removed { &objects.going } else { &objects.staying };
                        which.add(Created::Segment(made.image.key.1 as i32));
                    }
                    current = Some(made);
                }
                Item::Data { addr, bytes } => {
                    let made = current
                        .as_ref()
                        .ok_or_else(|| RestoreError::inconsistent("contents without an object"))?;
                    take(bytes.len() as u64).map_err(|full| RestoreError::Unfit(full.to_string()))?;
                    made.write(addr, bytes)?;
                }
                Item::Zero { addr, len } => {
                    if let Some(made) = &current {
                        made.zero(addr, len)?;
                    }
                }
                Item::Process(0) => break,
                _ => return Err(RestoreError::inconsistent("the memory of its first process is missing")),
            }
        }
        objects.keep(current)?;
        Ok(objects)
    }

    fn keep(&mut self, made: Option<Made>) -> Result<(), RestoreError> {
        if let Some(made) = made {
            made.finish()?;
            self.made.insert(made.image.key, made);
        }
        Ok(())
    }

    /// Fails if a mapping has pages of another size than its object.
    pub fn check(&self, images: &[ProcessImage]) -> Result<(), RestoreError> {
        for vma in images.iter().flat_map(|image| &image.mm.vmas) {
            if let Backing::Object { key, .. } = vma.backing
                && self.get(key)?.image.page_shift != vma.page_shift
            {
                return Err(huge::inconsistent());
            }
        }
        Ok(())
    }

    /// The objects that are files, as they are open here.
    pub fn files(&self) -> impl Iterator<Item = (&ObjectImage, &File)> {
        self.made.values().filter_map(|made| match &made.what {
            Storage::File(file) => Some((&made.image, file)),
            Storage::Segment(_) => None,
        })
    }

    fn get(&self, key: ObjectKey) -> Result<&Made, RestoreError> {
        let lacks = || RestoreError::Unfit(format!("the image lacks the file {}:{}", key.0, key.1));
        self.made.get(&key).ok_or_else(lacks)
    }

    /// An open file description of its own for an open file of the image, with these flags.
    pub fn open(&self, file: &OpenFile, flags: i32) -> Result<OwnedFd, RestoreError> {
        let made = self.get((file.stat.0, file.stat.1))?;
        let Storage::File(object) = &made.what else {
            return Err(RestoreError::Unfit("a System V segment is no open file".into()));
        };
        let failed = |errno| RestoreError::file(format!("opening {}", made.image.name()), errno);
        let is_first = is_temporary(file)
            && matches!(made.image.kind, ObjectKind::Deleted { temporary: Some(_), .. })
            || matches!(made.image.kind, ObjectKind::Memfd { .. })
                && flags & libc::O_ACCMODE == libc::O_RDWR
                && !made.is_given.replace(true);
        if is_first {
            // A file has one such description, and only this one tells how the file was made.
            let own = object.try_clone().map_err(|source| made.failed("opening", source))?;
            fcntl(&own, FcntlArg::F_SETFL(OFlag::from_bits_retain(flags))).map_err(failed)?;
            return Ok(own.into());
        }
        let path = format!("/proc/self/fd/{}", object.as_raw_fd());
        let flags =
            OFlag::from_bits_retain(flags & !(libc::O_NOFOLLOW | libc::O_DIRECTORY)) | OFlag::O_CLOEXEC;
        open(path.as_str(), flags, Mode::empty()).map_err(failed)
    }

    /// The file or segment from which a mapping of the object is made.
    pub fn source(&self, key: ObjectKey) -> Result<Source, RestoreError> {
        match &self.get(key)?.what {
            Storage::File(file) => Ok(Source::File(file.as_raw_fd())),
            Storage::Segment(_) => Ok(Source::Segment(key.1 as i32)),
        }
    }

    /// Seals files, and removes segments that had been removed. All mappings must have been made, as seals forbid some
    /// of them. Gives the other segments: they are removed with the result, unless they are kept.
    pub fn seal(self) -> Result<Cleanup, RestoreError> {
        for made in self.made.values() {
            let failed = |errno| RestoreError::file(format!("sealing {}", made.image.name()), errno);
            if let (ObjectKind::Memfd { seals, .. }, Storage::File(file)) = (&made.image.kind, &made.what)
                && *seals != 0
                && fcntl(file, FcntlArg::F_GET_SEALS).map_err(failed)? != *seals as i32
            {
                let seals = SealFlag::from_bits_retain(*seals as i32);
                fcntl(file, FcntlArg::F_ADD_SEALS(seals)).map_err(failed)?;
            }
        }
        Ok(self.staying)
    }
}

impl Made {
    fn of(image: ObjectImage, give: &mut FileProvider<'_>) -> Result<Made, RestoreError> {
        if i64::try_from(image.size).is_err() {
            return Err(RestoreError::inconsistent("an object's length"));
        }
        huge::check_object(&image)?;
        let failed = |source| failed(&image, "making", source);
        let given = match image.kind {
            // A segment is never given, huge or not.
            ObjectKind::SysV { .. } if !image.is_huge() => None,
            _ => give(&image).map_err(failed)?,
        };
        let what = match (&image.kind, given) {
            (_, Some(file)) => Ok(Storage::File(file)),
            (ObjectKind::SharedAnon, _) => {
                let made = shared_memory::anonymous(image.size, image.page_shift);
                // Ordinary users may not open the file behind such memory, and a memfd is the same but for its name.
                let forbidden = |error: &std::io::Error| error.kind() == std::io::ErrorKind::PermissionDenied;
                let made = match made {
                    Err(error) if forbidden(&error) => memfd_of(b"shared memory", image.page_shift),
                    made => made,
                };
                made.map(Storage::File)
            }
            (ObjectKind::Memfd { name, .. }, _) => memfd_of(name, image.page_shift).map(Storage::File),
            (ObjectKind::Deleted { path, temporary }, _) => {
                nameless::create(path, *temporary).map(Storage::File).map_err(Into::into)
            }
            (ObjectKind::ContainerFiles, _) => Err(std::io::ErrorKind::InvalidData.into()),
            (ObjectKind::SysV { key, removed }, _) => segment(&image, *key, *removed).map(Storage::Segment),
        };
        let what = what.map_err(failed)?;
        if let Storage::File(file) = &what {
            ftruncate(file, image.size as i64).map_err(|errno| failed(errno.into()))?;
        }
        Ok(Made { image, what, is_given: Cell::new(false) })
    }

    fn failed(&self, doing: &str, source: std::io::Error) -> RestoreError {
        failed(&self.image, doing, source)
    }

    /// Writes whole pages. Bytes behind the object's end are cut off.
    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), RestoreError> {
        let inside = self.image.room().saturating_sub(offset).min(bytes.len() as u64) as usize;
        let (bytes, beyond) = bytes.split_at(inside);
        if beyond.len() >= 4096 {
            return Err(RestoreError::inconsistent(BEHIND));
        }
        let written = match &self.what {
            Storage::File(file) if self.image.is_huge() => {
                huge_pages::write(file.as_fd(), self.image.page_shift, offset, bytes).map_err(Into::into)
            }
            Storage::File(file) => file.write_all_at(bytes, offset),
            Storage::Segment(Some(attached)) if self.image.is_huge() => self
                .make_pages(attached, offset, bytes.len() as u64)
                .and_then(|()| attached.write(offset, bytes)),
            Storage::Segment(Some(attached)) => attached.write(offset, bytes),
            Storage::Segment(None) => Ok(()),
        };
        written.map_err(|source| self.failed("filling", source))
    }

    /// Makes a range zero. A fresh file has nothing but holes, which are zero. Huge pages are made if the source had
    /// made them.
    fn zero(&self, offset: u64, length: u64) -> Result<(), RestoreError> {
        if !self.image.is_huge() {
            return Ok(());
        }
        if offset.checked_add(length).is_none_or(|end| end > self.image.room()) {
            return Err(RestoreError::inconsistent(BEHIND));
        }
        let made = match &self.what {
            Storage::File(file) => {
                huge_pages::make(file.as_fd(), self.image.page_shift, offset, length).map_err(Into::into)
            }
            Storage::Segment(Some(attached)) => self.make_pages(attached, offset, length),
            Storage::Segment(None) => Ok(()),
        };
        made.map_err(|source| self.failed("filling", source))
    }

    fn make_pages(&self, attached: &Attached, offset: u64, length: u64) -> std::io::Result<()> {
        let (first, length) = huge_pages::pages_around(self.image.page_shift, offset, length)?;
        attached.make_pages(first, length)
    }

    /// Opens a file again, only to read. It may be a program: nobody can run a file by its name while it is open to be
    /// written (execve(2): ETXTBSY).
    fn end_writing(&mut self) -> Result<(), RestoreError> {
        if let (Storage::File(file), ObjectKind::Deleted { temporary: None, .. }) =
            (&self.what, &self.image.kind)
        {
            let opened = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()));
            self.what = Storage::File(opened.map_err(|source| self.failed("opening", source))?);
        }
        Ok(())
    }

    /// Sets owner, mode and times, when the contents are there.
    fn finish(&self) -> Result<(), RestoreError> {
        let ObjectImage { owner, mode, times, key, .. } = self.image;
        let failed = |source| self.failed("finishing", source);
        match &self.what {
            Storage::File(_) if self.image.kind == ObjectKind::SharedAnon => Ok(()),
            Storage::File(file) => {
                let [read, written] =
                    times.map(|(seconds, nanos)| TimeSpec::new(seconds, nanos.clamp(0, 999_999_999)));
                // A deleted file may have lain on a mount with `nosuid`, whose user can make up any owner.
                let has_moved = matches!(self.image.kind, ObjectKind::Deleted { .. })
                    && nix::sys::stat::fstat(file).map(|found| found.st_dev) != Ok(key.0);
                let mode = if has_moved { mode & !(libc::S_ISUID | libc::S_ISGID) } else { mode };
                fchown(file, Some(Uid::from_raw(owner.0)), Some(Gid::from_raw(owner.1)))
                    // The mode comes after the owner: a change of owner takes the set-user-ID bit.
                    .and_then(|()| fchmod(file, Mode::from_bits_truncate(mode)))
                    .and_then(|()| futimens(file, &read, &written))
                    .map_err(|errno| failed(errno.into()))
            }
            Storage::Segment(Some(_)) => {
                shared_memory::own_segment(key.1 as i32, owner, mode).map_err(failed)
            }
            Storage::Segment(None) => Ok(()),
        }
    }
}

/// The error for contents for which an object has no room.
const BEHIND: &str = "contents behind an object's end";

fn failed(image: &ObjectImage, doing: &str, source: std::io::Error) -> RestoreError {
    let error = RestoreError::file(format!("{doing} {}", image.name()), source);
    match image.is_huge() {
        true => huge::why(error, image.page_shift, 0),
        false => error,
    }
}

/// Makes a memfd that may be sealed.
pub fn memfd(name: &[u8]) -> std::io::Result<File> {
    memfd_of(name, PAGE_SHIFT)
}

/// Makes a memfd of pages of this size, which may be sealed.
fn memfd_of(name: &[u8], page_shift: u8) -> std::io::Result<File> {
    let name = CString::new(&name[..name.len().min(MAX_NAME)])?;
    let mut flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    if page_shift != PAGE_SHIFT {
        // MFD_HUGE_SHIFT is MAP_HUGE_SHIFT (memfd_create(2)).
        let size = huge_pages::size_flag(page_shift) as libc::c_uint;
        flags |= MFdFlags::MFD_HUGETLB | MFdFlags::from_bits_retain(size);
    }
    Ok(File::from(memfd_create(name.as_c_str(), flags)?))
}

/// Makes and attaches a System V segment. `None`: the segment still exists, and its contents are what its users have
/// made of them since.
fn segment(image: &ObjectImage, key: i32, removed: bool) -> std::io::Result<Option<Attached>> {
    let id = i32::try_from(image.key.1).map_err(|_| Errno::EINVAL)?;
    if let Some(found) = segments().into_iter().find(|segment| segment.id == id) {
        return match found.key == key && found.size == image.size && found.removed == removed {
            true => Ok(None),
            false => Err(Errno::EEXIST.into()),
        };
    }
    shared_memory::make_segment(id, key, image.size, image.mode, image.page_shift)?;
    let attached = Attached::to(id, image.room());
    if attached.is_err() {
        shared_memory::remove_segment(id)?;
    }
    attached.map(Some)
}

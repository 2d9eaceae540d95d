//! Has home open twins of all that frozen guests have in shared folders, and names these in the images.

use super::super::caches::{self, Loose, is_removed};
use super::super::messages::{Part, Question, Taken};
use super::locks::original;
use super::twins::{Twins, tag_of};
use super::{Agreed, OnHost};
use crate::error::MoveError;
use crate::syscalls::hooks::SupervisorHooks;
use api::Blocker;
use checkpoint::image::{Backing, FileKind, FilesImage, ProcessImage, codec};
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::inspect::objects::writes_to_deleted;
use linux::{fd, pipe, proc};
use machine::shared_folder::{Folder, Sharing};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::os::fd::AsFd;
use wire::folders::Folders;

/// The place in the images that gets home's answer about a part.
enum Slot {
    /// An open file, by the indices of its table and in it. Tables are counted like the images, and the files in flight come last.
    File {
        table: usize,
        index: usize,
        goes_along: bool,
    },
    Mapping {
        image: usize,
        index: usize,
    },
}

/// The question that is being put together.
struct Request<'a> {
    folders: &'a Folders,
    twins: &'a Twins,
    goes_home: bool,
    parts: Vec<Part>,
    /// The slots, each with the index of its part.
    slots: Vec<(usize, Slot)>,
    /// The parts of the files that several processes have open, by the number that the images give them.
    shared: BTreeMap<u32, usize>,
    /// The parts of mapped files, by their inode number, and whether they are written.
    mapped: BTreeMap<(u64, u64, bool), usize>,
    /// The FIFOs whose bytes have been taken.
    fifos: BTreeSet<(u64, u64)>,
}

impl OnHost {
    /// `pids`: the numbers on this node of the processes of the images. `flight`: this process' copies of descriptors in flight.
    pub fn name_files(
        &self,
        hooks: &dyn SupervisorHooks,
        (pids, images): (&[i32], &mut [ProcessImage]),
        flight: &mut FilesImage,
        goes_home: bool,
    ) -> Result<(), MoveError> {
        let (Some(folders), Some(Agreed { user, .. })) = (self.used(), self.agreed.get()) else {
            return Ok(());
        };
        for (&pid, image) in pids.iter().zip(&*images) {
            caches::write_back(folders, user, pid, image).map_err(MoveError::Failed)?;
        }
        Loose::of(folders).empty().map_err(MoveError::Failed)?;
        let mut twins = self.twins.lock();
        twins.has_news();
        let (parts, slots, shared, mapped, fifos) = Default::default();
        let mut request = Request { folders, twins: &twins, goes_home, parts, slots, shared, mapped, fifos };
        let looking = |error| MoveError::while_("looking at its files in shared folders", error);
        for (at, (&pid, image)) in pids.iter().zip(&mut *images).enumerate() {
            request.add_files(at, (pid, image.pid), &mut image.files)?;
            request.add_process(at, pid, image).map_err(looking)?;
        }
        request.add_files(images.len(), (std::process::id() as i32, 0), flight)?;
        let Request { parts, slots, .. } = request;
        drop(twins);
        if parts.is_empty() && folders.loose().next().is_none() {
            return Ok(());
        }
        let reply = hooks.ask(Question::Leave(parts)).map_err(looking)?;
        let taken: Result<Vec<Taken>, String> = codec::decode(&reply.bytes).map_err(MoveError::failed)?;
        let taken = taken.map_err(MoveError::Failed)?;
        slots.into_iter().try_for_each(|(part, slot)| fill(slot, taken.get(part), images, flight))
    }
}

impl Request<'_> {
    fn add(&mut self, part: Part) -> usize {
        self.parts.push(part);
        self.parts.len() - 1
    }

    /// `pid`: the number on this node of the table's process. `owner`: its number at home.
    fn add_files(
        &mut self,
        table: usize,
        (pid, owner): (i32, i32),
        files: &mut FilesImage,
    ) -> Result<(), MoveError> {
        let by_file = files.by_file();
        for (index, (file, fds)) in files.files.iter_mut().zip(by_file).enumerate() {
            let (Some(folder), Some(first)) = (self.folders.of(&file.link), fds.first()) else { continue };
            let failed = |error| {
                MoveError::while_(&format!("looking at {}", String::from_utf8_lossy(&file.link)), error)
            };
            let (id, is_nameless) = ((file.stat.0, file.stat.1), file.link.ends_with(b" (deleted)"));
            let has_name = match file.kind {
                FileKind::Regular { deleted } | FileKind::Path { deleted } => {
                    !deleted && !is_removed(folder, &file.link)
                }
                FileKind::Directory if !is_nameless => true,
                FileKind::Directory | FileKind::Pipe { .. } if self.goes_home => false,
                FileKind::Directory | FileKind::Pipe { .. } => return Err(only_home(&file.link)),
                _ => continue,
            };
            let goes_along = has_name && !self.goes_home;
            let tag = if file.flags as i32 & libc::O_PATH == 0 {
                tag_of(pid, first.fd).map_err(failed)?
            } else {
                0
            };
            if let Some(handle) = self.twins.handle(id, tag) {
                file.owner.2 = 0;
                file.kind = if goes_along {
                    FileKind::Twin { handle, is_locked: true }
                } else {
                    FileKind::Foreign { handle }
                };
                if let Some(locked) = fds.iter().find(|fd| self.twins.has_locked(pid, id, fd.fd)) {
                    let part = self.add(Part::Locks(owner, locked.fd));
                    self.slots.push((part, Slot::File { table, index, goes_along }));
                }
                continue;
            }
            let part = match self.shared.get(&file.shared).filter(|_| file.shared != 0) {
                Some(part) => *part,
                None => {
                    let original =
                        original(pid, &format!("fd/{}", first.fd), file.flags as i32).map_err(failed)?;
                    let part = match file.kind {
                        FileKind::Pipe { .. } => Part::Fifo(
                            original,
                            self.unread(folder, (pid, first.fd), id, file.flags).map_err(failed)?,
                        ),
                        _ => Part::Open(original),
                    };
                    self.add(part)
                }
            };
            self.shared.insert(file.shared, part);
            self.slots.push((part, Slot::File { table, index, goes_along }));
        }
        Ok(())
    }

    /// The bytes in a FIFO, for its first reader. Each kernel has a pipe of its own behind the name.
    fn unread(
        &mut self,
        folder: &Folder,
        (pid, fd): (i32, i32),
        id: (u64, u64),
        flags: u32,
    ) -> io::Result<Vec<u8>> {
        let is_writer = flags as i32 & libc::O_ACCMODE == libc::O_WRONLY;
        if folder.sharing == Sharing::Kernel || is_writer || !self.fifos.insert(id) {
            return Ok(Vec::new());
        }
        let (fifo, (mut reader, writer)) = (fd::copy_of(pid, fd)?, io::pipe()?);
        let mut bytes = vec![0; pipe::filled(fifo.as_fd())?];
        if !bytes.is_empty() {
            pipe::set_capacity(writer.as_fd(), pipe::capacity(fifo.as_fd())?)?;
            pipe::tee(fifo.as_fd(), writer.as_fd(), bytes.len())?;
        }
        drop(writer);
        reader.read_exact(&mut bytes).map(|()| bytes)
    }

    /// Adds the working directory, and the mapped files that the target might not find by their names.
    fn add_process(&mut self, at: usize, pid: i32, image: &ProcessImage) -> io::Result<()> {
        if self.folders.of(&proc::link(pid, "cwd")?).is_some() {
            self.add(Part::Directory(image.pid, original(pid, "cwd", libc::O_PATH)?));
        }
        for (index, vma) in image.mm.vmas.iter().enumerate() {
            let Backing::File(file) = &vma.backing else { continue };
            let Some(folder) = self.folders.of(&file.path) else { continue };
            let is_written = named_and_written(vma).is_some() || writes_to_deleted(vma);
            if !(file.deleted || is_removed(folder, &file.path) || is_written && self.goes_home) {
                continue;
            }
            let key = (file.dev, file.ino, is_written);
            let part = match self.mapped.get(&key) {
                Some(part) => *part,
                None => {
                    let flags = if is_written { libc::O_RDWR } else { libc::O_RDONLY };
                    self.add(Part::Mapped(original(
                        pid,
                        &format!("map_files/{:x}-{:x}", vma.start, vma.end),
                        flags,
                    )?))
                }
            };
            self.mapped.insert(key, part);
            self.slots.push((part, Slot::Mapping { image: at, index }));
        }
        Ok(())
    }
}

fn only_home(path: &[u8]) -> MoveError {
    let what = format!("{} is open in a shared folder, and can only go home", String::from_utf8_lossy(path));
    MoveError::Blocked(vec![Blocker { kind: "fd".into(), what }])
}

fn fill(
    slot: Slot,
    taken: Option<&Taken>,
    images: &mut [ProcessImage],
    flight: &mut FilesImage,
) -> Result<(), MoveError> {
    let unfit = || MoveError::failed("home's answer about its files does not fit");
    match slot {
        Slot::File { table, index, goes_along } => {
            let file = &mut images.get_mut(table).map_or(flight, |image| &mut image.files).files[index];
            match *taken.ok_or_else(unfit)? {
                Taken::Handle(handle) if goes_along => {
                    file.kind = FileKind::Twin { handle, is_locked: false }
                }
                Taken::Handle(handle) => file.kind = FileKind::Foreign { handle },
                Taken::Locks(ref locks) => file.locks.clone_from(locks),
                _ => return Err(unfit()),
            }
        }
        Slot::Mapping { image, index } => match (&mut images[image].mm.vmas[index].backing, taken) {
            (Backing::File(file), Some(Taken::Path(path))) => {
                (file.path, file.deleted) = (path.clone(), false)
            }
            _ => return Err(unfit()),
        },
    }
    Ok(())
}

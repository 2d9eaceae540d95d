//! Takes changes back, from the last to the first. A file that others have changed meanwhile is left as it is, and
//! named.

use super::read::{Generation, Kept, Stored};
use super::{Attributes, Contents, FileId, Journal, Note, PipeLog, Touched, Undo, UserIds, Version};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, RenameFlags, open, openat, renameat2};
use nix::sys::stat::{FchmodatFlags, Mode, SFlag, UtimensatFlags, fchmodat, lstat, mknod, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{fchownat, linkat, mkdir};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A new file that was written so many seconds after the journal has been changed by others.
const LATER: i64 = 2;

/// The result of taking changes back.
#[derive(Debug, Default)]
pub struct Undone {
    /// Number of changes that were taken back.
    pub changes: usize,
    /// Files that are not as they were, each with the reason.
    pub left: BTreeMap<PathBuf, String>,
    /// The bytes that have passed through pipes since the mark.
    pub pipes: HashMap<FileId, PipeLog>,
    /// Regular files that stand for removed ones (`O_PATH`), as far as they are wanted.
    pub made_again: HashMap<FileId, OwnedFd>,
}

impl Undone {
    /// Names the files that are left, a line each.
    pub fn notes(&self) -> Vec<String> {
        const MOST_NAMED: usize = 16;
        let named = |(path, why): (&PathBuf, &String)| format!("{path:?} is not as it was then: {why}");
        let more = self.left.len().checked_sub(MOST_NAMED).filter(|&more| more > 0);
        let more = more.map(|more| format!("neither are {more} more files"));
        self.left.iter().take(MOST_NAMED).map(named).chain(more).collect()
    }
}

impl Journal {
    /// Takes the changes back. `wanted`: files that are to be in [`Undone::made_again`] if they were removed. `assume`
    /// makes this thread act for a person or, given `None`, for itself.
    pub fn undo(
        mut self,
        mut wanted: HashSet<FileId>,
        assume: &mut dyn FnMut(Option<UserIds>),
    ) -> io::Result<Undone> {
        wanted.extend(self.notes().filter_map(|note| match &note.undo {
            Undo::Attributes(_, found) | Undo::Make(found, Contents::Place(_)) => Some(found.id),
            _ => None,
        }));
        let descriptors = open("/proc/self/fd", OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
        let (ids, earlier_ids, places) = Default::default();
        let mut undoing =
            Undoing { assume, descriptors, left_at: self.left_at, ids, earlier_ids, wanted, places };
        let mut undone = Undone { pipes: self.pipes, ..Undone::default() };
        // The names at which older files have stayed.
        let mut stranded: Vec<&Path> = Vec::new();
        for together in self.generations.chunk_by_mut(Generation::is_beside).rev() {
            together.iter_mut().for_each(|generation| undoing.settle(generation));
            let unfound =
                |one: &Generation| Vec::from_iter(one.touched.iter().map(|&touched| (touched, false)));
            let mut files: Vec<_> = together.iter().map(unfound).collect();
            for (writer, (note, kept)) in in_order(together).rev() {
                let outcome = match note.undo {
                    Undo::Discard if stranded.iter().any(|name| name.starts_with(&note.path)) => {
                        Err(io::Error::other("it holds an older file, which could not be moved back"))
                    }
                    _ => undoing.undo(note, &kept.bytes, &mut files[writer]),
                };
                if let (Undo::Rename(name, _), Err(_)) = (&note.undo, &outcome) {
                    stranded.push(Path::new(name));
                }
                match outcome {
                    Ok(()) => undone.changes += 1,
                    // A file without a name has ended with its writer. The checkpoint has its contents.
                    Err(error)
                        if self.left_at.is_some()
                            && error.kind() == io::ErrorKind::NotFound
                            && note.path.as_encoded_bytes().ends_with(b" (deleted)") => {}
                    Err(error) => {
                        _ = undone.left.entry(note.path.clone().into()).or_insert(error.to_string())
                    }
                }
            }
        }
        Ok(Undone { made_again: undoing.places, ..undone })
    }
}

/// The notes of generations in the order of their changes, each with the place of its generation.
fn in_order(generations: &[Generation]) -> impl DoubleEndedIterator<Item = (usize, &(Note, Kept))> {
    let mut all = Vec::new();
    for (writer, generation) in generations.iter().enumerate() {
        let mut time = Duration::ZERO;
        for note in &generation.notes {
            // A pending note follows younger ones of its request.
            time = time.max(note.1.time);
            all.push((time, writer, note));
        }
    }
    all.sort_by_key(|(time, ..)| *time);
    all.into_iter().map(|(_, writer, note)| (writer, note))
}

/// A touched file, and whether it was found as the job has left it.
type Found = (Touched, bool);

struct Undoing<'a> {
    assume: &'a mut dyn FnMut(Option<UserIds>),
    /// `/proc/self/fd`, which a thread that acts for a user could not open.
    descriptors: OwnedFd,
    /// See [`Journal::left_at`].
    left_at: Option<i64>,
    /// The files that stand for removed ones.
    ids: HashMap<FileId, FileId>,
    /// The files that a removed one has been before, itself included. A new file with several names gets one for each removal.
    earlier_ids: HashMap<FileId, Vec<FileId>>,
    /// Regular ones among those that earlier notes or the caller need, whatever their names are.
    wanted: HashSet<FileId>,
    places: HashMap<FileId, OwnedFd>,
}

fn by_others() -> io::Error {
    io::Error::other("others have changed it too")
}

fn open_place(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?)
}

fn look_at(path: &Path) -> Result<Attributes, Errno> {
    lstat(path).map(Attributes::from)
}

/// The descriptor's name in `/proc/self/fd`.
fn number(file: &impl AsFd) -> String {
    file.as_fd().as_raw_fd().to_string()
}

impl Undoing<'_> {
    /// Counts the change in which the writer was killed, unless the files show that it was not made.
    fn settle(&mut self, generation: &mut Generation) {
        let Some((first, _)) = generation.pending.first() else { return };
        (self.assume)(Some(first.person));
        let has_name =
            |(path, id): &(_, FileId)| look_at(Path::new(path)).is_ok_and(|found| self.is(&found, *id));
        if !generation.takes.as_ref().is_some_and(has_name) {
            generation.notes.append(&mut generation.pending);
        }
    }

    fn undo(&mut self, note: &Note, stored: &Stored, files: &mut [Found]) -> io::Result<()> {
        let (path, person) = (Path::new(&note.path), Some(note.person));
        (self.assume)(person);
        if let Some((folder, above)) = note.folder.zip(path.parent()).filter(|_| self.left_at.is_some())
            && !self.is(&look_at(above)?, folder)
        {
            return Err(io::Error::other("its folder is another one"));
        }
        match &note.undo {
            Undo::Remove(id) => match look_at(path) {
                Err(Errno::ENOENT) => Ok(()),
                Ok(found) if id.is_some_and(|id| !self.is_or_was(&found, id)) => Err(by_others()),
                Ok(found) if found.kind() == libc::S_IFDIR => fs::remove_dir(path),
                Ok(found) if self.left_at.is_some_and(|at| found.written.0 > at + LATER) => Err(by_others()),
                _ => fs::remove_file(path),
            },
            Undo::Make(former, contents) => self.make(path, former, contents, stored),
            Undo::Rename(from, true) => {
                Ok(renameat2(AT_FDCWD, Path::new(from), AT_FDCWD, path, RenameFlags::RENAME_EXCHANGE)?)
            }
            // NFS has no `RENAME_NOREPLACE`.
            Undo::Rename(..) if look_at(path).is_ok() => Err(by_others()),
            Undo::Rename(from, _) => fs::rename(from, path),
            Undo::Attributes(number, former) => {
                let (place, is_given) = self.find(path, files.get_mut(*number))?;
                if former.kind() == libc::S_IFREG && Attributes::of(&place)?.size != former.size {
                    self.open_to_write(&place, is_given)?.set_len(former.size)?;
                    (self.assume)(person);
                }
                self.set_attributes(&place, former)
            }
            Undo::Write(number, offset) => {
                let (place, is_given) = self.find(path, files.get_mut(*number))?;
                self.open_to_write(&place, is_given)?.write_all_at(&stored.read()?, *offset)
            }
            Undo::Impossible(why) => Err(io::Error::other(why.clone())),
            Undo::Changed => Err(io::Error::other("there is no copy")),
            Undo::Discard => match look_at(path) {
                Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(()),
                Ok(found) if found.kind() == libc::S_IFDIR => fs::remove_dir_all(path),
                _ => fs::remove_file(path),
            },
            Undo::Restore(former) => self.restore(path, former, stored),
            Undo::Shorten(former, _) => {
                let place = open_place(path)?;
                self.open_to_write(&place, false)?.set_len(former.size)?;
                self.set_attributes(&place, former)
            }
        }
    }

    /// Gives a name what it had. A file that the job has written in place stays the same one.
    fn restore(&mut self, path: &Path, former: &Attributes, stored: &Stored) -> io::Result<()> {
        match look_at(path) {
            Ok(found)
                if found.kind() == former.kind()
                    && (found.kind() == libc::S_IFDIR || self.is(&found, former.id)) =>
            {
                let place = open_place(path)?;
                if former.kind() == libc::S_IFREG {
                    let file = self.open_to_write(&place, false)?;
                    file.write_all_at(&stored.read()?, 0).and_then(|()| file.set_len(former.size))?;
                }
                return self.set_attributes(&place, former);
            }
            Ok(_) => fs::remove_file(path)?,
            Err(_) => path.parent().map_or(Ok(()), fs::create_dir_all)?,
        }
        self.make(path, former, &Contents::Bytes, stored)
    }

    fn is(&self, found: &Attributes, id: FileId) -> bool {
        self.has_id(found, self.ids.get(&id).copied().unwrap_or(id))
    }

    fn is_or_was(&self, found: &Attributes, id: FileId) -> bool {
        self.is(found, id)
            || self.earlier_ids.get(&id).into_iter().flatten().any(|&id| self.has_id(found, id))
    }

    /// Devices have other numbers on another node, and may have after a start of this one.
    fn has_id(&self, found: &Attributes, (device, inode): FileId) -> bool {
        found.id.1 == inode && (found.id.0 == device || self.left_at.is_some())
    }

    /// A file that stands for a removed one, or else the one that the writer has kept, if this process has its
    /// descriptors.
    fn kept(&self, id: FileId, place: Option<RawFd>) -> Option<io::Result<OwnedFd>> {
        let of_writer = || place.filter(|_| self.left_at.is_none()).map(|place| Ok(linux::fd::copy(place)?));
        self.places.get(&id).map(OwnedFd::try_clone).or_else(of_writer)
    }

    /// Finds a touched file. Also tells whether it was given to the job ([`Touched::is_given`]).
    fn find(&self, path: &Path, file: Option<&mut Found>) -> io::Result<(OwnedFd, bool)> {
        let (touched, was_found) = file.ok_or(io::ErrorKind::InvalidData)?;
        let kept = self.kept(touched.id, touched.place);
        let is_given = touched.is_given && kept.is_some();
        let place = kept.unwrap_or_else(|| open_place(path))?;
        let found = Attributes::of(&place)?;
        *was_found |=
            found.kind() != libc::S_IFREG || [Version::Any, found.version()].contains(&touched.version);
        if *was_found && self.is(&found, touched.id) { Ok((place, is_given)) } else { Err(by_others()) }
    }

    fn reopen(&self, place: &impl AsFd, flags: OFlag) -> Result<OwnedFd, Errno> {
        let flags = flags | OFlag::O_CLOEXEC | OFlag::O_NOCTTY;
        openat(&self.descriptors, number(place).as_str(), flags, Mode::empty())
    }

    fn open_to_write(&mut self, place: &OwnedFd, is_given: bool) -> io::Result<File> {
        if is_given {
            (self.assume)(None);
        }
        let open = || self.reopen(place, OFlag::O_WRONLY | OFlag::O_NONBLOCK);
        let opened = match open() {
            // A file's maker may write it, whatever its mode is. The mode is put back with the attributes.
            Err(Errno::EACCES) => self.set_mode(place, libc::S_IWUSR).and_then(|()| open()),
            opened => opened,
        };
        Ok(opened?.into())
    }

    fn set_mode(&self, place: &OwnedFd, mode: u32) -> Result<(), Errno> {
        let mode = Mode::from_bits_truncate(mode & 0o7777);
        fchmodat(&self.descriptors, number(place).as_str(), mode, FchmodatFlags::FollowSymlink)
    }

    fn set_attributes(&self, place: &OwnedFd, former: &Attributes) -> io::Result<()> {
        let (all, name) = (&self.descriptors, number(place));
        let [read, written] = [former.read, former.written].map(|(seconds, ns)| TimeSpec::new(seconds, ns));
        // Only its owner may set the times of a file.
        let _ = utimensat(all, name.as_str(), &read, &written, UtimensatFlags::FollowSymlink);
        if Attributes::of(place)?.owner != former.owner {
            let (owner, group) = (Some(former.owner.0.into()), Some(former.owner.1.into()));
            fchownat(all, name.as_str(), owner, group, AtFlags::empty())?;
        }
        if Attributes::of(place)?.mode != former.mode {
            self.set_mode(place, former.mode)?;
        }
        Ok(())
    }

    fn make(
        &mut self,
        path: &Path,
        former: &Attributes,
        contents: &Contents,
        stored: &Stored,
    ) -> io::Result<()> {
        let (id, mode) = (former.id, Mode::from_bits_truncate(former.mode & 0o777));
        let gone =
            || Err(io::Error::other("it was removed, and was too large to be copied or had other names"));
        let old = match contents {
            Contents::Place(place) => Some(self.kept(id, Some(*place)).unwrap_or_else(gone)?),
            Contents::Bytes => None,
        };
        if let Some(old) = &old
            && Attributes::of(old)?.links > 0
        {
            let flags = AtFlags::AT_SYMLINK_FOLLOW;
            return Ok(linkat(&self.descriptors, number(old).as_str(), AT_FDCWD, path, flags)?);
        }
        let place = match former.kind() {
            libc::S_IFREG => self.make_regular(path, old, &stored.read()?)?,
            libc::S_IFLNK => {
                symlink(OsStr::from_bytes(&stored.read()?), path).and_then(|()| open_place(path))?
            }
            libc::S_IFDIR => mkdir(path, mode).map(|()| open_place(path))??,
            kind => mknod(path, SFlag::from_bits_truncate(kind), mode, former.device)
                .map(|()| open_place(path))??,
        };
        let earlier = self.ids.insert(id, Attributes::of(&place)?.id);
        self.earlier_ids.entry(id).or_default().push(earlier.unwrap_or(id));
        self.places.remove(&id);
        let is_set = self.set_attributes(&place, former);
        if former.kind() == libc::S_IFREG && self.wanted.contains(&id) {
            self.places.insert(id, place);
        }
        is_set
    }

    /// Gives the very file that was made, whatever becomes of its name.
    fn make_regular(&self, path: &Path, old: Option<OwnedFd>, bytes: &[u8]) -> io::Result<OwnedFd> {
        let old = old.map(|old| self.reopen(&old, OFlag::O_RDONLY)).transpose()?;
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        old.into_iter().try_for_each(|old| io::copy(&mut File::from(old), &mut file).map(drop))?;
        file.write_all(bytes)?;
        Ok(self.reopen(&file, OFlag::O_PATH)?)
    }
}

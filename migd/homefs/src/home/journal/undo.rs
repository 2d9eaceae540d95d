//! Takes changes back, from the last to the first. A file that others have changed meanwhile is left as it is, and named.

use super::{Contents, FileId, Generation, Note, Touched, Undo, Undone, id_of, version_of};
use crate::home::thread::Thread;
use crate::home::{Shared, number};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, RenameFlags, open, renameat2};
use nix::sys::stat::{
    FchmodatFlags, FileStat, Mode, SFlag, UtimensatFlags, fchmodat, fstat, lstat, mknod, utimensat,
};
use nix::sys::time::TimeSpec;
use nix::unistd::{fchownat, linkat, mkdir};
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::path::Path;

/// Undoes generations, which are given oldest first.
pub fn all(shared: &Shared, generations: Vec<Generation>, mut wanted: HashSet<FileId>) -> io::Result<Undone> {
    let mut undone = Undone::default();
    for (pipe, log) in generations.iter().flat_map(|generation| &generation.pipes) {
        let all = undone.pipes.entry(*pipe).or_default();
        all.read.0.extend_from_slice(&log.read.0);
        all.written.0.extend_from_slice(&log.written.0);
    }
    wanted.extend(generations.iter().flat_map(|one| &one.notes).filter_map(|note| match &note.undo {
        Undo::Attributes(_, found) | Undo::Make(found, Contents::Place(_)) => Some(id_of(found)),
        _ => None,
    }));
    let work = || {
        let (ids, places) = Default::default();
        let mut undoing = Undoing { shared, thread: Thread::new()?, ids, wanted, places };
        undoing.thread.umask(0);
        for Generation { notes, touched, .. } in generations.into_iter().rev() {
            let mut files = Files::of(touched, &notes);
            for note in notes.iter().rev() {
                if let Err(error) = undoing.undo(note, &mut files) {
                    undone.left.entry(note.path.clone()).or_insert_with(|| error.to_string());
                }
            }
        }
        Ok(Undone { made_again: undoing.places, ..undone })
    };
    // The thread changes its ids.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("undo".into()).spawn_scoped(scope, work)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// The touched files of a generation, each with its identity and whether it was found as the guests have left it.
struct Files(Vec<(Touched, FileId, bool)>);

impl Files {
    fn of(touched: Vec<Touched>, notes: &[Note]) -> Files {
        let ids = notes.iter().filter_map(|note| match &note.undo {
            Undo::Attributes(_, found) => Some(id_of(found)),
            _ => None,
        });
        Files(touched.into_iter().zip(ids).map(|(touched, id)| (touched, id, false)).collect())
    }
}

struct Undoing<'a> {
    shared: &'a Shared,
    thread: Thread,
    /// The files that stand for removed ones.
    ids: HashMap<FileId, FileId>,
    /// Regular ones among them that earlier notes or the caller need, whatever their names are.
    wanted: HashSet<FileId>,
    places: HashMap<FileId, OwnedFd>,
}

fn by_others() -> io::Error {
    io::Error::other("others have changed it too")
}

fn kind_of(found: &FileStat) -> u32 {
    found.st_mode & libc::S_IFMT
}

fn open_place(path: &Path) -> io::Result<OwnedFd> {
    Ok(open(path, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?)
}

impl Undoing<'_> {
    fn undo(&mut self, note: &Note, files: &mut Files) -> io::Result<()> {
        let Note { path, person: (uid, gid), undo } = note;
        self.thread.assume(&self.shared.identity, *uid, *gid);
        match undo {
            Undo::Remove(id) => match lstat(path) {
                Err(Errno::ENOENT) => Ok(()),
                Ok(found) if !self.is(&found, *id) => Err(by_others()),
                Ok(found) if kind_of(&found) == libc::S_IFDIR => fs::remove_dir(path),
                _ => fs::remove_file(path),
            },
            Undo::Make(former, contents) => self.make(path, former, contents),
            Undo::Rename { from, exchanges: true } => {
                Ok(renameat2(AT_FDCWD, from, AT_FDCWD, path, RenameFlags::RENAME_EXCHANGE)?)
            }
            // NFS has no `RENAME_NOREPLACE`.
            Undo::Rename { .. } if lstat(path).is_ok() => Err(by_others()),
            Undo::Rename { from, .. } => fs::rename(from, path),
            Undo::Attributes(number, former) => {
                let (place, is_given) = self.find(path, &mut files.0[*number])?;
                let found = fstat(&place)?;
                if kind_of(former) == libc::S_IFREG && found.st_size != former.st_size {
                    self.open_to_write(&place, is_given)?.set_len(former.st_size as u64)?;
                    self.thread.assume(&self.shared.identity, *uid, *gid);
                }
                self.set_attributes(&place, former)
            }
            Undo::Write(number, offset, stored) => {
                let (place, is_given) = self.find(path, &mut files.0[*number])?;
                let file = self.open_to_write(&place, is_given)?;
                stored.read(|at, bytes| file.write_all_at(bytes, offset + at))
            }
            Undo::Impossible(why) => Err(io::Error::other(why.clone())),
        }
    }

    fn is(&self, found: &FileStat, id: FileId) -> bool {
        id_of(found) == self.ids.get(&id).copied().unwrap_or(id)
    }

    /// Finds a touched file. Also tells whether it was given to the guests ([`Touched::is_given`]).
    fn find(&self, path: &Path, file: &mut (Touched, FileId, bool)) -> io::Result<(OwnedFd, bool)> {
        let (touched, id, was_found) = file;
        let own = self.places.get(id).or(touched.place.as_ref());
        let place = own.map_or_else(|| open_place(path), OwnedFd::try_clone)?;
        let found = fstat(&place)?;
        let is_as_left = kind_of(&found) != libc::S_IFREG || touched.version == Some(version_of(&found));
        *was_found |= is_as_left;
        if *was_found && self.is(&found, *id) {
            Ok((place, touched.is_given && own.is_some()))
        } else {
            Err(by_others())
        }
    }

    fn open_to_write(&mut self, place: &OwnedFd, is_given: bool) -> io::Result<File> {
        if is_given {
            self.thread.assume_self();
        }
        let open = || self.shared.reopen(place, OFlag::O_WRONLY | OFlag::O_NONBLOCK);
        let opened = match open() {
            // A file's maker may write it, whatever its mode is. The mode is put back with the attributes.
            Err(Errno::EACCES) => self.set_mode(place, libc::S_IWUSR).and_then(|()| open()),
            opened => opened,
        };
        Ok(opened?.into())
    }

    fn set_mode(&self, place: &OwnedFd, mode: u32) -> Result<(), Errno> {
        let mode = Mode::from_bits_truncate(mode & 0o7777);
        fchmodat(&self.shared.descriptors, number(place).as_str(), mode, FchmodatFlags::FollowSymlink)
    }

    fn set_attributes(&self, place: &OwnedFd, former: &FileStat) -> io::Result<()> {
        let (all, name, found) = (&self.shared.descriptors, number(place), fstat(place)?);
        let (read, written) = (
            TimeSpec::new(former.st_atime, former.st_atime_nsec),
            TimeSpec::new(former.st_mtime, former.st_mtime_nsec),
        );
        // Only its owner may set the times of a file.
        let _ = utimensat(all, name.as_str(), &read, &written, UtimensatFlags::FollowSymlink);
        if (found.st_uid, found.st_gid) != (former.st_uid, former.st_gid) {
            let (owner, group) = (Some(former.st_uid.into()), Some(former.st_gid.into()));
            fchownat(all, name.as_str(), owner, group, AtFlags::empty())?;
        }
        if fstat(place)?.st_mode != former.st_mode {
            self.set_mode(place, former.st_mode)?;
        }
        Ok(())
    }

    fn make(&mut self, path: &Path, former: &FileStat, contents: &Contents) -> io::Result<()> {
        let (id, mode) = (id_of(former), Mode::from_bits_truncate(former.st_mode & 0o777));
        if let Contents::Place(place) = contents {
            let place = self.places.get(&id).unwrap_or(place);
            if fstat(place)?.st_nlink > 0 {
                let (all, name) = (&self.shared.descriptors, number(place));
                return Ok(linkat(all, name.as_str(), AT_FDCWD, path, AtFlags::AT_SYMLINK_FOLLOW)?);
            }
        }
        let place = match (contents, kind_of(former)) {
            (_, libc::S_IFREG) => self.make_regular(path, contents)?,
            (Contents::Target(target), _) => symlink(target, path).and_then(|()| open_place(path))?,
            (_, libc::S_IFDIR) => mkdir(path, mode).map(|()| open_place(path))??,
            (_, kind) => mknod(path, SFlag::from_bits_truncate(kind), mode, former.st_rdev)
                .map(|()| open_place(path))??,
        };
        self.ids.insert(id, id_of(&fstat(&place)?));
        self.places.remove(&id);
        let is_set = self.set_attributes(&place, former);
        if kind_of(former) == libc::S_IFREG && self.wanted.contains(&id) {
            self.places.insert(id, place);
        }
        is_set
    }

    /// Gives the very file that was made, whatever becomes of its name.
    fn make_regular(&self, path: &Path, contents: &Contents) -> io::Result<OwnedFd> {
        let old = match contents {
            Contents::Place(place) => Some(File::from(self.shared.reopen(place, OFlag::O_RDONLY)?)),
            _ => None,
        };
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        old.into_iter().try_for_each(|mut old| io::copy(&mut old, &mut file).map(drop))?;
        if let Contents::Stored(stored) = contents {
            stored.read(|at, bytes| file.write_all_at(bytes, at))?;
        }
        Ok(self.shared.reopen(&file, OFlag::O_PATH)?)
    }
}

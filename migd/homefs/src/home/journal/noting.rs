//! Notes how files and names are before a request changes them.

use super::{Contents, Generation, Note, STEP, State, Stored, Touched, Undo, id_of, version_of};
use crate::abi::{Answer, Reader, WRITE_CACHE, fattr, op};
use crate::home::handles::{Handle, Kind, Position};
use crate::home::nodes::NodeFd;
use crate::home::{Call, Shared, number};
use checkpoint::ranges::{self, Ranges};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, fcntl, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, fstat};
use nix::unistd::{Whence, lseek};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard, PoisonError};

/// Start and end of the bytes that a change overwrites.
type Span = (u64, u64);
const ALL: Span = (0, u64::MAX);
const NOTHING: Span = (0, 0);
/// Old contents are kept in blocks of this size.
const BLOCK: u64 = 4096;

/// A name in a folder.
struct Name(NodeFd, PathBuf);

impl Name {
    fn open(&self) -> Option<(OwnedFd, FileStat)> {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let place = openat(&self.0, &self.1, flags, Mode::empty()).ok()?;
        fstat(&place).ok().map(|found| (place, found))
    }
}

/// The change that a request is about to make.
enum Change {
    File(NodeFd, Span),
    ExtendedAttributes(NodeFd),
    /// `is_new`: the name is that of a new file. `empties`: a file that has the name already is truncated.
    Make {
        name: Name,
        is_new: bool,
        empties: bool,
    },
    Remove(Name),
    Rename {
        from: Name,
        to: Name,
        exchanges: bool,
    },
}

/// A change that is under way.
pub struct Noting<'a> {
    shared: &'a Shared,
    state: MutexGuard<'a, State>,
    person: (u32, u32),
    /// Notes that count if the change succeeds.
    pending: Vec<(PathBuf, Undo)>,
    /// The name that is being made, and whether its file is new.
    made: Option<(Name, bool)>,
    /// The file that is being changed, and its number.
    touched: Option<(NodeFd, usize)>,
}

/// Begins a request. `None`: it changes nothing, or no journal is kept.
pub fn before<'a>(call: &mut Call<'a>, body: Reader<'_>) -> Answer<Option<Noting<'a>>> {
    let shared: &'a Shared = call.shared;
    if !shared.journal.is_kept.load(std::sync::atomic::Ordering::Acquire) {
        return Ok(None);
    }
    // A request that is not understood fails by itself.
    let Ok(Some(change)) = change_of(call, body) else { return Ok(None) };
    let Some(state) = shared.journal.enter()?.filter(|state| !state.generations.is_empty()) else {
        return Ok(None);
    };
    call.assume();
    let person = (call.header.uid, call.header.gid);
    let mut noting = Noting { shared, state, person, pending: Vec::new(), made: None, touched: None };
    match noting.note(change) {
        Ok(()) => Ok(Some(noting)),
        Err(error) => {
            noting.state.give_up(&error);
            Ok(None)
        }
    }
}

fn change_of(call: &Call<'_>, mut r: Reader<'_>) -> Answer<Option<Change>> {
    let node = |id: u64| call.shared.nodes.get(id)?.fd();
    let name_in =
        |folder: u64, r: &mut Reader<'_>| Ok(Name(node(folder)?, OsStr::from_bytes(r.name()?).into()));
    let (here, opcode) = (call.header.nodeid, call.header.opcode);
    let open = |handle: Arc<Handle>, span| {
        matches!(handle.kind, Kind::Regular(_)).then_some(Change::File(NodeFd::Handle(handle), span))
    };
    let truncates = |flags: u32| flags as i32 & libc::O_TRUNC != 0;
    let make =
        |name: Answer<Name>, is_new, empties| name.map(|name| Some(Change::Make { name, is_new, empties }));
    Ok(match opcode {
        op::WRITE | op::WRITE_AHEAD => {
            let handle = call.shared.handles.get(r.u64()?)?;
            let (offset, length, is_page) = (r.offset()?, r.u32()?, r.u32()? & WRITE_CACHE != 0);
            let start = match &handle.kind {
                Kind::Regular(Position::Shared(expected))
                    if !is_page && *expected.lock().unwrap_or_else(PoisonError::into_inner) == offset =>
                {
                    lseek(&handle.file, 0, Whence::SeekCur)?
                }
                _ => offset,
            };
            open(handle, (start as u64, start as u64 + u64::from(length)))
        }
        op::OPEN if truncates(r.u32()?) && !call.shared.nodes.get(here)?.is_stream() => {
            Some(Change::File(node(here)?, ALL))
        }
        op::SETATTR | op::SETATTR_AHEAD if !call.shared.nodes.get(here)?.is_stream() => {
            let (valid, _, handle, size) = (r.u32()?, r.u32()?, r.u64()?, r.u64()?);
            match (valid & fattr::SIZE != 0, valid & fattr::FH != 0) {
                (true, true) => open(call.shared.handles.get(handle)?, (size, u64::MAX)),
                (true, false) => Some(Change::File(node(here)?, (size, u64::MAX))),
                (false, _) => Some(Change::File(node(here)?, NOTHING)),
            }
        }
        op::FALLOCATE => {
            let (handle, offset, length) = (call.shared.handles.get(r.u64()?)?, r.u64()?, r.u64()?);
            let mode = FallocateFlags::from_bits_retain(r.u32()? as i32);
            let shifts = FallocateFlags::FALLOC_FL_COLLAPSE_RANGE | FallocateFlags::FALLOC_FL_INSERT_RANGE;
            let span = match mode {
                _ if mode.intersects(shifts) => (offset, u64::MAX),
                _ if FallocateFlags::FALLOC_FL_KEEP_SIZE.contains(mode) => NOTHING,
                _ => (offset, offset.saturating_add(length)),
            };
            open(handle, span)
        }
        op::COPY_FILE_RANGE => {
            r.bytes(24)?;
            let (handle, offset, length) = (call.shared.handles.get(r.u64()?)?, r.u64()?, r.u64()?);
            open(handle, (offset, offset.saturating_add(length)))
        }
        op::SETXATTR | op::REMOVEXATTR => Some(Change::ExtendedAttributes(node(here)?)),
        op::CREATE => {
            let (flags, _) = (r.u32()?, r.bytes(12)?);
            make(name_in(here, &mut r), true, truncates(flags))?
        }
        op::MKNOD | op::MKDIR | op::SYMLINK | op::LINK => {
            r.bytes(match opcode {
                op::MKNOD => 16,
                op::SYMLINK => 0,
                _ => 8,
            })?;
            make(name_in(here, &mut r), opcode != op::LINK, false)?
        }
        op::UNLINK | op::UNLINK_AHEAD | op::RMDIR => Some(Change::Remove(name_in(here, &mut r)?)),
        op::RENAME | op::RENAME2 => {
            let there = r.u64()?;
            let flags = if opcode == op::RENAME2 { r.u64()? as u32 } else { 0 };
            let (from, to) = (name_in(here, &mut r)?, name_in(there, &mut r)?);
            Some(Change::Rename { from, to, exchanges: flags & libc::RENAME_EXCHANGE != 0 })
        }
        _ => None,
    })
}

fn is_regular(found: &FileStat) -> bool {
    found.st_mode & libc::S_IFMT == libc::S_IFREG
}

impl Noting<'_> {
    fn generation(&mut self) -> &mut Generation {
        self.state.generations.last_mut().expect("a change is noted only if there is one")
    }

    fn path_of(&self, file: impl AsFd) -> io::Result<PathBuf> {
        Ok(readlinkat(&self.shared.descriptors, number(file).as_str())?.into())
    }

    fn path_to(&self, name: &Name) -> io::Result<PathBuf> {
        Ok(self.path_of(&name.0)?.join(&name.1))
    }

    fn add(&mut self, path: PathBuf, undo: Undo) {
        let person = self.person;
        self.generation().notes.push(Note { path, person, undo });
    }

    fn is_new(&mut self, found: &FileStat) -> bool {
        self.generation().numbers.get(&id_of(found)) == Some(&None)
    }

    fn note(&mut self, change: Change) -> io::Result<()> {
        // This fails if there are too many notes.
        self.generation().store(&[])?;
        match change {
            Change::File(file, span) => self.note_file(file, span)?,
            Change::ExtendedAttributes(file) if !self.is_new(&fstat(&file)?) => {
                let why = "its extended attributes were changed".into();
                self.pending.push((self.path_of(&file)?, Undo::Impossible(why)));
            }
            Change::ExtendedAttributes(_) => {}
            Change::Make { name, is_new, empties } => match name.open() {
                Some((place, _)) if empties => self.note_file(NodeFd::File(Arc::new(place)), ALL)?,
                Some(_) => {}
                None => self.made = Some((name, is_new)),
            },
            Change::Remove(name) => self.note_removal(&name)?,
            Change::Rename { from, to, exchanges } => {
                let id = |name: &Name| name.open().map(|(_, found)| id_of(&found));
                // rename(2) does nothing with two names of one file.
                if id(&from) != id(&to) {
                    if !exchanges {
                        self.note_removal(&to)?;
                    }
                    let back = Undo::Rename { from: self.path_to(&to)?, exchanges };
                    self.pending.push((self.path_to(&from)?, back));
                }
            }
        }
        Ok(())
    }

    fn note_file(&mut self, file: NodeFd, (start, end): Span) -> io::Result<()> {
        let found = fstat(&file)?;
        let number = match self.generation().numbers.get(&id_of(&found)) {
            Some(None) => return Ok(()),
            Some(&Some(number)) => number,
            None => self.note_attributes(&file, found)?,
        };
        if let NodeFd::Handle(handle) = &file
            && handle.handed_over
            && !self.generation().touched[number].is_given
            && fcntl(&handle.file, FcntlArg::F_GETFL)? & libc::O_ACCMODE != libc::O_RDONLY
        {
            self.keep_place(&file, number)?;
            self.generation().touched[number].is_given = true;
        }
        let touched = &mut self.generation().touched[number];
        touched.version = touched.version.filter(|version| *version == version_of(&found));
        let end = end.checked_next_multiple_of(BLOCK).unwrap_or(end).min(touched.length);
        let span = (start / BLOCK * BLOCK, end);
        let lacking = ranges::without(span, &touched.kept.parts(span.0, span.1).collect::<Vec<_>>());
        if !lacking.is_empty() && touched.version.is_some() {
            touched.kept.add(span.0, span.1);
            self.keep_bytes(&file, number, lacking)?;
        }
        self.touched = Some((file, number));
        Ok(())
    }

    /// Notes the first change of a file, and gives the file its number.
    fn note_attributes(&mut self, file: &NodeFd, found: FileStat) -> io::Result<usize> {
        let generation = self.generation();
        let (number, length) =
            (generation.touched.len(), if is_regular(&found) { found.st_size as u64 } else { 0 });
        let version = Some(version_of(&found));
        generation.touched.push(Touched {
            length,
            kept: Ranges::default(),
            version,
            place: None,
            is_given: false,
        });
        generation.numbers.insert(id_of(&found), Some(number));
        let path = self.way_to(file, number)?;
        self.add(path, Undo::Attributes(number, Box::new(found)));
        Ok(number)
    }

    fn keep_place(&mut self, file: &NodeFd, number: usize) -> io::Result<()> {
        if self.generation().touched[number].place.is_none() {
            self.generation().touched[number].place = Some(self.shared.reopen(file, OFlag::O_PATH)?);
        }
        Ok(())
    }

    /// The path of a touched file. The file itself is kept if it has lost that name, or the kernel knows none.
    fn way_to(&mut self, file: &NodeFd, number: usize) -> io::Result<PathBuf> {
        let path = self.path_of(file)?;
        if path.as_os_str().as_bytes().ends_with(b" (deleted)") || path.parent().is_none() {
            self.keep_place(file, number)?;
        }
        Ok(path)
    }

    /// Opens a file as its user, and leaves its time of access alone if the user may.
    fn open_to_read(&self, file: impl AsFd) -> Result<File, Errno> {
        let open = |flags| self.shared.reopen(file.as_fd(), OFlag::O_RDONLY | OFlag::O_NONBLOCK | flags);
        open(OFlag::O_NOATIME).or_else(|_| open(OFlag::empty())).map(File::from)
    }

    fn keep_bytes(&mut self, file: &NodeFd, number: usize, spans: Vec<Span>) -> io::Result<()> {
        let path = self.way_to(file, number)?;
        let source = match self.open_to_read(file) {
            Ok(source) => source,
            Err(errno) => {
                let why = format!("its old contents could not be read: {}", errno.desc());
                self.pending.push((path, Undo::Impossible(why)));
                return Ok(());
            }
        };
        for span in spans {
            let stored = self.store(&source, span)?;
            self.add(path.clone(), Undo::Write(number, span.0, stored));
        }
        Ok(())
    }

    /// Keeps a part of a file, as far as the file reaches.
    fn store(&mut self, source: &File, (start, end): Span) -> io::Result<Stored> {
        let generation = self.generation();
        let (mut all, mut buffer) = (generation.store(&[])?, vec![0; (end - start).min(STEP) as usize]);
        let mut at = start;
        while at < end {
            match source.read_at(&mut buffer[..(end - at).min(STEP) as usize], at)? {
                0 => break,
                read => (all.1.end, at) = (generation.store(&buffer[..read])?.1.end, at + read as u64),
            }
        }
        Ok(all)
    }

    fn note_removal(&mut self, name: &Name) -> io::Result<()> {
        let Some((place, found)) = name.open() else { return Ok(()) };
        let contents = match found.st_mode & libc::S_IFMT {
            libc::S_IFLNK => Contents::Target(readlinkat(&place, "")?.into()),
            libc::S_IFREG if !self.is_new(&found) => {
                let is_small = found.st_nlink == 1 && found.st_size as u64 <= STEP;
                match is_small.then(|| self.open_to_read(&place)) {
                    Some(Ok(source)) => Contents::Stored(self.store(&source, (0, found.st_size as u64))?),
                    _ => Contents::Place(place),
                }
            }
            _ => Contents::Nothing,
        };
        self.pending.push((self.path_to(name)?, Undo::Make(Box::new(found), contents)));
        Ok(())
    }

    /// Ends the request.
    pub fn after(mut self, is_done: bool) {
        if let Some((file, number)) = self.touched.take() {
            let version = &mut self.generation().touched[number].version;
            *version = version.and(fstat(&file).ok().as_ref().map(version_of));
        }
        if is_done {
            std::mem::take(&mut self.pending).into_iter().for_each(|(path, undo)| self.add(path, undo));
        }
        // A request may fail after it has made its name.
        let Some((name, is_new)) = self.made.take() else { return };
        let Some((_, found)) = name.open() else { return };
        match self.path_to(&name) {
            Ok(path) => self.add(path, Undo::Remove(id_of(&found))),
            Err(error) => return self.state.give_up(&error),
        }
        if is_new {
            self.generation().numbers.insert(id_of(&found), None);
        }
    }
}

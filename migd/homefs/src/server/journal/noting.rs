//! Notes how files and names are before a request changes them.

use super::{Changed, Generation, State};
use crate::proto::fuse::{
    Answer, CopyFileRangeIn, CreateIn, FallocateIn, OpenIn, Request, SetattrIn, TransferIn, fattr, op,
};
use crate::server::call::Call;
use crate::server::handles::{Handle, Kind};
use crate::server::nodes::NodeFd;
use crate::server::{Shared, number};
use checkpoint::ranges::{self, Ranges};
use checkpoint::series::journal::{Attributes, Contents, Entry, MOST_BYTES, Note, Touched, Undo, Version};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, FallocateFlags, OFlag, openat, readlinkat, renameat};
use nix::sys::stat::Mode;

use parking_lot::MutexGuard;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Start and end of the bytes that a change overwrites.
type Span = (u64, u64);
const ALL: Span = (0, u64::MAX);
const NOTHING: Span = (0, 0);
/// Old contents are kept in blocks of this size.
const BLOCK: u64 = 4096;
/// Most notes of one generation. They grow for as long as checkpoints fail.
const MOST_NOTES: usize = 1 << 20;

/// A name in a folder.
struct Name(NodeFd, PathBuf);

impl Name {
    fn open(&self) -> Option<(OwnedFd, Attributes)> {
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let place = openat(&self.0, &self.1, flags, Mode::empty()).ok()?;
        Attributes::of(&place).ok().map(|found| (place, found))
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
    /// Some notes count only if the change succeeds.
    has_pending: bool,
    /// The name that is being made, and whether its file is new.
    made: Option<(Name, bool)>,
    /// The name that is being removed, if a checkpoint holds its file.
    held: Option<Name>,
    /// The file that is being changed, and its number.
    touched: Option<(NodeFd, usize)>,
}

/// Begins a request. `None`: it changes nothing, or no journal is kept.
pub fn before<'a>(call: &mut Call<'a>, request: Request<'_>) -> Answer<Option<Noting<'a>>> {
    let shared: &'a Shared = call.shared;
    if !shared.journal.is_kept.load(std::sync::atomic::Ordering::Acquire) {
        return Ok(None);
    }
    // A request that is not understood fails by itself.
    let Ok(Some(change)) = change_of(call, request) else { return Ok(None) };
    let Some(state) = shared.journal.enter()?.filter(|state| !state.generations.is_empty()) else {
        return Ok(None);
    };
    call.assume()?;
    let person = (call.header.uid, call.header.gid);
    let mut noting =
        Noting { shared, state, person, has_pending: false, made: None, held: None, touched: None };
    match noting.note(change).and_then(|()| noting.generation().writer.flush()) {
        Ok(()) => Ok(Some(noting)),
        Err(error) => {
            noting.state.give_up(&error);
            Ok(None)
        }
    }
}

fn change_of(call: &Call<'_>, request: Request<'_>) -> Answer<Option<Change>> {
    let (here, opcode, handles) = (|| call.node()?.fd(), request.header.opcode, &call.shared.handles);
    let name = |index: usize| {
        let (folder, name) = request.names()?[index];
        Answer::Ok(Name(call.shared.nodes.get(folder)?.fd()?, OsStr::from_bytes(name).into()))
    };
    let open = |handle: Arc<Handle>, span| {
        matches!(handle.kind, Kind::Regular(_)).then_some(Change::File(NodeFd::Handle(handle), span))
    };
    let truncates = |flags: u32| flags as i32 & libc::O_TRUNC != 0;
    let from = |start: i64, length: u64| (start as u64, (start as u64).saturating_add(length));
    Ok(match opcode {
        op::WRITE => {
            let write: TransferIn = request.arguments()?;
            let handle = handles.get(write.fh)?;
            let start = handle.start_of(write.offset, write.is_write_back() || call.hints.writes_at)?;
            open(handle, from(start, write.size.into()))
        }
        op::OPEN if truncates(request.arguments::<OpenIn>()?.flags) && !call.node()?.is_stream() => {
            Some(Change::File(here()?, ALL))
        }
        op::SETATTR if !call.node()?.is_stream() => {
            let SetattrIn { valid, fh, size, .. } = request.arguments()?;
            match (valid & fattr::SIZE != 0, valid & fattr::FH != 0) {
                (true, true) => open(handles.get(fh)?, (size, u64::MAX)),
                (true, false) => Some(Change::File(here()?, (size, u64::MAX))),
                (false, _) => Some(Change::File(here()?, NOTHING)),
            }
        }
        op::FALLOCATE => {
            let FallocateIn { fh, offset, length, mode, .. } = request.arguments()?;
            let shifts = FallocateFlags::FALLOC_FL_COLLAPSE_RANGE | FallocateFlags::FALLOC_FL_INSERT_RANGE;
            let span = match FallocateFlags::from_bits_retain(mode as i32) {
                mode if mode.intersects(shifts) => from(offset, u64::MAX),
                mode if FallocateFlags::FALLOC_FL_KEEP_SIZE.contains(mode) => NOTHING,
                _ => from(offset, length as u64),
            };
            open(handles.get(fh)?, span)
        }
        op::COPY_FILE_RANGE => {
            let copy: CopyFileRangeIn = request.arguments()?;
            let handle = handles.get(copy.fh_out)?;
            let start = handle.start_of(copy.off_out, call.hints.writes_at)?;
            open(handle, from(start, copy.len))
        }
        op::SETXATTR | op::REMOVEXATTR => Some(Change::ExtendedAttributes(here()?)),
        op::CREATE => Some(Change::Make {
            name: name(0)?,
            is_new: true,
            empties: truncates(request.arguments::<CreateIn>()?.flags),
        }),
        op::MKNOD | op::MKDIR | op::SYMLINK | op::LINK => {
            Some(Change::Make { name: name(0)?, is_new: opcode != op::LINK, empties: false })
        }
        op::UNLINK | op::RMDIR => Some(Change::Remove(name(0)?)),
        op::RENAME | op::RENAME2 => {
            let exchanges = request.rename_flags()? & libc::RENAME_EXCHANGE != 0;
            Some(Change::Rename { from: name(0)?, to: name(1)?, exchanges })
        }
        _ => None,
    })
}

/// Reads a part of a file, as far as the file reaches.
fn read_part(source: &File, (start, end): Span) -> io::Result<Vec<u8>> {
    let (mut bytes, mut filled) = (vec![0; (end - start) as usize], 0);
    while filled < bytes.len() {
        match source.read_at(&mut bytes[filled..], start + filled as u64)? {
            0 => bytes.truncate(filled),
            read => filled += read,
        }
    }
    Ok(bytes)
}

impl Noting<'_> {
    fn generation(&mut self) -> &mut Generation {
        self.state.generations.last_mut().expect("a change is noted only if there is one")
    }

    fn path_of(&self, file: impl AsFd) -> io::Result<OsString> {
        Ok(readlinkat(&self.shared.descriptors, number(file).as_str())?)
    }

    fn path_to(&self, name: &Name) -> io::Result<OsString> {
        Ok(Path::new(&self.path_of(&name.0)?).join(&name.1).into())
    }

    fn of_file(&self, path: OsString, undo: Undo) -> Note {
        Note { path, folder: None, person: self.person, undo }
    }

    fn of_name(&self, name: &Name, undo: Undo) -> io::Result<Note> {
        Ok(Note { folder: Some(Attributes::of(&name.0)?.id), ..self.of_file(self.path_to(name)?, undo) })
    }

    fn add(&mut self, entry: Entry, bytes: &[u8]) -> io::Result<()> {
        self.has_pending |= matches!(entry, Entry::Pending(_));
        let generation = self.generation();
        if matches!(entry, Entry::Note(_) | Entry::Pending(_)) {
            generation.notes += 1;
            generation.writer.add(&Entry::now(), &[])?;
        }
        if generation.notes > MOST_NOTES {
            return Err(io::Error::other("it has changed too many files"));
        }
        generation.writer.add(&entry, bytes)
    }

    fn is_new(&mut self, found: &Attributes) -> bool {
        self.generation().numbers.get(&found.id) == Some(&None)
    }

    fn note(&mut self, change: Change) -> io::Result<()> {
        match change {
            Change::File(file, span) => self.note_file(file, span),
            Change::ExtendedAttributes(file) if !self.is_new(&Attributes::of(&file)?) => {
                let undo = Undo::Impossible("its extended attributes were changed".into());
                self.add(Entry::Pending(self.of_file(self.path_of(&file)?, undo)), &[])
            }
            Change::ExtendedAttributes(_) => Ok(()),
            Change::Make { name, is_new, empties } => match name.open() {
                Some((place, _)) if empties => self.note_file(NodeFd::File(Arc::new(place)), ALL),
                Some(_) => Ok(()),
                None => {
                    self.add(Entry::Pending(self.of_name(&name, Undo::Remove(None))?), &[])?;
                    self.made = Some((name, is_new));
                    Ok(())
                }
            },
            Change::Remove(name) => {
                let Some(file) = name.open() else { return Ok(()) };
                self.add(Entry::Takes(self.path_to(&name)?, file.1.id), &[])?;
                let (id, is_regular) = (file.1.id, file.1.kind() == libc::S_IFREG);
                self.note_removal(&name, file)?;
                let is_held = is_regular && self.state.generations.iter().any(|one| one.held.contains(&id));
                self.held = is_held.then_some(name);
                Ok(())
            }
            Change::Rename { from, to, exchanges } => {
                let (Some((_, moved)), other) = (from.open(), to.open()) else { return Ok(()) };
                // rename(2) does nothing with two names of one file.
                if other.as_ref().is_some_and(|(_, other)| other.id == moved.id) {
                    return Ok(());
                }
                self.add(Entry::Takes(self.path_to(&from)?, moved.id), &[])?;
                other.filter(|_| !exchanges).map_or(Ok(()), |replaced| self.note_removal(&to, replaced))?;
                let undo = Undo::Rename(self.path_to(&to)?, exchanges);
                self.add(Entry::Pending(self.of_name(&from, undo)?), &[])
            }
        }
    }

    fn note_file(&mut self, file: NodeFd, (start, end): Span) -> io::Result<()> {
        let found = Attributes::of(&file)?;
        let (number, is_first) = match self.generation().numbers.get(&found.id) {
            Some(None) => return Ok(()),
            Some(&Some(number)) => (number, false),
            None => (self.give_number(&found), true),
        };
        let is_given = matches!(&file, NodeFd::Handle(it) if it.handed_over && it.access() != libc::O_RDONLY);
        let Changed { touched, length, kept } = &mut self.generation().changed[number];
        let is_ours = touched.version == found.version();
        touched.version = if is_ours { Version::Any } else { Version::OfOthers };
        touched.is_given |= is_given;
        let span = (start / BLOCK * BLOCK, end.checked_next_multiple_of(BLOCK).unwrap_or(end).min(*length));
        let mut lacking = ranges::without(span, &kept.parts(span.0, span.1).collect::<Vec<_>>());
        lacking.retain(|_| is_ours);
        lacking.iter().for_each(|&(start, end)| kept.add(start, end));
        let path = (is_first || !lacking.is_empty()).then(|| self.path_of(&file)).transpose()?;
        // The file itself is kept if it has lost its name, or the kernel knows none.
        let is_lost =
            |path: &OsString| path.as_bytes().ends_with(b" (deleted)") || Path::new(path).parent().is_none();
        if (is_given || path.as_ref().is_some_and(is_lost))
            && self.generation().changed[number].touched.place.is_none()
        {
            let place = self.keep(self.shared.reopen(&file, OFlag::O_PATH)?, &found);
            self.generation().changed[number].touched.place = Some(place);
        }
        self.tell_touched(number)?;
        if let Some(path) = path {
            if is_first {
                self.add(Entry::Note(self.of_file(path.clone(), Undo::Attributes(number, found))), &[])?;
            }
            if !lacking.is_empty() {
                self.keep_bytes(&file, path, number, &lacking)?;
            }
        }
        self.touched = Some((file, number));
        Ok(())
    }

    /// Gives a file its number, at its first change.
    fn give_number(&mut self, found: &Attributes) -> usize {
        let Generation { changed, numbers, .. } = self.generation();
        numbers.insert(found.id, Some(changed.len()));
        changed.push(Changed {
            touched: Touched { id: found.id, version: found.version(), place: None, is_given: false },
            length: if found.kind() == libc::S_IFREG { found.size } else { 0 },
            kept: Ranges::default(),
        });
        changed.len() - 1
    }

    fn tell_touched(&mut self, number: usize) -> io::Result<()> {
        let touched = self.generation().changed[number].touched;
        self.add(Entry::Touched(number, touched), &[])
    }

    /// Keeps a descriptor that an entry is to name.
    fn keep(&mut self, place: OwnedFd, found: &Attributes) -> RawFd {
        self.generation().held.insert(found.id);
        let number = place.as_raw_fd();
        self.generation().places.push(place);
        number
    }

    /// Opens a file as its user, and leaves its time of access alone if the user may.
    fn open_to_read(&self, file: impl AsFd) -> Result<File, Errno> {
        let open = |flags| self.shared.reopen(file.as_fd(), OFlag::O_RDONLY | OFlag::O_NONBLOCK | flags);
        open(OFlag::O_NOATIME).or_else(|_| open(OFlag::empty())).map(File::from)
    }

    fn keep_bytes(&mut self, file: &NodeFd, path: OsString, number: usize, spans: &[Span]) -> io::Result<()> {
        let source = match self.open_to_read(file) {
            Ok(source) => source,
            Err(errno) => {
                let undo = Undo::Impossible(format!("its old contents could not be read: {}", errno.desc()));
                return self.add(Entry::Pending(self.of_file(path, undo)), &[]);
            }
        };
        for &(start, end) in spans {
            for at in (start..end).step_by(MOST_BYTES as usize) {
                let bytes = read_part(&source, (at, end.min(at + MOST_BYTES)))?;
                self.add(Entry::Note(self.of_file(path.clone(), Undo::Write(number, at))), &bytes)?;
            }
        }
        Ok(())
    }

    fn note_removal(&mut self, name: &Name, (place, found): (OwnedFd, Attributes)) -> io::Result<()> {
        let (contents, bytes) = match found.kind() {
            libc::S_IFLNK => (Contents::Bytes, readlinkat(&place, "")?.into_vec()),
            libc::S_IFREG if !self.is_new(&found) => {
                let is_small = found.links == 1 && found.size <= MOST_BYTES;
                match is_small.then(|| self.open_to_read(&place)) {
                    Some(Ok(source)) => (Contents::Bytes, read_part(&source, (0, found.size))?),
                    _ => (Contents::Place(self.keep(place, &found)), Vec::new()),
                }
            }
            _ => (Contents::Bytes, Vec::new()),
        };
        self.add(Entry::Pending(self.of_name(name, Undo::Make(found, contents))?), &bytes)
    }

    /// Makes the removal of a file on NFS that a checkpoint holds. `None`: nothing was done.
    ///
    /// Such a file stays as `.nfs…` where it is removed, and the job could not remove its folder. So it is removed beside the journal.
    pub fn remove_aside(&mut self) -> Option<()> {
        let Name(folder, name) = self.held.take()?;
        self.shared.devices.find(folder.as_fd()).ok().filter(|found| found.device.is_nfs)?;
        let journal = self.generation().writer.descriptor().to_string();
        let aside = PathBuf::from(readlinkat(&self.shared.descriptors, journal.as_str()).ok()?)
            .with_file_name(".removed");
        renameat(&folder, &name, AT_FDCWD, &aside).ok()?;
        if let Err(error) = std::fs::remove_file(&aside) {
            tracing::warn!(?aside, %error, "a file that a guest has removed stays");
        }
        Some(())
    }

    /// Ends the request.
    pub fn after(mut self, has_succeeded: bool) {
        if let Err(error) = self.note_end(has_succeeded).and_then(|()| self.generation().writer.flush()) {
            self.state.give_up(&error);
        }
    }

    fn note_end(&mut self, mut has_succeeded: bool) -> io::Result<()> {
        if let Some((file, number)) = self.touched.take() {
            let version = &mut self.generation().changed[number].touched.version;
            if *version == Version::Any {
                *version = Attributes::of(&file).map_or(Version::OfOthers, |found| found.version());
                self.tell_touched(number)?;
            }
        }
        if let Some((name, is_new)) = self.made.take() {
            // A request may fail after it has made its name. So a note of what is there takes the place of the pending
            // one.
            has_succeeded = false;
            if let Some((_, found)) = name.open() {
                self.add(Entry::Note(self.of_name(&name, Undo::Remove(Some(found.id)))?), &[])?;
                self.generation().numbers.extend(is_new.then_some((found.id, None)));
            }
        }
        if self.has_pending { self.add(Entry::Done(has_succeeded), &[]) } else { Ok(()) }
    }
}

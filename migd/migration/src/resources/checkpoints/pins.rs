//! The files that guests had open or mapped at a checkpoint, and the way back to them.
//!
//! A pin is an `O_PATH` descriptor, which does not keep its file open: a pipe still ends, a lock is still given up, and a
//! program that was written can be run. A handle that has ended by the restart is opened again through its pin.

use super::closes::Held;
use super::terminals::Terminal;
use checkpoint::deputy::{locks_of_description, set_locks_of_description};
use checkpoint::dump::marks::is_for_update;
use checkpoint::dump::pipes;
use checkpoint::image::objects::{ObjectImage, ObjectKind};
use checkpoint::image::{Backing, FileKind, LockImage, PAGE_SHIFT, PipeImage, ProcessImage};
use checkpoint::inspect::marks::{self, Change};
use checkpoint::series::copies::Copies;
use checkpoint::series::journal::{Attributes, FileId, Undone, Writer};
use checkpoint::series::{HomeFiles, MappedAtHome, Nameless, OpenAtHome, scratch};
use homefs::{HandleKind, HomeView, OF_NODE};
use linux::as_user;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::stat;
use nix::unistd::{Whence, isatty, lseek};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use wire::control::{Destination, Owner};
use wire::session::FrozenFiles;

/// Most bytes that are read of files for their marks. Requests of the guests wait meanwhile.
const BUDGET: u64 = 1 << 20;

/// Most bytes of files without a name that a checkpoint holds.
const MOST_NAMELESS: u64 = 16 << 20;

/// An open file description, as it was.
#[derive(Serialize, Deserialize)]
pub struct Pin {
    #[serde(with = "by_number")]
    place: File,
    path: OsString,
    pub found: Attributes,
    pub flags: i32,
    kind: HandleKind,
    /// The position, if processes at home share it.
    position: Option<i64>,
    locks: Vec<LockImage>,
    is_terminal: bool,
}

fn link(file: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

fn bytes_of(path: impl AsRef<OsStr>) -> Vec<u8> {
    path.as_ref().as_bytes().to_vec()
}

fn options(flags: i32) -> OpenOptions {
    // The open must not wait for the other end of a FIFO. The restart sets the flags as they were.
    let others = flags & (libc::O_PATH | libc::O_SYNC | libc::O_APPEND) | libc::O_NONBLOCK | libc::O_NOCTTY;
    let access = flags & libc::O_ACCMODE;
    File::options()
        .read(access != libc::O_WRONLY)
        .write(access != libc::O_RDONLY)
        .custom_flags(others)
        .clone()
}

impl Pin {
    fn of(file: BorrowedFd<'_>, kind: HandleKind) -> io::Result<Pin> {
        let is_shared = kind == HandleKind::Regular { shared_position: true };
        Ok(Pin {
            place: options(libc::O_PATH).open(link(file))?,
            path: fs::read_link(link(file))?.into(),
            found: Attributes::of(file)?,
            flags: fcntl(file, FcntlArg::F_GETFL)?,
            kind,
            position: is_shared.then(|| lseek(file, 0, Whence::SeekCur)).transpose()?,
            locks: locks_of_description(file),
            is_terminal: kind == HandleKind::Stream && isatty(file) == Ok(true),
        })
    }

    /// The pipe or FIFO, if the file is one.
    pub fn pipe(&self) -> Option<FileId> {
        let is_pipe = self.found.kind() == libc::S_IFIFO && self.kind == HandleKind::Stream;
        is_pipe.then(|| self.id())
    }

    fn id(&self) -> FileId {
        self.found.id
    }

    fn described(&self) -> OpenAtHome {
        let Attributes { id, mode, device, links, .. } = self.found;
        let kind = match self.found.kind() {
            _ if self.flags & libc::O_PATH != 0 => FileKind::Path { deleted: links == 0 },
            _ if self.is_terminal => FileKind::Tty,
            libc::S_IFREG if links > 0 => FileKind::Regular { deleted: false },
            libc::S_IFDIR => FileKind::Directory,
            libc::S_IFIFO | libc::S_IFSOCK => FileKind::Pipe { internal: false },
            _ => {
                FileKind::Unsupported { what: format!("{}, which stayed open at home", self.path.display()) }
            }
        };
        let (link, pos) = (bytes_of(&self.path), self.position.map(|position| position as u64));
        OpenAtHome { link, stat: (id.0, id.1, mode, device), kind, pos }
    }

    /// Reads the file if it has no name, fits into `room`, and is not kept from the user `reader`.
    fn nameless(&self, reader: u32, room: u64) -> Option<Nameless> {
        let Attributes { id, mode, links, owner, size, read, written, .. } = self.found;
        let is_readable = self.flags & (libc::O_PATH | libc::O_WRONLY) == 0;
        let may_read = is_readable || [0, owner.0].contains(&reader);
        let path =
            self.path.as_bytes().strip_suffix(b" (deleted)").filter(|path| !path.starts_with(b"/memfd:"))?;
        if self.found.kind() != libc::S_IFREG || links > 0 || size > room || !may_read {
            return None;
        }
        let mut contents = vec![0; size.next_multiple_of(1 << PAGE_SHIFT) as usize];
        let file = as_user::open(&link(self.place.as_fd()), &options(libc::O_RDONLY)).ok()?;
        file.read_exact_at(&mut contents[..size as usize], 0).ok()?;
        let (kind, times) = (ObjectKind::Deleted { path: path.into(), temporary: None }, [read, written]);
        let image =
            ObjectImage { key: id, kind, size, mode: mode & 0o7777, owner, times, page_shift: PAGE_SHIFT };
        Some(Nameless { image, contents })
    }

    /// Whether the file was removed since, so that another one stands for it under its name.
    fn is_made_again(&self) -> bool {
        self.found.links > 0 && Attributes::of(&self.place).is_ok_and(|now| now.links == 0)
    }

    /// Opens the file with these flags. The guests had it open, so only a way by its name needs their user's rights.
    pub fn open(&self, flags: i32, owner: &Owner, undone: &Undone) -> io::Result<OwnedFd> {
        let opened = match (self.is_made_again(), undone.made_again.get(&self.id())) {
            (false, _) => as_user::open(&link(self.place.as_fd()), &options(flags)),
            (true, Some(place)) => as_user::open(&link(place.as_fd()), &options(flags)),
            (true, None) if self.found.kind() == libc::S_IFLNK => {
                owner.act(|| options(flags).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(&self.path))?
            }
            (true, None) => owner.act(|| options(flags).open(&self.path))?,
        };
        opened.map(OwnedFd::from).map_err(|error| self.named(error))
    }

    fn named(&self, error: impl std::fmt::Display) -> io::Error {
        io::Error::other(format!("{} cannot be had as it was: {error}", self.path.display()))
    }
}

/// The files of the guests at one checkpoint.
#[derive(Serialize, Deserialize)]
pub struct Pins {
    /// Open files, by their handles.
    pub open: BTreeMap<u64, Pin>,
    /// Mapped files that the images name by a handle.
    mapped: BTreeMap<Vec<u8>, Pin>,
    /// Working directories, by the PIDs of their processes.
    directories: BTreeMap<i32, Pin>,
    terminals: Vec<Terminal>,
    files: HomeFiles,
    pub owner: Owner,
}

impl Pins {
    fn of(
        view: &HomeView,
        frozen_files: &FrozenFiles,
        Destination { owner, folder, streams, scratch, .. }: &Destination,
    ) -> io::Result<Pins> {
        if view.has_semaphores() {
            return Err(io::Error::other("it shares a POSIX semaphore with another process"));
        }
        let (open, mapped, directories, terminals, files) = Default::default();
        let mut pins = Pins { open, mapped, directories, terminals, files, owner: owner.clone() };
        for &handle in &frozen_files.handles {
            let pin =
                view.kind_of(handle).and_then(|kind| view.with_file(handle, |file| Pin::of(file, kind)));
            let pin = pin.ok_or_else(|| io::Error::other("one of its files is closed at home"))??;
            let mut described = pin.described();
            streams.name(&described.kind, pin.id(), &mut described.link);
            // Only a standard stream can be given anew.
            if described.link.starts_with(b"socket:") {
                return Err(io::Error::other("it has a connection to another process or machine"));
            }
            pins.files.open.insert(handle, described);
            pins.open.insert(handle, pin);
        }
        pins.files.pipes = pins.own_pipes(view)?;
        pins.terminals = Terminal::all(view, &pins.open, &mut pins.files)?;
        pins.add_nameless();
        for (path, file) in frozen_files.mapped.iter().filter_map(|path| Some((path, view.file_at(path)?))) {
            let pin = Pin::of(file.as_fd(), HandleKind::Regular { shared_position: false })?;
            pins.files.mapped.insert(path.clone(), mapped_at(bytes_of(&pin.path), &pin.found));
            pins.mapped.insert(path.clone(), pin);
        }
        for (pid, directory) in
            frozen_files.pids.iter().filter_map(|&pid| Some((pid, view.take_directory(pid)?)))
        {
            pins.files.directories.insert(pid, bytes_of(fs::read_link(link(directory.as_fd()))?));
            // A server may know a removed directory no more.
            pins.directories.extend(Pin::of(directory.as_fd(), HandleKind::Place).map(|pin| (pid, pin)));
        }
        let updated = pins.open.values().chain(pins.mapped.values()).filter(|pin| is_for_update(pin.flags));
        let updated: HashSet<FileId> = updated.map(Pin::id).collect();
        owner.act(|| {
            add_named(&mut pins.files, &frozen_files.mapped);
            // A loss of power may take the end of the journal, and a job that is started by hand needs its files all
            // the same.
            let marks = pins.files.marks.iter().filter(|mark| !scratch::has(scratch.as_slice(), &mark.path));
            Copies::of_draft(folder).take(marks.filter(|mark| updated.contains(&mark.id)));
            scratch::save_draft(scratch.as_ref(), folder)
        })??;
        Ok(pins)
    }

    /// Adds the contents of open files without a name, such as a shell's here-documents. Only a restore by hand needs
    /// them.
    fn add_nameless(&mut self) {
        let (HomeFiles { open, nameless, .. }, mut room) = (&mut self.files, MOST_NAMELESS);
        for pin in self.open.values() {
            if nameless.iter().all(|known| known.image.key != pin.id())
                && let Some(one) = pin.nameless(self.owner.uid, room)
            {
                room -= one.image.size;
                nameless.push(one);
            }
        }
        let is_held = |file: &&mut OpenAtHome| {
            nameless.iter().any(|one| one.image.key == (file.stat.0, file.stat.1))
                && matches!(file.kind, FileKind::Unsupported { .. })
        };
        open.values_mut().filter(is_held).for_each(|file| file.kind = FileKind::Regular { deleted: true });
    }

    /// Reads the pipes without a name that only the guests can fill.
    fn own_pipes(&self, view: &HomeView) -> io::Result<Vec<PipeImage>> {
        let ends = |but: i32| {
            let is_end =
                move |pin: &Pin| pin.flags & libc::O_ACCMODE != but && !pin.path.as_bytes().starts_with(b"/");
            self.open
                .iter()
                .filter(move |(_, pin)| is_end(pin))
                .filter_map(|(&handle, pin)| Some((pin.pipe()?, handle)))
        };
        let (read, written): (BTreeMap<_, _>, BTreeMap<_, _>) =
            (ends(libc::O_WRONLY).collect(), ends(libc::O_RDONLY).collect());
        let ends = read.into_iter().filter_map(|(id, handle)| Some((id, view.handle_file(handle)?)));
        let own = ends.filter(|(id, end)| written.contains_key(id) || pipes::has_lost_its_writer(end));
        own.map(|(id, end)| Ok(pipes::read_at(&end, id)?)).collect()
    }

    /// All files that the guests had.
    pub fn ids(&self) -> HashSet<FileId> {
        self.open.values().chain(self.mapped.values()).map(Pin::id).collect()
    }

    /// These files, and those that the guests had mapped by their names.
    pub fn ids_with_named(&self) -> HashSet<FileId> {
        self.files.mapped.values().map(|file| (file.dev, file.ino)).chain(self.ids()).collect()
    }

    /// The inode number of the copy that stands for a mapped file, if the guests have removed that since.
    fn inode_of_copy(&self, path: &[u8], undone: &Undone) -> Option<u64> {
        let former = self.files.mapped.get(path)?;
        Some(Attributes::of(undone.made_again.get(&(former.dev, former.ino))?).ok()?.id.1)
    }

    /// Has the next fill put a process into its very directory if the path leads nowhere. Otherwise the path counts, as the
    /// journal may have made the directory again.
    pub fn tell_directories(&self, view: &HomeView) -> io::Result<()> {
        let has_no_path = |(_, pin): &(&i32, &Pin)| stat(pin.path.as_os_str()).is_err();
        for (&pid, pin) in
            self.owner.act(|| self.directories.iter().filter(has_no_path).collect::<Vec<_>>())?
        {
            view.set_directory(pid, pin.place.try_clone()?.into());
        }
        Ok(())
    }

    /// The highest number of a handle.
    pub fn last_handle(&self) -> u64 {
        self.open.keys().copied().filter(|handle| handle & OF_NODE == 0).max().unwrap_or(0)
    }

    /// Finds the descriptions that have the locks of pins among a dead shepherd's descriptors, so that no lock is free
    /// for a moment.
    pub fn find_locked(&self, held: &Held, descriptors: &mut BTreeMap<RawFd, OwnedFd>) {
        let known = held.numbers();
        for (&handle, pin) in
            self.open.iter().filter(|(handle, pin)| !pin.locks.is_empty() && !known.contains_key(handle))
        {
            let is_alike = |file: &OwnedFd| {
                fcntl(file, FcntlArg::F_GETFL) == Ok(pin.flags)
                    && Attributes::of(file).is_ok_and(|found| found.id == pin.id())
            };
            let alike = descriptors.iter().filter(|(_, file)| is_alike(file));
            let locked = alike.map(|(&number, file)| (number, locks_of_description(file.as_fd())));
            let best =
                locked.filter(|(_, locks)| !locks.is_empty()).max_by_key(|(_, locks)| *locks == pin.locks);
            best.and_then(|(number, _)| descriptors.remove(&number))
                .into_iter()
                .for_each(|file| held.insert(handle, file));
        }
    }

    /// Looks for files that others have changed. The job cannot go on with another program or library.
    pub fn compare(&self, undone: &mut Undone) -> io::Result<()> {
        let differs = |mark: &&_| !matches!(marks::compare(mark), Change::None | Change::Rewritten);
        for mark in self.owner.act(|| self.files.marks.iter().filter(differs).collect::<Vec<_>>())? {
            let path = Path::new(OsStr::from_bytes(&mark.path));
            if self.files.mapped.contains_key(&mark.path) {
                return Err(io::Error::other(format!(
                    "{}, which it has mapped, has changed",
                    path.display()
                )));
            }
            undone.left.entry(path.into()).or_insert_with(|| "others have changed it".into());
        }
        Ok(())
    }

    /// Ends the locks that the guests have taken since. They would be in the way of those that the checkpoint has.
    fn end_later_locks(&self, view: &HomeView, held: &Held) {
        if self.open.values().all(|pin| pin.locks.is_empty()) {
            return;
        }
        for handle in view.opened_away().into_iter().chain(self.open.keys().copied()) {
            let wanted = self.open.get(&handle).map_or(&[][..], |pin| &pin.locks);
            if let Some(file) =
                held.file(view, handle).filter(|file| locks_of_description(file.as_fd()) != wanted)
            {
                // A lock that stays is named when another one cannot be taken.
                let _ = set_locks_of_description(file.as_fd(), &[]);
            }
        }
    }

    /// Makes the images name open files that are as they were. `handles`: new handles for old ones that have one already.
    /// Returns the handles whose position processes at home share.
    pub fn bring_back(
        &self,
        (view, held): (&HomeView, &Held),
        undone: &Undone,
        mut handles: BTreeMap<u64, u64>,
        images: &mut [ProcessImage],
    ) -> io::Result<BTreeSet<u64>> {
        self.end_later_locks(view, held);
        for terminal in &self.terminals {
            handles.extend(terminal.remake(view)?);
        }
        let (mut shared, mut paths) = (BTreeSet::new(), BTreeMap::new());
        for (&old, pin) in self.open.iter().filter(|(old, _)| !handles.contains_key(old)).collect::<Vec<_>>()
        {
            let same = held.file(view, old).filter(|_| !pin.is_made_again());
            let is_same = same.is_some();
            let file = same.map_or_else(|| pin.open(pin.flags, &self.owner, undone), Ok)?;
            let handle = match is_same && view.with_file(old, |_| ()).is_some() {
                true => old,
                false => view.add_handle(file.try_clone()?, pin.kind)?,
            };
            set_locks_of_description(file.as_fd(), &pin.locks).map_err(|errno| pin.named(errno))?;
            if let Some(position) = pin.position {
                shared.insert(handle);
                // Where others have written on, the job goes on behind them.
                let only_reads = pin.flags & libc::O_ACCMODE == libc::O_RDONLY;
                if !is_same || only_reads || Attributes::of(&file)?.size == pin.found.size {
                    lseek(&file, position, Whence::SeekSet)?;
                }
            }
            handles.insert(old, handle);
        }
        for (old, pin) in &self.mapped {
            paths.insert(old, bytes_of(view.add_mapped(pin.open(pin.flags, &self.owner, undone)?)?));
        }
        for image in images {
            for file in &mut image.files.files {
                if let FileKind::Foreign { handle } = &mut file.kind {
                    *handle = handles.get(handle).copied().unwrap_or(*handle);
                    view.leaves_at(*handle, file.pos);
                }
            }
            for vma in &mut image.mm.vmas {
                let Backing::File(file) = &mut vma.backing else { continue };
                match paths.get(&file.path) {
                    Some(path) => file.path.clone_from(path),
                    None => file.ino = self.inode_of_copy(&file.path, undone).unwrap_or(file.ino),
                }
            }
            // A directory that a host has told since is not that of the checkpoint.
            view.take_directory(image.pid);
            self.files.directories.get(&image.pid).into_iter().for_each(|path| image.fs.cwd.clone_from(path));
        }
        Ok(shared)
    }
}

fn mapped_at(path: Vec<u8>, found: &Attributes) -> MappedAtHome {
    MappedAtHome { path, deleted: found.links == 0, dev: found.id.0, ino: found.id.1 }
}

/// Adds the files that are mapped by their names, and the marks of all files that have a name.
fn add_named(files: &mut HomeFiles, mapped: &BTreeSet<Vec<u8>>) {
    for path in mapped {
        if let (false, Ok(found)) = (files.mapped.contains_key(path), stat(path.as_slice())) {
            files.mapped.insert(path.clone(), mapped_at(path.clone(), &found.into()));
        }
    }
    let open = files.open.values().filter(|file| file.kind == FileKind::Regular { deleted: false });
    let named = open.map(|file| &file.link).chain(files.mapped.values().map(|file| &file.path));
    let mut budget = BUDGET;
    let mark = |path: &Vec<u8>| marks::take(path, None, &mut budget);
    files.marks = named.collect::<BTreeSet<_>>().into_iter().filter_map(mark).collect();
}

/// The marking of home's files for one checkpoint. The writer prepares it, and the link's reader carries it out.
pub struct Marking {
    pub epoch: u64,
    /// For a job that is to start again: the files that home keeps open for it.
    held: Option<Held>,
    destination: Destination,
    /// The job's first process, unless home knows of its end. If it is killed just now, the job needs the last checkpoint
    /// that has it.
    first: Option<i32>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    generation: Option<Writer>,
    /// The descriptor of the generation, once that is in use.
    journal: Option<RawFd>,
    pins: Option<Result<Pins, String>>,
    is_called_off: bool,
}

impl Marking {
    pub fn new(epoch: u64, destination: Destination, held: Option<Held>, first: Option<i32>) -> Arc<Marking> {
        Arc::new(Marking { epoch, held, destination, first, state: Mutex::default() })
    }

    pub fn set_generation(&self, generation: Writer) {
        self.state.lock().generation = Some(generation);
    }

    pub fn call_off(&self) {
        self.state.lock().is_called_off = true;
    }

    pub fn unless_called_off<T>(&self, act: impl FnOnce() -> T) -> Option<T> {
        let state = self.state.lock();
        (!state.is_called_off).then(act)
    }

    /// Marks the files of guests that are frozen. No later request of theirs may have been taken.
    pub fn mark(&self, view: &HomeView, frozen_files: &FrozenFiles) {
        let pins = match self.first.is_none_or(|first| frozen_files.pids.contains(&first)) {
            true => Pins::of(view, frozen_files, &self.destination)
                .map_err(|error| format!("looking at its files: {error}")),
            false => Err("its first process has just ended".into()),
        };
        if let (Ok(pins), Some(held)) = (&pins, &self.held) {
            let is_shared = |pin: &Pin| pin.kind == HandleKind::Stream || pin.position.is_some();
            pins.open
                .iter()
                .filter(|(_, pin)| is_shared(pin))
                .for_each(|(&handle, _)| held.add(view, handle));
        }
        let mut state = self.state.lock();
        if let Some(generation) = state.generation.take() {
            state.journal = Some(generation.descriptor());
            view.journal().mark(
                generation,
                pins.as_ref().map(Pins::ids).unwrap_or_default(),
                self.held.is_some(),
            );
        }
        state.pins = Some(pins);
    }

    pub fn home_files(&self) -> Result<HomeFiles, String> {
        match &mut self.state.lock().pins {
            // The pins stay until the next checkpoint, and need no contents.
            Some(Ok(Pins { files, .. })) => {
                Ok(HomeFiles { nameless: std::mem::take(&mut files.nameless), ..files.clone() })
            }
            Some(Err(why)) => Err(why.clone()),
            None => Err("its files were not marked".into()),
        }
    }

    /// The pins and the descriptor of the journal, if the job can start again from this checkpoint.
    pub fn take_pins(&self) -> Option<(Pins, RawFd)> {
        let mut state = self.state.lock();
        state.pins.take()?.ok().zip(state.journal)
    }
}

/// Writes a file as the number of its descriptor, and reads it as a copy of that descriptor.
mod by_number {
    use serde::{Deserialize, Deserializer, Serializer};
    use std::fs::File;
    use std::os::fd::AsRawFd;

    pub fn serialize<S: Serializer>(file: &File, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_i32(file.as_raw_fd())
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<File, D::Error> {
        linux::fd::copy(i32::deserialize(input)?).map(File::from).map_err(serde::de::Error::custom)
    }
}

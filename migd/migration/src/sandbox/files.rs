//! The guests' descriptors. Each table is made by the process that becomes the guest's leader, in the sandbox's root.
//!
//! A file that stays open at home is opened by its handle's name; every other file is made anew.

use super::protocol::Member;
use crate::resources::sockets::{mirror_key, socket_handle};
use anyhow::{Context, Result, bail};
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::sockets::SocketImage;
use checkpoint::image::{FileKind, FilesImage, OpenFile};
use checkpoint::restore::numbers::arrange;
use checkpoint::restore::pipes::Pipes;
use checkpoint::restore::{MovingSockets, Reserved, Site, make_local};
use linux::proc::status::Owner;
use linux::{socket, socket_address};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, FcntlArg, OFlag, OpenHow, ResolveFlag, fcntl, open, openat2};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use wire::sandbox::Setup;

/// Highest descriptor number of a guest.
const MAX_FD: i32 = 1 << 20;

/// Flags of open(2) that `fdinfo` may show and that must not be repeated: the file exists.
const ONCE: i32 = libc::O_CREAT
    | libc::O_EXCL
    | libc::O_TRUNC
    | libc::O_NOCTTY
    | libc::O_CLOEXEC
    | libc::O_NOFOLLOW
    | libc::O_TMPFILE
    | libc::O_ASYNC
    | FMODE_EXEC;

/// `__FMODE_EXEC` (`<linux/fs.h>`), seen in the flags of files opened for execution.
const FMODE_EXEC: i32 = 0x20;

/// Contents without a name that were made for the guests: memfds, and deleted files that they map.
pub type Objects = BTreeMap<ObjectKey, OwnedFd>;

/// The descriptors under which PID 1 has the objects.
pub type Numbers = BTreeMap<ObjectKey, RawFd>;

/// The sources from which files are made.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    pub setup: &'a Setup,
    pub objects: &'a Numbers,
    /// Whether files are opened by the names that they have.
    pub with_names: bool,
    /// The PID of the process that has the objects, unless that is this one.
    helper: Option<i32>,
}

impl<'a> Sources<'a> {
    pub fn new(setup: &'a Setup, objects: &'a Numbers, with_names: bool) -> Sources<'a> {
        let helper = Some(setup.helper()).filter(|&helper| helper != std::process::id() as i32);
        Sources { setup, objects, with_names, helper }
    }
}

/// Whether the files of these tables are opened by their names, so that `/proc/PID/fd` tells them. That takes
/// a question to home for each folder on the way, which is too much for thousands of files.
pub fn have_names<'a>(tables: impl IntoIterator<Item = &'a FilesImage>) -> bool {
    const MOST: usize = 64;
    let handle = |file: &OpenFile| match file.kind {
        FileKind::Foreign { handle } if socket_handle(file).is_none() => Some(handle),
        _ => None,
    };
    // The processes of a script have most of their files in common, and each of these is opened once.
    let handles: BTreeSet<u64> =
        tables.into_iter().flat_map(|table| &table.files).filter_map(handle).collect();
    handles.len() <= MOST
}

/// Files that were opened before the processes that inherit them.
pub struct Given {
    /// For each process: the descriptors of its files, by their indices in its table.
    pub of: Vec<BTreeMap<usize, i32>>,
    own: Vec<OwnedFd>,
}

/// Opens the files that several of the processes share.
pub fn open_shared(members: &[Member], sources: Sources<'_>) -> Result<Given> {
    let mut given = Given { of: vec![BTreeMap::new(); members.len()], own: Vec::new() };
    let mut known: BTreeMap<u32, i32> = BTreeMap::new();
    // The two ends of a pipe, or of a pair of sockets, have something in common as well.
    let mut streams =
        Streams::make(members.iter().map(|member| (&member.files, member.owner)), sources.setup)?;
    for (who, member) in members.iter().enumerate() {
        for (index, file) in member.files.files.iter().enumerate() {
            let is_stream = is_stream(file);
            if file.shared == 0 && !is_stream || file.kind.is_made_inside() {
                continue;
            }
            let number = match known.get(&file.shared).filter(|_| file.shared != 0) {
                Some(&number) => number,
                None => {
                    let opened = if is_stream { streams.open(file)? } else { open_named(file, sources)? };
                    let number = opened.as_raw_fd();
                    given.own.push(opened);
                    known.insert(file.shared, number);
                    number
                }
            };
            given.of[who].insert(index, number);
        }
    }
    Ok(given)
}

/// Pipes that the guests have among themselves, and sockets.
struct Streams {
    pipes: Pipes,
    sockets: MovingSockets,
}

fn is_stream(file: &OpenFile) -> bool {
    matches!(file.kind, FileKind::Pipe { .. } | FileKind::MovingSocket)
}

/// Binds Unix sockets to the files that they have at home.
struct SocketFiles<'a> {
    setup: &'a Setup,
    failure: Cell<Result<(), Errno>>,
}

impl Reserved for SocketFiles<'_> {
    fn take(&self, image: &SocketImage) -> Option<OwnedFd> {
        let number = image.file.as_ref()?.number()?;
        let root = homefs::socket_root(&self.setup.token, number, socket_address::path(&image.name)?);
        let bind = || {
            let root = open(&root, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
            let made = socket::make(libc::AF_UNIX, image.kind, 0)?;
            socket::bind_within(made.as_fd(), &image.name, root.as_fd(), root.as_fd()).map(|()| made)
        };
        match bind() {
            Ok(made) => return Some(made),
            // Home has no such file: nobody can call the socket.
            Err(Errno::ENXIO) => {}
            Err(errno) => self.failure.set(Err(errno)),
        }
        None
    }
}

impl Streams {
    fn make<'a>(
        tables: impl Iterator<Item = (&'a FilesImage, Owner)> + Clone,
        setup: &Setup,
    ) -> Result<Streams> {
        let files = SocketFiles { setup, failure: Cell::new(Ok(())) };
        let sockets =
            MovingSockets::make(tables.clone().map(|(table, _)| table), Site::Host(&files), &mut |_| {
                Ok(Vec::new())
            })
            .context("making the sockets")?;
        files.failure.get().context("binding a socket to its file")?;
        Ok(Streams { pipes: Pipes::make(tables).context("making the pipes")?, sockets })
    }

    fn open(&mut self, file: &OpenFile) -> Result<OwnedFd> {
        Ok(match file.kind {
            FileKind::MovingSocket => self.sockets.open(file)?,
            _ => self.pipes.open(file)?,
        })
    }
}

impl Given {
    /// The files to send to a process that existed before, and what they are: index of the process, index in
    /// its table, index among the files that are sent.
    pub fn to_send(&self) -> (Vec<BorrowedFd<'_>>, Vec<(usize, usize, usize)>) {
        let place = |number: i32| self.own.iter().position(|file| file.as_raw_fd() == number);
        let files = self.of.iter().enumerate().flat_map(|(who, files)| {
            files.iter().filter_map(move |(&index, &number)| Some((who, index, place(number)?)))
        });
        (self.own.iter().map(AsFd::as_fd).collect(), files.collect())
    }

    /// Takes the files that [`Given::to_send`] has given.
    pub fn received(files: Vec<OwnedFd>, places: &[(usize, usize, usize)], members: usize) -> Result<Given> {
        let mut of = vec![BTreeMap::new(); members];
        for &(who, index, place) in places {
            let number = files.get(place).context("a shared file that was not sent")?.as_raw_fd();
            of.get_mut(who).context("a shared file of nobody")?.insert(index, number);
        }
        Ok(Given { of, own: files })
    }
}

/// Indices of those of a process' open files that are to be opened for it.
pub fn to_open(files: &FilesImage) -> impl Iterator<Item = usize> {
    let is_made_here = |file: &OpenFile| !file.kind.is_made_inside();
    let used = files.first_fds().into_iter().enumerate().filter(|(_, fd)| fd.is_some());
    used.map(|(index, _)| index).filter(move |&index| is_made_here(&files.files[index]))
}

/// Opens all files of a process in this one.
pub fn open_all(files: &FilesImage, owner: Owner, setup: &Setup, objects: &Objects) -> Result<Vec<OwnedFd>> {
    let objects = numbers(objects);
    let sources = Sources::new(setup, &objects, have_names([files]));
    let mut streams = Streams::make(std::iter::once((files, owner)), setup)?;
    let others: Vec<usize> = to_open(files).filter(|&index| !is_stream(&files.files[index])).collect();
    let mut others = open_many(files, &others, sources)?.into_iter();
    let open = |index: usize| match is_stream(&files.files[index]) {
        true => streams.open(&files.files[index]),
        false => others.next().context("a file was not opened"),
    };
    to_open(files).map(open).collect()
}

/// The files of processes that take them from this one.
pub struct Offered {
    members: Vec<Member>,
    shared: Given,
    /// The files that only the process has whose turn it is.
    own: Vec<OwnedFd>,
}

impl Offered {
    /// Opens the files that several of the processes share.
    pub fn share(members: Vec<Member>, setup: &Setup, objects: &Objects) -> Result<Offered> {
        let with_names = have_names(members.iter().map(|member| &member.files));
        let shared = open_shared(&members, Sources::new(setup, &numbers(objects), with_names))?;
        Ok(Offered { members, shared, own: Vec::new() })
    }

    /// Opens the other files of one process. Returns the descriptor of each file that [`to_open`] gives.
    pub fn open_of(&mut self, who: usize, setup: &Setup, objects: &Objects) -> Result<Vec<RawFd>> {
        let files = &self.members.get(who).context("the files of nobody")?.files;
        let shared = &self.shared.of[who];
        let objects = numbers(objects);
        let sources = Sources::new(setup, &objects, have_names([files]));
        let own: Vec<usize> = to_open(files).filter(|index| !shared.contains_key(index)).collect();
        self.own.clear();
        self.own = open_many(files, &own, sources)?;
        let mut own = self.own.iter().map(AsRawFd::as_raw_fd);
        let number = |index| shared.get(&index).copied().or_else(|| own.next());
        to_open(files).map(number).collect::<Option<_>>().context("a file was not opened")
    }
}

pub fn numbers(objects: &Objects) -> Numbers {
    objects.iter().map(|(key, file)| (*key, file.as_raw_fd())).collect()
}

/// Opens files of a table. Each opening waits for home, so several are under way at the same time.
fn open_many(files: &FilesImage, indices: &[usize], sources: Sources<'_>) -> Result<Vec<OwnedFd>> {
    /// With fewer files, a thread is not worth it.
    const FOR_A_THREAD: usize = 32;
    const MOST_THREADS: usize = 8;
    let open = |part: &[usize]| -> Result<Vec<OwnedFd>> {
        part.iter().map(|&index| open_named(&files.files[index], sources)).collect()
    };
    let of_home = indices.iter().filter(|&&index| mirror_of(&files.files[index], sources).is_none());
    let threads = of_home.count().div_ceil(FOR_A_THREAD).clamp(1, MOST_THREADS);
    let parts: Vec<&[usize]> = indices.chunks(indices.len().div_ceil(threads).max(1)).collect();
    let Some((first, others)) = parts.split_first() else { return Ok(Vec::new()) };
    let open = &open;
    let opened: Vec<Result<Vec<OwnedFd>>> = std::thread::scope(|scope| {
        let others: Vec<_> = others.iter().map(|&part| scope.spawn(move || open(part))).collect();
        let first = open(first);
        let ended = |part: std::thread::ScopedJoinHandle<'_, _>| {
            part.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        std::iter::once(first).chain(others.into_iter().map(ended)).collect()
    });
    Ok(opened.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
}

/// Builds the descriptor table of this process. Nothing else stays open but `keep`, which the table must not
/// have. `given` are files that were opened before.
pub fn build(
    files: &FilesImage,
    given: &BTreeMap<usize, i32>,
    sources: Sources<'_>,
    keep: i32,
) -> Result<()> {
    let mut made: Vec<Option<i32>> = (0..files.files.len()).map(|index| given.get(&index).copied()).collect();
    let own: Vec<usize> = to_open(files).filter(|&index| made[index].is_none()).collect();
    for (&index, file) in own.iter().zip(open_many(files, &own, sources)?) {
        made[index] = Some(file.into_raw_fd());
    }
    Ok(arrange(files, &|fd| made[fd.file as usize], keep)?)
}

/// Fails if a table is not consistent.
pub fn check(files: &FilesImage) -> Result<()> {
    if files.fds.iter().any(|fd| fd.fd < 0 || fd.fd > MAX_FD || fd.file as usize >= files.files.len()) {
        bail!("a descriptor is out of range");
    }
    Ok(())
}

/// Raises this process' limit of open files as far as it may.
pub fn raise_limit() -> Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).context("cannot read the limit of open files")?;
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).context("cannot raise the limit of open files")
}

fn open_named(file: &OpenFile, sources: Sources<'_>) -> Result<OwnedFd> {
    open_file(file, sources).with_context(|| format!("cannot open {}", String::from_utf8_lossy(&file.link)))
}

fn open_file(file: &OpenFile, sources: Sources<'_>) -> Result<OwnedFd> {
    match &file.kind {
        FileKind::Foreign { handle } => match mirror_of(file, sources) {
            Some(mirror) => take_mirror(file, mirror, sources.helper),
            None => open_foreign(file, *handle, sources),
        },
        FileKind::Twin { .. } => open_in_folder(file),
        FileKind::LocalDevice
        | FileKind::Pidfd { .. }
        | FileKind::EventFd { .. }
        | FileKind::SharedEpoll { .. }
        | FileKind::TimerFd { .. }
        | FileKind::SignalFd { .. }
        | FileKind::RouteSocket
        | FileKind::OwnConnection { .. }
        | FileKind::UnusedSocket { .. } => Ok(make_local(file)?),
        FileKind::Memfd | FileKind::Regular { .. } => open_object(file, sources),
        // This holds the numbers until the guest opens the file with its own rights.
        FileKind::Proc { .. } => Ok(open("/dev/null", OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?),
        _ => bail!("this kind of file cannot be made on another node"),
    }
}

/// The number under which PID 1 has the mirror of a socket that stays at home.
fn mirror_of(file: &OpenFile, sources: Sources<'_>) -> Option<RawFd> {
    let FileKind::Foreign { handle } = file.kind else { return None };
    sources.objects.get(&mirror_key(handle)).copied()
}

fn take_mirror(file: &OpenFile, number: RawFd, helper: Option<i32>) -> Result<OwnedFd> {
    let mirror =
        helper.map_or_else(|| linux::fd::copy(number), |helper| linux::fd::copy_of(helper, number))?;
    fcntl(&mirror, FcntlArg::F_SETFL(flags_of(file) & OFlag::O_NONBLOCK))?;
    Ok(mirror)
}

/// Opens a file that stays open at home.
fn open_foreign(file: &OpenFile, handle: u64, sources: Sources<'_>) -> Result<OwnedFd> {
    let setup = sources.setup;
    let by_name = if sources.with_names || slave_name(file).is_some() {
        open_by_name(file, handle, setup)
    } else {
        None
    };
    let opened = match by_name {
        Some(opened) => opened,
        None => open(&homefs::token_path(&setup.token, handle), flags_of(file), Mode::empty())?,
    };
    let kind = file.stat.2 & libc::S_IFMT;
    if kind == libc::S_IFDIR && homefs::is_another_directory(opened.as_fd(), file.stat.1) {
        anyhow::bail!("another directory has its name");
    }
    if kind == libc::S_IFDIR && file.link.ends_with(b" (deleted)") {
        forget_name(&opened);
    }
    at_position(opened, file)
}

/// The name of a pseudo-terminal's slave, if the file is one.
pub fn slave_name(file: &OpenFile) -> Option<&Path> {
    // In an image from a host, it has the type of a regular file.
    let number = file.link.strip_prefix(b"/dev/pts/")?;
    (!number.is_empty() && number.iter().all(u8::is_ascii_digit))
        .then(|| Path::new(OsStr::from_bytes(&file.link)))
}

/// Opens a file of a shared folder. This process has root's capabilities, so it opens nothing before it knows that the name still leads there.
fn open_in_folder(file: &OpenFile) -> Result<OwnedFd> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC);
    let place = openat2(AT_FDCWD, file.link.as_slice(), how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS))?;
    let link = format!("/proc/self/fd/{}", place.as_raw_fd());
    let found = linux::file_identity::of(link.as_ref())?;
    anyhow::ensure!((found.dev, found.ino) == (file.stat.0, file.stat.1), "another file has its name");
    if found.is(libc::S_IFLNK) {
        return Ok(place);
    }
    at_position(open(link.as_str(), flags_of(file), Mode::empty())?, file)
}

fn at_position(opened: OwnedFd, file: &OpenFile) -> Result<OwnedFd> {
    let kind = file.stat.2 & libc::S_IFMT;
    let seekable = kind == libc::S_IFREG || kind == libc::S_IFDIR;
    if seekable && file.pos != 0 && file.flags & libc::O_PATH as u32 == 0 {
        let pos = i64::try_from(file.pos).context("a position out of range")?;
        match lseek(&opened, pos, Whence::SeekSet) {
            // On a host, splice(2) and sendfile(2) count a position even for a pipe of home's.
            Ok(_) | Err(nix::errno::Errno::ESPIPE) => {}
            Err(errno) => return Err(errno).context("cannot set its position"),
        }
    }
    Ok(opened)
}

/// Opens a file that stays open at home by the name that it has there: programs read the name in
/// `/proc/self/fd` (ttyname(3) does). `None`: another file has the name now, or none has.
fn open_by_name(file: &OpenFile, handle: u64, setup: &Setup) -> Option<OwnedFd> {
    let is_named = match file.stat.2 & libc::S_IFMT {
        libc::S_IFREG => file.link.starts_with(b"/") && !file.link.ends_with(b" (deleted)"),
        libc::S_IFCHR => {
            slave_name(file).is_some() || setup.terminal.as_ref().is_some_and(|(path, _)| *path == file.link)
        }
        _ => false,
    };
    let flags = flags_of(file);
    if !is_named || flags.contains(OFlag::O_PATH) {
        return None;
    }
    // Home notes this look-up, and says that there is no such file.
    let _ = fs::symlink_metadata(homefs::named_path(&setup.token, handle));
    let path = Path::new(OsStr::from_bytes(&file.link));
    // O_NONBLOCK: a FIFO may have got the name, and opening it must not wait.
    // O_NOFOLLOW would stay among the file's flags.
    let how = OpenHow::new().flags(flags | OFlag::O_NONBLOCK).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    let opened = openat2(AT_FDCWD, path, how).ok()?;
    if homefs::handle_of(opened.as_fd()).ok()? != handle {
        return None;
    }
    if !flags.contains(OFlag::O_NONBLOCK) {
        fcntl(&opened, FcntlArg::F_SETFL(flags)).ok()?;
    }
    Some(opened)
}

/// Has the kernel look up a directory, which may have been removed, by its name. If the name does not lead
/// there any more, the kernel says so in `/proc/PID/fd`, as at home.
fn forget_name(directory: &OwnedFd) {
    let name = fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    let _ = name.and_then(fs::symlink_metadata);
}

/// Opens an object, with a file description of its own.
fn open_object(file: &OpenFile, sources: Sources<'_>) -> Result<OwnedFd> {
    let object = sources.objects.get(&(file.stat.0, file.stat.1)).context("its contents have not come")?;
    let path = format!("/proc/{}/fd/{object}", sources.setup.helper());
    let opened = open(path.as_str(), flags_of(file), Mode::empty())?;
    if file.pos != 0 {
        let pos = i64::try_from(file.pos).context("a position out of range")?;
        lseek(&opened, pos, Whence::SeekSet).context("cannot set its position")?;
    }
    Ok(opened)
}

fn flags_of(file: &OpenFile) -> OFlag {
    let mut flags = file.flags as i32 & !ONCE;
    if file.stat.2 & libc::S_IFMT == libc::S_IFDIR {
        flags |= libc::O_DIRECTORY;
    }
    if file.stat.2 & libc::S_IFMT == libc::S_IFLNK {
        flags |= libc::O_NOFOLLOW;
    }
    OFlag::from_bits_retain(flags | libc::O_CLOEXEC | libc::O_NOCTTY)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_of(handle: u64) -> OpenFile {
        OpenFile {
            flags: (libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC | libc::O_APPEND) as u32,
            pos: 0,
            link: b"/tmp/x".to_vec(),
            stat: (1, 2, libc::S_IFREG | 0o600, 0),
            owner: (0, 0, 0),
            write_hint: 0,
            locks: Vec::new(),
            kind: FileKind::Foreign { handle },
            shared: 0,
        }
    }

    #[test]
    fn a_large_family_with_few_files_keeps_their_names() {
        let table = |count| FilesImage { files: (0..count).map(file_of).collect(), ..FilesImage::default() };
        assert!(have_names(&vec![table(3); 50]));
        assert!(!have_names([&table(65)]));
    }

    #[test]
    fn flags_that_would_change_the_file_are_left_out() {
        let flags = flags_of(&file_of(1));
        assert!(flags.contains(OFlag::O_WRONLY | OFlag::O_APPEND));
        assert!(!flags.intersects(OFlag::O_CREAT | OFlag::O_TRUNC));
    }

    #[test]
    fn a_hostile_number_is_refused() {
        let fd = checkpoint::image::FdImage { fd: -5, cloexec: false, file: 0 };
        assert!(check(&FilesImage { fds: vec![fd], ..FilesImage::default() }).is_err());
    }
}

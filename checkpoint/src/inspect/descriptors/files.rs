//! Reads the descriptor table, and identifies each open file description.

use super::file_names::{NAME_TTL, is_served, named_lately};
use super::plain_files::{self, kind_of_device};
use super::{locks, pipes, timers, urings, watches};
use crate::image::{FdImage, FileKind, FilesImage, OpenFile};
use crate::inspect::processes::family::Family;
use crate::inspect::processes::parallel;
use crate::inspect::sockets;
use linux::bpf::files::Descriptor;
use linux::file_identity::{self, Identity};
use linux::kcmp::Descriptions;
use linux::proc::fdinfo::FdInfo;
use linux::{fd, file_owner, private_fds, proc};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, FsType, HUGETLBFS_MAGIC, statfs};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::time::Instant;

/// Bound on the descriptors that are read.
const MAX_FDS: usize = 1 << 20;
/// From this many descriptors on, several threads read them: each takes about 20 µs.
const FOR_SEVERAL: usize = 128;

pub use super::file_names::serve;
pub use plain_files::count;

/// A descriptor: its number, the address of its open file description if the kernel tells it, and the file with its
/// close-on-exec flag. The file is `None` if the descriptor was closed meanwhile.
type Found = (i32, Option<u64>, Option<(bool, OpenFile)>);

/// Reads the descriptor table of a process that is carried with the `family`, itself among it.
pub fn read(pid: i32, family: &Family) -> io::Result<FilesImage> {
    let found = match plain_files::look(pid) {
        Some(told) => complete(pid, family, told),
        None => read_each(pid, family)?,
    };
    let mut image = FilesImage::default();
    // Descriptors with the same inode, position and flags may name one open file description.
    let mut alike: BTreeMap<(u64, u64, u64, u32), Descriptions<u32>> = BTreeMap::new();
    let mut by_address: HashMap<u64, u32> = HashMap::new();
    for (fd, address, found) in found {
        let Some((cloexec, file)) = found else { continue };
        let (flags, stat) = (file.flags, file.stat);
        let key = (stat.0, stat.1, file.pos, flags);
        let add = |files: &mut Vec<OpenFile>| {
            files.push(file);
            files.len() as u32 - 1
        };
        let index = match address {
            None => *alike.entry(key).or_default().of((pid, fd), || add(&mut image.files)),
            Some(address) => {
                // While the process runs, another open file description may have got the same address.
                let is_same = |known: &OpenFile| (known.flags, known.stat) == (flags, stat);
                let known = by_address.get(&address).copied();
                known.filter(|&index| is_same(&image.files[index as usize])).unwrap_or_else(|| {
                    let index = add(&mut image.files);
                    by_address.insert(address, index);
                    index
                })
            }
        };
        image.fds.push(FdImage { fd, cloexec, file: index });
    }
    pipes::mark_internal(pid, family, &mut image);
    Ok(image)
}

/// Asks `/proc` for every descriptor.
fn read_each(pid: i32, family: &Family) -> io::Result<Vec<Found>> {
    let mut numbers: Vec<i32> = fs::read_dir(format!("/proc/{pid}/fd"))?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .take(MAX_FDS)
        .collect();
    numbers.sort_unstable();
    let found = read_some(pid, &numbers, family);
    Ok(numbers.into_iter().zip(found).map(|(fd, found)| (fd, None, found)).collect())
}

/// Asks `/proc` for those descriptors that the kernel has not described completely.
fn complete(pid: i32, family: &Family, told: Vec<Descriptor>) -> Vec<Found> {
    let mut files = plain_files::read(pid, &told);
    plain_files::sockets(pid, &told).into_iter().for_each(|(at, file)| files[at] = Some(file));
    let special = told.iter().zip(&files).filter(|(_, file)| file.is_none());
    let special: Vec<i32> = special.map(|(descriptor, _)| descriptor.fd).collect();
    let mut special = read_some(pid, &special, family).into_iter();
    let all = told.into_iter().zip(files).take(MAX_FDS);
    all.map(|(Descriptor { fd, cloexec, file: address, .. }, file)| {
        let found = file.map(|file| (cloexec, file)).or_else(|| special.next().flatten());
        (fd, Some(address), found)
    })
    .collect()
}

/// Asks `/proc` for the descriptors with these numbers.
fn read_some(pid: i32, numbers: &[i32], family: &[i32]) -> Vec<Option<(bool, OpenFile)>> {
    let pidfd = fd::pidfd_open(pid).ok();
    let look = |fd: i32| read_one(pid, fd, family, pidfd.as_ref());
    match numbers.len() < FOR_SEVERAL {
        true => numbers.iter().map(|&fd| look(fd)).collect(),
        false => parallel::over(numbers, look),
    }
}

/// Reads one descriptor: whether it is closed on exec, and its file. `None` if it was closed meanwhile.
///
/// A descriptor that is open and cannot be read is [`FileKind::Unsupported`]: the process must not go on without it.
pub fn read_one(pid: i32, fd: i32, family: &[i32], pidfd: Option<&OwnedFd>) -> Option<(bool, OpenFile)> {
    /// A process that runs may close the descriptor during a look, and have the number again afterwards.
    const LOOKS: usize = 32;
    let mut what = String::new();
    for _ in 0..LOOKS {
        match examine(pid, fd, family, pidfd) {
            Ok(found) => return Some(found),
            Err(_) if is_closed(pid, fd) => return None,
            Err(error) => what = format!("a file that cannot be examined: {error}"),
        }
    }
    let (kind, (link, stat, owner, locks)) = (FileKind::Unsupported { what }, Default::default());
    Some((false, OpenFile { flags: 0, pos: 0, link, stat, owner, write_hint: 0, locks, kind, shared: 0 }))
}

fn is_closed(pid: i32, fd: i32) -> bool {
    let found = fs::symlink_metadata(format!("/proc/{pid}/fd/{fd}"));
    found.is_err_and(|error| matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)))
}

fn examine(pid: i32, fd: i32, family: &[i32], pidfd: Option<&OwnedFd>) -> io::Result<(bool, OpenFile)> {
    let link = proc::link(pid, &format!("fd/{fd}"));
    let info = FdInfo::parse(&proc::read(pid, &format!("fdinfo/{fd}"))?).ok_or(io::ErrorKind::InvalidData)?;
    let cloexec = info.flags & libc::O_CLOEXEC as u32 != 0;
    let flags = info.flags & !(libc::O_CLOEXEC as u32);
    let found = file_identity::of(Path::new(&format!("/proc/{pid}/fd/{fd}")))?;
    let link = match link {
        // The kernel shows no path of more than a page. A served file is known by its handle.
        Err(error) if error.raw_os_error() == Some(libc::ENAMETOOLONG) && is_served(found.dev) => {
            b"/...".to_vec()
        }
        link => link?,
    };
    // The link of such a file leads nowhere once its process has ended.
    let original = COVERS.get().filter(|(device, _)| *device == found.dev).map(|(_, name)| name(found.ino));
    let covered = original.as_ref().and_then(|path| process_of(path.as_bytes()));
    let link = original.map_or(link, String::into_bytes);
    let stat = (found.dev, found.ino, found.mode, found.rdev);
    // An O_PATH descriptor answers no questions and takes no settings.
    let may_ask = flags & libc::O_PATH as u32 == 0;
    // Closing a copy of a written file may send a request to its server, which is this program.
    let is_served = is_served(found.dev) && flags & libc::O_ASYNC as u32 == 0;
    let copy =
        pidfd.filter(|_| may_ask && !is_served).and_then(|pidfd| fd::pidfd_getfd(pidfd.as_fd(), fd).ok());
    let kind = match covered.map(|pid| FileKind::Proc { pid }).or(kind_of_served(found).filter(|_| may_ask)) {
        Some(kind) => kind,
        None => classify((pid, fd), family, &link, &info, found, copy.as_ref()),
    };
    let (owner, write_hint) = told_inside(copy.as_ref(), flags);
    let locks = locks::parse_all(info.locks());
    let pos = info.pos;
    Ok((cloexec, OpenFile { flags, pos, link, stat, owner, write_hint, locks, kind, shared: 0 }))
}

/// Gives the path in `/proc` for which the file with an inode number stands.
type Original = fn(u64) -> String;

static COVERS: std::sync::OnceLock<(u64, Original)> = std::sync::OnceLock::new();

/// Declares that this program mounts the files of this device over files of `/proc`.
pub fn cover_proc(device: u64, original: Original) {
    COVERS.get_or_init(|| (device, original));
}

fn kind_of_served(found: Identity) -> Option<FileKind> {
    if !is_served(found.dev) {
        return None;
    }
    match found.mode & libc::S_IFMT {
        libc::S_IFREG => Some(FileKind::Regular { deleted: false }),
        libc::S_IFDIR => Some(FileKind::Directory),
        _ => None,
    }
}

/// The owner and the write hint of an open file, which only a copy of the descriptor tells.
fn told_inside(copy: Option<&OwnedFd>, flags: u32) -> ((i32, i32, i32), u64) {
    let told = copy.map(|copy| (file_owner::get(copy.as_fd()), file_owner::write_hint(copy.as_fd())));
    match told {
        Some((Ok(owner), hint)) => (owner, hint),
        // With O_ASYNC there may be an owner that could not be read. It is recorded like an owner that has ended.
        _ if flags & libc::O_ASYNC as u32 != 0 => ((1, 0, 0), 0),
        _ => ((0, 0, 0), 0),
    }
}

fn classify(
    (pid, fd): (i32, i32),
    family: &[i32],
    link: &[u8],
    info: &FdInfo,
    found: Identity,
    copy: Option<&OwnedFd>,
) -> FileKind {
    if link == urings::NAME {
        return urings::classify(info, copy.map(AsFd::as_fd));
    }
    if let Some(kind) = anon_inode((pid, fd), family, link, info) {
        return kind;
    }
    let name = || String::from_utf8_lossy(link);
    let unsupported = |what: String| FileKind::Unsupported { what };
    if let Some(kind) = of_special_file_system(pid, fd, link, found) {
        return kind;
    }
    if info.flags & libc::O_PATH as u32 != 0 {
        return match link.first() {
            Some(b'/') => FileKind::Path { deleted: !named_lately(pid, link, found.dev, found.ino) },
            _ => unsupported(format!("an O_PATH descriptor of {}", name())),
        };
    }
    match found.mode & libc::S_IFMT {
        libc::S_IFREG if link.starts_with(b"/memfd:") && has_huge_pages(pid, fd) => FileKind::HugeMemfd,
        libc::S_IFREG if link.starts_with(b"/memfd:") => FileKind::Memfd,
        libc::S_IFREG if link.starts_with(b"/secretmem") => {
            unsupported("secret memory (memfd_secret)".into())
        }
        libc::S_IFREG if link.first() != Some(&b'/') => namespace(link),
        libc::S_IFREG => match named_lately(pid, link, found.dev, found.ino) {
            false if has_huge_pages(pid, fd) => {
                unsupported(format!("a deleted file of huge pages (hugetlbfs), {}", name()))
            }
            named => FileKind::Regular { deleted: !named },
        },
        libc::S_IFDIR => FileKind::Directory,
        libc::S_IFIFO => FileKind::Pipe { internal: false },
        libc::S_IFCHR => character_device(found.rdev, link, info),
        libc::S_IFSOCK => sockets::classify(copy.map(AsFd::as_fd)),
        libc::S_IFBLK => unsupported(format!("a block device, {}", name())),
        _ => unsupported(format!("something unknown, {}", name())),
    }
}

fn anon_inode((pid, fd): (i32, i32), family: &[i32], link: &[u8], info: &FdInfo) -> Option<FileKind> {
    let name = link.strip_prefix(b"anon_inode:")?;
    Some(match name {
        b"[eventfd]" => FileKind::EventFd {
            count: info.number("eventfd-count", 16)?,
            semaphore: info.number("eventfd-semaphore", 10).unwrap_or(0) != 0,
        },
        b"[eventpoll]" => watches::epoll(pid, fd, family, info.epoll_targets()),
        b"[timerfd]" => timers::timerfd(pid, fd)?,
        b"[signalfd]" => FileKind::SignalFd { mask: info.number("sigmask", 16)? },
        // The kernel writes `inotify` without brackets.
        b"inotify" => watches::inotify(pid, fd, info.watches()),
        b"[pidfd]" => FileKind::Pidfd { pid: info.pid()?.max(0) },
        other => {
            let name = String::from_utf8_lossy(other).trim_matches(['[', ']']).to_string();
            FileKind::Unsupported { what: format!("a kernel object of type {name}") }
        }
    })
}

/// The kind of a namespace's file. It can be opened again if this program is in the same namespace.
fn namespace(link: &[u8]) -> FileKind {
    let name = String::from_utf8_lossy(link);
    let ours = name.split_once(':').and_then(|(kind, _)| fs::read_link(format!("/proc/self/ns/{kind}")).ok());
    match ours.is_some_and(|ours| ours.as_os_str() == name.as_ref()) {
        true => FileKind::Namespace,
        false => FileKind::Unsupported { what: format!("a kernel file, {name}") },
    }
}

fn file_system(pid: i32, fd: i32) -> Option<FsType> {
    let system = private_fds::ask(|| statfs(format!("/proc/{pid}/fd/{fd}").as_str()));
    system.ok().map(|system| system.filesystem_type())
}

fn has_huge_pages(pid: i32, fd: i32) -> bool {
    file_system(pid, fd) == Some(HUGETLBFS_MAGIC)
}

/// Devices of FUSE file systems, which need not be asked for their type again: their server may be on another node.
/// The answer expires, as another file system may get the device number.
static ASKED: Mutex<BTreeMap<u64, Instant>> = Mutex::new(BTreeMap::new());

/// The kind of a file that holds the kernel's answers instead of data, by the file system's magic number.
fn of_special_file_system(pid: i32, fd: i32, link: &[u8], found: Identity) -> Option<FileKind> {
    /// The number is missing in linux/magic.h (ipc/mqueue.c).
    const MQUEUE_MAGIC: i64 = 0x1980_0202;
    if libc::major(found.dev) != 0 || link.first() != Some(&b'/') {
        return None;
    }
    if ASKED.lock().get(&found.dev).is_some_and(|at| at.elapsed() < NAME_TTL) {
        return None;
    }
    let system = file_system(pid, fd)?;
    if system == FUSE_SUPER_MAGIC {
        let mut asked = ASKED.lock();
        asked.retain(|_, at| at.elapsed() < NAME_TTL);
        asked.insert(found.dev, Instant::now());
        return None;
    }
    let name = String::from_utf8_lossy(link);
    match system.0 {
        libc::PROC_SUPER_MAGIC => Some(match process_of(link) {
            Some(pid) => FileKind::Proc { pid },
            None => FileKind::Unsupported { what: format!("a file of the process file system, {name}") },
        }),
        MQUEUE_MAGIC => Some(FileKind::Unsupported { what: format!("{}, {name}", OpenFile::QUEUE) }),
        _ => None,
    }
}

/// The process that a file of `/proc` belongs to; 0 if it is one of the system's. `None` if `/proc` is mounted
/// elsewhere, or the process has ended.
fn process_of(link: &[u8]) -> Option<i32> {
    let path = link.strip_prefix(b"/proc")?;
    if path.ends_with(b" (deleted)") {
        return None;
    }
    let first = path.strip_prefix(b"/").unwrap_or_default().split(|&byte| byte == b'/').next()?;
    Some(std::str::from_utf8(first).ok().and_then(|text| text.parse().ok()).unwrap_or(0))
}

fn character_device(rdev: u64, link: &[u8], info: &FdInfo) -> FileKind {
    let other = || match (libc::major(rdev), libc::minor(rdev)) {
        (5, 2) => match super::terminals::master(info) {
            Some(index) => FileKind::PtyMaster { index },
            None => FileKind::Unsupported { what: "the master side of a pseudo-terminal".into() },
        },
        _ => FileKind::Unsupported { what: format!("the device {}", String::from_utf8_lossy(link)) },
    };
    kind_of_device(rdev).unwrap_or_else(other)
}

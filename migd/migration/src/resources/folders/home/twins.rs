//! Opens at home the files that guests have opened on their host's mount.
//!
//! They are opened among the job's own mounts: from a folder of the node's, `..` would lead out of a container.

use super::super::REOPENED;
use super::super::caches::is_removed;
use super::super::messages::{Original, Part, Taken};
use checkpoint::image::LockKind;
use checkpoint::inspect::locks::parse_all;
use homefs::{HandleKind, HomeView};
use linux::file_handle::{self, FileHandle};
use linux::rights::{Rights, with_capabilities};
use machine::process::info_of;
use machine::shared_folder::{Folder, Sharing};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, FcntlArg, OFlag, OpenHow, ResolveFlag, fcntl, open, openat, openat2};
use nix::sys::stat::{Mode, fstat};
use nix::unistd::{UnlinkatFlags, linkat, unlinkat};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use wire::folders::Folders;

/// Opens the twin of a file that a guest wants to lock, and returns its handle.
pub fn for_locks(
    view: &HomeView,
    folders: &Folders,
    user: &Rights,
    original: &Original,
) -> Result<u64, Errno> {
    let twin = user.act(|| open_twin(view, folders, original)).flatten().and_then(|twin| add(view, twin));
    twin.map_err(|_| wire::session::AT_HOME_ONLY)
}

/// Takes over the parts of guests that leave their host. Adds the new handles to `handles`.
pub fn take(
    view: &HomeView,
    folders: &Folders,
    user: &Rights,
    parts: Vec<Part>,
    handles: &mut Vec<u64>,
) -> Result<Vec<Taken>, String> {
    let open = |part: &Part| {
        let (original, twin) = match part {
            Part::Fifo(original, unread) => (original, open_fifo(view, folders, original, unread)),
            Part::Open(it) | Part::Mapped(it) | Part::Directory(_, it) => (it, open_twin(view, folders, it)),
            Part::Locks(..) => return Ok(None),
        };
        let name = String::from_utf8_lossy(&original.path);
        twin.map(Some).map_err(|error| format!("{name} cannot be opened at home: {error}"))
    };
    let twins = user.act(|| parts.iter().map(open).collect::<Result<Vec<_>, _>>());
    let twins = twins.map_err(|error| error.to_string())??;
    let mut take_one = |part, twin: Option<OwnedFd>| {
        let twin = || twin.ok_or(Errno::EBADF);
        Ok(match part {
            Part::Open(_) | Part::Fifo(..) => Taken::Handle(*handles.push_mut(add(view, twin()?)?)),
            Part::Mapped(_) => {
                let handle = *handles.push_mut(add(view, twin()?)?);
                Taken::Path(view.path_for_mapping(handle).into_os_string().into_vec())
            }
            Part::Directory(pid, _) => {
                view.set_directory(pid, twin()?);
                Taken::Directory
            }
            Part::Locks(pid, fd) => {
                let mut locks = info_of(pid, fd).map(|info| parse_all(info.locks())).unwrap_or_default();
                locks.retain(|lock| lock.kind == LockKind::Posix);
                Taken::Locks(locks)
            }
        })
    };
    let taken = parts.into_iter().zip(twins).map(|(part, twin)| take_one(part, twin));
    taken.collect::<io::Result<_>>().map_err(|error| format!("home cannot take the job's files: {error}"))
}

fn add(view: &HomeView, twin: OwnedFd) -> io::Result<u64> {
    let kind = match fstat(&twin)?.st_mode & libc::S_IFMT {
        _ if fcntl(&twin, FcntlArg::F_GETFL)? & libc::O_PATH != 0 => HandleKind::Place,
        libc::S_IFDIR => HandleKind::Directory,
        libc::S_IFIFO => HandleKind::Stream,
        _ => HandleKind::Regular { shared_position: false },
    };
    view.add_handle(twin, kind)
}

fn link_of(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Finds a file as a place only, by its name if that still leads to it. The calling thread acts as the job's user.
fn find(view: &HomeView, folder: &Folder, original: &Original) -> io::Result<OwnedFd> {
    let handle = FileHandle::of_parts(original.handle.0, &original.handle.1).ok_or(Errno::EINVAL)?;
    let top = view.with_root(|root| folder.open_below(root))?;
    let named = below(&top, folder, Path::new(OsStr::from_bytes(&original.path))).ok();
    match named.filter(|named| file_handle::of(named.as_fd()).is_ok_and(|its| its == handle)) {
        Some(named) => Ok(named),
        None => {
            with_capabilities(|| file_handle::open(File::open(link_of(&top))?.as_fd(), &handle, libc::O_PATH))
        }
    }
}

/// Finds a path of a folder, which is open as `top`, as a place only.
fn below(top: &OwnedFd, folder: &Folder, path: &Path) -> io::Result<OwnedFd> {
    let rest = Path::new(".").join(path.strip_prefix(&folder.path).map_err(|_| Errno::EXDEV)?);
    let bounds =
        ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_XDEV;
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC).resolve(bounds);
    Ok(openat2(top, &rest, how)?)
}

/// The guest has the file open already, whatever its mode is by now.
fn reopen(place: &OwnedFd, flags: i32) -> io::Result<OwnedFd> {
    let flags = OFlag::from_bits_retain(flags & REOPENED) | OFlag::O_CLOEXEC | OFlag::O_NOCTTY;
    Ok(with_capabilities(|| open(link_of(place).as_str(), flags, Mode::empty()))?)
}

fn open_twin(view: &HomeView, folders: &Folders, original: &Original) -> io::Result<OwnedFd> {
    let folder = folders.of(&original.path).ok_or(Errno::EXDEV)?;
    let place = find(view, folder, original)?;
    if original.flags & libc::O_PATH != 0 {
        return Ok(place);
    }
    if !is_removed(folder, &original.path) {
        return reopen(&place, original.flags);
    }
    // The host removes the file's last name when it closes it. With a second name, this client does so too.
    let above = Path::new(OsStr::from_bytes(&original.path)).parent().ok_or(Errno::EINVAL)?;
    let above = below(&view.with_root(|root| folder.open_below(root))?, folder, above)?;
    let name = format!(".mos{:x}", rand::random::<u64>());
    linkat(AT_FDCWD, link_of(&place).as_str(), &above, name.as_str(), AtFlags::AT_SYMLINK_FOLLOW)?;
    let place =
        openat(&above, name.as_str(), OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty());
    let twin = place.map_err(io::Error::from).and_then(|place| reopen(&place, original.flags));
    unlinkat(&above, name.as_str(), UnlinkatFlags::NoRemoveDir).map_err(io::Error::from).and(twin)
}

/// Opens an end of a FIFO without waiting for the other one.
fn open_fifo(view: &HomeView, folders: &Folders, original: &Original, unread: &[u8]) -> io::Result<OwnedFd> {
    let folder = folders.of(&original.path).ok_or(Errno::EXDEV)?;
    let place = find(view, folder, original)?;
    let is_reader = original.flags & libc::O_ACCMODE == libc::O_RDONLY;
    if is_reader && folder.sharing == Sharing::Kernel {
        return reopen(&place, original.flags | libc::O_NONBLOCK);
    }
    let both = reopen(&place, libc::O_RDWR | libc::O_NONBLOCK)?;
    if unread.len() > linux::pipe::capacity(both.as_fd())? as usize {
        linux::pipe::set_capacity(both.as_fd(), unread.len() as u32)?;
    }
    let twin = reopen(&place, original.flags | libc::O_NONBLOCK)?;
    File::from(both).write_all(unread).map(|()| twin)
}

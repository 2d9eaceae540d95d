//! Where the processes of this host are in home's files: what their links in `/proc` lead to.

pub mod moved_folders;
pub mod same_file;

use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use linux::{file_handle, file_identity, statx};
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use super::tree::{AsksHome, NODE, look};

/// The device number of the home file system that the process `pid` sees, as its mappings have it (proc(5)).
pub fn device_of(pid: i32) -> io::Result<u64> {
    let mounts = linux::proc::mountinfo::of(pid)?;
    let device = mounts.iter().find(|mount| mount.kind == "fuse.migd").map(|mount| mount.device);
    let nothing = || format!("process {pid} sees no home file system");
    device.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, nothing()))
}

/// Has the kernel look up the old name of the removed working directory of the process `here`. The kernel finds that
/// the name leads there no more, and getcwd(2) reports it.
pub fn forget_directory(here: i32, token: &[u8; 16]) {
    let link = format!("/proc/{here}/cwd");
    if let (Ok(Some(node)), Ok(path)) = (node_of(here, "cwd"), std::fs::read_link(&link))
        && let Some(name) = path.file_name()
    {
        let path = crate::removed_path(token, node, name.as_bytes());
        look(Path::new(&format!("/proc/{here}/root")), &path);
    }
}

/// The handle by which home finds a file that a process here has opened with `O_PATH`; `None` if the file does not lie
/// in a home file system.
pub fn place_of(pid: i32, fd: i32) -> io::Result<Option<u64>> {
    Ok(node_of(pid, &format!("fd/{fd}"))?.map(|node| node | crate::OF_NODE))
}

/// Home's number of the file to which a link in `/proc/PID` leads; `None` if the file does not lie in a home file system.
/// Home is not asked.
pub(super) fn node_of(pid: i32, link: &str) -> io::Result<Option<u64>> {
    place_behind(pid, link)?.map(|file| node_of_file(file.as_fd())).transpose()
}

/// That file, opened with `O_PATH`.
pub(super) fn place_behind(pid: i32, link: &str) -> io::Result<Option<OwnedFd>> {
    let path = |link: &str| PathBuf::from(format!("/proc/{pid}/{link}"));
    // Home's file system is the root of every guest. The call statfs(2), which tells the kind of a file system, would
    // ask home.
    if file_identity::of(&path(link))?.dev != file_identity::of(&path("root"))?.dev {
        return Ok(None);
    }
    Ok(Some(nix::fcntl::open(&path(link), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?))
}

/// The handle by which home finds a file of its own that this process has open with `O_PATH`.
pub fn place_of_file(file: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(node_of_file(file)? | crate::OF_NODE)
}

pub(super) fn node_of_file(file: BorrowedFd<'_>) -> io::Result<u64> {
    let handle = file_handle::of(file)?;
    let half = |at: usize| handle.bytes().get(at..at + 4).and_then(|bytes| bytes.try_into().ok());
    let (Some(upper), Some(lower), NODE) = (half(0), half(4), handle.kind()) else {
        return Err(io::Error::from(io::ErrorKind::Unsupported));
    };
    Ok(u64::from(u32::from_ne_bytes(upper)) << 32 | u64::from(u32::from_ne_bytes(lower)))
}

/// Whether the process `here` works in the directory in which the thread `thread` worked at home, or on its last host.
/// `None`: that directory is not home's.
pub fn works_in(here: i32, token: &[u8; 16], thread: i32) -> Option<bool> {
    let link = format!("/proc/{here}/root{}", crate::directory_path(token, thread).display());
    // Home gives the number of the node as the link's size, in its answer to the look-up of the name.
    let wanted = AsksHome::ask(|| {
        let path = CString::new(link).map_err(io::Error::other)?;
        let flags = libc::AT_SYMLINK_NOFOLLOW | libc::AT_STATX_DONT_SYNC;
        statx::statx(nix::fcntl::AT_FDCWD, &path, flags, libc::STATX_SIZE | libc::STATX_BLOCKS)
    });
    let wanted = wanted.ok()?.ok()?;
    let has_inode =
        |inode| file_identity::of(format!("/proc/{here}/cwd").as_ref()).is_ok_and(|found| found.ino == inode);
    Some(match u32::from(wanted.stx_mode) & libc::S_IFMT {
        libc::S_IFLNK => match node_of(here, "cwd") {
            Ok(Some(node)) => node == wanted.stx_size,
            _ => has_inode(wanted.stx_blocks),
        },
        // A directory without a place has no link.
        _ => has_inode(wanted.stx_ino),
    })
}

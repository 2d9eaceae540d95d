//! Open files without anything special: files and directories on disks of this node, pipes, sockets, terminals, `/dev/null`.
//! The kernel describes all such descriptors at once ([`bpf::files`](linux::bpf::files)), so `/proc` need not be asked
//! for each.
//!
//! A file with a lock, an owner or no name is not plain, nor is any other kind of file.

use super::file_names::is_served;
use crate::image::{FileKind, OpenFile};
use crate::inspect::{parallel, sockets};
use linux::bpf::files::{self, Descriptor};
use linux::{file_identity, private_fds, statx};
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

/// With fewer descriptors, loading the BPF program takes longer than asking `/proc`.
pub const MANY: usize = 128;

/// File systems that answer without asking another node: ext4, XFS, tmpfs, pseudo-terminals, pipes (linux/magic.h).
/// For these, stat(2) tells devices and inode numbers as the kernel itself keeps them (`generic_fillattr`, fs/stat.c).
const PLAIN: [i64; 5] =
    [libc::EXT4_SUPER_MAGIC, libc::XFS_SUPER_MAGIC, libc::TMPFS_MAGIC, 0x1cd1, 0x5049_5045];
/// Local file systems for which stat(2) tells other numbers than the kernel keeps: btrfs, overlay.
const RENUMBERED: [i64; 2] = [libc::BTRFS_SUPER_MAGIC, libc::OVERLAYFS_SUPER_MAGIC];

/// Number of descriptors that a process has.
pub fn count(pid: i32) -> usize {
    let directory = format!("/proc/{pid}/fd");
    match fs::metadata(&directory).map_or(0, |found| found.len()) {
        // Before Linux 6.2 the directory has no size.
        0 => fs::read_dir(&directory).map_or(0, Iterator::count),
        count => count as usize,
    }
}

/// Descriptions of all descriptors of a process that has many. `None` if it has few, or the kernel does not tell.
pub fn look(pid: i32) -> Option<Vec<Descriptor>> {
    if count(pid) >= MANY { files::look(pid) } else { None }
}

/// The open files behind these descriptors of a process; `None` for each that is not plain.
pub fn read(pid: i32, descriptors: &[Descriptor]) -> Vec<Option<OpenFile>> {
    // A path may lead through a file system that this program itself serves.
    private_fds::ask(|| {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = open(format!("/proc/{pid}/root").as_str(), flags, Mode::empty()).ok();
        let of_one = |descriptor: &Descriptor| {
            let mut file = plain(descriptor)?;
            if RENUMBERED.contains(&descriptor.magic) {
                let link = format!("/proc/{pid}/fd/{}", descriptor.fd);
                let found = file_identity::of(Path::new(&link)).ok()?;
                (file.stat.0, file.stat.1) = (found.dev, found.ino);
            }
            let is_named = !matches!(file.kind, FileKind::Regular { .. })
                || is_served(file.stat.0)
                || leads_there(root.as_ref()?, &file);
            // A file that has lost its name gets a closer look.
            is_named.then_some(file)
        };
        descriptors.iter().map(of_one).collect()
    })
}

/// The open files of the plain sockets among these descriptors, each with its place there. Only a copy of a descriptor tells its kind.
pub fn sockets(pid: i32, descriptors: &[Descriptor]) -> Vec<(usize, OpenFile)> {
    /// The connections of the last look that has found any, by inode number. A move looks twice, and the second time its server is frozen.
    /// A socket keeps its kind, and only the words about its state can be old.
    static CONNECTIONS: Mutex<BTreeMap<u64, FileKind>> = Mutex::new(BTreeMap::new());
    let Ok(pidfd) = linux::fd::pidfd_open(pid) else { return Vec::new() };
    let known = CONNECTIONS.lock().clone();
    let is_plain =
        |(_, one): &(_, &Descriptor)| one.mode & libc::S_IFMT == libc::S_IFSOCK && !is_special(one);
    let look = |(at, one): (usize, &Descriptor)| {
        let classify =
            || Some(sockets::classify(Some(linux::fd::pidfd_getfd(pidfd.as_fd(), one.fd).ok()?.as_fd())));
        let kind = known.get(&one.ino).cloned().or_else(classify)?;
        Some((at, described(one, format!("socket:[{}]", one.ino).into_bytes(), kind)))
    };
    let found = parallel::over(&Vec::from_iter(descriptors.iter().enumerate().filter(is_plain)), look);
    let found = Vec::from_iter(found.into_iter().flatten());
    let connections = found.iter().filter(|(_, file)| sockets::is_established(&file.kind));
    let connections = BTreeMap::from_iter(connections.map(|(_, file)| (file.stat.1, file.kind.clone())));
    if !connections.is_empty() {
        *CONNECTIONS.lock() = connections;
    }
    found
}

fn is_special(descriptor: &Descriptor) -> bool {
    descriptor.may_have_locks
        || descriptor.may_have_owner
        || descriptor.flags & (libc::O_PATH | libc::O_ASYNC) as u32 != 0
}

fn described(descriptor: &Descriptor, link: Vec<u8>, kind: FileKind) -> OpenFile {
    let Descriptor { flags, pos, dev, ino, mode, rdev, write_hint, .. } = *descriptor;
    OpenFile {
        flags,
        pos,
        link,
        stat: (dev, ino, mode, rdev),
        owner: (0, 0, 0),
        write_hint,
        locks: Vec::new(),
        kind,
        shared: 0,
    }
}

/// Whether the name of a file, as seen from a root, still leads to it.
fn leads_there(root: &OwnedFd, file: &OpenFile) -> bool {
    let Ok(path) = CString::new(file.link.get(1..).unwrap_or_default()) else { return false };
    let flags = libc::AT_SYMLINK_NOFOLLOW | libc::AT_STATX_DONT_SYNC;
    let found = statx::statx(root.as_fd(), &path, flags, libc::STATX_INO);
    found.is_ok_and(|found| {
        let device = libc::makedev(found.stx_dev_major, found.stx_dev_minor);
        (device, found.stx_ino) == (file.stat.0, file.stat.1)
    })
}

/// The open file as `/proc` and a copy of the descriptor would describe it; `None` if it is not plain. Whether the
/// name of a regular file still leads to it is not checked.
fn plain(descriptor: &Descriptor) -> Option<OpenFile> {
    let Descriptor { dev, mode, rdev, .. } = *descriptor;
    let link = descriptor.link.as_ref().filter(|_| !is_special(descriptor))?;
    let has_name = link.starts_with(b"/") && !link.ends_with(b" (deleted)");
    let kind = match mode & libc::S_IFMT {
        libc::S_IFREG if has_name => FileKind::Regular { deleted: false },
        libc::S_IFDIR => FileKind::Directory,
        _ if is_served(dev) => return None,
        libc::S_IFIFO => FileKind::Pipe { internal: false },
        libc::S_IFCHR => kind_of_device(rdev)?,
        _ => return None,
    };
    let is_known = |systems: &[i64]| systems.contains(&descriptor.magic);
    let is_known = is_served(dev) || is_known(&PLAIN) || is_known(&RENUMBERED);
    is_known.then(|| described(descriptor, link.clone(), kind))
}

/// The kind of a device that its number alone determines.
pub(super) fn kind_of_device(rdev: u64) -> Option<FileKind> {
    match (libc::major(rdev), libc::minor(rdev)) {
        // null, zero, full, random, urandom (Documentation/admin-guide/devices.txt).
        (1, 3 | 5 | 7 | 8 | 9) => Some(FileKind::LocalDevice),
        // Consoles and serial lines, /dev/tty, pseudo-terminals.
        (4 | 5 | 136..=143, _) if rdev != libc::makedev(5, 2) => Some(FileKind::Tty),
        _ => None,
    }
}

//! Finds the open files that a subtree shares with other processes. Their positions and flags stay at home
//! (`resources/files/host/shared.rs`).
//!
//! The guests' filter may be made before the freeze, and each call that it reports costs time. So a look at the running
//! processes decides which calls are reported, and the freeze checks that decision.

use crate::error::MoveError;
use crate::resources::files::messages::{Notice, Part, SHARED_FLAGS, SharedFile};
use crate::syscalls::policy::Reported;
use checkpoint::image::{FileKind, FilesImage, OpenFile};
use checkpoint::inspect::family::is_ours;
use checkpoint::inspect::tree;
use linux::bpf::files::{Holder, holders};
use linux::{file_identity, kcmp, proc};
use machine::process;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::fd::BorrowedFd;
use std::path::Path;
use wire::folders::Folders;
use wire::session::Reply;

/// The open files that a subtree has left with, and that others may have too.
#[derive(Default)]
pub struct AtHome {
    reported: Reported,
    /// By their handles.
    files: BTreeMap<u64, SharedFile>,
}

impl AtHome {
    /// Decides which calls to report of the process `root` and its descendants, which are about to leave home.
    pub fn of(root: i32) -> AtHome {
        const FOLDER: u32 = 1;
        let (pids, parent) = (tree::descendants(root), process::parent(root));
        let (mut wanted, mut kinds) = (Vec::new(), BTreeSet::new());
        for (who, &pid) in pids.iter().enumerate() {
            for fd in proc::fds(pid) {
                let Ok(file) = file_identity::of(format!("/proc/{pid}/fd/{fd}").as_ref()) else { continue };
                let kind = u32::from(file.is(libc::S_IFDIR));
                if kind != FOLDER && !file.is(libc::S_IFREG) || kinds.contains(&kind) {
                    continue;
                }
                // Most shared files are inherited, which spares the look at all other processes.
                match parent.is_some_and(|parent| kcmp::same_file(pid, fd, parent, fd) == Ok(true)) {
                    true => _ = kinds.insert(kind),
                    false => wanted.push(((file.dev, file.ino), (who, kind, fd))),
                }
            }
        }
        wanted.retain(|(_, (_, kind, _))| !kinds.contains(kind));
        kinds.extend(held_outside(&pids, wanted).into_iter().map(|(_, kind)| kind));
        let listings = kinds.contains(&FOLDER);
        AtHome { reported: Reported { seeks: !kinds.is_empty(), listings }, files: BTreeMap::new() }
    }

    /// Notes a file of the frozen subtree. `has_holder`: another process is known to have it.
    pub fn add(&mut self, file: SharedFile, has_holder: bool) -> Result<(), MoveError> {
        let Reported { seeks, listings } = self.reported;
        match file.part {
            Part::Position if has_holder && !seeks => return Err(MoveError::Unsettled),
            Part::Listing if !listings => return Err(MoveError::Unsettled),
            _ => self.files.insert(file.handle, file),
        };
        Ok(())
    }

    pub fn has(&self, handle: u64) -> bool {
        self.files.contains_key(&handle)
    }

    /// The facts that the target of a move has to know.
    pub fn notice(&self) -> Notice {
        Notice::Shared(self.reported, self.files.values().copied().collect())
    }
}

/// Gives a shared open file the values of the flags in `mask`, and tells its flags.
pub fn share_flags(file: BorrowedFd<'_>, mask: i32, values: i32) -> Result<Reply, Errno> {
    let now = fcntl(file, FcntlArg::F_GETFL)?;
    let wanted = now ^ (now ^ values) & mask & SHARED_FLAGS;
    if wanted != now {
        fcntl(file, FcntlArg::F_SETFL(OFlag::from_bits_retain(wanted)))?;
    }
    Ok(Reply::number(wanted))
}

/// An open file of the subtree: the index of its process, its own index among the files of that process, a
/// descriptor.
type Wanted = (usize, u32, i32);

/// Regular files and folders whose open file description a process outside the subtree holds too, so that their position
/// is shared with it, as in `{ mosrun a; b; } > out`. Each is given by the index of its process and its own
/// index there.
pub fn shared_outside(family: &[(i32, &FilesImage)], folders: &Folders) -> BTreeSet<(usize, u32)> {
    // An output counts as shared in any case.
    shared_among(family, |file, fd| !is_output(file, &[fd], folders))
}

/// Like [`shared_outside`], of the descriptors that `is_wanted` chooses.
pub fn shared_among(
    family: &[(i32, &FilesImage)],
    is_wanted: impl Fn(&OpenFile, i32) -> bool,
) -> BTreeSet<(usize, u32)> {
    held_by_others(family, |file, fd| {
        matches!(file.kind, FileKind::Regular { .. } | FileKind::Directory) && is_wanted(file, fd)
    })
}

/// Like [`shared_among`], for open files of any kind.
pub fn held_by_others(
    family: &[(i32, &FilesImage)],
    is_wanted: impl Fn(&OpenFile, i32) -> bool,
) -> BTreeSet<(usize, u32)> {
    let mut wanted: Vec<((u64, u64), Wanted)> = Vec::new();
    for (who, (_, files)) in family.iter().enumerate() {
        for fd in &files.fds {
            let Some(file) = files.files.get(fd.file as usize) else { continue };
            if is_wanted(file, fd.fd) {
                wanted.push(((file.stat.0, file.stat.1), (who, fd.file, fd.fd)));
            }
        }
    }
    held_outside(&family.iter().map(|(pid, _)| *pid).collect::<Vec<i32>>(), wanted)
}

/// Those of the `wanted` files that a process other than `pids` has too. Each comes with its device and inode number.
fn held_outside(pids: &[i32], wanted: Vec<((u64, u64), Wanted)>) -> BTreeSet<(usize, u32)> {
    if wanted.is_empty() {
        return BTreeSet::new();
    }
    match holders() {
        Some(holders) => shared_by_address(pids, wanted.into_iter().map(|(_, file)| file), &holders),
        None => shared_by_comparison(pids, wanted),
    }
}

/// Finds files that are shared with outside processes in the kernel's list of all open files of the machine.
fn shared_by_address(
    pids: &[i32],
    wanted: impl Iterator<Item = Wanted>,
    holders: &[Holder],
) -> BTreeSet<(usize, u32)> {
    let at: HashMap<(i32, i32), u64> = holders
        .iter()
        .filter(|holder| pids.contains(&holder.pid))
        .map(|holder| ((holder.pid, holder.fd), holder.file))
        .collect();
    let mut ours: HashMap<u64, Vec<(usize, u32)>> = HashMap::new();
    for (who, index, fd) in wanted {
        if let Some(&address) = at.get(&(pids[who], fd)) {
            ours.entry(address).or_default().push((who, index));
        }
    }
    // A thread with a descriptor table of its own is listed under its TID.
    let is_thread_of = |pid: i32, tid: i32| Path::new(&format!("/proc/{pid}/task/{tid}")).exists();
    let us = std::process::id() as i32;
    let is_outside = |tid: i32| {
        !pids.iter().chain([&us]).any(|&pid| pid == tid || is_thread_of(pid, tid)) && !is_ours(tid)
    };
    let shared = holders.iter().filter_map(|holder| ours.get(&holder.file).map(|files| (holder.pid, files)));
    shared
        .filter(|&(pid, _)| !pids.contains(&pid) && is_outside(pid))
        .flat_map(|(_, files)| files)
        .copied()
        .collect()
}

/// Finds files that are shared with outside processes by a look at each descriptor of each process.
fn shared_by_comparison(pids: &[i32], files: Vec<((u64, u64), Wanted)>) -> BTreeSet<(usize, u32)> {
    let mut wanted: BTreeMap<(u64, u64), Vec<Wanted>> = BTreeMap::new();
    for (id, file) in files {
        wanted.entry(id).or_default().push(file);
    }
    let mut out = BTreeSet::new();
    for other in proc::pids() {
        if pids.contains(&other) || is_ours(other) {
            continue;
        }
        for number in proc::fds(other) {
            let Ok(found) = file_identity::of(format!("/proc/{other}/fd/{number}").as_ref()) else {
                continue;
            };
            for &(who, index, fd) in wanted.get(&(found.dev, found.ino)).into_iter().flatten() {
                if kcmp::same_file(pids[who], fd, other, number).unwrap_or(true) {
                    out.insert((who, index));
                }
            }
        }
    }
    out
}

/// Whether a file is an output, at one of the standard descriptors. Such a file was inherited, and may be
/// shared with a process that cannot be seen from here, such as the one that has started a container. A file of the `folders` was opened on this
/// node's own mount.
pub fn is_output(file: &OpenFile, fds: &[i32], folders: &Folders) -> bool {
    let writes = file.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
    writes && fds.iter().any(|&fd| fd <= libc::STDERR_FILENO) && folders.of(&file.link).is_none()
}

//! Checks whether this machine could restore an image, while the processes stand frozen and before they are ended.
//!
//! The check follows the restorer: the same names, the same places for files without a name, the same rights. It
//! opens and makes nothing, as other processes may be told of that (inotify(7), leases).

use super::descriptors::files::{Reopen, way_to};
use super::descriptors::nameless::can_pass;
use crate::image::objects::{ObjectImage, ObjectKind};
use crate::image::{Backing, FileKind, FsImage, ProcessImage};
use crate::inspect::Blocker;
use crate::inspect::objects::is_object;
use linux::statx;
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::{AccessFlags, faccessat};
use std::collections::BTreeSet;
use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Things that a restore could not make again.
pub fn obstacles<'a>(
    images: &[ProcessImage],
    objects: impl IntoIterator<Item = &'a ObjectImage>,
) -> Vec<Blocker> {
    let mut found = Obstacles::default();
    for image in images {
        of_files(image, &mut found);
        if image.supplement.program.is_none() {
            found.path("mapping", &image.mm.exe, AccessFlags::X_OK);
        }
        let apart = image.threads.iter().filter_map(|thread| thread.apart.fs.as_ref());
        std::iter::once(&image.fs).chain(apart).for_each(|fs| of_directories(fs, &mut found));
    }
    found.blockers.extend(lack_of_descriptors(images));
    for place in images.first().iter().flat_map(|first| &first.supplement.places) {
        if place.is_another() {
            // Something was mounted over the directory, or its file system is mounted nowhere any more.
            let name = String::from_utf8_lossy(&place.path);
            let what =
                format!("it works in a directory, or has one open, to which its name {name} does not lead");
            found.blockers.push(Blocker { kind: "fd", what });
        }
    }
    let programs: BTreeSet<_> = images.iter().filter_map(|image| image.supplement.program).collect();
    for object in objects {
        let path = match &object.kind {
            ObjectKind::Deleted { path, temporary: None } => path,
            ObjectKind::SysV { .. } => {
                // This setting gives a segment the number that it had.
                let next = may(b"/proc/sys/kernel/shm_next_id", AccessFlags::W_OK);
                found.check("mapping", &object.name(), next);
                continue;
            }
            _ => continue,
        };
        found.check("fd", &object.name(), can_pass(path));
        if programs.contains(&object.key) && is_without_programs(path) {
            found.check("mapping", &format!("{}, its program", object.name()), Err(Errno::EACCES));
        }
    }
    found.blockers
}

/// Names a limit of this program that is too low for the descriptors which a restore has open at one time. The restorer holds each
/// pipe, socket and object itself, beside the open files that the processes get of it.
fn lack_of_descriptors(images: &[ProcessImage]) -> Option<Blocker> {
    /// The restorer's own: standard streams and their copies, the image, pipes to children.
    const OWN: usize = 12;
    let (mut held, mut shared) = (BTreeSet::new(), BTreeSet::new());
    let (mut sources, mut made, mut most_alone) = (0, 0, 0);
    for table in images.iter().map(|image| &image.files) {
        let mut alone = 0;
        for file in &table.files {
            let holds = match file.kind {
                FileKind::Pipe { internal: true } => 2,
                FileKind::Socket { .. } => 1,
                _ => usize::from(is_object(file)),
            };
            sources += if holds > 0 && held.insert((file.stat.0, file.stat.1)) { holds } else { 0 };
            match file.shared {
                0 if holds == 0 => alone += 1,
                number => made += usize::from(number == 0 || shared.insert(number)),
            }
        }
        most_alone = most_alone.max(alone);
    }
    let needed = images.iter().map(descriptors_inside).fold(OWN + made + sources.max(most_alone), usize::max);
    let (_, limit) = getrlimit(Resource::RLIMIT_NOFILE).ok().filter(|&(_, hard)| hard < needed as u64)?;
    let what = format!("a restore needs about {needed} open files, and may have {limit} (`ulimit -Hn`)");
    Some(Blocker { kind: "fd", what })
}

/// The limit that a process needs while its mapped files, and a directory for every two of them, are open beside its own.
fn descriptors_inside(image: &ProcessImage) -> usize {
    let paths = image.mm.vmas.iter().filter_map(|vma| match &vma.backing {
        Backing::File(file) => Some(&file.path),
        _ => None,
    });
    let mapped = paths.collect::<BTreeSet<_>>().len().min(super::memory::mappings::OPEN_FILES);
    let fds = &image.files.fds;
    (fds.len() + mapped * 3 / 2 + 3).max(fds.last().map_or(0, |fd| fd.fd as usize + 1))
}

#[derive(Default)]
struct Obstacles {
    blockers: Vec<Blocker>,
    /// Paths and rights that have been checked already, for any process.
    asked: BTreeSet<(Vec<u8>, i32)>,
}

impl Obstacles {
    fn check(&mut self, kind: &'static str, name: &str, result: Result<(), Errno>) {
        if let Err(errno) = result {
            let what = format!("{name} could not be opened or made again by a restore: {errno}");
            self.blockers.push(Blocker { kind, what });
        }
    }

    /// Checks whether a path leads to something that this program may use so.
    fn path(&mut self, kind: &'static str, path: &[u8], how: AccessFlags) {
        if self.asked.insert((path.to_vec(), how.bits())) {
            self.check(kind, &String::from_utf8_lossy(path), may(path, how));
        }
    }
}

/// Fails if this program may not use a path so. The effective ids count, as they will when the path is opened.
fn may(path: &[u8], how: AccessFlags) -> Result<(), Errno> {
    match faccessat(AT_FDCWD, OsStr::from_bytes(path), how, AtFlags::AT_EACCESS) {
        // The file is a program that runs. Nobody can have it open to be written when it is opened again.
        Err(Errno::ETXTBSY) => Ok(()),
        result => result,
    }
}

/// Whether a file may only be appended to (`STATX_ATTR_APPEND`).
fn only_grows(path: &[u8]) -> bool {
    let Ok(path) = CString::new(path) else { return false };
    let found = statx::statx(AT_FDCWD, &path, libc::AT_STATX_DONT_SYNC, libc::STATX_TYPE);
    found.is_ok_and(|found| found.stx_attributes & libc::STATX_ATTR_APPEND as u64 != 0)
}

fn rights(reads: bool, writes: bool) -> AccessFlags {
    let mut how = AccessFlags::F_OK;
    how.set(AccessFlags::R_OK, reads);
    how.set(AccessFlags::W_OK, writes);
    how
}

fn of_files(image: &ProcessImage, found: &mut Obstacles) {
    for (index, file) in image.files.files.iter().enumerate() {
        let access = file.flags as i32 & libc::O_ACCMODE;
        let how = match file.flags & libc::O_PATH as u32 {
            0 => rights(access != libc::O_WRONLY, access != libc::O_RDONLY),
            _ => AccessFlags::F_OK,
        };
        let is_by_name = matches!(
            file.kind,
            FileKind::Regular { deleted: false }
                | FileKind::Directory
                | FileKind::LocalDevice
                | FileKind::Path { .. }
        );
        // The contents of an object are in the image.
        if !is_by_name || is_object(file) {
            continue;
        }
        match way_to(file, image.supplement.links.iter().any(|link| link.0 == index as u32)) {
            // The link itself counts, not what it leads to.
            Ok(Reopen::Named(path)) if file.stat.2 & libc::S_IFMT == libc::S_IFLNK => {
                let there = std::fs::symlink_metadata(OsStr::from_bytes(path)).map(drop);
                let there = there.map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO)));
                found.check("fd", &String::from_utf8_lossy(path), there);
            }
            Ok(Reopen::Named(path)) => {
                found.path("fd", path, how);
                if how.contains(AccessFlags::W_OK)
                    && file.flags as i32 & libc::O_APPEND == 0
                    && only_grows(path)
                {
                    // The file was opened before it was made so (chattr(1)).
                    let name = format!("{}, which may only be appended to,", String::from_utf8_lossy(path));
                    found.check("fd", &name, Err(Errno::EPERM));
                }
            }
            Ok(Reopen::Removed(path)) => {
                found.check("fd", &String::from_utf8_lossy(&file.link), can_pass(path))
            }
            Err(error) => found.blockers.push(Blocker { kind: "fd", what: error.to_string() }),
        }
    }
    for vma in &image.mm.vmas {
        if let Backing::File(file) = &vma.backing {
            found.path("mapping", &file.path, rights(true, vma.shared && file.may_write));
        }
    }
}

fn of_directories(fs: &FsImage, found: &mut Obstacles) {
    match fs.cwd_deleted {
        true => found.check("fd", &String::from_utf8_lossy(&fs.cwd), can_pass(&fs.cwd)),
        false => found.path("fd", &fs.cwd, AccessFlags::X_OK),
    }
    found.path("fd", &fs.root, AccessFlags::X_OK);
}

/// Whether no programs are run from the place where a file of this name would be made (mount(8), noexec).
fn is_without_programs(path: &[u8]) -> bool {
    let path = Path::new(OsStr::from_bytes(path));
    let above = path.ancestors().skip(1).find(|above| above.exists()).unwrap_or(Path::new("/"));
    statvfs(above).is_ok_and(|system| system.flags().contains(FsFlags::ST_NOEXEC))
}

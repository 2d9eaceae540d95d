//! Makes the mounts of a container again.
//!
//! The new file systems are mounted side by side in a *stage*, from which the container's tree is put together.

use super::files::{SPARE_NAME, Unpacked};
use super::mounts::identity;
use super::{about, refuse, settings};
use crate::image::container::{ContainerImage, Source, Spare};
use crate::image::stream::StreamReader;
use linux::fork::{Side, exit_now, fork};
use linux::{mounts, wait};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::unistd::{chdir, fchdir, pivot_root};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The stage covers this folder, once all that is needed from outside is open.
const STAGE: &str = "/tmp";

/// Opens a place, past no symbolic link.
fn open(path: impl AsRef<Path>) -> Result<OwnedFd, Errno> {
    let how =
        OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS);
    openat2(AT_FDCWD, path.as_ref(), how)
}

fn path_to(place: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", place.as_raw_fd())
}

fn mount_new(kind: &str, at: &Path, options: &str) -> io::Result<()> {
    fs::create_dir_all(at)?;
    let make = |flags| mount(Some(kind), at, Some(kind), flags, Some(options));
    // An ordinary user gets a writable sysfs only if the one that is mounted is writable too.
    make(MsFlags::empty())
        .or_else(|_| make(MsFlags::MS_RDONLY).map_err(about(format!("mounting a new {kind}"))))
}

/// The files of a source outside of the container.
enum Found {
    /// A copy of its mount.
    Mount(OwnedFd),
    /// An overlay's lower layers, and its upper layer and work folder if these are still there.
    Layers(Vec<OwnedFd>, Option<[OwnedFd; 2]>),
    Nothing,
}

/// `any_files`: a path counts even if it leads to another file than it did.
fn find(source: &Source, with_below: bool, any_files: bool) -> io::Result<Found> {
    let same = |path: &OsString, inode| {
        open(path).ok().filter(|it| fs::metadata(path_to(it)).is_ok_and(|it| identity(&it) == inode))
    };
    let place = match source {
        Source::Outside { path, inode, spare } => match (same(path, *inode), spare) {
            (Some(place), _) => place,
            (None, Some(spare)) => {
                let lower = spare.lower.iter().map(|path| open(path).map_err(about(path.display())));
                let upper = spare
                    .upper
                    .as_ref()
                    .and_then(|(upper, inode, work)| Some([same(upper, *inode)?, open(work).ok()?]));
                return Ok(Found::Layers(lower.collect::<io::Result<_>>()?, upper));
            }
            (None, None) => match open(path).map_err(about(path.display()))? {
                place if any_files => place,
                _ => {
                    return refuse(format!(
                        "{} is another one than it was; --other-files takes it",
                        path.display()
                    ));
                }
            },
        },
        Source::Terminal => {
            let terminal = nix::unistd::ttyname(io::stdout()).or_else(|_| nix::unistd::ttyname(io::stdin()));
            open(terminal.unwrap_or_else(|_| "/dev/null".into()))?
        }
        Source::Group(controller) => match linux::control_groups::own_group(controller) {
            Some(group) => open(group)?,
            None => return refuse(format!("this machine has no control groups for `{controller}`")),
        },
        Source::Copy { .. } | Source::Kernel { .. } => return Ok(Found::Nothing),
    };
    Ok(Found::Mount(mounts::copy(place.as_fd(), with_below)?))
}

/// Moves this process into a new mount namespace with the container's tree, and gives its other namespaces their state. The process
/// has them already, and works inside afterwards. Without a stream, files stay empty.
pub fn build<R: Read>(
    image: &ContainerImage,
    stream: Option<&mut StreamReader<R>>,
    any_files: bool,
) -> io::Result<()> {
    let (outer_root, none) = (File::open("/")?, None::<&str>);
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    let mut found = Vec::new();
    for (index, source) in (0..).zip(&image.sources) {
        let Some(mount) = image.mounts.iter().find(|mount| mount.source == Some(index)) else {
            return refuse("a source has no mount");
        };
        found.push(
            find(source, mount.below.is_some(), any_files)
                .map_err(about(format!("its mount {}", mount.point.display())))?,
        );
    }
    mount_new("tmpfs", STAGE.as_ref(), "")?;
    let places = stage(image, &found, stream)?;
    let root = Path::new(STAGE).join("root");
    fs::create_dir(&root)?;
    for mount in &image.mounts {
        let attach = || {
            let point = root.join(super::outside(&mount.point));
            let Some(index) = mount.source.map(|index| index as usize) else {
                // A mount that has come with another one may be gone by now, or closed to this user.
                let brought = open(&point).ok().filter(|it| mounts::is_root(it.as_fd()));
                return brought
                    .map_or(Ok(()), |it| Ok(mounts::restrict(it.as_fd(), mount.attributes, false)?));
            };
            // Runtimes make some files of /proc read-only, which not every kernel has.
            let is_of_proc =
                matches!(image.sources.get(index), Some(Source::Kernel { kind, .. }) if kind == "proc");
            if is_of_proc && !mount.root.is_empty() && point.ends_with(&mount.root) && !point.try_exists()? {
                return Ok(());
            }
            let copy = match found.get(index) {
                Some(Found::Mount(copy)) => copy.try_clone()?,
                Some(_) => mounts::copy(
                    open(PathBuf::from_iter(places[index].iter().chain(Path::new(&mount.root))))?.as_fd(),
                    false,
                )?,
                None => return refuse("it has no source"),
            };
            mount.below.map_or(Ok(()), |least| mounts::restrict(copy.as_fd(), least, true))?;
            mounts::restrict(copy.as_fd(), mount.attributes, false)?;
            io::Result::Ok(mounts::attach(copy.as_fd(), open(&point)?.as_fd())?)
        };
        attach().map_err(about(format!("its mount {}", mount.point.display())))?;
    }
    chdir(&root)?;
    // The old root lies on the new one afterwards (pivot_root(2)).
    pivot_root(".", ".")
        .and_then(|()| umount2(".", MntFlags::MNT_DETACH))
        .map_err(about("entering its root"))?;
    if image.users.is_some() {
        lock_mounts().map_err(about("locking its mounts"))?;
    }
    fchdir(outer_root)?;
    settings::write(image)
}

/// Mounts the new file systems in the stage, and fills them. Returns the path of each source.
fn stage<R: Read>(
    image: &ContainerImage,
    found: &[Found],
    stream: Option<&mut StreamReader<R>>,
) -> io::Result<Vec<PathBuf>> {
    let mut places = Vec::from_iter((0..found.len()).map(|index| Path::new(STAGE).join(index.to_string())));
    let (mut unpacked, mut overlays) = (Unpacked::default(), Vec::new());
    for ((source, found), place) in image.sources.iter().zip(found).zip(&mut places) {
        match (source, found) {
            (Source::Kernel { kind, options }, _) => mount_new(kind, place, options)?,
            (Source::Copy { options, files }, _) => {
                mount_new("tmpfs", place, options)?;
                unpacked.make(place, files)?;
            }
            (Source::Outside { spare: Some(spare), .. }, Found::Layers(lower, kept)) => {
                let Spare { options, upper, files, .. } = &**spare;
                mount_new("tmpfs", place, if upper.is_some() { "" } else { options })?;
                if upper.is_none() {
                    unpacked.make(place, files)?;
                    place.extend(files.iter().all(|file| !file.path.is_empty()).then_some(SPARE_NAME));
                    continue;
                }
                let [upper, work] = match kept {
                    Some(kept) => kept.each_ref().map(path_to),
                    None => {
                        let new = ["upper", "work"].map(|name| place.join(name));
                        new.iter().try_for_each(fs::create_dir)?;
                        unpacked.make(&new[0], files)?;
                        new.map(|path| path.display().to_string())
                    }
                };
                let lower = Vec::from_iter(lower.iter().map(path_to)).join(":");
                place.push("merged");
                overlays.push((
                    place.clone(),
                    format!("lowerdir={lower},upperdir={upper},workdir={work},{options}"),
                ));
            }
            _ => {}
        }
    }
    stream.map_or(Ok(()), |stream| unpacked.fill(stream)).map_err(about("filling its files"))?;
    unpacked.finish()?;
    overlays.iter().try_for_each(|(place, options)| mount_new("overlay", place, options))?;
    Ok(places)
}

/// Keeps the container from unmounting anything and from changing attributes, as the kernel does not tell which mounts were locked.
/// The kernel locks the mounts that it copies to a namespace of another owner (mount_namespaces(7)).
fn lock_mounts() -> io::Result<()> {
    let (ended, alive) = io::pipe()?;
    let child = match fork(libc::CLONE_NEWUSER | libc::CLONE_NEWNS, None)? {
        Side::Parent(child) => child,
        Side::Child => {
            drop(alive);
            exit_now(io::read_to_string(ended).is_err().into())
        }
    };
    let entered = File::open(format!("/proc/{child}/ns/mnt"))
        .and_then(|other| Ok(setns(other, CloneFlags::CLONE_NEWNS)?));
    drop(alive);
    wait::child(child)?;
    entered.and_then(|()| Ok(unshare(CloneFlags::CLONE_NEWNS)?))
}

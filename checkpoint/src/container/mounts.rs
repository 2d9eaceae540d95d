//! Finds the source of each mount of a container, from outside.

use super::{about, refuse};
use crate::image::container::{ContainerImage, FileImage, MountImage, Source, Spare};
use linux::control_groups::group_path;
use linux::proc::{self, mountinfo, mountinfo::Mount};
use nix::sys::statfs::{PROC_SUPER_MAGIC, statfs};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Largest file outside of which an image has a spare, bytes.
const SPARE: u64 = 64 << 10;

const ATTRIBUTES: [(&str, u64); 7] = [
    ("ro", libc::MOUNT_ATTR_RDONLY),
    ("nosuid", libc::MOUNT_ATTR_NOSUID),
    ("nodev", libc::MOUNT_ATTR_NODEV),
    ("noexec", libc::MOUNT_ATTR_NOEXEC),
    ("nosymfollow", libc::MOUNT_ATTR_NOSYMFOLLOW),
    ("noatime", libc::MOUNT_ATTR_NOATIME),
    ("nodiratime", libc::MOUNT_ATTR_NODIRATIME),
];

/// The options that a new file system of a kind takes over. Owners and modes are those of the files.
fn options(mount: &Mount) -> String {
    let names: &[&str] = match mount.kind.as_str() {
        "tmpfs" => &["size", "nr_inodes", "huge", "inode64"],
        "proc" => &["hidepid", "subset"],
        "devpts" => &["mode", "ptmxmode", "max"],
        "overlay" => &["userxattr", "metacopy", "redirect_dir", "xino"],
        _ => &[],
    };
    let is_kept = |option: &&String| names.contains(&option.split('=').next().unwrap_or_default());
    Vec::from_iter(mount.options.iter().filter(is_kept).map(String::as_str)).join(",")
}

fn attributes(mount: &Mount) -> u64 {
    ATTRIBUTES.iter().filter(|(name, _)| mount.has(name)).fold(0, |all, (_, bit)| all | bit)
}

/// Whether a device is one that every runtime allows: null, zero, full, random, urandom, tty, ptmx, or an overlay's whiteout.
pub(super) fn is_harmless(mode: u32, device: u64) -> bool {
    let number = (libc::major(device), libc::minor(device));
    match mode & libc::S_IFMT {
        libc::S_IFCHR => matches!(number, (0, 0) | (1, 3 | 5 | 7..=9) | (5, 0 | 2)),
        kind => kind != libc::S_IFBLK,
    }
}

/// The mounts that no other one covers, each after those on which it lies.
fn visible(table: &[Mount]) -> Vec<&Mount> {
    let mut children = BTreeMap::<u64, Vec<&Mount>>::new();
    table
        .iter()
        .filter(|it| it.id != it.parent)
        .for_each(|it| children.entry(it.parent).or_default().push(it));
    let is_top = |it: &&Mount| it.id == it.parent || table.iter().all(|other| other.id != it.parent);
    let (mut next, mut found) = (Vec::from_iter(table.iter().filter(is_top)), Vec::new());
    while let Some(mount) = next.pop() {
        let below = children.get(&mount.id).map_or(&[][..], Vec::as_slice);
        let is_covered = |it: &Mount| {
            below.iter().any(|other| other.point != it.point && it.point.starts_with(&other.point))
        };
        next.extend(below.iter().filter(|it| !is_covered(it)));
        found.extend(below.iter().all(|it| it.point != mount.point).then_some(mount));
    }
    found.sort_by_key(|mount| (mount.point.components().count(), mount.id));
    found
}

/// `path` with `from` replaced by `to` at its start.
fn moved(path: &Path, from: &Path, to: &Path) -> Option<PathBuf> {
    Some(to.iter().chain(path.strip_prefix(from).ok()?).collect())
}

struct Survey<'a> {
    pid: i32,
    inner: &'a [Mount],
    outer: &'a [Mount],
    image: &'a mut ContainerImage,
    /// Indexes of the sources that are the container's own, by their devices.
    own: BTreeMap<u64, u32>,
}

/// Puts the mounts of a process and their sources into the image. Returns the process' whole table.
pub fn describe(pid: i32, image: &mut ContainerImage) -> io::Result<Vec<Mount>> {
    let (inner, outer) = (mountinfo::parse(&proc::read(pid, "mountinfo")?), mountinfo::own()?);
    let shown = visible(&inner);
    if proc::link(pid, "root")? != b"/" || shown.first().is_none_or(|first| first.point != Path::new("/")) {
        return refuse("its root is not that of its container's mounts (chroot)");
    }
    let own_link = format!("root/proc/{}/ns/pid", linux::namespaces::inner_id(pid).unwrap_or(pid));
    if !statfs(format!("/proc/{pid}/root/proc").as_str())
        .is_ok_and(|it| it.filesystem_type() == PROC_SUPER_MAGIC)
        || proc::link(pid, &own_link).ok() != proc::link(pid, "ns/pid").ok()
    {
        return refuse("its container has no /proc of its own PID namespace");
    }
    let mut survey = Survey { pid, inner: &inner, outer: &outer, image, own: BTreeMap::new() };
    // Mounts that bring those below them, by their ids: their index in the image, and their path outside.
    let mut whole = BTreeMap::<u64, (usize, &Path, PathBuf)>::new();
    for mount in shown {
        let mut attributes = attributes(mount);
        let is_brought = |(_, point, path): &(usize, &Path, PathBuf)| {
            let there = moved(&mount.point, point, path);
            !survey.is_own(mount)
                && outer.iter().any(|it| {
                    (it.device, &it.root, Some(&it.point)) == (mount.device, &mount.root, there.as_ref())
                })
        };
        let (mut source, mut root, mut is_folder, mut below) = (None, OsString::new(), true, None);
        match whole.get(&mount.parent).cloned().filter(is_brought) {
            Some(top) => {
                survey.image.mounts[top.0].below.iter_mut().for_each(|least| *least &= attributes);
                whole.insert(mount.id, top);
            }
            None => {
                let found = fs::metadata(survey.inside(mount));
                let placed = found.and_then(|found| Ok((survey.source(mount, &found)?, found.is_dir())));
                let index;
                ((index, root), is_folder) =
                    placed.map_err(about(format!("its mount {}", mount.point.display())))?;
                source = Some(index);
                if let (Source::Outside { path, .. }, true) =
                    (&survey.image.sources[index as usize], is_folder)
                {
                    attributes |= if survey.image.restricts_devices { libc::MOUNT_ATTR_NODEV } else { 0 };
                    if survey.has_all_below(mount, path.as_ref()) {
                        below = Some(attributes & !libc::MOUNT_ATTR_NOATIME);
                        whole.insert(mount.id, (survey.image.mounts.len(), &mount.point, path.into()));
                    }
                }
            }
        }
        survey.image.mounts.push(MountImage {
            point: mount.point.clone().into(),
            source,
            root,
            is_folder,
            attributes,
            below,
        });
    }
    if survey.image.restricts_devices {
        survey
            .image
            .mounts
            .iter_mut()
            .flat_map(|mount| &mut mount.below)
            .for_each(|least| *least |= libc::MOUNT_ATTR_NODEV);
    }
    Ok(inner)
}

impl Survey<'_> {
    fn inside(&self, mount: &Mount) -> PathBuf {
        Path::new(&format!("/proc/{}/root", self.pid)).join(super::outside(&mount.point))
    }

    /// Whether a restore makes the file system anew. It gives every container a PID namespace.
    fn is_own(&self, mount: &Mount) -> bool {
        mount.kind == "proc" && !self.image.has_own(libc::CLONE_NEWPID)
            || self.outer.iter().all(|other| other.device != mount.device)
    }

    /// Whether there are mounts below a path outside, and the container has one at the place of each.
    fn has_all_below(&self, mount: &Mount, path: &Path) -> bool {
        let places = self
            .outer
            .iter()
            .filter(|it| it.point != path)
            .filter_map(|it| moved(&it.point, path, &mount.point));
        let places = Vec::from_iter(places);
        !places.is_empty() && places.iter().all(|place| self.inner.iter().any(|it| it.point == *place))
    }

    fn add(&mut self, source: Source) -> u32 {
        self.image.sources.push(source);
        self.image.sources.len() as u32 - 1
    }

    /// The index of a mount's source, and the mount's root there.
    fn source(&mut self, mount: &Mount, found: &Metadata) -> io::Result<(u32, OsString)> {
        let controller =
            mount.options.iter().find_map(|name| self.group(name).filter(|_| mount.kind == "cgroup"));
        let controller = controller.or_else(|| self.group("").filter(|_| mount.kind == "cgroup2"));
        let source = match controller {
            _ if mount.has("idmapped") => return refuse("it maps the ids of its files"),
            _ if mount.kind == "devpts"
                && found.file_type().is_char_device()
                && !mount.root.ends_with("ptmx") =>
            {
                Source::Terminal
            }
            _ if self.image.restricts_devices && !is_harmless(found.mode(), found.rdev()) => {
                return refuse("it is a device, and its control group has rules for devices");
            }
            Some((name, group)) if group == mount.root && group != Path::new("/") => match mount.has("ro") {
                true => Source::Group(name),
                false => return refuse("it can change its control group there"),
            },
            _ if self.is_own(mount) => {
                let index = match self.own.get(&mount.device) {
                    Some(&index) => index,
                    None => self.own_source(mount).map(|source| self.add(source))?,
                };
                self.own.insert(mount.device, index);
                if mount.root.ends_with("deleted") && found.nlink() == 0 {
                    return refuse("its file has been removed");
                }
                return Ok((index, mount.root.strip_prefix("/").unwrap_or(&mount.root).into()));
            }
            _ => self.outside_source(mount, found)?,
        };
        Ok((self.add(source), OsString::new()))
    }

    /// The controller's name, and the process' group in its hierarchy.
    fn group(&self, controller: &str) -> Option<(String, PathBuf)> {
        Some((controller.into(), group_path(&proc::text(self.pid, "cgroup").ok()?, controller)?.into()))
    }

    fn own_source(&self, mount: &Mount) -> io::Result<Source> {
        let is_constant =
            mount.has("ro") && (mount.kind == "squashfs" || mount.kind.starts_with("fuse.squashfuse"));
        match mount.kind.as_str() {
            "proc" | "sysfs" | "devpts" | "mqueue" => {
                Ok(Source::Kernel { kind: mount.kind.clone(), options: options(mount) })
            }
            "tmpfs" => Ok(Source::Copy { options: options(mount), files: Vec::new() }),
            "overlay" if mount.value("upperdir").is_some() && !self.writes_to_own_tmpfs(mount)? => refuse(
                "what it writes to this overlay outlasts the container, and a restore could not mount that layer",
            ),
            kind if kind == "overlay" || is_constant => {
                Ok(Source::Copy { options: String::new(), files: Vec::new() })
            }
            kind => refuse(format!("it is a file system of the type {kind} that is not mounted outside")),
        }
    }

    /// Whether an overlay's upper layer is in a tmpfs that ends with the container. The kernel names layers by paths that may lead
    /// nowhere by now, but statfs(2) tells the figures of that layer's file system.
    fn writes_to_own_tmpfs(&self, overlay: &Mount) -> io::Result<bool> {
        let figures = |path: &Path| statfs(path).map(|it| ((it.blocks(), it.files()), it.files_free()));
        let is_tmpfs = |it: &&Mount| it.kind == "tmpfs";
        let (size, free) = figures(&self.inside(overlay))?;
        let is_outside = self.outer.iter().filter(is_tmpfs).any(|it| figures(&it.point) == Ok((size, free)));
        // A tmpfs of the default size has as many inodes as pages.
        let is_like_one = size.0 == size.1 && size.0 > 0
            || self
                .inner
                .iter()
                .filter(is_tmpfs)
                .any(|it| figures(&self.inside(it)).is_ok_and(|it| it.0 == size));
        match figures(&self.inside(overlay))? == (size, free) {
            true => Ok(is_like_one && !is_outside),
            false => refuse("files come and go in it too fast to tell where they are; try again"),
        }
    }

    fn outside_source(&self, mount: &Mount, found: &Metadata) -> io::Result<Source> {
        let same = self.outer.iter().filter(|other| other.device == mount.device);
        let mut paths = same.filter_map(|other| moved(&mount.root, &other.root, &other.point));
        let is_it = |path: &PathBuf| {
            fs::symlink_metadata(path).is_ok_and(|it| (it.dev(), it.ino()) == (found.dev(), found.ino()))
        };
        let Some(path) = paths.find(is_it) else {
            return refuse("no name outside leads to its files any more");
        };
        let is_whole = mount.root == Path::new("/");
        let spare = match mount.kind.as_str() {
            // A file that has the same name inside and outside, or is another user's, was not made for the container.
            _ if path == mount.point => None,
            _ if self.image.users.is_some() && found.uid() != self.image.owner => None,
            _ if found.is_file() => (found.len() <= SPARE).then(Spare::default),
            "tmpfs" if is_whole => Some(Spare { options: options(mount), ..Spare::default() }),
            "overlay" if is_whole => layers(mount),
            _ => None,
        };
        Ok(Source::Outside { path: path.into(), inode: identity(found), spare: spare.map(Box::new) })
    }
}

/// The number by which a restore knows a source again. The inode of a device may have another one after a restart.
pub(super) fn identity(found: &Metadata) -> u64 {
    if found.rdev() == 0 { found.ino() } else { !found.rdev() }
}

/// The layers of an overlay, if its options lead to them.
fn layers(overlay: &Mount) -> Option<Spare> {
    let real = |name: &str| fs::canonicalize(name).ok().filter(|_| name.starts_with('/')).map(OsString::from);
    let added = overlay.options.iter().filter_map(|option| option.strip_prefix("lowerdir+="));
    let lower = overlay.value("lowerdir").into_iter().flat_map(|all| all.split(':')).chain(added);
    let (upper, work) = (real(overlay.value("upperdir")?)?, real(overlay.value("workdir")?)?);
    let upper = Some((upper.clone(), fs::metadata(upper).ok()?.ino(), work));
    Some(Spare {
        options: options(overlay),
        lower: lower.map(real).collect::<Option<_>>()?,
        upper,
        files: Vec::new(),
    })
}

pub fn has_spare(source: &Source) -> bool {
    matches!(source, Source::Outside { spare: Some(_), .. })
}

/// The mount in which a path lies, and the path within that mount's source.
pub(super) fn locate<'a>(mounts: &'a [MountImage], path: &Path) -> Option<(&'a MountImage, PathBuf)> {
    mounts
        .iter()
        .rev()
        .find_map(|mount| Some((mount, moved(path, mount.point.as_ref(), mount.root.as_ref())?)))
}

/// Gives the copies of file systems just the files that mounts need.
pub fn with_mount_points(mut image: ContainerImage) -> ContainerImage {
    let owner = image.users.as_ref().map_or((0, 0), |users| {
        let group = users.inner_group(nix::unistd::getegid().as_raw());
        (users.inner_user(image.owner).unwrap_or(0), group.unwrap_or(0))
    });
    for (at, mount) in image.mounts.iter().enumerate() {
        let point = locate(&image.mounts[..at], mount.point.as_ref());
        for (of, path) in point.into_iter().chain([(mount, mount.root.clone().into())]) {
            if let Some(Source::Copy { files, .. }) =
                of.source.map(|index| &mut image.sources[index as usize])
                && files.iter().all(|file| file.path != path)
            {
                let mode = 0o700 | if mount.is_folder { libc::S_IFDIR } else { libc::S_IFREG };
                files.push(FileImage {
                    path: path.into(),
                    id: (0, files.len() as u64),
                    mode,
                    owner,
                    ..FileImage::default()
                });
            }
        }
    }
    image
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn covered_mounts_are_left_out() {
        let table = mountinfo::parse(
            b"7 5 8:0 / / ro - ext4 a rw\n8 7 0:9 / /dev ro - devtmpfs a rw\n9 8 0:2 / /dev/shm rw - tmpfs a rw\n\
              10 8 0:3 / /dev rw - tmpfs a rw\n11 10 0:9 /null /dev/null rw - devtmpfs a rw\n\
              12 7 0:4 / /a/b rw - tmpfs a rw\n13 7 0:5 / /a rw - tmpfs a rw\n",
        );
        assert_eq!(Vec::from_iter(visible(&table).iter().map(|mount| mount.id)), [7, 10, 13, 11]);
    }
}

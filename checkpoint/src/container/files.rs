//! Copies the file systems that end with a container into its image, and out of it.

use super::mounts::is_harmless;
use super::{about, outside, refuse};
use crate::image::container::{ContainerImage, FileImage, Source};
use crate::image::objects::{ObjectImage, ObjectKind};
use crate::image::stream::{CHUNK, Item, StreamReader, StreamWriter};
use linux::mapping::PAGE_SHIFT;
use rustix::buffer::{SpareCapacity, spare_capacity};
use rustix::fs::{
    self as sys, AtFlags, CWD, FileType, Mode, SeekFrom, StatxFlags, Timespec, Timestamps, XattrFlags,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Component, Path, PathBuf};

const PAGE: u64 = 1 << PAGE_SHIFT;

/// The name of a spare file in its tmpfs.
pub(super) const SPARE_NAME: &str = "file";

/// A tmpfs numbers its inodes in the order of their making. Numbers up to this one are reached by making files in vain.
const MOST_INODES: u64 = 1 << 20;

fn lists(source: &mut Source) -> Option<&mut Vec<FileImage>> {
    match source {
        Source::Copy { files, .. } => Some(files),
        Source::Outside { spare, .. } => spare.as_mut().map(|spare| &mut spare.files),
        _ => None,
    }
}

/// Lists the files of all copies and spares. The caller works inside, and the container is frozen.
pub fn list(image: &mut ContainerImage) -> io::Result<()> {
    let mut walk =
        Walk { users: image.users.clone(), restricts_devices: image.restricts_devices, ..Walk::default() };
    for (index, source) in (0..).zip(&mut image.sources) {
        match source {
            Source::Copy { .. } => {
                let mut mounts = image.mounts.iter().filter(|mount| mount.source == Some(index));
                mounts.try_for_each(|mount| walk.add(mount.point.as_ref(), mount.root.as_ref()))?;
            }
            Source::Outside { path, spare: Some(spare), .. } => {
                let top = outside(spare.upper.as_ref().map_or(&*path, |upper| &upper.0));
                walk.add(&top, Path::new(if top.is_dir() { "" } else { SPARE_NAME }))?;
            }
            _ => {}
        }
        let covered = std::mem::take(&mut walk.covered)
            .into_iter()
            .filter(|file| !walk.paths.contains(Path::new(&file.path)));
        let mut found = Vec::from_iter(covered);
        found.append(&mut walk.files);
        lists(source).into_iter().for_each(|files| *files = std::mem::take(&mut found));
        (walk.paths, walk.contents) = Default::default();
    }
    Ok(())
}

#[derive(Default)]
struct Walk {
    users: Option<linux::namespaces::UserMaps>,
    restricts_devices: bool,
    is_in_tmpfs: bool,
    files: Vec<FileImage>,
    /// Empty files and folders in the place of those that a mount covers.
    covered: Vec<FileImage>,
    paths: BTreeSet<PathBuf>,
    /// The contents of the files, by their ids.
    contents: BTreeMap<(u64, u64), (u64, u64)>,
    /// The end of all contents.
    end: u64,
}

impl Walk {
    /// Adds the files at and below `top`, which is `root` within its file system.
    fn add(&mut self, top: &Path, root: &Path) -> io::Result<()> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
        let mount_of = |path: &Path| sys::statx(CWD, path, flags, StatxFlags::MNT_ID).map(|it| it.stx_mnt_id);
        self.is_in_tmpfs = sys::statfs(top)?.f_type == libc::TMPFS_MAGIC;
        let (mount, mut next) = (mount_of(top)?, vec![(top.to_path_buf(), root.to_path_buf())]);
        while let Some((origin, path)) = next.pop() {
            let mut add = || {
                if mount_of(&origin)? != mount {
                    let kind = if origin.is_dir() { libc::S_IFDIR } else { libc::S_IFREG };
                    let owner = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
                    let id = (u64::MAX, self.covered.len() as u64);
                    self.covered.push(FileImage {
                        path: path.clone().into(),
                        id,
                        mode: kind,
                        owner,
                        ..FileImage::default()
                    });
                } else if self.paths.insert(path.clone()) && self.add_one(&origin, &path)? {
                    for entry in fs::read_dir(&origin)? {
                        let name = entry?.file_name();
                        next.push((origin.join(&name), path.join(name)));
                    }
                }
                io::Result::Ok(())
            };
            add().map_err(about(format!("its file {}", origin.display())))?;
        }
        Ok(())
    }

    /// Returns whether the file is a folder.
    fn add_one(&mut self, origin: &Path, path: &Path) -> io::Result<bool> {
        let found = fs::symlink_metadata(origin)?;
        let (id, owner, mode, device) =
            ((found.dev(), found.ino()), (found.uid(), found.gid()), found.mode(), found.rdev());
        // An id without a number shows as the overflow id, which may be mapped too. The kernel opens a file with O_NOATIME only
        // if its owner is mapped (`inode_owner_or_capable`, fs/inode.c).
        let is_opened = found.is_file() || found.is_dir();
        let opened =
            is_opened.then(|| sys::open(origin, sys::OFlags::NOATIME | sys::OFlags::CLOEXEC, Mode::empty()));
        if self.users.as_ref().is_some_and(|users| {
            !users.has_inner(owner) || matches!(opened, Some(Err(rustix::io::Errno::PERM)))
        }) {
            return refuse("its owner has no number in the container, so a restore could not make it again");
        }
        opened.transpose()?;
        let is_device = matches!(mode & libc::S_IFMT, libc::S_IFCHR | libc::S_IFBLK) && device != 0;
        if is_device && self.users.is_some() || self.restricts_devices && !is_harmless(mode, device) {
            return refuse("it is a device that a restore could not make with the same rights");
        }
        let mut file = FileImage {
            path: path.into(),
            id,
            is_of_tmpfs: self.is_in_tmpfs,
            mode,
            owner,
            device,
            times: [(found.atime(), found.atime_nsec()), (found.mtime(), found.mtime_nsec())],
            target: found.is_symlink().then(|| fs::read_link(origin)).transpose()?.unwrap_or_default().into(),
            attributes: attributes(origin)?,
            ..FileImage::default()
        };
        if found.is_file() {
            file.contents = *self.contents.entry(id).or_insert_with(|| {
                let start = self.end;
                (self.end, file.origin) = (start + found.len().next_multiple_of(PAGE), Some(origin.into()));
                (start, found.len())
            });
        }
        self.files.push(file);
        Ok(found.is_dir())
    }
}

/// The extended attributes of a file. Labels are those of the new file system, and an overlay's file handles would lead nowhere.
fn attributes(path: &Path) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    const LEFT_OUT: [&[u8]; 3] = [b"security.selinux", b".overlay.origin", b".overlay.uuid"];
    let sized = |read: &dyn Fn(SpareCapacity<'_, u8>) -> rustix::io::Result<usize>| {
        // The kernel's limit for a list and for a value (xattr(7)).
        let mut bytes = Vec::with_capacity(64 << 10);
        read(spare_capacity(&mut bytes)).map(|_| bytes.to_vec())
    };
    let names = match sized(&|out| sys::llistxattr(path, out)) {
        Err(rustix::io::Errno::NOTSUP) => Vec::new(),
        names => names?,
    };
    let names = names
        .split(|&byte| byte == 0)
        .filter(|name| !name.is_empty() && !LEFT_OUT.iter().any(|it| name.ends_with(it)));
    names.map(|name| Ok((name.to_vec(), sized(&|out| sys::lgetxattr(path, name, out))?))).collect()
}

/// Writes the contents of the files, as the first object of a stream.
pub fn write<W: Write>(
    image: &mut ContainerImage,
    stream: &mut StreamWriter<W>,
    is_called_off: &dyn Fn() -> bool,
) -> io::Result<()> {
    let files = Vec::from_iter(image.sources.iter_mut().filter_map(lists).flatten());
    let size = files.iter().map(|file| file.contents.0 + file.contents.1).max().unwrap_or(0);
    let (kind, page_shift) = (ObjectKind::ContainerFiles, PAGE_SHIFT);
    let object = ObjectImage {
        key: (0, 0),
        kind,
        size,
        mode: 0,
        owner: (0, 0),
        times: Default::default(),
        page_shift,
    };
    stream.object(&object).map_err(io::Error::other)?;
    let mut buffer = vec![0; CHUNK];
    for (origin, (start, length)) in
        files.iter().filter_map(|file| Some((file.origin.as_ref()?, file.contents)))
    {
        let failed = about::<io::Error>(origin.display());
        let file = crate::inspect::marks::open_quietly(origin.as_os_str().as_bytes()).map_err(&failed)?;
        let mut at = 0;
        while at < length && !is_called_off() {
            at = match sys::seek(&file, SeekFrom::Data(at)) {
                Ok(data) if data < length => data / PAGE * PAGE,
                Ok(_) | Err(rustix::io::Errno::NXIO) => break,
                Err(_) => at,
            };
            let count = (length - at).min(CHUNK as u64) as usize;
            let pages = &mut buffer[..count.next_multiple_of(PAGE as usize)];
            pages[count..].fill(0);
            file.read_exact_at(&mut pages[..count], at).map_err(&failed)?;
            stream.data(start + at, pages).map_err(io::Error::other)?;
            at += count as u64;
        }
    }
    Ok(())
}

/// Files that have been made, and still lack their contents and attributes.
#[derive(Default)]
pub struct Unpacked<'a>(Vec<(PathBuf, &'a FileImage)>);

impl<'a> Unpacked<'a> {
    /// Makes files in an empty folder of a new tmpfs. They get their old inode numbers if these are those of a tmpfs.
    pub fn make(&mut self, top: &Path, files: &'a [FileImage]) -> io::Result<()> {
        let is_plain = |file: &FileImage| {
            Path::new(&file.path).components().all(|part| matches!(part, Component::Normal(_)))
        };
        let links = BTreeSet::from_iter(
            files.iter().filter(|it| !it.target.is_empty()).map(|it| Path::new(&it.path)),
        );
        let is_direct =
            |file: &FileImage| Path::new(&file.path).ancestors().skip(1).all(|above| !links.contains(above));
        if !files.iter().all(|file| is_plain(file) && is_direct(file)) {
            return refuse("a file of the image lies outside of its file system");
        }
        let named = || files.iter().filter(|file| !file.path.is_empty());
        // Of the names of a file, this has the last one.
        let mut by_id = BTreeMap::new();
        named().for_each(|file| _ = by_id.insert(file.id, file));
        let first_name = |id: &(u64, u64)| top.join(format!(".migckpt-{}-{}", id.0, id.1));
        let mut last = fs::metadata(top)?.ino();
        for (id, file) in &by_id {
            while last + 1 < id.1 && id.1 <= MOST_INODES && file.is_of_tmpfs {
                last =
                    sys::fstat(sys::open(top, sys::OFlags::TMPFILE | sys::OFlags::WRONLY, Mode::empty())?)?
                        .st_ino;
            }
            let path = first_name(id);
            match FileType::from_raw_mode(file.mode) {
                FileType::Directory => fs::create_dir(&path),
                FileType::Symlink => symlink(&file.target, &path),
                kind => sys::mknodat(CWD, &path, kind, Mode::empty(), file.device).map_err(Into::into),
            }
            .map_err(about(file.path.display()))?;
            last = fs::symlink_metadata(&path)?.ino();
        }
        let (mut folders, others): (Vec<_>, Vec<_>) =
            named().partition(|file| file.mode & libc::S_IFMT == libc::S_IFDIR);
        folders.sort_by_key(|file| Path::new(&file.path).components().count());
        for file in folders.iter().chain(&others) {
            let path = top.join(&file.path);
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let placed = match by_id[&file.id].path == file.path {
                true => fs::rename(first_name(&file.id), &path),
                false => fs::hard_link(first_name(&file.id), &path),
            };
            placed.map_err(about(file.path.display()))?;
        }
        self.0.extend(files.iter().map(|file| (top.join(&file.path), file)));
        Ok(())
    }

    /// Gives the files their contents from the first object of a stream.
    pub fn fill<R: Read>(&self, stream: &mut StreamReader<R>) -> io::Result<()> {
        let filled = self.0.iter().filter(|(_, file)| file.contents.1 > 0);
        let by_start =
            BTreeMap::from_iter(filled.map(|(path, file)| (file.contents.0, (path, file.contents.1))));
        if !matches!(stream.next().map_err(io::Error::other)?, Item::Object(it) if it.kind == ObjectKind::ContainerFiles)
        {
            return refuse("the image lacks the files of its container");
        }
        while !stream.next_is_object().map_err(io::Error::other)? {
            // The first process' memory follows if there are no further objects.
            let (addr, bytes) = match stream.next().map_err(io::Error::other)? {
                Item::Data { addr, bytes } => (addr, bytes),
                Item::Zero { .. } => continue,
                _ => break,
            };
            // The contents of a spare that is not needed belong to no file.
            if let Some((start, (path, length))) = by_start.range(..=addr).next_back()
                && let Some(left @ 1..) = length.checked_sub(addr - start)
            {
                let bytes = &bytes[..left.min(bytes.len() as u64) as usize];
                File::options().write(true).open(path)?.write_all_at(bytes, addr - start)?;
            }
        }
        Ok(())
    }

    /// Gives the files their lengths and attributes. A new owner would take set-user-ID bits and capabilities away, so it comes first.
    pub fn finish(self) -> io::Result<()> {
        for (path, file) in self.0.iter().rev() {
            let finish = || {
                if file.contents.1 > 0 {
                    File::options().write(true).open(path)?.set_len(file.contents.1)?;
                }
                lchown(path, Some(file.owner.0), Some(file.owner.1))?;
                if file.mode & libc::S_IFMT != libc::S_IFLNK {
                    fs::set_permissions(path, fs::Permissions::from_mode(file.mode & 0o7777))?;
                }
                for (name, value) in &file.attributes {
                    sys::lsetxattr(path, &name[..], value, XattrFlags::empty())?;
                }
                let [last_access, last_modification] =
                    file.times.map(|(tv_sec, tv_nsec)| Timespec { tv_sec, tv_nsec });
                let times = Timestamps { last_access, last_modification };
                io::Result::Ok(sys::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
            };
            finish().map_err(about(file.path.display()))?;
        }
        Ok(())
    }
}

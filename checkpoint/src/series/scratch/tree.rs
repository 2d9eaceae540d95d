//! Copies files to the same paths elsewhere or later: contents and holes, names, owners, modes, times and attributes. Both sides have
//! the rights of their caller. `Entry` and its `Stamp` are part of a stored format.

use crate::image::codec::{read_framed, write_framed};
use crate::inspect::marks::open_quietly;
use linux::renumbering::{Renumbered, Stamp};
use linux::xattr;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Whence, lseek};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use std::ffi::{CString, OsString};
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

/// The longest list of names of extended attributes, and the longest value (xattr(7)).
const MOST_ATTRIBUTE: usize = 64 << 10;

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    path: OsString,
    kind: Kind,
    mode: u32,
    /// User and group.
    owner: (u32, u32),
    /// The times of the last access and change: seconds and ns.
    times: [(i64, i64); 2],
    attributes: Vec<(CString, Vec<u8>)>,
    stamp: Stamp,
}

#[derive(Debug, Serialize, Deserialize)]
enum Kind {
    Folder,
    /// A file of this length. The contents of these ranges follow the entry.
    File(u64, Vec<(u64, u64)>),
    /// A further name of a file that has come before.
    SameAs(OsString),
    Symlink(OsString),
    /// A FIFO, or the name of a socket.
    Special,
}

/// The user and the type of a file, such as `S_IFREG`.
pub(super) struct Listed {
    pub owner: u32,
    pub kind: u32,
}

fn failed(path: &Path, what: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("its file {} cannot be {what}: {error}", path.display()))
}

/// Sends those of these files and folders that exist, with all that is in them.
pub fn send(tops: &[PathBuf], out: &mut impl Write) -> io::Result<()> {
    let (mut left, mut known) = (tops.to_vec(), HashMap::new());
    left.retain(|top| top.symlink_metadata().is_ok());
    while let Some(path) = left.pop() {
        send_one(&path, &mut left, &mut known, out).map_err(failed(&path, "copied"))?;
    }
    write_framed(out, &None::<Entry>)
}

/// Adds the entries of a folder to `left`. `known`: the first names of files that have several.
fn send_one(
    path: &Path,
    left: &mut Vec<PathBuf>,
    known: &mut HashMap<(u64, u64), OsString>,
    out: &mut impl Write,
) -> io::Result<()> {
    let (found, mut file) = (path.symlink_metadata()?, None);
    let kind = match found.file_type() {
        kind if kind.is_dir() => {
            left.extend(fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?);
            Kind::Folder
        }
        _ if let Some(first) = known.get(&(found.dev(), found.ino())) => Kind::SameAs(first.clone()),
        kind if kind.is_file() => {
            Kind::File(found.len(), filled(file.insert(open_quietly(path.as_os_str().as_bytes())?), &found)?)
        }
        kind if kind.is_symlink() => Kind::Symlink(fs::read_link(path)?.into()),
        kind if kind.is_fifo() || kind.is_socket() => Kind::Special,
        _ => return Err(io::Error::other("it is a device")),
    };
    if found.nlink() > 1 && !found.is_dir() {
        known.entry((found.dev(), found.ino())).or_insert_with(|| path.into());
    }
    let times = [(found.atime(), found.atime_nsec()), (found.mtime(), found.mtime_nsec())];
    let attributes = if found.is_symlink() { Vec::new() } else { attributes(path)? };
    let (mode, owner) = (found.mode(), (found.uid(), found.gid()));
    let entry = Entry { path: path.into(), kind, mode, owner, times, attributes, stamp: Stamp::from(&found) };
    write_framed(out, &Some(&entry))?;
    if let (Kind::File(_, ranges), Some(file)) = (&entry.kind, &mut file) {
        for &(start, end) in ranges {
            file.seek(SeekFrom::Start(start))?;
            copy_exactly(file, out, end - start)?;
        }
    }
    Ok(())
}

fn copy_exactly(from: &mut impl Read, to: &mut impl Write, length: u64) -> io::Result<()> {
    let is_whole = io::copy(&mut from.take(length), to)? == length;
    is_whole.then_some(()).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

/// The ranges of a file that are no holes.
pub(crate) fn filled(file: &File, found: &Metadata) -> io::Result<Vec<(u64, u64)>> {
    let (mut ranges, mut at) = (Vec::new(), 0);
    while at < found.len() {
        let start = match lseek(file, at as i64, Whence::SeekData) {
            Err(nix::errno::Errno::ENXIO) => break,
            start => start?,
        };
        at = lseek(file, start, Whence::SeekHole)? as u64;
        ranges.push((start as u64, at));
    }
    Ok(ranges)
}

/// The extended attributes that a file's owner can set. Labels of security modules are each node's own.
fn attributes(path: &Path) -> io::Result<Vec<(CString, Vec<u8>)>> {
    let (path, mut names) = (CString::new(path.as_os_str().as_bytes())?, vec![0; MOST_ATTRIBUTE]);
    let length = xattr::list(&path, &mut names).unwrap_or(0);
    let with_value = |name: &[u8]| {
        let (name, mut value) = (CString::new(name)?, vec![0; MOST_ATTRIBUTE]);
        let length = xattr::get(&path, &name, &mut value)?;
        Ok((name, value[..length].to_vec()))
    };
    let names = names[..length].split(|byte| *byte == 0);
    names.filter(|name| !name.is_empty() && !name.starts_with(b"security.")).map(with_value).collect()
}

pub(super) fn remove_attributes(path: &Path) -> io::Result<()> {
    let name = CString::new(path.as_os_str().as_bytes())?;
    attributes(path)?.iter().try_for_each(|(key, _)| xattr::remove(&name, key))
}

/// The files that [`send`] has sent, without the further names of any.
pub(super) fn list(from: &mut BufReader<&File>) -> io::Result<HashMap<PathBuf, Listed>> {
    let mut listed = HashMap::new();
    while let Some(Entry { path, kind, mode, owner: (owner, _), .. }) = read_framed(from)? {
        match kind {
            Kind::SameAs(_) => continue,
            Kind::File(_, ranges) => ranges
                .iter()
                .try_for_each(|(start, end)| from.seek_relative(end.saturating_sub(*start) as i64))?,
            _ => {}
        }
        listed.insert(path.into(), Listed { owner, kind: mode & libc::S_IFMT });
    }
    Ok(listed)
}

/// Makes what [`send`] has sent. None of it may exist. Returns the numbers of each original and its copy.
pub fn receive(tops: &[PathBuf], from: &mut impl Read) -> io::Result<Vec<Renumbered>> {
    receive_in(tops, from, &HashSet::new(), true)
}

/// Like [`receive`], but the folders and regular files in `kept` are there, and are used. `fills`: the files get their contents.
pub(super) fn receive_in(
    tops: &[PathBuf],
    from: &mut impl Read,
    kept: &HashSet<PathBuf>,
    fills: bool,
) -> io::Result<Vec<Renumbered>> {
    let mut made = Vec::new();
    while let Some(mut entry) = read_framed::<Option<Entry>>(from)? {
        let path = Path::new(&entry.path);
        let is_plain = path.components().all(|part| part != Component::ParentDir);
        match is_plain && super::has(tops, entry.path.as_bytes()) {
            true => make(&entry, from, kept.contains(path), fills),
            false => Err(io::Error::other("it is not part of the scratch")),
        }
        .map_err(failed(path, "made"))?;
        entry.attributes.retain(|_| fills);
        made.push(entry);
    }
    // A folder gets its mode and its times when it has its entries.
    made.iter().rev().try_for_each(|entry| complete(entry).map_err(failed(entry.path.as_ref(), "made")))?;
    let numbers = |entry: &Entry| {
        Ok(Renumbered { here: Stamp::from(&fs::symlink_metadata(&entry.path)?), was: entry.stamp })
    };
    made.iter().map(numbers).collect()
}

fn make(
    Entry { path, kind, mode, .. }: &Entry,
    from: &mut impl Read,
    is_there: bool,
    fills: bool,
) -> io::Result<()> {
    match kind {
        Kind::Folder if is_there => Ok(()),
        Kind::Folder => DirBuilder::new().mode(0o700).create(path),
        Kind::SameAs(first) => fs::hard_link(first, path),
        Kind::Symlink(target) => std::os::unix::fs::symlink(target, path),
        Kind::Special => {
            Ok(mknod(&**path, SFlag::from_bits_truncate(mode & libc::S_IFMT), Mode::S_IRWXU, 0)?)
        }
        Kind::File(length, ranges) => {
            let mut file =
                File::options().write(true).truncate(true).create_new(!is_there).mode(0o600).open(path)?;
            for &(start, end) in ranges {
                file.seek(SeekFrom::Start(start))?;
                match fills {
                    true => copy_exactly(from, &mut file, end.saturating_sub(start))?,
                    false => copy_exactly(from, &mut io::sink(), end.saturating_sub(start))?,
                }
            }
            file.set_len(*length)
        }
    }
}

fn complete(Entry { path, kind, mode, owner, times, attributes, .. }: &Entry) -> io::Result<()> {
    let name = CString::new(path.as_bytes())?;
    if matches!(kind, Kind::SameAs(_)) {
        return Ok(());
    }
    // A user namespace has numbers for one user and one group, and the files get those.
    let _ = std::os::unix::fs::lchown(path, Some(owner.0), Some(owner.1));
    if !matches!(kind, Kind::Symlink(_)) {
        attributes.iter().try_for_each(|(key, value)| xattr::set(&name, key, value, 0))?;
        fs::set_permissions(path, Permissions::from_mode(*mode))?;
    }
    let [read, written] = times.map(|(secs, ns)| TimeSpec::new(secs, ns));
    Ok(utimensat(AT_FDCWD, name.as_c_str(), &read, &written, UtimensatFlags::NoFollowSymlink)?)
}

//! Copies a frozen job's own files to the same paths at its new home: contents and holes, names, modes, times and attributes.
//! Both ends have the rights of the job's owner.

use super::{hear, tell};
use anyhow::{Context, bail, ensure};
use linux::renumbering::{Renumbered, Stamp};
use linux::xattr;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Whence, lseek, mkfifo};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ffi::{CString, OsString};
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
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
    Fifo,
}

/// Sends those of these files and folders that exist, with all that is in them.
pub fn send(tops: &[PathBuf], out: &mut impl Write) -> anyhow::Result<()> {
    let (mut left, mut known) = (tops.to_vec(), HashMap::new());
    left.retain(|top| top.symlink_metadata().is_ok());
    while let Some(path) = left.pop() {
        let sent = send_one(&path, &mut left, &mut known, out);
        sent.with_context(|| format!("its file {} cannot go along", path.display()))?;
    }
    Ok(tell(out, &None::<Entry>)?)
}

/// Adds the entries of a folder to `left`. `known`: the first names of files that have several.
fn send_one(
    path: &Path,
    left: &mut Vec<PathBuf>,
    known: &mut HashMap<(u64, u64), OsString>,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let (found, mut file) = (path.symlink_metadata()?, None);
    let kind = match found.file_type() {
        kind if kind.is_dir() => {
            left.extend(fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?);
            Kind::Folder
        }
        _ if let Some(first) = known.get(&(found.dev(), found.ino())) => Kind::SameAs(first.clone()),
        kind if kind.is_file() => Kind::File(found.len(), filled(file.insert(File::open(path)?), &found)?),
        kind if kind.is_symlink() => Kind::Symlink(fs::read_link(path)?.into()),
        kind if kind.is_fifo() => Kind::Fifo,
        _ => bail!("it is a socket or a device"),
    };
    if found.nlink() > 1 && !found.is_dir() {
        known.entry((found.dev(), found.ino())).or_insert_with(|| path.into());
    }
    let times = [(found.atime(), found.atime_nsec()), (found.mtime(), found.mtime_nsec())];
    let attributes = if found.is_symlink() { Vec::new() } else { attributes(path)? };
    let entry =
        Entry { path: path.into(), kind, mode: found.mode(), times, attributes, stamp: Stamp::from(&found) };
    tell(out, &Some(&entry))?;
    if let (Kind::File(_, ranges), Some(file)) = (&entry.kind, &mut file) {
        for &(start, end) in ranges {
            file.seek(SeekFrom::Start(start))?;
            ensure!(io::copy(&mut file.take(end - start), out)? == end - start, "it has become shorter");
        }
    }
    Ok(())
}

/// The ranges of a file that are no holes.
fn filled(file: &File, found: &Metadata) -> io::Result<Vec<(u64, u64)>> {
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

/// Makes what [`send`] has sent. None of it may exist. Returns the numbers of each original and its copy.
pub fn receive(tops: &[PathBuf], from: &mut impl Read) -> anyhow::Result<Vec<Renumbered>> {
    let mut made = Vec::new();
    let failed = |entry: &Entry| format!("its file {} cannot be made", entry.path.display());
    while let Some(entry) = hear::<Option<Entry>>(from).context("receiving its files")? {
        let path = Path::new(&entry.path);
        let is_inside = path.components().all(|part| part != Component::ParentDir);
        ensure!(is_inside && tops.iter().any(|top| path.starts_with(top)), failed(&entry));
        make(path, &entry.kind, from).with_context(|| failed(&entry))?;
        made.push(entry);
    }
    // A folder gets its mode and its times when it has its entries.
    made.iter().rev().try_for_each(|entry| complete(entry).with_context(|| failed(entry)))?;
    let numbers = |entry: &Entry| {
        let copy = fs::symlink_metadata(&entry.path).with_context(|| failed(entry))?;
        Ok(Renumbered { here: Stamp::from(&copy), was: entry.stamp })
    };
    made.iter().map(numbers).collect()
}

fn make(path: &Path, kind: &Kind, from: &mut impl Read) -> io::Result<()> {
    match kind {
        Kind::Folder => DirBuilder::new().mode(0o700).create(path),
        Kind::SameAs(first) => fs::hard_link(first, path),
        Kind::Symlink(target) => std::os::unix::fs::symlink(target, path),
        Kind::Fifo => Ok(mkfifo(path, Mode::S_IRWXU)?),
        Kind::File(length, ranges) => {
            let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
            for &(start, end) in ranges {
                file.seek(SeekFrom::Start(start))?;
                io::copy(&mut from.take(end.saturating_sub(start)), &mut file)?;
            }
            file.set_len(*length)
        }
    }
}

fn complete(Entry { path, kind, mode, times, attributes, .. }: &Entry) -> io::Result<()> {
    let name = CString::new(path.as_bytes())?;
    if !matches!(kind, Kind::Symlink(_) | Kind::SameAs(_)) {
        attributes.iter().try_for_each(|(key, value)| xattr::set(&name, key, value, 0))?;
        fs::set_permissions(path, Permissions::from_mode(*mode))?;
    }
    let [read, written] = times.map(|(secs, ns)| TimeSpec::new(secs, ns));
    Ok(utimensat(AT_FDCWD, name.as_c_str(), &read, &written, UtimensatFlags::NoFollowSymlink)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    #[test]
    fn a_tree_comes_again_as_it_was() {
        let place = tempfile::tempdir().expect("a folder");
        let tops = ["own", "missing"].map(|name| place.path().join(name));
        let at = |name: &str| tops[0].join(name);
        fs::create_dir_all(at("below")).expect("made");
        File::create(at("holes")).and_then(|file| file.write_all_at(b"end", 1 << 30)).expect("written");
        fs::hard_link(at("holes"), at("below/same")).expect("linked");
        std::os::unix::fs::symlink("nowhere", at("link")).expect("linked");
        fs::set_permissions(at("below"), Permissions::from_mode(0o750)).expect("set");
        let look = || {
            ["", "below", "below/same", "holes", "link"].map(|name| {
                let found = at(name).symlink_metadata().expect("is there");
                (found.mode(), found.nlink(), found.modified().ok(), found.is_file().then_some(found.len()))
            })
        };
        let (before, mut sent) = (look(), Vec::new());
        send(&tops, &mut sent).expect("sent");
        assert!(sent.len() < 1 << 22 && receive(&tops, &mut &sent[..]).is_err());
        fs::remove_dir_all(&tops[0]).expect("removed");
        assert!(receive(&tops[1..], &mut &sent[..]).is_err());
        receive(&tops, &mut &sent[..]).expect("received");
        let mut end = [0; 4];
        File::open(at("below/same"))
            .and_then(|file| file.read_exact_at(&mut end, (1 << 30) - 1))
            .expect("read");
        assert_eq!((look(), &end), (before, b"\0end"));
    }
}

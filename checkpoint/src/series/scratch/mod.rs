//! A job's scratch: the files that are its alone, such as its `$TMPDIR`. They go along to another home, and lie beside each checkpoint.
//!
//! ```text
//! "mos-scratch" | format (u8) | the paths of the top files and folders | their entries  | BLAKE3 of all that
//! ```

pub mod tree;

use super::disk::{create, open_plain};
use crate::image::codec::{read_framed, write_framed};
use crate::image::{Backing, FileKind, ProcessImage};
use linux::renumbering::Renumbered;
use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tree::Listed;

const MAGIC: &[u8] = b"mos-scratch";
const FORMAT: u8 = 1;
const BUFFER: usize = 256 << 10;
/// The name of the copy for a checkpoint that has no number yet.
pub(super) const DRAFT: &str = ".scratch";

/// Whether a path is one of `tops`, or lies below one.
pub fn has(tops: &[PathBuf], path: &[u8]) -> bool {
    tops.iter().any(|top| Path::new(OsStr::from_bytes(path)).starts_with(top))
}

struct Hashing {
    file: File,
    hasher: blake3::Hasher,
    most: u64,
}

impl Write for Hashing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.hasher.count() + bytes.len() as u64 > self.most {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.file.write(bytes).inspect(|&written| _ = self.hasher.update(&bytes[..written]))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes a copy of at most so many bytes. Nobody may change the files meanwhile. Nothing is left after an error.
pub fn save(tops: &[PathBuf], to: &Path, most: u64) -> io::Result<File> {
    let write = || {
        let hashing = Hashing { file: create(to)?, hasher: blake3::Hasher::new(), most };
        let mut out = BufWriter::with_capacity(BUFFER, hashing);
        out.write_all(&[MAGIC, &[FORMAT]].concat())?;
        write_framed(&mut out, &Vec::from_iter(tops.iter().map(|top| top.as_os_str())))?;
        tree::send(tops, &mut out)?;
        let Hashing { mut file, hasher, .. } = out.into_inner()?;
        file.write_all(hasher.finalize().as_bytes()).map(|()| file)
    };
    write().inspect_err(|_| drop(fs::remove_file(to)))
}

/// Copies the scratch of a frozen job, if it has one, for the checkpoint that is being written in a folder.
pub fn save_draft(scratch: Option<&PathBuf>, folder: &Path) -> io::Result<()> {
    scratch.map_or(Ok(()), |top| save(std::slice::from_ref(top), &folder.join(DRAFT), u64::MAX).map(drop))
}

/// A copy that has been found whole.
pub struct Saved {
    file: File,
    /// The top files and folders.
    pub tops: Vec<PathBuf>,
    /// The place of the first entry.
    entries_at: u64,
    listed: HashMap<PathBuf, Listed>,
}

impl Saved {
    /// Reads a copy to its end.
    pub fn open(path: &Path) -> io::Result<Saved> {
        let read = || {
            let (mut file, mut head) = (open_plain(path)?, [0; MAGIC.len() + 1]);
            let length = file.metadata()?.len().saturating_sub(blake3::OUT_LEN as u64);
            let (mut hasher, mut sum) = (blake3::Hasher::new(), [0; blake3::OUT_LEN]);
            hasher.update_reader((&file).take(length))?;
            if file.read_exact(&mut sum).is_err() || hasher.finalize() != sum {
                return Err(io::Error::other("it is damaged"));
            }
            file.rewind().and_then(|()| file.read_exact(&mut head))?;
            if head[..] != [MAGIC, &[FORMAT]].concat() {
                let format = head[MAGIC.len()];
                return Err(io::Error::other(format!("it has format {format}, and not {FORMAT}")));
            }
            let tops = read_framed::<Vec<OsString>>(&mut file)?.into_iter().map(PathBuf::from).collect();
            let entries_at = file.stream_position()?;
            let listed = tree::list(&mut BufReader::new(&file))?;
            Ok(Saved { file, tops, entries_at, listed })
        };
        read().map_err(|error: io::Error| io::Error::other(format!("{}: {error}", path.display())))
    }

    /// Fails if somebody else has taken the name of a top file or folder. Everybody can make names in `/tmp`.
    pub fn check_owners(&self) -> io::Result<()> {
        for top in &self.tops {
            let owners = [self.listed.get(top).map(|one| one.owner), Some(nix::unistd::geteuid().as_raw())];
            if top.symlink_metadata().is_ok_and(|found| !owners.contains(&Some(found.uid()))) {
                return Err(io::Error::other(format!("{} belongs to another user", top.display())));
            }
        }
        Ok(())
    }

    /// Makes the files as they were, and removes all others. A folder, or a file with one name, keeps its inode if it is still there.
    pub fn put_back(&self) -> io::Result<Vec<Renumbered>> {
        self.check_owners()?;
        let kept = clear_all(&self.tops, &self.listed)?;
        tree::receive_in(&self.tops, &mut self.entries()?, &kept, true)
    }

    /// Makes the files without their contents, in top folders that are there and empty.
    pub fn outline(&self) -> io::Result<Vec<Renumbered>> {
        tree::receive_in(&self.tops, &mut self.entries()?, &self.tops.iter().cloned().collect(), false)
    }

    fn entries(&self) -> io::Result<impl Read> {
        (&self.file).seek(SeekFrom::Start(self.entries_at))?;
        Ok(BufReader::with_capacity(BUFFER, &self.file))
    }
}

/// Removes those of these files and folders that exist, with all that is in them.
pub fn remove(tops: &[PathBuf]) -> io::Result<()> {
    clear_all(tops, &HashMap::new()).map(drop)
}

/// Removes all at and below `tops` that cannot be used for the `listed` files. Returns the rest.
fn clear_all(tops: &[PathBuf], listed: &HashMap<PathBuf, Listed>) -> io::Result<HashSet<PathBuf>> {
    let mut kept = HashSet::new();
    for (top, found) in tops.iter().filter_map(|top| Some((top, top.symlink_metadata().ok()?))) {
        clear(top, found.dev(), listed, &mut kept)?;
    }
    Ok(kept)
}

fn clear(
    path: &Path,
    device: u64,
    listed: &HashMap<PathBuf, Listed>,
    kept: &mut HashSet<PathBuf>,
) -> io::Result<()> {
    let named = |error| io::Error::other(format!("{} cannot be replaced: {error}", path.display()));
    let found = path.symlink_metadata().map_err(named)?;
    let is_plain = found.is_dir() || found.is_file() && found.nlink() == 1;
    let stays = is_plain && listed.get(path).is_some_and(|one| one.kind == found.mode() & libc::S_IFMT);
    if found.is_dir() && found.dev() != device {
        return Err(named(io::Error::other("a file system is mounted there")));
    }
    if found.is_dir() || stays {
        fs::set_permissions(path, Permissions::from_mode(0o700)).map_err(named)?;
    }
    if found.is_dir() {
        let entries = fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(named)?;
        entries.iter().try_for_each(|entry| clear(&entry.path(), device, listed, kept))?;
    }
    match (stays, found.is_dir()) {
        (true, _) => tree::remove_attributes(path).map(|()| _ = kept.insert(path.into())),
        (false, true) => fs::remove_dir(path),
        (false, false) => fs::remove_file(path),
    }
    .map_err(named)
}

/// Drops what the images have noted to judge these files by, or to make them again.
pub fn unmark(images: &mut [ProcessImage], tops: &[PathBuf]) {
    for noted in images.iter_mut().map(|image| &mut image.supplement) {
        noted.marks.retain(|one| !has(tops, &one.path));
        noted.spares.retain(|one| !has(tops, &one.path));
        noted.temporaries.retain(|one| !has(tops, &one.path));
    }
}

/// Has the images use the files that have been made for them at `tops`. An error tells why they cannot.
pub fn adopt(images: &mut [ProcessImage], tops: &[PathBuf]) -> Result<(), String> {
    // The positions at the beginning and at the end of a folder (`ext4_get_htree_eof`, `DIR_OFFSET_EOD` of tmpfs).
    const EVERYWHERE: [u64; 3] = [0, i64::MAX as u64, i32::MAX as u64];
    let id_of = |path: &[u8]| {
        let found = fs::metadata(OsStr::from_bytes(path)).ok().filter(|_| has(tops, path))?;
        Some((found.dev(), found.ino()))
    };
    let is_same_boot = images[0].supplement.boot_id == linux::kernel::boot_id();
    for file in images.iter().flat_map(|image| &image.files.files) {
        if file.kind == FileKind::Directory
            && !EVERYWHERE.contains(&file.pos)
            && id_of(&file.link).is_some_and(|id| !is_same_boot || id != (file.stat.0, file.stat.1))
        {
            let name = String::from_utf8_lossy(&file.link);
            return Err(format!("it has read a part of the folder {name}, whose copy has another order"));
        }
    }
    unmark(images, tops);
    for vma in images.iter_mut().flat_map(|image| &mut image.mm.vmas) {
        if let Backing::File(file) = &mut vma.backing
            && let Some(id) = id_of(&file.path).filter(|_| !file.deleted)
        {
            (file.dev, file.ino) = id;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;

//! Copies of the files that processes change in place, such as databases. A length cannot bring such a file back.
//!
//! The copies of a checkpoint lie in a folder beside its manifest, each under the hash of its file's path. A copy is a reflink
//! where the file system has them. Elsewhere only small files are copied, as their processes stand meanwhile.

use super::scratch::tree::filled;
use crate::image::marks::FileMark;
use crate::inspect::marks::{is_shared_memory, open_quietly};
use linux::file_lock::others_have;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// The folder for the copies of a checkpoint that has no number yet.
const DRAFT: &str = ".files";
/// Most bytes of one checkpoint that are copied without reflinks.
const BUDGET: u64 = 4 << 20;
/// Most bytes of POSIX shared memory that are copied. It holds state of the processes, such as messages between ranks of MPI.
const MEMORY_BUDGET: u64 = 256 << 20;

/// The copies of one checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Copies(PathBuf);

impl Copies {
    /// The copies of the checkpoint with this manifest.
    pub fn of(manifest: &Path) -> Copies {
        Copies(manifest.with_extension("files"))
    }

    /// The copies of the checkpoint that is being written in a folder.
    pub fn of_draft(folder: &Path) -> Copies {
        Copies(folder.join(DRAFT))
    }

    fn place(&self, path: &[u8]) -> PathBuf {
        self.0.join(&blake3::hash(path).to_hex()[..32])
    }

    /// Copies files that nobody writes meanwhile. Returns the paths of those that have got reflinks. A file that cannot be
    /// copied is left out: a restore names it if it has changed.
    pub fn take<'a>(&self, files: impl Iterator<Item = &'a FileMark>) -> Vec<Vec<u8>> {
        let mut budgets = [BUDGET, MEMORY_BUDGET];
        let is_shared = |mark: &&FileMark| {
            let copied = self.copy(mark, &mut budgets[usize::from(is_shared_memory(mark))]);
            copied.inspect_err(|_| drop(fs::remove_file(self.place(&mark.path)))).unwrap_or(false)
        };
        files.filter(is_shared).map(|mark| mark.path.clone()).collect()
    }

    /// Copies one file. Returns whether the copy is a reflink.
    fn copy(&self, mark: &FileMark, budget: &mut u64) -> io::Result<bool> {
        let mut original = open_quietly(&mark.path)?;
        let found = original.metadata()?;
        if (found.dev(), found.ino()) != mark.id {
            return Err(io::ErrorKind::NotFound.into());
        }
        super::disk::make_folder(&self.0)?;
        let mut copy = create(&self.place(&mark.path))?;
        if rustix::fs::ioctl_ficlone(&copy, &original).is_ok() {
            return Ok(true);
        }
        let ranges = filled(&original, &found)?;
        let bytes = ranges.iter().map(|(start, end)| end - start).sum();
        *budget = budget.checked_sub(bytes).ok_or(io::ErrorKind::FileTooLarge)?;
        for (start, end) in ranges {
            original.seek(SeekFrom::Start(start)).and(copy.seek(SeekFrom::Start(start)))?;
            io::copy(&mut (&mut original).take(end - start), &mut copy)?;
        }
        copy.set_len(found.len()).map(|()| false)
    }

    /// Puts the copies on the disk, as those of another checkpoint.
    pub(super) fn commit(&self, to: &Copies) -> io::Result<()> {
        // A writer that was killed may have left copies without a manifest.
        to.remove()?;
        let Ok(entries) = fs::read_dir(&self.0) else { return Ok(()) };
        let paths: Vec<PathBuf> = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
        if paths.is_empty() {
            return Ok(());
        }
        paths.iter().chain([&self.0]).try_for_each(|path| File::open(path)?.sync_all())?;
        fs::rename(&self.0, &to.0)
    }

    /// Removes the copies.
    pub(super) fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.0).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        })
    }

    /// The copy of a file, if there is one with the marked length. A file that another process has open is not the job's
    /// alone, and must not be set back.
    pub fn find(&self, mark: &FileMark) -> Option<PathBuf> {
        let place = self.place(&mark.path);
        let is_there = fs::metadata(&place).is_ok_and(|found| found.is_file() && found.len() == mark.size);
        let is_in_use = || open_quietly(&mark.path).is_ok_and(|file| others_have(file.as_fd()));
        (is_there && !is_in_use()).then_some(place)
    }

    /// A new name beside the copies, under which a restore keeps what it replaces of a file.
    pub fn place_for_replaced(&self, path: &Path) -> PathBuf {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.place(path.as_os_str().as_bytes()).with_extension(format!("replaced-{}", now.as_millis()))
    }
}

/// Writes the dirty pages of files to the disk, so that their reflinks need not wait for that.
pub fn write_out(paths: &[Vec<u8>]) {
    // A file may be gone by now.
    paths.iter().for_each(|path| drop(open_quietly(path).and_then(|file| file.sync_data())));
}

fn create(path: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

/// Copies a file to a new name, and puts the copy on the disk.
pub fn keep(path: &Path, to: &Path) -> io::Result<()> {
    let mut copy = create(to)?;
    io::copy(&mut File::open(path)?, &mut copy)?;
    copy.sync_all()
}

/// Gives a file the contents of its copy. The file stays the same one, as processes have it open or mapped already.
pub fn put_back(copy: &Path, path: &[u8]) -> io::Result<()> {
    let (mut copy, mut file) =
        (File::open(copy)?, File::options().write(true).open(OsStr::from_bytes(path))?);
    // Emptying the file would take their own pages from processes that have mapped it privately.
    file.set_len(copy.metadata()?.len())?;
    // copy_file_range(2) makes a reflink where it can.
    io::copy(&mut copy, &mut file).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inspect::marks;

    #[test]
    fn a_file_comes_back_from_its_copy_unless_it_was_replaced_or_is_in_use() {
        let folder = tempfile::tempdir().expect("a folder");
        let [mark, replaced] = ["db", "replaced"].map(|name| {
            let path = folder.path().join(name);
            fs::write(&path, "as it was").expect("written");
            marks::take(path.as_os_str().as_bytes(), None, &mut 0).expect("a file")
        });
        fs::write(folder.path().join("new"), "other one").expect("written");
        fs::rename(folder.path().join("new"), folder.path().join("replaced")).expect("renamed");
        let (draft, copies) =
            (Copies::of_draft(folder.path()), Copies::of(&folder.path().join("000001.json")));
        draft.take([&mark, &replaced].into_iter());
        draft.commit(&copies).expect("committed");
        assert_eq!((draft.find(&mark), copies.find(&replaced)), (None, None));
        let _in_use = File::open(folder.path().join("db")).expect("opened");
        assert_eq!(copies.find(&mark), None);
        for since in ["short", "much longer than it was"] {
            fs::write(folder.path().join("db"), since).expect("written");
            put_back(&copies.place(&mark.path), &mark.path).expect("put back");
            assert_eq!(fs::read_to_string(folder.path().join("db")).expect("read"), "as it was");
        }
    }
}

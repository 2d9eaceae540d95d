//! Makes files, directories and links without a name. Each is made where it was, and its name is removed again. The
//! contents of files are objects of the image ([`crate::restore::memory::objects`]).
//!
//! Missing directories on the way are made for that moment. `/proc/PID/fd` then shows the name that the file had.

use crate::image::OpenFile;
use crate::restore::RestoreError;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::{AccessFlags, UnlinkatFlags, access, mkdir, symlinkat, unlinkat};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// Most names that are tried, as some may be in use.
const NAMES: u32 = 1000;

/// The path that the file had: its link without the kernel's " (deleted)".
pub(super) fn base(file: &OpenFile) -> Result<&[u8], RestoreError> {
    let base = file.link.strip_suffix(b" (deleted)").filter(|base| base.first() == Some(&b'/'));
    base.ok_or_else(|| RestoreError::inconsistent("a file without a name has one"))
}

/// Makes something at the path `base`, or at the first free path like it. Gives that path too.
pub(super) fn with_free_name<T>(
    base: &[u8],
    make: impl Fn(&OsStr) -> Result<T, Errno>,
) -> Result<(OsString, T), Errno> {
    for n in 0..NAMES {
        let mut name = base.to_vec();
        if n > 0 {
            name.extend_from_slice(format!(".{n}").as_bytes());
        }
        let name = OsString::from_vec(name);
        match make(&name) {
            Err(Errno::EEXIST) => {}
            made => return made.map(|made| (name, made)),
        }
    }
    Err(Errno::EEXIST)
}

/// Directories that were made for a moment. Dropped, they are removed.
struct Temporary(Vec<PathBuf>);

impl Temporary {
    /// Makes the missing directories that lead to `path`.
    fn to(path: &Path) -> Result<Temporary, Errno> {
        let mut made = Temporary(Vec::new());
        let missing: Vec<&Path> = path.ancestors().skip(1).take_while(|above| !above.exists()).collect();
        for directory in missing.into_iter().rev() {
            mkdir(directory, Mode::S_IRWXU)?;
            made.0.push(directory.to_path_buf());
        }
        Ok(made)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        for directory in self.0.iter().rev() {
            let _ = unlinkat(nix::fcntl::AT_FDCWD, directory, UnlinkatFlags::RemoveDir);
        }
    }
}

/// Makes something at `path`, opens it by `open`, and removes its name by `remove`. If nothing can be made there (the
/// file system is gone or read-only), the directory for temporary files serves: no name leads to the result anyway.
fn pass<M, T>(
    path: &[u8],
    make: impl Fn(&OsStr) -> Result<M, Errno>,
    open: impl Fn(&OsStr, M) -> Result<T, Errno>,
    remove: UnlinkatFlags,
) -> Result<T, Errno> {
    let at = |path: &Path| {
        let _temporary = Temporary::to(path)?;
        let (name, made) = with_free_name(path.as_os_str().as_bytes(), &make)?;
        let opened = open(&name, made);
        unlinkat(nix::fcntl::AT_FDCWD, name.as_os_str(), remove)?;
        opened
    };
    let path = Path::new(OsStr::from_bytes(path));
    at(path).or_else(|errno| at(&elsewhere(path)).map_err(|_| errno))
}

/// A path for something that cannot be made at `path`.
fn elsewhere(path: &Path) -> PathBuf {
    std::env::temp_dir().join(path.file_name().unwrap_or(OsStr::new("removed")))
}

/// Fails if nothing without a name can be made for this path, by an ordinary user too. Makes nothing.
pub(crate) fn can_pass(path: &[u8]) -> Result<(), Errno> {
    let path = Path::new(OsStr::from_bytes(path));
    let can = |path: &Path| {
        let above = path.ancestors().skip(1).find(|above| above.exists()).unwrap_or(Path::new("/"));
        access(above, AccessFlags::W_OK | AccessFlags::X_OK)
    };
    can(path).or_else(|errno| can(&elsewhere(path)).map_err(|_| errno))
}

/// Makes a file that had this path, and has no name. `temporary`: the access mode of a file that was made with
/// `O_TMPFILE`.
pub(crate) fn create(path: &[u8], temporary: Option<u32>) -> Result<File, Errno> {
    let mode = Mode::S_IRUSR | Mode::S_IWUSR;
    let Some(access) = temporary else {
        let flags = OFlag::O_RDWR | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW | OFlag::O_CREAT | OFlag::O_EXCL;
        return pass(
            path,
            |name| open(name, flags, mode),
            |_, made| Ok(made.into()),
            UnlinkatFlags::NoRemoveDir,
        );
    };
    let flags = OFlag::from_bits_retain(libc::O_TMPFILE | access as i32 & libc::O_ACCMODE | libc::O_CLOEXEC);
    let mut directory = Path::new(OsStr::from_bytes(path));
    while let Some(above) = directory.parent() {
        directory = above;
        match open(directory, flags, mode) {
            Err(Errno::ENOENT | Errno::ENOTDIR) => {}
            made => return made.map(File::from),
        }
    }
    Err(Errno::ENOENT)
}

/// Makes a directory that had this path, and was removed while a process was in it or had it open.
pub(crate) fn removed_directory(path: &[u8], mode: Mode, flags: OFlag) -> Result<OwnedFd, Errno> {
    let opened = |name: &OsStr, ()| open(name, flags | OFlag::O_CLOEXEC, Mode::empty());
    pass(path, |name| mkdir(name, mode), opened, UnlinkatFlags::RemoveDir)
}

/// Makes a symbolic link that was removed while it was open (`O_PATH | O_NOFOLLOW`).
pub(super) fn removed_link(path: &[u8], target: &[u8], flags: OFlag) -> Result<OwnedFd, Errno> {
    let make = |name: &OsStr| symlinkat(OsStr::from_bytes(target), nix::fcntl::AT_FDCWD, name);
    let opened = |name: &OsStr, ()| open(name, flags | OFlag::O_CLOEXEC, Mode::empty());
    pass(path, make, opened, UnlinkatFlags::NoRemoveDir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[test]
    fn what_leads_to_it_is_there_for_a_moment() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("a/b/c");
        let link = |fd: i32| std::fs::read_link(format!("/proc/self/fd/{fd}")).expect("a link");
        let gone = PathBuf::from(format!("{} (deleted)", path.display()));
        let bytes = path.as_os_str().as_bytes();
        let removed = removed_directory(bytes, Mode::S_IRWXU, OFlag::O_RDONLY).expect("makes it");
        assert_eq!(link(removed.as_raw_fd()), gone);
        let file = create(bytes, None).expect("makes it");
        assert_eq!(link(file.as_raw_fd()), gone);
        let place = removed_link(bytes, b"to", OFlag::O_PATH | OFlag::O_NOFOLLOW).expect("makes it");
        assert_eq!(nix::fcntl::readlinkat(&place, "").expect("reads"), "to");
        assert_eq!(std::fs::read_dir(dir.path()).expect("lists").count(), 0);
        // Nothing can be made in `/proc`, where the folder of an ended process was.
        let removed = removed_directory(b"/proc/0/folder-of-one-that-ended", Mode::S_IRWXU, OFlag::O_RDONLY)
            .expect("makes it");
        assert!(link(removed.as_raw_fd()).to_string_lossy().ends_with("/folder-of-one-that-ended (deleted)"));
        assert_eq!(can_pass(b"/proc/0/folder-of-one-that-ended"), Ok(()));
    }
}

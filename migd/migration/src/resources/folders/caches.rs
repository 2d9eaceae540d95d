//! Brings the caches of two NFS clients into step when a job goes from one to the other (nfs(5), "Data and metadata coherence").
//!
//! The source writes back what the job has open. The target then forgets all names that nobody uses, and asks the server about the rest.

use checkpoint::image::{Backing, FileKind, ProcessImage};
use checkpoint::inspect::mapped_files::named_and_written;
use linux::rights::Rights;
use linux::{fd, mounts, proc, statx};
use machine::shared_folder::Folder;
use nix::fcntl::{AT_FDCWD, OFlag, open};
use nix::sys::stat::Mode;
use std::collections::BTreeSet;
use std::ffi::{CString, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use wire::folders::Folders;

/// Whether a path is the name that NFS gives to a file which is removed while it is open. The client removes that name at its last close.
pub fn is_removed(folder: &Folder, path: &[u8]) -> bool {
    let name = path.rsplit(|byte| *byte == b'/').next().and_then(|name| name.strip_prefix(b".nfs"));
    folder.has_loose_caches()
        && name.is_some_and(|number| number.len() == 24 && number.iter().all(u8::is_ascii_hexdigit))
}

/// Sends the server what a frozen process has written. `pid`: its number on this node.
///
/// The close of a second descriptor does that, and tells of a failure without keeping it from the process (`nfs_file_flush`).
pub fn write_back(folders: &Folders, user: &Rights, pid: i32, image: &ProcessImage) -> Result<(), String> {
    let is_loose = |path: &[u8]| folders.of(path).is_some_and(Folder::has_loose_caches);
    let flush = |path: &[u8], copy: io::Result<OwnedFd>| {
        let closed = copy.and_then(|copy| Ok(nix::unistd::close(copy)?));
        closed.map_err(|error| format!("{} cannot be written back: {error}", String::from_utf8_lossy(path)))
    };
    for (fd, file) in image.files.first_fds().into_iter().zip(&image.files.files) {
        let is_written = file.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
        if let (Some(fd), FileKind::Regular { .. }) = (fd, &file.kind)
            && is_written
            && is_loose(&file.link)
        {
            flush(&file.link, fd::copy_of(pid, fd).map_err(Into::into))?;
        }
    }
    for vma in &image.mm.vmas {
        if let Some(file) = named_and_written(vma).filter(|file| is_loose(&file.path)) {
            let link = format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end);
            let copy = || {
                let place = open(link.as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
                let path = format!("/proc/self/fd/{}", place.as_raw_fd());
                user.act(|| File::options().write(true).open(path))?.map(OwnedFd::from)
            };
            flush(&file.path, copy())?;
        }
    }
    Ok(())
}

/// Has this node's kernel learn what other clients have changed in the folders.
pub fn refresh(folders: &Folders, user: &Rights) -> Result<(), String> {
    for folder in folders.loose() {
        let refreshed = folder.check_server().and_then(|()| {
            mounts::forget_names(&folder.path).map_err(|errno| errno.to_string())?;
            let used = InUse::of(folder);
            user.act(|| used.renew()).map_err(|error| error.to_string())
        });
        refreshed
            .map_err(|why| format!("the caches of {} cannot be emptied: {why}", folder.path.display()))?;
    }
    Ok(())
}

/// The paths in a folder that the kernel cannot forget, as processes of this node use them.
struct InUse {
    /// A folder comes before what is in it.
    paths: BTreeSet<PathBuf>,
    /// The files that are mapped shared. A page fault checks no cache, and a read does.
    mapped: BTreeSet<PathBuf>,
}

impl InUse {
    fn of(folder: &Folder) -> InUse {
        let mut used = InUse { paths: [folder.path.clone()].into(), mapped: BTreeSet::new() };
        let path_of = |link: Vec<u8>| folder.has(&link).then(|| PathBuf::from(OsString::from_vec(link)));
        let mut found = BTreeSet::new();
        for pid in proc::pids() {
            let links = proc::fds(pid).into_iter().map(|fd| format!("fd/{fd}")).chain(["cwd".into()]);
            found.extend(links.filter_map(|link| path_of(proc::link(pid, &link).ok()?)));
            for vma in proc::maps::parse(&proc::read(pid, "maps").unwrap_or_default()) {
                let Backing::File(file) = vma.backing else { continue };
                let Some(path) = path_of(file.path) else { continue };
                // The result of a write under a private mapping is not defined (mmap(2)), so only its name has to be right.
                found.extend(if vma.shared { Some(path.clone()) } else { path.parent().map(Into::into) });
                used.mapped.extend(vma.shared.then_some(path));
            }
        }
        let ways = found.iter().flat_map(|path| path.ancestors().take_while(|up| *up != folder.path));
        used.paths.extend(ways.map(Path::to_owned));
        used
    }

    /// Asks the server about each path. One that is gone, or closed to the user, needs nothing more.
    fn renew(&self) {
        for path in
            self.paths.iter().filter_map(|path| CString::new(path.as_os_str().as_encoded_bytes()).ok())
        {
            let flags = libc::AT_STATX_FORCE_SYNC | libc::AT_SYMLINK_NOFOLLOW;
            let _ = statx::statx(AT_FDCWD, &path, flags, statx::MASK);
        }
        for path in &self.mapped {
            let file =
                File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path);
            let _ = file.and_then(|mut file| file.read(&mut [0]));
        }
    }
}

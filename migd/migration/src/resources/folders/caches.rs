//! Brings the caches of two NFS clients into step when a job goes from one to the other (nfs(5), "Data and metadata coherence").
//!
//! The source writes everything back. The target then forgets all names that nobody uses, and asks the server about the rest.

use checkpoint::image::{Backing, FileKind, ProcessImage};
use checkpoint::inspect::mapped_files::named_and_written;
use linux::proc::mountinfo;
use linux::rights::Rights;
use linux::{fd, mounts, proc, statx};
use machine::shared_folder::{Folder, Sharing, in_time};
use nix::fcntl::{AT_FDCWD, OFlag, open};
use nix::sys::stat::Mode;
use nix::sys::statvfs::statvfs;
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

/// Closes a second descriptor of a file. That sends NFS what was written, and tells of a failure without keeping it from the process
/// (`nfs_file_flush`).
fn flush(path: &[u8], copy: io::Result<OwnedFd>) -> Result<(), String> {
    let closed = copy.and_then(|copy| Ok(nix::unistd::close(copy)?));
    closed.map_err(|error| format!("{} cannot be written back: {error}", String::from_utf8_lossy(path)))
}

/// Sends the servers what a frozen process has written to those of its open files whose paths are chosen. `pid`: its number on this node.
pub fn flush_open(pid: i32, image: &ProcessImage, is_chosen: impl Fn(&[u8]) -> bool) -> Result<(), String> {
    for (fd, file) in image.files.first_fds().into_iter().zip(&image.files.files) {
        let is_written = file.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
        if let (Some(fd), FileKind::Regular { .. }) = (fd, &file.kind)
            && is_written
            && is_chosen(&file.link)
        {
            flush(&file.link, fd::copy_of(pid, fd).map_err(Into::into))?;
        }
    }
    Ok(())
}

/// Sends the servers what a frozen process has written to the files that it has open or mapped in these folders.
pub fn write_back(folders: &Folders, user: &Rights, pid: i32, image: &ProcessImage) -> Result<(), String> {
    let is_loose = |path: &[u8]| folders.of(path).is_some_and(Folder::has_loose_caches);
    flush_open(pid, image, is_loose)?;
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

/// The mount points of NFS whose caches a job's way between two nodes touches.
pub struct Loose(Vec<PathBuf>);

impl Loose {
    pub fn of(folders: &Folders) -> Loose {
        Loose(folders.loose().map(|folder| folder.path.clone()).collect())
    }

    /// The mounts in, at and above the folders of the setting `shared`, whether guests can use them directly or not.
    pub fn around(shared: Vec<PathBuf>) -> Result<Loose, String> {
        let mut mounts = mountinfo::own().map_err(|error| error.to_string())?;
        mounts.retain(|mount| Sharing::of(mount) == Some(Sharing::Nfs) && !mount.has("ro"));
        let paths = in_time(move || Vec::from_iter(shared.iter().flat_map(|name| name.canonicalize())))
            .map_err(|why| format!("a shared folder cannot be found: {why}"))?;
        let is_near =
            |point: &PathBuf| paths.iter().any(|path| path.starts_with(point) || point.starts_with(path));
        Ok(Loose(mounts.into_iter().map(|mount| mount.point).filter(is_near).collect()))
    }

    /// Sends the servers all that waits on this node, and forgets the names that nobody uses (`nfs_reconfigure`).
    ///
    /// No close sends the pages of a mapping that has outlived its descriptor.
    pub fn empty(&self) -> Result<(), String> {
        self.0.iter().try_for_each(|point| {
            let asked = point.clone();
            // The next call would wait for a silent server beyond any signal.
            in_time(move || _ = statvfs(&asked))
                .and_then(|()| mounts::forget_names(point).map_err(|errno| errno.to_string()))
                .map_err(|why| format!("the caches of {} cannot be emptied: {why}", point.display()))
        })
    }

    /// Has this node's kernel learn what other clients have changed.
    pub fn refresh(&self, user: &Rights) -> Result<(), String> {
        self.empty()?;
        let renew = |used: InUse| user.act(|| used.renew()).map_err(|error| error.to_string());
        self.0.iter().map(|point| InUse::below(point)).try_for_each(renew)
    }
}

/// The paths in a folder that the kernel cannot forget, as processes of this node use them.
struct InUse {
    /// A folder comes before what is in it.
    paths: BTreeSet<PathBuf>,
    /// The files that are mapped shared. A page fault checks no cache, and a read does.
    mapped: BTreeSet<PathBuf>,
}

impl InUse {
    fn below(point: &Path) -> InUse {
        let mut used = InUse { paths: [point.into()].into(), mapped: BTreeSet::new() };
        let path_of =
            |link| Some(PathBuf::from(OsString::from_vec(link))).filter(|path| path.starts_with(point));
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
        let ways = found.iter().flat_map(|path| path.ancestors().take_while(|up| *up != point));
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

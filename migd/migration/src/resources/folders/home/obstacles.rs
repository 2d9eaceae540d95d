//! Decides whether a subtree may use a shared folder directly.
//!
//! A file must not be reached both ways, through home and by the host's mount, as each way has caches of its own.

use super::super::caches::is_removed;
use crate::resources::files::home::shared_among;
use checkpoint::image::{FileKind, FilesImage, LockKind, OpenFile, ProcessImage};
use checkpoint::inspect::family::Family;
use checkpoint::inspect::{files, tree};
use linux::namespaces::Namespaces;
use linux::proc::status::{CredsImage, Status};
use linux::proc::{self, live_tid, mountinfo};
use linux::rights::Rights;
use machine::shared_folder::{Folder, Sharing};
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};
use std::borrow::Cow;
use std::os::unix::fs::MetadataExt;
use wire::folders::Folders;

const DELETED: &[u8] = b" (deleted)";

struct Process<'a> {
    pid: i32,
    creds: Cow<'a, CredsImage>,
    files: Cow<'a, FilesImage>,
}

/// The processes that are to leave, the first one first.
pub struct Subtree<'a>(Vec<Process<'a>>);

impl<'a> Subtree<'a> {
    /// `None`: the processes have ended.
    pub fn running(root: i32) -> Option<Subtree<'a>> {
        let pids = tree::descendants(root);
        let family = Family::of(pids.clone());
        let look = |pid: i32| {
            let creds = Cow::Owned(Status::read(live_tid(pid)).ok()?.credentials(0)?);
            Some(Process { pid, creds, files: Cow::Owned(files::read(pid, &family).ok()?) })
        };
        let all: Vec<_> = pids.into_iter().filter(|pid| tree::lives(*pid)).filter_map(look).collect();
        (!all.is_empty()).then_some(Subtree(all))
    }

    pub fn frozen(images: &'a [ProcessImage]) -> Subtree<'a> {
        let of = |image: &'a ProcessImage| Process {
            pid: image.pid,
            creds: Cow::Borrowed(&image.creds),
            files: Cow::Borrowed(&image.files),
        };
        Subtree(images.iter().map(of).collect())
    }

    pub fn user(&self) -> &CredsImage {
        &self.0[0].creds
    }

    pub fn rights(&self) -> Rights {
        Rights::of(self.user())
    }

    fn files(&self) -> impl Iterator<Item = &OpenFile> {
        self.0.iter().flat_map(|process| &process.files.files)
    }

    pub fn has_locks(&self, folders: &Folders) -> bool {
        self.files().any(|file| !file.locks.is_empty() && folders.of(&file.link).is_some())
    }

    /// Fails with the reason why the subtree has to reach a folder through home.
    pub fn check(&self, folder: &Folder, is_whole_job: bool) -> Result<(), String> {
        let is_writable = folder.is_writable();
        let obstacles = [
            (self.0.iter().any(|it| it.creds.owner() != self.user().owner()), "the job has several users"),
            // A message through the folder could overtake home's news of another file.
            (is_writable && !is_whole_job, "other processes of the job run elsewhere"),
            (is_writable && self.files().any(OpenFile::is_inotify), "the job watches files by inotify"),
        ];
        if let Some((_, why)) = obstacles.into_iter().find(|(is_there, _)| *is_there) {
            return Err(why.into());
        }
        self.0.iter().try_for_each(|process| process.check_mounts(folder))?;
        self.check_shared(folder)?;
        self.0.iter().try_for_each(|process| process.check_kinds(folder))?;
        self.rights().act(|| self.check_rights(folder)).map_err(|error| error.to_string())?
    }

    /// An open file that others have too stays at home. Only one whose caches do not matter may do so.
    fn check_shared(&self, folder: &Folder) -> Result<(), String> {
        let may_stay = |file: &OpenFile| {
            let is_log = file.flags as i32 & libc::O_ACCMODE == libc::O_WRONLY && !folder.has_loose_caches();
            matches!(file.kind, FileKind::Regular { .. }) && (is_log || !folder.is_writable())
        };
        let family: Vec<_> = self.0.iter().map(|process| (process.pid, &*process.files)).collect();
        let shared = shared_among(&family, |file, _| folder.has(&file.link) && !may_stay(file));
        match shared.first() {
            Some(&(who, index)) => {
                Err(of(&family[who].1.files[index as usize].link, "is open together with another program"))
            }
            None => Ok(()),
        }
    }

    /// The host opens each file by its name, as the user.
    fn check_rights(&self, folder: &Folder) -> Result<(), String> {
        let may = |path: &[u8], right| match faccessat(AT_FDCWD, path, right, AtFlags::AT_EACCESS) {
            Ok(()) => Ok(()),
            // A running process has just removed it.
            Err(nix::errno::Errno::ENOENT) => Ok(()),
            Err(_) => Err(of(path, "cannot be opened again")),
        };
        let mut files = self.files().filter(|file| folder.sharing == Sharing::Nfs && folder.has(&file.link));
        files.try_for_each(|file| match file.flags as i32 & (libc::O_ACCMODE | libc::O_PATH) {
            libc::O_RDONLY => may(&file.link, AccessFlags::R_OK),
            libc::O_WRONLY => may(&file.link, AccessFlags::W_OK),
            libc::O_RDWR => may(&file.link, AccessFlags::R_OK | AccessFlags::W_OK),
            _ => may(&file.link, AccessFlags::F_OK),
        })
    }
}

impl Process<'_> {
    fn check_mounts(&self, folder: &Folder) -> Result<(), String> {
        let tid = live_tid(self.pid);
        if proc::link(tid, "root").is_ok_and(|root| root != b"/") {
            return Err("the job has a root of its own".into());
        }
        match Namespaces::of(tid).has_own("mnt").then(|| mountinfo::of(tid)) {
            Some(Ok(table)) => folder.check_among(&table),
            // The process has the node's mounts, or has ended.
            _ => Ok(()),
        }
    }

    fn check_kinds(&self, folder: &Folder) -> Result<(), String> {
        let directory = proc::link(live_tid(self.pid), "cwd").unwrap_or_default();
        if folder.has(&directory) && directory.ends_with(DELETED) {
            return Err(of(&directory, "is its working directory"));
        }
        for (fd, file) in self.files.first_fds().into_iter().zip(&self.files.files) {
            let Some(fd) = fd.filter(|_| folder.has(&file.link)) else { continue };
            let has_name = || {
                std::fs::metadata(format!("/proc/{}/fd/{fd}", self.pid)).is_ok_and(|found| found.nlink() > 0)
            };
            let why = match file.kind {
                _ if file.locks.iter().any(|lock| lock.kind == LockKind::Lease) => "has a lease",
                FileKind::Regular { deleted: true } if !is_removed(folder, &file.link) && has_name() => {
                    "is open, and has another name"
                }
                FileKind::Regular { .. } => continue,
                FileKind::Directory | FileKind::Path { .. } if !file.link.ends_with(DELETED) => continue,
                _ => "is open, and no file or folder with a name",
            };
            return Err(of(&file.link, why));
        }
        Ok(())
    }
}

fn of(path: &[u8], why: &str) -> String {
    format!("{} {why}", String::from_utf8_lossy(path))
}

//! Describes a folder of the setting `shared`, so that two nodes can prove that it is the same one.
//!
//! A guest may use its host's own mount only if no call can tell it from home's. That takes the same files, the same rights for
//! the job's user, and the same `st_dev`, which the kernel takes from the mount.

use linux::proc::mountinfo::{self, Mount};
use linux::rights::Rights;
use linux::{file_handle, kernel, statx};
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::{Mode, major, minor};
use nix::sys::statvfs::fstatvfs;
use nix::unistd::{AccessFlags, faccessat};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

/// How long a folder's server may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);

/// The options of a mount that change what calls do.
const DECISIVE: [&str; 4] = ["ro", "noexec", "nosymfollow", "noacl"];

/// How the nodes that have a file system learn of each other's changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sharing {
    /// The nodes have one kernel, as the nodes of a lab do.
    Kernel,
    /// The file system keeps their caches in step.
    Cluster,
    /// Each client keeps names, attributes and data for a while.
    Nfs,
}

impl Sharing {
    /// `None`: the caches of such a file system can be neither trusted nor emptied.
    pub fn of(mount: &Mount) -> Option<Sharing> {
        match mount.kind.as_str() {
            "nfs" | "nfs4" => Some(Sharing::Nfs),
            "ceph" | "lustre" | "gpfs" => Some(Sharing::Cluster),
            "ext2" | "ext3" | "ext4" | "xfs" | "btrfs" | "f2fs" | "zfs" | "tmpfs" => Some(Sharing::Kernel),
            _ => None,
        }
    }
}

/// A shared folder as one node has it for one user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Folder {
    /// Its name in the settings.
    pub name: PathBuf,
    /// Its mount point.
    pub path: PathBuf,
    pub sharing: Sharing,
    pub device: u64,
    /// The options of [`DECISIVE`] that its mount has.
    options: Vec<String>,
    /// The mark that tells its server from all others: an address, the id of a file system, or that of a boot.
    server: Vec<u8>,
    /// Its inode number, and its file handle.
    root: (u64, Vec<u8>),
    /// Its user and group. NFS 4 translates them by the accounts of each client.
    owner: (u32, u32),
    /// Whether the user may read, write and search it. A server may give each client other rights.
    rights: [bool; 3],
}

impl Folder {
    /// Looks at a folder. An error says why no guest can use it directly.
    pub fn find(name: &Path, user: &Rights) -> Result<Folder, String> {
        let (name, user) = (name.to_owned(), user.clone());
        in_time(move || user.act(|| Folder::look(name)).map_err(|error| error.to_string())?)?
    }

    fn look(name: PathBuf) -> Result<Folder, String> {
        let unusable = |error: std::io::Error| match error.raw_os_error() {
            Some(libc::ESTALE) => "its mount is stale".to_string(),
            Some(libc::ENOENT) => "it is missing".to_string(),
            _ => error.to_string(),
        };
        let path = name.canonicalize().map_err(unusable)?;
        let root = open(&path, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty());
        let root = root.map_err(|errno| unusable(errno.into()))?;
        let found = statx::statx_fd(root.as_fd(), libc::AT_STATX_FORCE_SYNC).map_err(unusable)?;
        let mounts = mountinfo::own().map_err(unusable)?;
        let mount = mounts.iter().find(|mount| mount.id == found.stx_mnt_id && mount.point == path);
        // A rename out of the folder would cross a border of mounts only on the host.
        let mount = mount.filter(|_| path.to_str().is_some()).ok_or("nothing is mounted there")?;
        let sharing = usable(mount, &mounts)?;
        let server = match sharing {
            Sharing::Kernel => kernel::boot_id(),
            Sharing::Nfs => mount.value("addr").unwrap_or_default().into(),
            Sharing::Cluster => {
                fstatvfs(&root).map_err(|errno| unusable(errno.into()))?.filesystem_id().to_le_bytes().into()
            }
        };
        let may = |right| faccessat(&root, "", right, AtFlags::AT_EMPTY_PATH | AtFlags::AT_EACCESS).is_ok();
        Ok(Folder {
            name,
            path,
            sharing,
            device: libc::makedev(found.stx_dev_major, found.stx_dev_minor),
            options: DECISIVE.into_iter().filter(|option| mount.has(option)).map(Into::into).collect(),
            server,
            root: (found.stx_ino, file_handle::of(root.as_fd()).map_err(unusable)?.bytes().into()),
            owner: (found.stx_uid, found.stx_gid),
            rights: [AccessFlags::R_OK, AccessFlags::W_OK, AccessFlags::X_OK].map(may),
        })
    }

    /// Fails, with the difference, unless a process cannot tell this folder from `other`.
    pub fn prove_same(&self, other: &Folder) -> Result<(), String> {
        let number = |folder: &Folder| format!("{}:{}", major(folder.device), minor(folder.device));
        Err(if (self.sharing, &self.server, &self.root) != (other.sharing, &other.server, &other.root) {
            "it is another file system".into()
        } else if self.path != other.path {
            format!("it is mounted at {}, and not at {}", self.path.display(), other.path.display())
        } else if self.options != other.options {
            format!(
                "it is mounted with [{}], and not with [{}]",
                self.options.join(","),
                other.options.join(",")
            )
        } else if (self.owner, self.rights) != (other.owner, other.rights) {
            "it has another owner, or gives the user other rights".into()
        } else if self.device != other.device {
            format!("it has the device number {}, and not {}", number(self), number(other))
        } else {
            return Ok(());
        })
    }

    /// Fails unless a process with mounts of its own has this folder as the node has it. `own`: the table of that process.
    pub fn check_among(&self, own: &[Mount]) -> Result<(), String> {
        let nodes = mountinfo::own().map_err(|error| error.to_string())?;
        let [its, nodes] = [own, &nodes].map(|all| mountinfo::visible_at(all, &self.path));
        // With the last of these options, files have other owners.
        let options = |mount: &Mount| {
            DECISIVE.into_iter().chain(["idmapped"]).map(|option| mount.has(option)).collect::<Vec<_>>()
        };
        let (its, nodes) = its
            .zip(nodes)
            .filter(|(its, nodes)| {
                (its.device, &its.root, &its.point) == (nodes.device, &nodes.root, &nodes.point)
            })
            .ok_or("the job has mounts of its own, among which the folder is not at its place")?;
        match options(its) == options(nodes) {
            true => usable(its, own).map(drop),
            false => Err("the job has mounted it with other options than the node".into()),
        }
    }

    /// Opens the folder below a job's root, as a place only. The job may have put something else there.
    pub fn open_below(&self, root: BorrowedFd<'_>) -> std::io::Result<OwnedFd> {
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC);
        let bounds = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_SYMLINKS;
        let folder = openat2(root, &self.path, how.resolve(bounds))?;
        let found = statx::statx_fd(folder.as_fd(), libc::AT_STATX_DONT_SYNC)?;
        let id = (libc::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino);
        if id == (self.device, self.root.0) { Ok(folder) } else { Err(nix::errno::Errno::EXDEV.into()) }
    }

    pub fn is_writable(&self) -> bool {
        !self.options.iter().any(|option| option == "ro")
    }

    /// Whether a node that takes over from another one has to empty its caches of the folder.
    pub fn has_loose_caches(&self) -> bool {
        self.sharing == Sharing::Nfs && self.is_writable()
    }

    /// Whether a path, as `/proc` tells it, lies in the folder.
    pub fn has(&self, path: &[u8]) -> bool {
        Path::new(OsStr::from_bytes(path)).starts_with(&self.path)
    }
}

/// Has a thread ask a server. The thread is left behind if the server is silent.
pub fn in_time<T: Send + 'static>(ask: impl FnOnce() -> T + Send + 'static) -> Result<T, String> {
    let (tell, told) = mpsc::channel();
    linux::threads::spawn("folder", move || _ = tell.send(ask())).map_err(|error| error.to_string())?;
    told.recv_timeout(ANSWER_LIMIT).map_err(|_| "its server does not answer".into())
}

/// Checks what a mount alone decides.
fn usable(mount: &Mount, all: &[Mount]) -> Result<Sharing, String> {
    let sharing = Sharing::of(mount).ok_or(format!("the caches of {} cannot be kept in step", mount.kind))?;
    if let Some(inner) = all.iter().find(|other| other.parent == mount.id) {
        return Err(format!("another file system is mounted in it, at {}", inner.point.display()));
    }
    if mount.value("sec").is_some_and(|flavor| flavor != "sys") {
        return Err("its server wants tickets, which a job has only at home".into());
    }
    let overlaps = |other: &&Mount| {
        (other.device == mount.device && other.id != mount.id && sharing != Sharing::Kernel)
            && (other.root.starts_with(&mount.root) || mount.root.starts_with(&other.root))
            && (sharing != Sharing::Nfs || exports_overlap(mount, other))
    };
    match all.iter().find(overlaps) {
        Some(other) => Err(format!("its files are also mounted at {}", other.point.display())),
        None => Ok(sharing),
    }
}

/// NFS shows each export as the root of its file system, and names the folder in the source.
fn exports_overlap(one: &Mount, other: &Mount) -> bool {
    let (one, other) = (Path::new(&one.source), Path::new(&other.source));
    one.starts_with(other) || other.starts_with(one)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(table: &str) -> Result<Sharing, String> {
        let mounts = mountinfo::parse(table.as_bytes());
        usable(&mounts[0], &mounts)
    }

    #[test]
    fn a_mount_must_be_plain() {
        let data = "5 1 0:52 / /data rw - nfs4 big:/data rw,sec=sys,addr=10.0.0.9\n";
        assert_eq!(verdict(data), Ok(Sharing::Nfs));
        assert_eq!(verdict(&format!("{data}6 1 0:52 / /soft rw - nfs4 big:/soft rw")), Ok(Sharing::Nfs));
        for (table, word) in [
            (data.replace("sys", "krb5p"), "tickets"),
            (data.replace("nfs4", "fuse.sshfs"), "fuse.sshfs"),
            (format!("{data}6 5 0:53 / /data/tmp rw - tmpfs none rw"), "/data/tmp"),
            (format!("{data}6 1 0:52 / /mine rw - nfs4 big:/data/ann rw"), "/mine"),
        ] {
            assert!(verdict(&table).is_err_and(|why| why.contains(word)), "{table}");
        }
    }

    #[test]
    fn each_difference_is_named() {
        let home = Folder {
            name: "/data".into(),
            path: "/data".into(),
            sharing: Sharing::Nfs,
            device: 52,
            options: Vec::new(),
            server: b"10.0.0.9".into(),
            root: (2, vec![1]),
            owner: (0, 0),
            rights: [true; 3],
        };
        assert_eq!(home.prove_same(&home), Ok(()));
        for (host, word) in [
            (Folder { server: b"10.0.0.8".into(), ..home.clone() }, "another file system"),
            (Folder { root: (2, vec![2]), ..home.clone() }, "another file system"),
            (Folder { path: "/mnt/data".into(), ..home.clone() }, "/mnt/data"),
            (Folder { options: vec!["ro".into()], ..home.clone() }, "[ro]"),
            (Folder { rights: [true, false, true], ..home.clone() }, "other rights"),
            (Folder { device: 47, ..home.clone() }, "0:47"),
        ] {
            assert!(host.prove_same(&home).is_err_and(|why| why.contains(word)), "{host:?}");
        }
        assert!(home.has(b"/data/a") && home.has(b"/data") && !home.has(b"/database"));
    }
}

//! Finds the nodes that lack a shared folder. Without its mount, the path is an empty folder of the node's own disk, in which a job
//! would fail, or leave its results where nobody looks.

use linux::proc::mountinfo::{self, Mount};
use machine::shared_folder::Sharing;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

/// What a node has at the path of a shared folder. All NFS clients and their server find the same inode number there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backing {
    Missing,
    /// A folder of its own disks, as on the file server itself.
    Local {
        inode: u64,
        is_mount: bool,
        is_empty: bool,
    },
    /// A folder of a server. Not every kind of file system gives all clients the same inode numbers.
    Remote {
        inode: Option<u64>,
    },
}

impl Backing {
    /// Looks at a path without links. This blocks as long as its server does.
    pub fn of(path: &Path, mounts: &[Mount]) -> io::Result<Backing> {
        let inode = path.metadata()?.ino();
        let mount = mountinfo::visible_at(mounts, path);
        Ok(match mount.map(|mount| (Sharing::of(mount), mount.kind.as_str())) {
            Some((Some(Sharing::Nfs | Sharing::Cluster), _)) => Backing::Remote { inode: Some(inode) },
            None | Some((Some(Sharing::Kernel), _) | (None, "overlay")) => Backing::Local {
                inode,
                is_mount: mount.is_some_and(|mount| mount.point == path),
                is_empty: path.read_dir().is_ok_and(|mut entries| entries.next().is_none()),
            },
            Some((None, _)) => Backing::Remote { inode: None },
        })
    }

    /// Whether the other nodes show that this one does not have the shared folder.
    pub fn is_wrong(self, others: &[Backing]) -> bool {
        let (inode, is_mount, is_empty) = match self {
            Backing::Missing => return others.iter().any(|other| *other != Backing::Missing),
            Backing::Remote { .. } => return false,
            Backing::Local { inode, is_mount, is_empty } => (inode, is_mount, is_empty),
        };
        let count = |wanted: u64| {
            others
                .iter()
                .filter(|other| matches!(other, Backing::Local { inode, .. } if *inode == wanted))
                .count()
        };
        others.iter().any(|other| match *other {
            Backing::Missing => false,
            Backing::Remote { inode: theirs } => {
                theirs.map_or(is_empty && !is_mount, |theirs| theirs != inode)
            }
            Backing::Local { inode: theirs, is_mount: is_their_mount, is_empty: is_theirs_empty } => {
                let is_better =
                    !is_theirs_empty || is_their_mount && !is_mount || count(theirs) > count(inode) + 1;
                theirs != inode && is_empty && is_better
            }
        })
    }
}

/// Whether the text of `/etc/fstab` has a file system mounted at the boot for this folder, and the node lacks it.
pub fn lacks_mount(folder: &Path, fstab: &str, mounts: &[Mount]) -> bool {
    fstab.lines().any(|line| {
        let [source, point, _, options, ..] = Vec::from_iter(line.split_whitespace())[..] else {
            return false;
        };
        let point = std::path::PathBuf::from(point.replace("\\040", " "));
        !source.starts_with('#')
            && point.is_absolute()
            && folder.starts_with(&point)
            && !options.split(',').any(|option| option == "noauto")
            && mounts.iter().all(|mount| mount.point != point)
    })
}

/// Gives a user a folder for the logs and checkpoints of services. Nobody but root may be able to write `base`, as the new folder
/// could be exchanged for another one before it gets its owner.
pub fn make_for_services(base: &Path, owner: &crate::link::Owner) -> io::Result<()> {
    let (found, folder) = (base.metadata()?, queue_api::Places::folder_in(base, owner.uid));
    if found.uid() != 0 || found.mode() & 0o022 != 0 {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    std::fs::DirBuilder::new().mode(queue_api::Places::MODE).create(&folder)?;
    std::os::unix::fs::lchown(&folder, Some(owner.uid), Some(owner.gid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_mount_point_is_wrong_and_the_file_server_is_not() {
        let local = |inode, is_mount, is_empty| Backing::Local { inode, is_mount, is_empty };
        let (client, of_cifs) = (Backing::Remote { inode: Some(7) }, Backing::Remote { inode: None });
        for (own, others, is_wrong) in [
            (local(7, false, true), vec![client, client], false),
            (local(7, false, false), vec![client, local(3, false, true)], false),
            (local(3, false, false), vec![client], true),
            (local(3, false, true), vec![of_cifs], true),
            (local(3, false, false), vec![of_cifs], false),
            (local(3, false, true), vec![local(7, true, true)], true),
            (local(3, true, true), vec![local(7, true, true); 2], true),
            (local(7, true, true), vec![local(7, true, true), local(3, true, true)], false),
            (client, vec![local(3, true, false); 2], false),
            (Backing::Missing, vec![client], true),
            (Backing::Missing, vec![Backing::Missing], false),
        ] {
            assert_eq!(own.is_wrong(&others), is_wrong, "{own:?} beside {others:?}");
        }
    }

    #[test]
    fn a_line_of_fstab_without_its_mount_is_found() {
        let mounts =
            mountinfo::parse(b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:50 / /home rw - nfs4 big:/home rw");
        let fstab = "/dev/sda1 / ext4 defaults 0 1\nbig:/home /home/ nfs nofail\nbig:/d\t/my\\040data nfs nofail 0 0\n\
                     #big:/o /old nfs defaults\nbig:/s /spare nfs noauto\n";
        let lacking = ["/home/ann", "/my data/x", "/old", "/spare"]
            .map(|folder| lacks_mount(folder.as_ref(), fstab, &mounts));
        assert_eq!(lacking, [false, true, false, false]);
    }
}

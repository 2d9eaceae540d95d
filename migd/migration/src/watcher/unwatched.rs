//! Decides whether a job can have left files on a file system that reports no changes, such as hugetlbfs, an overlay or FUSE.

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat, geteuid};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A file system with more entries than this is not searched, and counts as one that may have files of the job.
const MOST_ENTRIES: usize = 2000;
/// The most mount points that are named.
const MOST_NAMED: usize = 5;

/// The ties to those of these mount points below which the user of this thread can have written something.
pub fn ties(points: &[OsString]) -> Vec<String> {
    let tie = |point: &OsString| {
        format!("{} is not shared, and its file system does not tell who writes there", point.display())
    };
    points.iter().filter(|point| may_have_own_files(point.as_ref())).take(MOST_NAMED).map(tie).collect()
}

fn may(access: AccessFlags, path: &Path) -> bool {
    faccessat(AT_FDCWD, path, access, AtFlags::AT_EACCESS | AtFlags::AT_SYMLINK_NOFOLLOW).is_ok()
}

/// Whether anything below a folder can have been made or changed by this user. An empty folder has nothing, whoever may write to it.
fn may_have_own_files(top: &Path) -> bool {
    let (mut folders, mut seen) = (vec![PathBuf::from(top)], 0);
    while let Some(folder) = folders.pop() {
        if !may(AccessFlags::X_OK, &folder) {
            continue;
        }
        let Ok(entries) = folder.read_dir() else { return true };
        let is_writable = may(AccessFlags::W_OK, &folder);
        for entry in entries {
            let Ok((path, found)) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))) else {
                return true;
            };
            seen += 1;
            let is_changeable =
                found.uid() == geteuid().as_raw() || found.is_file() && may(AccessFlags::W_OK, &path);
            if is_writable || is_changeable || seen > MOST_ENTRIES {
                return true;
            }
            folders.extend(found.is_dir().then_some(path));
        }
    }
    false
}

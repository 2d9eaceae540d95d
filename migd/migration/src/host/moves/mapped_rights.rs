//! Checks the mapped files of guests that come together with those of other users.
//!
//! A task opens these files by their names while it is still root. Home takes that for the job's user, but here it cannot
//! tell for which one. A user could give the name of a library to a file that only another one may read.

use anyhow::{Context, ensure};
use checkpoint::image::{Backing, ProcessImage};
use checkpoint::tracee::Tracee;
use linux::rights::Rights;
use linux::{file_identity, private_fds, statx};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::Mode;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Fails unless each user could have opened the files that the filled tasks have mapped.
pub fn check(tracees: &[Tracee], images: &[ProcessImage], token: &[u8; 16]) -> anyhow::Result<()> {
    if images.iter().all(|image| image.creds.owner() == images[0].creds.owner()) {
        return Ok(());
    }
    let (handle, mut checked) = (homefs::token_path(token, 0), BTreeSet::new());
    for (tracee, image) in tracees.iter().zip(images) {
        let (pid, rights) = (tracee.pid(), Rights::of(&image.creds));
        if rights.may_be_anybody() {
            continue;
        }
        let ranges = tracee.ranges()?;
        for vma in &image.mm.vmas {
            let Backing::File(file) = &vma.backing else { continue };
            let path = Path::new(OsStr::from_bytes(&file.path));
            let (start, end, _) = ranges
                .get(ranges.partition_point(|range| range.1 <= vma.start))
                .context("a mapping is missing")?;
            let mapped = file_identity::of(format!("/proc/{pid}/map_files/{start:x}-{end:x}").as_ref())?;
            if path.parent() != handle.parent()
                && checked.insert((image.creds.owner(), mapped.dev, mapped.ino))
            {
                let found = private_fds::ask(|| open_as(&rights, pid, path));
                let found =
                    found.with_context(|| format!("opening {} for process {}", path.display(), image.pid))?;
                ensure!(found == (mapped.dev, mapped.ino), "{} has just been replaced", path.display());
            }
        }
    }
    Ok(())
}

/// Device and inode of a file in the sandbox of `pid` that may be read with these rights.
fn open_as(rights: &Rights, pid: i32, path: &Path) -> anyhow::Result<(u64, u64)> {
    let root = open(format!("/proc/{pid}/root").as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC);
    let file = rights.act(|| openat2(&root, path, how.resolve(ResolveFlag::RESOLVE_IN_ROOT)))??;
    let found = statx::statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC)?;
    Ok((libc::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

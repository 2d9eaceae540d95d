//! Checks the mapped files of guests that come together with those of other users.
//!
//! A task opens these files by their names while it is still root. Home takes that for the job's user, but here it cannot
//! tell for which one. A user could give the name of a library to a file that only another one may read.

use anyhow::{Context, bail, ensure};
use checkpoint::image::{Backing, ProcessImage, Vma};
use checkpoint::tracee::Tracee;
use linux::rights::Rights;
use linux::{file_identity, private_fds, proc, statx};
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
        let (made, mut new) = (proc::maps::parse(&proc::read(pid, "maps")?), Vec::new());
        for vma in &image.mm.vmas {
            let Backing::File(file) = &vma.backing else { continue };
            let path = Path::new(OsStr::from_bytes(&file.path));
            let made = made.get(made.partition_point(|made| made.end <= vma.start));
            let Some(Vma { start, end, backing: Backing::File(made), .. }) = made else {
                bail!("a mapping is missing");
            };
            if path.parent() != handle.parent() && checked.insert((image.creds.owner(), made.dev, made.ino)) {
                let mapped = file_identity::of(format!("/proc/{pid}/map_files/{start:x}-{end:x}").as_ref())?;
                new.push((path, (mapped.dev, mapped.ino)));
            }
        }
        if !new.is_empty() {
            private_fds::ask(|| open_as(&rights, pid, &new))
                .with_context(|| format!("process {}", image.pid))?;
        }
    }
    Ok(())
}

/// Fails unless each path in the sandbox of `pid` may be read with these rights, and leads to its device and inode.
fn open_as(rights: &Rights, pid: i32, files: &[(&Path, (u64, u64))]) -> anyhow::Result<()> {
    let root = open(format!("/proc/{pid}/root").as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let how = OpenHow::new().flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY | OFlag::O_CLOEXEC);
    let check = |&(path, mapped): &(&Path, (u64, u64))| {
        let file = openat2(&root, path, how.resolve(ResolveFlag::RESOLVE_IN_ROOT));
        let file = file.with_context(|| format!("opening {}", path.display()))?;
        let found = statx::statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC)?;
        let found = (libc::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino);
        ensure!(found == mapped, "{} has just been replaced", path.display());
        Ok(())
    };
    rights.act(|| files.iter().try_for_each(check))?
}

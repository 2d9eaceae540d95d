//! System V segments whose users are away.
//!
//! A segment stays at home with its number and its rights, and the guests map the kernel's file behind it like any other file of
//! home's. Their pages would replace what another process wrote meanwhile, and nothing can make shmat(2) wait. So the segment is
//! *barred*: its file becomes append-only (chattr(1)), and shmat(2) fails with `EACCES` unless it has `SHM_RDONLY` (`do_mmap`,
//! mm/mmap.c). Descriptors and mappings that exist already are not affected.

use crate::image::{Backing, Vma};
use crate::inspect::{mappings, objects};
use crate::patches::stub;
use crate::tracee::{Call, Tracee, TraceeError};
use linux::shared_memory::Attached;
use nix::errno::Errno;
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

/// The number of the segment that a mapping shows.
pub fn id_of(vma: &Vma) -> Option<i32> {
    match &vma.backing {
        Backing::File(file) => objects::segment_of(file),
        _ => None,
    }
}

/// A segment that this process keeps in existence. Dropping it lifts the bar.
#[derive(Debug)]
pub struct Held {
    id: i32,
    file: File,
    _attached: Attached,
}

impl Held {
    /// Holds the segment behind a mapping of a process.
    pub fn of(pid: i32, vma: &Vma) -> io::Result<Held> {
        let id = id_of(vma).ok_or(Errno::EINVAL)?;
        let file = File::options().write(true).open(path(pid, vma))?;
        // Programs may use the rest of the last page, but a host writes nothing beyond the end of a file.
        file.set_len(file.metadata()?.len().next_multiple_of(stub::PAGE))?;
        Ok(Held { id, file, _attached: Attached::to(id, 0)? })
    }

    /// Keeps everybody from attaching the segment to write. Returns the number of mappings that other processes have already.
    pub fn bar(&self) -> io::Result<usize> {
        set_bar(&self.file, true)?;
        let segment =
            objects::segments().into_iter().find(|segment| segment.id == self.id).ok_or(Errno::EIDRM)?;
        Ok(segment.attached.saturating_sub(1))
    }

    /// Lets everybody attach the segment again.
    pub fn lift(&self) {
        if let Err(error) = set_bar(&self.file, false) {
            tracing::error!(self.id, %error, "a System V segment stays barred");
        }
    }

    /// Whether this is the segment's file.
    pub fn is(&self, other: &libc::stat) -> bool {
        self.file.metadata().is_ok_and(|own| (own.dev(), own.ino()) == (other.st_dev, other.st_ino))
    }

    /// Replaces a process' mappings of the segment's file by attachments, which shmdt(2) knows. The mappings
    /// may be any parts of the segment.
    pub fn attach(&self, tracee: &mut Tracee, vmas: &[&Vma]) -> Result<(), TraceeError> {
        const OPERATION: &str = "attaching a System V segment";
        for (may_write, flags) in [(true, 0), (false, libc::SHM_RDONLY as u64)] {
            let offset = |vma: &Vma| match &vma.backing {
                Backing::File(file) if file.may_write == may_write => Some(file.offset),
                _ => None,
            };
            let parts: Vec<(&Vma, u64)> = vmas.iter().filter_map(|&vma| Some((vma, offset(vma)?))).collect();
            if parts.is_empty() {
                continue;
            }
            let whole =
                tracee.must(0, OPERATION, libc::SYS_shmat, [self.id as u64, 0, flags, 0, 0, 0])? as u64;
            let mut calls = Vec::new();
            for (vma, offset) in parts {
                let (length, how) = (vma.end - vma.start, (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64);
                // With an old length of 0, mremap(2) makes a second mapping.
                calls.push(Call::must(
                    OPERATION,
                    libc::SYS_mremap,
                    [whole.wrapping_add(offset), 0, length, how, vma.start, 0],
                ));
                let protect = if vma.pkey == 0 || vma.prot == libc::PROT_EXEC as u32 {
                    libc::SYS_mprotect
                } else {
                    libc::SYS_pkey_mprotect
                };
                calls.push(Call::must(
                    OPERATION,
                    protect,
                    [vma.start, length, vma.prot.into(), vma.pkey.into(), 0, 0],
                ));
            }
            calls.push(Call::must(OPERATION, libc::SYS_shmdt, [whole, 0, 0, 0, 0, 0]));
            tracee.must_all(0, &calls)?;
        }
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.lift();
    }
}

/// Lifts the bars that a killed program has left on the segments of a process.
pub fn lift_all(pid: i32) -> io::Result<()> {
    let vmas = mappings::read_quickly(pid)?;
    vmas.iter()
        .filter(|vma| id_of(vma).is_some())
        .try_for_each(|vma| set_bar(&File::open(path(pid, vma))?, false))
}

fn path(pid: i32, vma: &Vma) -> String {
    format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end)
}

fn set_bar(file: &File, is_barred: bool) -> io::Result<()> {
    let flags = ioctl_getflags(file)?;
    if flags.contains(IFlags::APPEND) != is_barred {
        ioctl_setflags(file, flags ^ IFlags::APPEND)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::shared_memory::{make_segment, remove_segment};
    use nix::sched::{CloneFlags, unshare};

    #[test]
    fn not_even_root_attaches_a_barred_segment() {
        const ID: i32 = 5;
        let apart = || {
            unshare(CloneFlags::CLONE_NEWIPC).ok()?;
            make_segment(ID, 0, 5000, 0o600, 12).ok()?;
            let ours = Attached::to(ID, 5000).expect("attached");
            remove_segment(ID).expect("removed");
            let pid = std::process::id() as i32;
            let vma = mappings::read(pid)
                .expect("maps")
                .into_iter()
                .find(|vma| id_of(vma) == Some(ID))
                .expect("mapped");
            let attach = || Attached::to(ID, 0).map(drop).map_err(|error| error.raw_os_error());
            let held = Held::of(pid, &vma).expect("held");
            assert_eq!((held.bar().ok()?, attach()), (1, Err(Some(libc::EACCES))));
            ours.write(0, b"still ours").expect("written");
            lift_all(pid).expect("lifted");
            assert_eq!((attach(), held.bar().ok()), (Ok(()), Some(1)));
            drop(held);
            assert_eq!(attach(), Ok(()));
            Some(())
        };
        if std::thread::spawn(apart).join().expect("as wanted").is_none() {
            skips::skip_this("no IPC namespace, or no CAP_LINUX_IMMUTABLE");
        }
    }
}

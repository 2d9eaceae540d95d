//! Locks that belong to an open file (flock(2), and `F_OFD_*` of fcntl(2)). No function here waits.

use crate::file_owner::{F_GETSIG, F_SETSIG};
use nix::errno::Errno;
use nix::sys::statfs::{NFS_SUPER_MAGIC, fstatfs};
use parking_lot::Mutex;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// Length of `struct flock`.
pub const RANGE_BYTES: usize = size_of::<libc::flock>();

/// flock(2), with `LOCK_NB` whatever the operation says.
pub fn whole(file: BorrowedFd<'_>, operation: i32) -> Result<(), Errno> {
    // SAFETY: plain numbers.
    Errno::result(unsafe { libc::flock(file.as_raw_fd(), operation | libc::LOCK_NB) }).map(drop)
}

/// Locks or unlocks a range of a file. `range`: the bytes of a `struct flock`.
pub fn set_range(file: BorrowedFd<'_>, range: &[u8; RANGE_BYTES]) -> Result<(), Errno> {
    let mut range = *range;
    control(file, libc::F_OFD_SETLK, &mut range)
}

/// Asks who would be in the way of a lock. The kernel changes `range` accordingly.
pub fn get_range(file: BorrowedFd<'_>, range: &mut [u8; RANGE_BYTES]) -> Result<(), Errno> {
    control(file, libc::F_OFD_GETLK, range)
}

/// Whether nobody has the file open for writing, or mapped so. `file` has to be open for reading only. A lease tells
/// (`F_SETLEASE`, fcntl(2)), which is given back at once. A thread that does not act for the file's owner uses its capabilities.
pub fn nobody_writes(file: BorrowedFd<'_>) -> bool {
    match try_lease(file, libc::F_RDLCK) {
        Err(Errno::EACCES) => crate::rights::with_capabilities(|| try_lease(file, libc::F_RDLCK)).is_ok(),
        tried => tried.is_ok(),
    }
}

/// Whether this is the only open file description of its file, those of mappings included.
pub fn nobody_else_has(file: BorrowedFd<'_>) -> bool {
    try_lease(file, libc::F_WRLCK).is_ok()
}

/// Whether the file is known to have another open file description. Only its owner can find that out, and not on NFS, which
/// refuses most leases (`nfs4_add_lease`, fs/nfs/nfs4proc.c).
pub fn others_have(file: BorrowedFd<'_>) -> bool {
    let is_local = || fstatfs(file).is_ok_and(|found| found.filesystem_type() != NFS_SUPER_MAGIC);
    try_lease(file, libc::F_WRLCK) == Err(Errno::EAGAIN) && is_local()
}

fn try_lease(file: BorrowedFd<'_>, kind: i32) -> Result<(), Errno> {
    without_trials(|| {
        // The open file may be a job's, which is to keep its own lease and signal.
        if has_lease(file) {
            return (set(file, libc::F_GETLEASE, 0)? == kind).then_some(()).ok_or(Errno::EAGAIN);
        }
        let signal = set(file, F_GETSIG, 0)?;
        let leased = take_lease(file, kind).and_then(|_| set(file, libc::F_SETLEASE, libc::F_UNLCK));
        set(file, F_SETSIG, signal).and(leased).map(drop)
    })
}

/// Calls `act` while no other thread tries a lease, which would end the one that its open file has.
pub fn without_trials<T>(act: impl FnOnce() -> T) -> T {
    static TRIAL: Mutex<()> = Mutex::new(());
    let _turn = TRIAL.lock();
    act()
}

/// Whether an open regular file has a lease, also one that is being broken.
pub fn is_leased(file: BorrowedFd<'_>) -> bool {
    without_trials(|| has_lease(file))
}

/// A lease sets `O_ASYNC` for as long as it lasts (`lease_setup`, fs/locks.c).
fn has_lease(file: BorrowedFd<'_>) -> bool {
    set(file, libc::F_GETFL, 0).is_ok_and(|flags| flags & libc::O_ASYNC != 0)
}

/// An open for writing waits until the lease is given back, and the kernel sends a signal, which is ignored by default.
fn take_lease(file: BorrowedFd<'_>, kind: i32) -> Result<i32, Errno> {
    set(file, F_SETSIG, libc::SIGWINCH).and_then(|_| set(file, libc::F_SETLEASE, kind))
}

fn set(file: BorrowedFd<'_>, command: i32, value: i32) -> Result<i32, Errno> {
    // SAFETY: plain numbers.
    Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, value) })
}

/// A file whose bytes stay as they are. Whoever opens it for writing or truncates it waits until this is dropped, or for
/// `fs.lease-break-time`. With `O_NONBLOCK`, such an open fails. The file may be renamed and removed.
#[derive(Debug)]
pub struct ReadLease(OwnedFd);

impl ReadLease {
    /// Takes the lease of a file that is open for reading only. `EAGAIN`: somebody has the file open for writing.
    pub fn take(file: OwnedFd) -> Result<ReadLease, Errno> {
        take_lease(file.as_fd(), libc::F_RDLCK).map(|_| ReadLease(file))
    }

    /// Whether somebody has tried to write the file.
    pub fn is_wanted(&self) -> bool {
        set(self.as_fd(), libc::F_GETLEASE, 0) != Ok(libc::F_RDLCK)
    }
}

impl AsFd for ReadLease {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Drop for ReadLease {
    fn drop(&mut self) {
        // Others may share the open file. This fails if the kernel has ended the lease.
        let _ = set(self.as_fd(), libc::F_SETLEASE, libc::F_UNLCK);
    }
}

fn control(file: BorrowedFd<'_>, command: i32, range: &mut [u8; RANGE_BYTES]) -> Result<(), Errno> {
    // SAFETY: the kernel reads and writes a `struct flock` there, which has this length and may lie anywhere.
    Errno::result(unsafe { libc::fcntl(file.as_raw_fd(), command, range.as_mut_ptr()) }).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kernel, statx};
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    /// The host's cache of pages relies on this: a change after a look at the times shows in them, however soon it
    /// comes, unless the file was already being written at that look.
    #[test]
    fn a_change_right_after_a_look_shows_in_the_times() {
        let path =
            std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(format!(".times-{}", std::process::id()));
        std::fs::write(&path, [0; 4096]).expect("written");
        let file = File::open(&path).expect("opened");
        let kind = nix::sys::statfs::fstatfs(&file).expect("a file system").filesystem_type().0;
        let look = || {
            let found = statx::statx_fd(file.as_fd(), 0).expect("statx");
            (found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec)
        };
        let tells = [0xef53, 0x5846_5342, 0x9123_683e].contains(&kind) && kernel::version() >= (6, 13);
        if !tells {
            std::fs::remove_file(&path).expect("removed");
            return skips::skip_this("needs ext4, xfs or btrfs on Linux 6.13");
        }
        for n in 0..200 {
            // A child that another test is just starting has the last writer's descriptor until its execve(2).
            patience::until("the last writer to be gone", || nobody_writes(file.as_fd()));
            let before = look();
            let writer = File::options().read(true).write(true).open(&path).expect("opened");
            assert!(!nobody_writes(file.as_fd()), "somebody may write");
            if n % 2 == 0 {
                writer.write_all_at(&[n], 0).expect("written");
            } else {
                let access = libc::PROT_READ | libc::PROT_WRITE;
                // SAFETY: a new mapping of a file that has a page, which is written and unmapped here.
                unsafe {
                    let (none, shared) = (std::ptr::null_mut(), libc::MAP_SHARED);
                    let page = libc::mmap(none, 4096, access, shared, writer.as_raw_fd(), 0);
                    assert_ne!(page, libc::MAP_FAILED);
                    page.cast::<u8>().write_volatile(n);
                    libc::munmap(page, 4096);
                }
            }
            assert_ne!(look(), before, "change {n}");
        }
        std::fs::remove_file(&path).expect("removed");
    }
}

//! Opens a path as a process with another root would.

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::Mode;
use nix::unistd::{chroot, fchdir};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

const PLACE: OFlag = OFlag::O_PATH.union(OFlag::O_CLOEXEC);

/// Finds a file as a place only (`O_PATH`). `root` must be the root of a mount, out of which no folder can be moved.
///
/// `RESOLVE_IN_ROOT` refuses each `..` after a rename or a mount anywhere on the machine (`handle_dots`, fs/namei.c), so a slow path
/// would never succeed beside a build. The calling thread then takes that root for a moment, and keeps a working directory of its own.
pub fn find(root: BorrowedFd<'_>, path: &Path, flags: OFlag) -> Result<OwnedFd, Errno> {
    let resolve = |bound| openat2(root, path, OpenHow::new().flags(flags | PLACE).resolve(bound));
    match resolve(ResolveFlag::RESOLVE_IN_ROOT) {
        Err(Errno::EAGAIN) => with_root(root, || resolve(ResolveFlag::RESOLVE_NO_MAGICLINKS)),
        found => found,
    }
}

fn with_root<T>(root: BorrowedFd<'_>, work: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
    let (own_root, own_directory) = (open("/", PLACE, Mode::empty())?, open(".", PLACE, Mode::empty())?);
    let enter = |root: BorrowedFd<'_>| fchdir(root).and_then(|()| chroot("."));
    unshare(CloneFlags::CLONE_FS)?;
    let done = enter(root).and_then(|()| work());
    enter(own_root.as_fd()).and(fchdir(own_directory)).and(done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn a_thread_cannot_leave_the_root_and_gets_its_own_back() {
        if !nix::unistd::geteuid().is_root() {
            return skips::skip_this("needs root");
        }
        let (root, before) = (File::open("/dev").expect("opens"), std::env::current_dir().ok());
        let look = || ["/null", "/../null", "/../dev/null"].map(|path| Path::new(path).exists());
        assert_eq!(with_root(root.as_fd(), || Ok(look())), Ok([true, true, false]));
        assert_eq!((look(), std::env::current_dir().ok()), ([false, false, true], before));
    }
}

//! execve(2) of a guest that was forked on its host. Its program runs here, unless it would get other rights by that: the
//! sandbox's files give none, so such a program is started at home.

use super::caller;
use super::paths::descriptor_in;
use linux::path_call::path_at;
use linux::proc::status::Status;
use linux::rights::Rights;
use linux::seccomp::Call;
use linux::{file_identity, private_fds, statx};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::Mode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Most programs of which it is remembered whether they have capabilities.
const MAX_KNOWN: usize = 4096;

/// Inode number and time of the last change of a program.
type Program = (u64, i64, u32);

/// Whether programs have capabilities. Home is asked for these, which a build would otherwise do a thousand times.
static KNOWN: Mutex<BTreeMap<Program, bool>> = Mutex::new(BTreeMap::new());

/// The reason why the program that the call names has to be started at home. A program that is not found has none: the kernel
/// has the right error.
pub fn needs_home(call: &Call) -> Option<&'static str> {
    let path = path_of(call)?;
    let caller = Status::read(call.tid).ok()?;
    let effective = |key| caller.numbers(key).get(1).copied();
    let ids = (effective("Uid"), effective("Gid"));
    let look = || -> Result<_, Errno> {
        // A link of `/proc` is not followed, and a program that is started by one gets no other rights.
        let program = in_sandbox(call.tid, &path, true)?;
        // The look-up of the name has just brought the attributes.
        let found = statx::statx_fd(program.as_fd(), libc::AT_STATX_DONT_SYNC).map_err(|_| Errno::EIO)?;
        let is_read_by_owner = ids.0 == Some(found.stx_uid) && u32::from(found.stx_mode) & libc::S_IRUSR != 0;
        Ok(match gives_rights(program.as_fd(), &found, ids) {
            true => Some("a program that gives other rights"),
            false => (is_secret(&found) && ids.0 != Some(0) && !is_read_by_owner)
                .then_some("a program that may not be read"),
        })
    };
    private_fds::ask(look).ok()?
}

/// Whether some users may run a program and not read it. Home does not send them its bytes.
fn is_secret(found: &libc::statx) -> bool {
    [0, 3, 6].iter().any(|class| found.stx_mode >> class & 0o5 == 0o1)
}

/// Whether the mode of the program lets the caller run it, and not read it.
pub fn only_runs(call: &Call) -> bool {
    let look = || {
        let (path, caller) = (path_of(call)?, Status::read(call.tid).ok()?);
        let found =
            statx::statx_fd(in_sandbox(call.tid, &path, true).ok()?.as_fd(), libc::AT_STATX_DONT_SYNC)
                .ok()?;
        let (uid, gid) = caller::person_of(call.tid);
        let is_of_group = gid == found.stx_gid || caller.numbers("Groups").contains(&found.stx_gid);
        let class = if uid == found.stx_uid { 6 } else { 3 * u16::from(is_of_group) };
        Some(
            u32::from(found.stx_mode) & libc::S_IFMT == libc::S_IFREG && found.stx_mode >> class & 0o5 == 0o1,
        )
    };
    private_fds::ask(look).unwrap_or(false)
}

/// Whether the program is known to need no home. Nobody is asked for that: what this node's kernel remembers of the path has to
/// be enough.
pub fn runs_here(call: &Call) -> bool {
    let look = || {
        let program = find_remembered(call.tid, &path_of(call)?).ok()?;
        let found = statx::statx_fd(program.as_fd(), libc::AT_STATX_DONT_SYNC).ok()?;
        // If home had given the program other rights since, the kernel would not remember the name.
        let gives = u32::from(found.stx_mode) & (libc::S_ISUID | libc::S_ISGID) != 0;
        let is_root = || caller::person_of(call.tid).0 == 0;
        Some(!gives && !is_secret(&found) && (known_capabilities(&found) == Some(false) || is_root()))
    };
    look().unwrap_or(false)
}

/// Whether this node's kernel remembers that a path in the sandbox of a thread leads nowhere.
pub fn is_known_as_missing(tid: i32, path: &Path) -> bool {
    descriptor_in(path).is_none() && find_remembered(tid, path).err() == Some(Errno::ENOENT)
}

fn find_remembered(tid: i32, path: &Path) -> Result<OwnedFd, Errno> {
    find(tid, path, OFlag::empty(), ResolveFlag::from_bits_retain(libc::RESOLVE_CACHED))
}

/// The directory in which a thread's path begins, for [`place_of`]. That is `.` if the whole path would be too long for the kernel.
pub fn start_of(tid: i32, path: &Path) -> PathBuf {
    if path.is_absolute() {
        return "/".into();
    }
    let fits = |start: &PathBuf| start.join(path).as_os_str().len() < libc::PATH_MAX as usize;
    std::fs::read_link(format!("/proc/{tid}/cwd")).ok().filter(fits).unwrap_or_else(|| ".".into())
}

/// Home's handle of a file in the sandbox of a thread. `None`: the file is not home's.
pub fn place_of(tid: i32, path: &Path, follows: bool) -> Result<Option<u64>, Errno> {
    private_fds::ask(|| {
        let file = match descriptor_in(path).filter(|_| follows) {
            Some(fd) => open(
                format!("/proc/{tid}/fd/{fd}").as_str(),
                OFlag::O_PATH | OFlag::O_CLOEXEC,
                Mode::empty(),
            )?,
            None => in_sandbox(tid, path, follows)?,
        };
        if !is_homes(tid, file.as_fd()) {
            return Ok(None);
        }
        homefs::client::place_of_file(file.as_fd()).map(Some).map_err(|_| Errno::EIO)
    })
}

/// The path of the program, from the root of the sandbox.
fn path_of(call: &Call) -> Option<PathBuf> {
    match call.nr {
        libc::SYS_execveat => path_at(call.tid, Some(call.args[0] as i32), call.args[1]),
        _ => path_at(call.tid, None, call.args[0]),
    }
}

/// Whether a program in the sandbox gives a caller with these effective ids other rights.
fn gives_rights(
    program: BorrowedFd<'_>,
    found: &libc::statx,
    (uid, gid): (Option<u32>, Option<u32>),
) -> bool {
    let mode = u32::from(found.stx_mode);
    let sets = |bits: u32| mode & bits == bits;
    let sets_user = sets(libc::S_ISUID) && uid != Some(found.stx_uid);
    let sets_group = sets(libc::S_ISGID | libc::S_IXGRP) && gid != Some(found.stx_gid);
    if sets_user || sets_group || uid == Some(0) {
        return sets_user || sets_group;
    }
    if let Some(has) = known_capabilities(found) {
        return has;
    }
    let has = has_capabilities(program);
    let mut known = KNOWN.lock();
    if known.len() >= MAX_KNOWN {
        known.clear();
    }
    known.insert(key(found), has);
    has
}

fn key(found: &libc::statx) -> Program {
    (found.stx_ino, found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec)
}

/// Whether a program has capabilities, if that is remembered.
fn known_capabilities(found: &libc::statx) -> Option<bool> {
    KNOWN.lock().get(&key(found)).copied()
}

/// Finds a file in the sandbox of a thread, as a place only. `follows`: a link at the end of the path is followed.
fn in_sandbox(tid: i32, path: &Path, follows: bool) -> Result<OwnedFd, Errno> {
    find(tid, path, if follows { OFlag::empty() } else { OFlag::O_NOFOLLOW }, ResolveFlag::empty())
}

/// Whether a file of a sandbox is one of home's.
fn is_homes(tid: i32, file: BorrowedFd<'_>) -> bool {
    // This thread may have descriptors of its own, which `/proc/self` does not show.
    let device = |path: String| file_identity::of(Path::new(&path)).map(|found| found.dev).ok();
    let ours = device(format!("/proc/thread-self/fd/{}", file.as_raw_fd()));
    ours.is_some() && ours == device(format!("/proc/{tid}/root"))
}

fn find(tid: i32, path: &Path, how: OFlag, also: ResolveFlag) -> Result<OwnedFd, Errno> {
    let flags = libc::O_PATH | libc::O_DIRECTORY | libc::O_CLOEXEC;
    let (start, bound) = match path.starts_with(".") {
        true => ("cwd", also | ResolveFlag::RESOLVE_BENEATH),
        false => ("root", also | ResolveFlag::RESOLVE_IN_ROOT),
    };
    let start = File::options().read(true).custom_flags(flags).open(format!("/proc/{tid}/{start}"));
    let start = start.map_err(|_| Errno::ESRCH)?;
    let walk = || match bound == ResolveFlag::RESOLVE_IN_ROOT {
        true => linux::in_root::find(start.as_fd(), path, how),
        false => {
            openat2(&start, path, OpenHow::new().flags(how | OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(bound))
        }
    };
    match walk() {
        // The server of a shared folder may let the caller in, and not root.
        Err(Errno::EACCES) => {
            let caller =
                Status::read(tid).ok().and_then(|status| status.credentials(0)).ok_or(Errno::ESRCH)?;
            Rights::of(&caller).act(walk).unwrap_or(Err(Errno::EACCES))
        }
        found => found,
    }
}

fn has_capabilities(program: BorrowedFd<'_>) -> bool {
    // This thread has descriptors of its own, which `/proc/self` does not show.
    let name =
        CString::new(format!("/proc/thread-self/fd/{}", program.as_raw_fd())).expect("no NUL in a number");
    linux::xattr::get(&name, c"security.capability", &mut []).is_ok()
}

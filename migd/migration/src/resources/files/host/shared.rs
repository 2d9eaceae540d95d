//! Calls on open files that guests share with processes elsewhere. The position and the flags of such a file are those of
//! home's open file, and FUSE passes on no call that asks for them or changes them.

use crate::resources::files::messages::{Part, Question, SHARED_FLAGS, Seek, SharedFile};
use crate::syscalls::Outcome;
use crate::syscalls::caller::array_at;
use crate::syscalls::descriptors::{handle_of, inode_of, with_copy};
use crate::syscalls::hooks::SupervisorHooks;
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::unistd::{Whence, lseek};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::BorrowedFd;

/// The shared files of a sandbox.
#[derive(Default)]
pub struct OnHost(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// By inode numbers, which tell without a request that most descriptors are not shared.
    parts: BTreeMap<u64, Part>,
    handles: BTreeSet<u64>,
}

impl OnHost {
    /// Takes home's list.
    pub fn set(&self, files: &[SharedFile]) {
        let parts = files.iter().map(|file| (file.inode, file.part)).collect();
        *self.0.lock() = Table { parts, handles: files.iter().map(|file| file.handle).collect() };
    }
}

/// What a descriptor would share, if it is one of the shared open files of its inode.
fn part_of(call: &Call, fd: u64, files: &OnHost) -> Option<Part> {
    let inode = inode_of(call.tid, fd as i32)?;
    files.0.lock().parts.get(&inode).copied()
}

/// The handle of a shared open file, or the outcome of a call on another one.
fn shared_handle(guest: BorrowedFd<'_>, fd: u64, files: &OnHost) -> Result<u64, Outcome> {
    let handle = handle_of(guest, fd)?;
    let is_shared = files.0.lock().handles.contains(&handle);
    if is_shared { Ok(handle) } else { Err(Outcome::NATIVE) }
}

/// Whether the first argument of a call, which has this handle, shares its position.
pub fn shares_position(call: &Call, handle: u64, files: &OnHost) -> bool {
    part_of(call, call.args[0], files) == Some(Part::Position) && files.0.lock().handles.contains(&handle)
}

/// Whether a call asks for the flags of an open file, or changes them. `O_ASYNC` needs home for any file.
pub fn is_about_flags(call: &Call) -> bool {
    match (call.nr, call.args[1] as i32) {
        (libc::SYS_fcntl, libc::F_GETFL) => true,
        (libc::SYS_fcntl, libc::F_SETFL) => call.args[2] as i32 & libc::O_ASYNC == 0,
        (libc::SYS_ioctl, request) => request == libc::FIONBIO as i32,
        _ => false,
    }
}

/// Whether [`decide`] may have anything to do. This look costs no request.
pub fn may_concern_others(call: &Call, files: &OnHost) -> bool {
    part_of(call, call.args[0], files).is_some_and(|part| part != Part::Flags || is_about_flags(call))
}

/// Decides about lseek(2), getdents(2), and the calls that are [about flags](is_about_flags).
pub fn decide(
    call: &Call,
    name: &str,
    guest: BorrowedFd<'_>,
    hooks: &dyn SupervisorHooks,
    files: &OnHost,
) -> Outcome {
    let decided = shared_handle(guest, call.args[0], files).and_then(|handle| {
        match part_of(call, call.args[0], files) {
            _ if is_about_flags(call) => share_flags(call, handle, guest, hooks),
            Some(Part::Position) if call.nr == libc::SYS_lseek => seek(call, handle, guest, hooks),
            Some(Part::Listing) => {
                Ok(Outcome::Retreat(format!("{name} of a folder that other processes list too")))
            }
            _ => Ok(Outcome::NATIVE),
        }
    });
    decided.unwrap_or_else(|outcome| outcome)
}

fn failed(errno: Errno) -> Outcome {
    match errno {
        Errno::EMFILE | Errno::ENFILE => Outcome::Again,
        errno => Outcome::error(errno),
    }
}

/// Home's result, or the outcome of a call that has none.
fn ask(question: Question, hooks: &dyn SupervisorHooks) -> Result<i64, Outcome> {
    match hooks.ask(question) {
        Ok(reply) if reply.result >= 0 => Ok(reply.result),
        other => Err(Outcome::of(other)),
    }
}

/// Changes the flags at home, gives the open file here home's flags, and then has the kernel here make the call.
fn share_flags(
    call: &Call,
    handle: u64,
    guest: BorrowedFd<'_>,
    hooks: &dyn SupervisorHooks,
) -> Result<Outcome, Outcome> {
    let here = flags_here(guest, call.args[0])?;
    let (mask, values) = match (call.nr, call.args[1] as i32, call.args[2] as i32) {
        (libc::SYS_ioctl, ..) => {
            let is_on = array_at(call, call.args[2]).map_err(|_| Outcome::NATIVE)?;
            (libc::O_NONBLOCK, if is_on == [0; 4] { 0 } else { libc::O_NONBLOCK })
        }
        (_, libc::F_SETFL, wanted) if (wanted ^ here) & (libc::O_DIRECT | libc::O_NOATIME) != 0 => {
            return Ok(Outcome::Retreat(
                "O_DIRECT or O_NOATIME for a file that other processes share".into(),
            ));
        }
        (_, libc::F_SETFL, wanted) => (SHARED_FLAGS, wanted),
        _ => (0, 0),
    };
    adopt_flags(guest, call.args[0], here, ask(Question::Flags { handle, mask, values }, hooks)?)?;
    Ok(Outcome::NATIVE)
}

fn flags_here(guest: BorrowedFd<'_>, fd: u64) -> Result<i32, Outcome> {
    with_copy(guest, fd, |file| fcntl(file, FcntlArg::F_GETFL)).map_err(failed)
}

fn adopt_flags(guest: BorrowedFd<'_>, fd: u64, here: i32, at_home: i64) -> Result<(), Outcome> {
    let changed = (at_home as i32 ^ here) & SHARED_FLAGS;
    if changed != 0 {
        let flags = OFlag::from_bits_retain(here ^ changed);
        with_copy(guest, fd, |file| fcntl(file, FcntlArg::F_SETFL(flags))).map_err(failed)?;
    }
    Ok(())
}

fn seek(
    call: &Call,
    handle: u64,
    guest: BorrowedFd<'_>,
    hooks: &dyn SupervisorHooks,
) -> Result<Outcome, Outcome> {
    let (fd, offset, whence) = (call.args[0], call.args[1] as i64, call.args[2] as i32);
    let position = with_copy(guest, fd, |file| lseek(file, 0, Whence::SeekCur)).map_err(failed)?;
    let found = ask(Question::Seek(Seek { handle, position, offset, whence }), hooks)?;
    // A mere question changes nothing, as another guest may be reading or writing.
    if (offset, whence) != (0, libc::SEEK_CUR) {
        with_copy(guest, fd, |file| lseek(file, found, Whence::SeekSet)).map_err(Outcome::error)?;
    }
    Ok(Outcome::Answer(Answer::Value(found)))
}

/// The descriptor from whose position a sendfile(2), splice(2) or copy_file_range(2) reads, if that may be shared. The kernel here
/// may take the bytes from its pages, and home would not hear of it.
fn source_in_doubt(call: &Call, files: &OnHost) -> Option<u64> {
    let at = match call.nr {
        libc::SYS_sendfile => 1,
        libc::SYS_splice | libc::SYS_copy_file_range => 0,
        _ => return None,
    };
    Some(call.args[at])
        .filter(|&fd| call.args[at + 1] == 0 && part_of(call, fd, files) == Some(Part::Position))
}

/// The regular file to which such a call writes, if that may be shared. The kernel here refuses the call by its own `O_APPEND`.
fn target_in_doubt(call: &Call, files: &OnHost) -> Option<u64> {
    let at = match call.nr {
        libc::SYS_sendfile => 0,
        libc::SYS_splice | libc::SYS_copy_file_range => 2,
        _ => return None,
    };
    Some(call.args[at]).filter(|&fd| part_of(call, fd, files) == Some(Part::Position))
}

/// Whether [`prepare_copy`] may have anything to do. This look costs no request.
pub fn may_share_an_end(call: &Call, files: &OnHost) -> bool {
    source_in_doubt(call, files).or_else(|| target_in_doubt(call, files)).is_some()
}

/// Gives the target of a copy the flags that it has at home. An error is the outcome of a call that cannot be made here now.
pub fn prepare_copy(
    call: &Call,
    name: &str,
    guest: BorrowedFd<'_>,
    hooks: &dyn SupervisorHooks,
    files: &OnHost,
) -> Result<(), Outcome> {
    let shared = |fd| Some((fd, shared_handle(guest, fd, files).ok()?));
    if source_in_doubt(call, files).and_then(shared).is_some() {
        return Err(Outcome::Retreat(format!("{name} from a position that other processes share")));
    }
    let Some((fd, handle)) = target_in_doubt(call, files).and_then(shared) else { return Ok(()) };
    adopt_flags(
        guest,
        fd,
        flags_here(guest, fd)?,
        ask(Question::Flags { handle, mask: 0, values: 0 }, hooks)?,
    )
}

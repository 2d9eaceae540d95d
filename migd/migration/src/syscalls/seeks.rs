//! lseek(2) of a file whose position processes at home share. FUSE does not pass that call on.

use super::descriptors::{handle_of, with_copy};
use super::{Outcome, SupervisorHooks};
use crate::messages::session::Question;
use linux::seccomp::Call;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, BorrowedFd};

/// The call, for home to make.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seek {
    /// Handle in the home view.
    pub handle: u64,
    /// The position in the host's kernel.
    pub position: i64,
    /// The call's second argument.
    pub offset: i64,
    /// The call's third argument.
    pub whence: i32,
}

/// Has home make the call. The descriptor may stand for another file by now, for which the call is native.
pub(super) fn decide(call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let (descriptor, offset, whence) = (call.args[0], call.args[1] as i64, call.args[2] as i32);
    let found = with_copy(guest, descriptor, |file| {
        let position = lseek(file, 0, Whence::SeekCur)?;
        Ok(Seek {
            handle: homefs::handle_of(file.as_fd()).map_err(|_| Errno::ENOTTY)?,
            position,
            offset,
            whence,
        })
    });
    let reply = match found {
        Ok(seek) if hooks.shares_position(seek.handle) => hooks.ask(Question::Seek(seek)),
        Err(Errno::EMFILE | Errno::ENFILE) => return Outcome::Again,
        _ => return Outcome::NATIVE,
    };
    // A mere question changes nothing, as another guest may be reading or writing.
    if let Ok(reply) = &reply
        && reply.result >= 0
        && (offset, whence) != (0, libc::SEEK_CUR)
        && let Err(errno) = with_copy(guest, descriptor, |file| lseek(file, reply.result, Whence::SeekSet))
    {
        return Outcome::Answer(linux::seccomp::Answer::Error(errno));
    }
    Outcome::of(reply)
}

/// The descriptor from whose position a sendfile(2), splice(2) or copy_file_range(2) reads, if that may be shared. The kernel here
/// may take the bytes from its pages, and home would not hear of it.
pub(super) fn source_in_doubt(call: &Call, hooks: &dyn SupervisorHooks) -> Option<u64> {
    let at = match call.nr {
        libc::SYS_sendfile => 1,
        libc::SYS_splice | libc::SYS_copy_file_range => 0,
        _ => return None,
    };
    Some(call.args[at]).filter(|&fd| call.args[at + 1] == 0 && hooks.tells_seeks(fd as u32))
}

/// Whether the position of such a source is indeed shared.
pub(super) fn copies_from_shared(call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> bool {
    source_in_doubt(call, hooks)
        .is_some_and(|fd| handle_of(guest, fd).is_ok_and(|handle| hooks.shares_position(handle)))
}

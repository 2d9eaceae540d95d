//! The inotifies of guests (inotify(7)). Each one is at home, where all changes of home's files happen, whoever makes
//! them. The guest reads its events like those of a pipe.

use crate::resources::files::messages::{Question, WatchRequest};
use crate::syscalls::caller::person_of;
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::paths::is_of_host;
use crate::syscalls::{Outcome, descriptors, program};
use linux::path_call::string_at;
use linux::seccomp::Call;
use nix::errno::Errno;
use std::ffi::OsString;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// Has home make an inotify, and ends the call with a descriptor of it.
pub fn make(call: &Call, listener: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let flags = if call.nr == libc::SYS_inotify_init1 { call.args[0] as i32 } else { 0 };
    if flags & !(libc::IN_NONBLOCK | libc::IN_CLOEXEC) != 0 {
        return Outcome::error(Errno::EINVAL);
    }
    let path = match hooks.ask(Question::Watch { request: WatchRequest::Make, person: person_of(call.tid) }) {
        Ok(reply) if reply.result == 0 => reply.bytes,
        refused => return Outcome::of(refused),
    };
    descriptors::give(call, listener, &path, flags).map_or_else(Outcome::error, |()| Outcome::Answered)
}

/// Decides about a change of what an inotify watches.
pub fn decide(call: &Call, name: &str, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let handle = match descriptors::handle_of(guest, call.args[0]) {
        Ok(handle) => handle,
        Err(outcome) => return outcome,
    };
    let request = if call.nr == libc::SYS_inotify_rm_watch {
        WatchRequest::Remove { handle, wd: call.args[1] as i32 }
    } else {
        let mask = call.args[2] as u32;
        let path = match string_at(call.tid, call.args[1]) {
            None => return Outcome::error(Errno::EFAULT),
            Some(path) if path.is_empty() => return Outcome::error(Errno::ENOENT),
            Some(path) => PathBuf::from(OsString::from_vec(path)),
        };
        let path = program::start_of(call.tid, &path).join(path);
        match program::place_of(call.tid, &path, mask & libc::IN_DONT_FOLLOW == 0) {
            Ok(Some(place)) => WatchRequest::Add { handle, place, mask },
            Err(errno) if !is_of_host(&path) => return Outcome::error(errno),
            _ => return Outcome::Retreat(format!("{name} of a file that is not home's")),
        }
    };
    Outcome::of(hooks.ask(Question::Watch { request, person: person_of(call.tid) }))
}

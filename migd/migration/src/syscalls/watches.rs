//! The inotifies of guests (inotify(7)). Each one is at home, where all changes of home's files happen, whoever makes
//! them. The guest reads its events like those of a pipe.

use super::unix_sockets::is_of_host;
use super::{Outcome, SupervisorHooks, descriptors, person_of, program};
use crate::messages::session::Question;
use linux::path_call::{path_at, string_at};
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::os::fd::BorrowedFd;

/// A request about an inotify.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchRequest {
    /// inotify_init(2). The answer has the path of the new handle.
    Make,
    /// inotify_add_watch(2).
    Add {
        /// Handle of the inotify.
        handle: u64,
        /// Handle of the file.
        place: u64,
        /// The events.
        mask: u32,
    },
    /// inotify_rm_watch(2).
    Remove {
        /// Handle of the inotify.
        handle: u64,
        /// The watch descriptor.
        wd: i32,
    },
}

/// Has home make an inotify, and ends the call with a descriptor of it.
pub fn make(call: &Call, listener: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let flags = if call.nr == libc::SYS_inotify_init1 { call.args[0] as i32 } else { 0 };
    if flags & !(libc::IN_NONBLOCK | libc::IN_CLOEXEC) != 0 {
        return Outcome::Answer(Answer::Error(Errno::EINVAL));
    }
    let path = match hooks.ask(Question::Watch { request: WatchRequest::Make, person: person_of(call.tid) }) {
        Ok(reply) if reply.result == 0 => reply.bytes,
        refused => return Outcome::of(refused),
    };
    match descriptors::give(call, listener, &path, flags) {
        Ok(()) => Outcome::Answered,
        Err(errno) => Outcome::Answer(Answer::Error(errno)),
    }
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
        if string_at(call.tid, call.args[1]).is_some_and(|name| name.is_empty()) {
            return Outcome::Answer(Answer::Error(Errno::ENOENT));
        }
        let Some(path) = path_at(call.tid, None, call.args[1]) else {
            return Outcome::Answer(Answer::Error(Errno::EFAULT));
        };
        match program::place_of(call.tid, &path, mask & libc::IN_DONT_FOLLOW == 0) {
            Ok(Some(place)) => WatchRequest::Add { handle, place, mask },
            Err(errno) if !is_of_host(&path) => return Outcome::Answer(Answer::Error(errno)),
            _ => return Outcome::Retreat(format!("{name} of a file that is not home's")),
        }
    };
    Outcome::of(hooks.ask(Question::Watch { request, person: person_of(call.tid) }))
}

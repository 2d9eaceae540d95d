//! Locks on files of shared folders. Home holds them, as all others: no kernel can hand a lock to another node without a moment in which a
//! third one may take it.

use super::super::messages::{Original, Question};
use super::OnHost;
use super::twins::{self, file_at, tag_of, with_copy};
use crate::resources::locks::{self, LockRequest};
use crate::syscalls::{Outcome, Supervision};
use linux::proc::{self, process_of};
use linux::seccomp::{Answer, Call};
use linux::{file_handle, statx};
use machine::process::info_of;
use machine::shared_folder::Folder;
use nix::errno::Errno;
use nix::fcntl::{OFlag, PosixFadviseAdvice, open, posix_fadvise};
use nix::sys::stat::Mode;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use wire::session::{AT_HOME_ONLY, Reply};

/// Describes the file to which a link in `/proc/PID` leads.
pub fn original(pid: i32, link: &str, flags: i32) -> io::Result<Original> {
    let place =
        open(format!("/proc/{pid}/{link}").as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let handle = file_handle::of(place.as_fd())?;
    Ok(Original { path: proc::link(pid, link)?, handle: (handle.kind(), handle.bytes().into()), flags })
}

impl OnHost {
    pub(super) fn lock(&self, calls: &Supervision, call: &Call, folder: &Folder) -> Outcome {
        let outcome = locks::lock_by(calls, call, false, &|request| self.ask(calls, call, folder, request));
        twins::watch(&self.twins, Arc::clone(&calls.hooks));
        outcome
    }

    /// Asks home once. `Ok(None)`: the call waits no more.
    fn ask(
        &self,
        calls: &Supervision,
        call: &Call,
        folder: &Folder,
        request: &LockRequest,
    ) -> io::Result<Option<Reply>> {
        let (hooks, pid, fd) = (&*calls.hooks, process_of(call.tid), call.args[0] as i32);
        let refused = |errno| Ok(Some(Reply::refused(errno)));
        let mut twins = self.twins.lock();
        // A freeze has named all twins that there are.
        if hooks.is_freezing() || !twins.tell_closes(hooks) {
            return refused(Errno::EINTR);
        }
        // On NFS, the close of the copy sends the server all that was written under the lock.
        let (Some(file), Ok(tag), Some(info)) =
            (file_at(call.tid, fd), tag_of(call.tid, fd), info_of(call.tid, fd))
        else {
            return refused(Errno::EBADF);
        };
        let handle = match twins.handle(file, tag) {
            Some(handle) => handle,
            None => {
                let reply =
                    hooks.ask(Question::Twin(original(call.tid, &format!("fd/{fd}"), info.flags as i32)?))?;
                let Ok(handle) = u64::try_from(reply.result) else { return Ok(Some(reply)) };
                if self
                    .agreed
                    .get()
                    .is_none_or(|agreed| twins.add((call.tid, fd), handle, &agreed.user).is_err())
                {
                    return refused(AT_HOME_ONLY);
                }
                handle
            }
        };
        let question = locks::Question::Lock { handle, request: request.clone() };
        let &LockRequest::Own(owner, _, libc::F_SETLK, _) = request else {
            drop(twins);
            return hooks.ask(question).map(|reply| Some(renew(call, folder, request, reply)));
        };
        let Some(pinned) = calls.pin(call) else { return Ok(None) };
        let reply = renew(call, folder, request, hooks.ask(question)?);
        if reply.result < 0 {
            return Ok(Some(reply));
        }
        twins.granted((owner, pid), file, fd, reply.bytes == [1]);
        pinned.answer(Answer::Value(0));
        Ok(None)
    }
}

/// NFS forgets what it knows of a file when it locks it, and has not heard of this lock.
fn renew(call: &Call, folder: &Folder, request: &LockRequest, reply: Reply) -> Reply {
    if reply.result == 0 && folder.has_loose_caches() && request.takes_lock() {
        // If the server is gone, the guest's next call says so.
        let _ = with_copy(call.tid, call.args[0] as i32, |copy| {
            statx::statx_fd(copy.as_fd(), libc::AT_STATX_FORCE_SYNC)?;
            Ok(posix_fadvise(copy, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
        });
    }
    reply
}

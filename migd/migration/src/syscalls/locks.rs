//! Locks on home's files. Those that belong to an open file (flock(2), `F_OFD_*` of fcntl(2)) are held by home, which has
//! the file open. Those that belong to a process (`F_SETLK`) are held by its deputy ([`super::own_locks`]).

use super::descriptors;
use super::errands::DEPUTY_LIMIT;
use super::own_locks::{Holder, info_of};
use super::sleep::Sleep;
use super::{Outcome, Shared, errno_of, memory, process_of, shared_files};
use crate::messages::session::Reply;
use linux::file_lock::RANGE_BYTES;
use linux::proc::status::Status;
use linux::seccomp::{self, Answer, Call};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::Instant;

/// A lock that is set, cleared or looked for. Home does not wait for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockRequest {
    /// flock(2) with this operation.
    Whole(i32),
    /// fcntl(2) with this command, and the bytes of its `struct flock`.
    Range(i32, Vec<u8>),
    /// A lock of a process: its PID at home, its descriptor, the command, and the bytes.
    Own(i32, i32, i32, Vec<u8>),
}

/// The request of a call, and whether the caller wants to wait. `None`: the call is about no such lock. An error: its
/// argument cannot be read.
fn requested(call: &Call) -> Option<Result<(LockRequest, bool), Errno>> {
    if call.nr == libc::SYS_flock {
        let operation = call.args[1] as i32;
        let waits = operation & (libc::LOCK_NB | libc::LOCK_UN) == 0;
        return Some(Ok((LockRequest::Whole(operation | libc::LOCK_NB), waits)));
    }
    let command = call.args[1] as i32;
    let is_own = [libc::F_GETLK, libc::F_SETLK, libc::F_SETLKW].contains(&command);
    if !is_own && ![libc::F_OFD_GETLK, libc::F_OFD_SETLK, libc::F_OFD_SETLKW].contains(&command) {
        return None;
    }
    let mut bytes = vec![0; RANGE_BYTES];
    if memory::read(call.tid, call.args[2], &mut bytes).is_err() {
        return Some(Err(Errno::EFAULT));
    }
    if is_own {
        let owner = Status::read(process_of(call.tid)).ok().and_then(|status| status.inner_id());
        let Some(owner) = owner else { return Some(Err(Errno::ENOLCK)) };
        let waits = command == libc::F_SETLKW;
        let command = if waits { libc::F_SETLK } else { command };
        return Some(Ok((LockRequest::Own(owner, call.args[0] as i32, command, bytes), waits)));
    }
    let waits = command == libc::F_OFD_SETLKW;
    let command = if waits { libc::F_OFD_SETLK } else { command };
    Some(Ok((LockRequest::Range(command, bytes), waits)))
}

/// Makes a range that counts from the position here, as those of lockf(3) do, count from the file's start. A shared position and
/// the file's end are known only at home. `false`: the kernel here would have to take such a lock too, and might take another range.
fn settle_range(call: &Call, request: &mut LockRequest, shares_position: bool) -> bool {
    let is_taken_here = matches!(request, LockRequest::Own(_, _, libc::F_SETLK, _));
    let (LockRequest::Range(_, range) | LockRequest::Own(.., range)) = request else { return true };
    // struct flock: l_type, l_whence, padding, l_start.
    let whence = i32::from(i16::from_le_bytes([range[2], range[3]]));
    if whence == libc::SEEK_END || whence == libc::SEEK_CUR && shares_position {
        return !is_taken_here;
    }
    let start = i64::from_le_bytes(range[8..16].try_into().expect("eight bytes"));
    if whence == libc::SEEK_CUR
        && let Some(info) = info_of(call.tid, call.args[0] as i32)
        && let Some(start) = start.checked_add_unsigned(info.pos)
    {
        range[2..4].copy_from_slice(&(libc::SEEK_SET as i16).to_le_bytes());
        range[8..16].copy_from_slice(&start.to_le_bytes());
    }
    true
}

fn is_of_a_memfd(call: &Call) -> bool {
    let link = linux::proc::link(call.tid, &format!("fd/{}", call.args[0] as i32));
    link.is_ok_and(|link| link.starts_with(b"/memfd:"))
}

/// Asks home once. `Ok(None)`: the call waits no more.
fn ask(shared: &Shared, call: &Call, handle: u64, request: &LockRequest) -> std::io::Result<Option<Reply>> {
    let hooks = &shared.hooks;
    let Some(locks) = hooks.own_locks() else { return hooks.lock(handle, request).map(Some) };
    let (pid, later) = (process_of(call.tid), Ok(Some(Reply::refused(Errno::EINTR))));
    let Some(turn) = locks.turn(call.tid, pid, &**hooks) else { return later };
    let &LockRequest::Own(owner, fd, command, _) = request else {
        return hooks.lock(handle, request).map(Some);
    };
    let Some(pinned) = shared.pin(call) else { return Ok(None) };
    let holder = info_of(pid, fd).and_then(|info| info.number("ino", 10)).map(|file| Holder {
        owner,
        pid,
        file,
        fds: [fd].into(),
    });
    let reply = hooks.lock(handle, request)?;
    let (libc::F_SETLK, 0, Some(holder)) = (command, reply.result, holder) else { return Ok(Some(reply)) };
    turn.granted(call.tid, holder, reply.bytes == [1], || pinned.answer(Answer::Continue));
    locks.watch(Arc::clone(hooks));
    Ok(None)
}

/// Decides what becomes of the call.
pub(super) fn lock(shared: &Shared, call: &Call, name: &str, guest: BorrowedFd<'_>) -> Outcome {
    let Shared { hooks, listener, .. } = shared;
    let (mut request, waits) = match requested(call) {
        Some(Ok(requested)) => requested,
        Some(Err(errno)) => return Outcome::Answer(Answer::Error(errno)),
        None => return descriptors::control(call, name, guest, &**hooks),
    };
    let handle = match descriptors::handle_of(guest, call.args[0]) {
        Ok(handle) => handle,
        // The guest could not come home with the lock.
        Err(_) if is_of_a_memfd(call) => return Outcome::Retreat("a lock on a memfd".into()),
        Err(outcome) => return outcome,
    };
    if !settle_range(call, &mut request, shared_files::shares_position(call, handle, &**hooks)) {
        return Outcome::Retreat(
            "a lock that counts from a file's end, or from a position that others share".into(),
        );
    }
    let (begun, mut sleep) = (Instant::now(), Sleep::new(shared, call, None));
    loop {
        if !seccomp::is_waiting(listener.as_fd(), call.id) {
            return Outcome::Nothing;
        }
        let reply = match ask(shared, call, handle, &request) {
            Ok(Some(reply)) => reply,
            Ok(None) => return Outcome::Answered,
            Err(_) => return Outcome::Again,
        };
        if reply.result >= 0 {
            if reply.bytes.len() == RANGE_BYTES {
                return Outcome::Filled { address: call.args[2], bytes: reply.bytes, value: reply.result };
            }
            return Outcome::Answer(Answer::Value(reply.result));
        }
        let errno = errno_of(reply.result);
        let is_own = matches!(request, LockRequest::Own(..));
        match errno {
            // The process was born here, and has no deputy yet.
            Errno::ESRCH if is_own && begun.elapsed() < DEPUTY_LIMIT => hooks.wants_deputies(),
            Errno::ESRCH if is_own => return Outcome::Retreat(name.into()),
            // Home moves the guests at this moment, or the deputy is stopped.
            Errno::EINTR => {}
            Errno::EAGAIN | Errno::EACCES if waits => match sleep.nap(Answer::Interrupted) {
                Ok(()) => continue,
                Err(outcome) => return outcome,
            },
            _ => return Outcome::Answer(Answer::Error(errno)),
        }
        sleep.pause();
    }
}

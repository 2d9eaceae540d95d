//! Locks on home's files. Those that belong to an open file (flock(2), `F_OFD_*` of fcntl(2)) are held by home, which has
//! the file open. Those that belong to a process (`F_SETLK`) are held by its deputy.
//!
//! Home never waits for a lock, as it has other guests to answer. It is asked again and again for a guest that waits.

use super::descriptors;
use super::{Outcome, SupervisorHooks, errno_of, memory, process_of};
use linux::file_lock::RANGE_BYTES;
use linux::proc::status::Status;
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// How long home may take to make a deputy that is to have a lock.
const DEPUTY_LIMIT: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(30);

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

/// Decides what becomes of the call. `is_waiting` tells whether it still waits. `askers` counts this thread while it asks,
/// and not while it waits: otherwise many that wait would keep the holder of the lock from asking for anything.
pub fn lock(
    call: &Call,
    name: &str,
    guest: BorrowedFd<'_>,
    hooks: &dyn SupervisorHooks,
    is_waiting: impl Fn() -> bool,
    askers: &AtomicUsize,
) -> Outcome {
    let (request, waits) = match requested(call) {
        Some(Ok(requested)) => requested,
        Some(Err(errno)) => return Outcome::Answer(Answer::Error(errno)),
        None => return descriptors::control(call, name, guest, hooks),
    };
    let handle = match descriptors::handle_of(guest, call.args[0]) {
        Ok(handle) => handle,
        Err(outcome) => return outcome,
    };
    let (begun, mut pause) = (Instant::now(), FIRST_PAUSE);
    loop {
        if !is_waiting() {
            return Outcome::Nothing;
        }
        let Ok(reply) = hooks.lock(handle, &request) else { return Outcome::Again };
        if reply.result >= 0 {
            if !reply.bytes.is_empty() && memory::write(call.tid, call.args[2], &reply.bytes).is_err() {
                return Outcome::Answer(Answer::Error(Errno::EFAULT));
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
            Errno::EINTR if is_own => {}
            Errno::EAGAIN | Errno::EACCES if waits => {}
            _ => return Outcome::Answer(Answer::Error(errno)),
        }
        if has_signal(call.tid) {
            return Outcome::Answer(Answer::Interrupted);
        }
        askers.fetch_sub(1, Ordering::AcqRel);
        thread::sleep(pause);
        askers.fetch_add(1, Ordering::AcqRel);
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// Whether a signal is on its way to this very thread. The kernel may give one for the process to any of its threads.
fn has_signal(tid: i32) -> bool {
    let Ok(status) = Status::read(tid) else { return false };
    let mask = |key| status.mask(key).unwrap_or(0);
    let of_process = if status.decimal("Threads") == Some(1) { mask("ShdPnd") } else { 0 };
    (mask("SigPnd") | of_process) & !mask("SigBlk") != 0
}
